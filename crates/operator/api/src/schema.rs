//! Schemas that cannot be derived.

use schemars::{Schema, SchemaGenerator, json_schema};

use super::clients::ZERO_LIMIT_MESSAGE;
use super::quantity::{DURATION_PATTERN, QUANTITY_LENGTH_MAX, QUANTITY_MESSAGE, QUANTITY_PATTERN};

/// A positive size inside a list.
///
/// Before 1.34, Kubernetes ignores the `maxLength` of an int-or-string field when it estimates the cost of a rule.
/// Inside a list, any function that reads the whole value then exceeds the budget, and the CRD is rejected. So these
/// rules read a fixed number of characters. They provide the messages, and `pattern` is the exact check. Even
/// `type(self) == int` is estimated by the size of `self`.
pub(super) fn client_limit(_: &mut SchemaGenerator) -> Schema {
    let positions: Vec<usize> = (0..QUANTITY_LENGTH_MAX).collect();
    let is_size = format!(
        "type(self) in [int] || {positions:?}.all(i, i >= size(self) \
         || (self.charAt(i) >= '0' && self.charAt(i) <= '9') || (i > 0 && self.charAt(i) in (i == size(self) - 1 \
         ? ['k', 'M', 'G', 'T', 'P', 'i'] : i == size(self) - 2 && self.endsWith('i') ? ['K', 'M', 'G', 'T', 'P'] \
         : ['.'])))"
    );
    let is_positive = format!(
        "type(self) in [int] ? self > 0 \
         : {positions:?}.exists(i, i < size(self) && self.charAt(i) >= '1' && self.charAt(i) <= '9')"
    );
    json_schema!({
        "x-kubernetes-int-or-string": true,
        "maxLength": QUANTITY_LENGTH_MAX,
        "pattern": QUANTITY_PATTERN,
        "x-kubernetes-validations": [
            { "rule": is_size, "message": QUANTITY_MESSAGE },
            { "rule": is_positive, "message": ZERO_LIMIT_MESSAGE },
        ],
    })
}

/// A duration that may start with weeks or days. Other durations cannot, because their rules parse them as CEL does.
pub(super) fn age(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "nullable": true,
        "maxLength": 32,
        "x-kubernetes-validations": [{
            "rule": format!("self.matches('{DURATION_PATTERN}') \
                || self.matches('^([0-9]+w|([0-9]+w)?[0-9]+d)([0-9]+(ms|s|m|h))*$')"),
            "message": "a duration must consist of numbers with ms, s, m or h, and an age may start with weeks or \
                days: use a value such as 36h or 7d",
        }],
    })
}

/// A map with limited size: the API server has to estimate the cost of the rule over its keys.
pub(super) fn extra_args(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 64,
        "additionalProperties": { "type": "string", "maxLength": 4096 },
    })
}

/// Additional labels or annotations for the operator's objects, excluding its own keys.
pub(super) fn user_metadata(_: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "object",
        "maxProperties": 64,
        "additionalProperties": { "type": "string", "maxLength": 65536 },
        "x-kubernetes-validations": [{
            "rule": "self.all(k, !k.startsWith('quorate.dev/'))",
            "message": RESERVED_KEYS_MESSAGE,
        }],
    })
}

pub(super) const RESERVED_KEYS_MESSAGE: &str =
    "keys that start with quorate.dev/ are reserved for the operator: use another prefix";
