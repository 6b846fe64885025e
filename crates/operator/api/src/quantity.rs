//! Sizes and durations in the notation of Kubernetes and Go: `16Gi`, `1h30m`.
//!
//! Invariant: a value returned by [`Quantity::bytes`] or [`Duration::get`] is in range for every flag that uses it
//! (bytes fit an `i64`).

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize};

/// A size: a number of bytes, or a number with a suffix (`k M G T P`, `Ki Mi Gi Ti Pi`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Quantity(pub String);

/// A duration in Go's notation: numbers with `ms`, `s`, `m` or `h`, e.g. `500ms`, `36s`, `1h30m`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Duration(pub String);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("{0:?} is not a size: use a number of bytes or one with a suffix, such as 512Mi, 8Gi or 100G")]
    Quantity(String),
    #[error("{0} has no unit: use {0}s for seconds, or the unit ms, m or h")]
    WithoutUnit(String),
    #[error("{0:?} is not a duration: use numbers with ms, s, m or h, such as 500ms, 36s, 5m or 1h30m")]
    Duration(String),
}

pub(super) const QUANTITY_LENGTH_MAX: usize = 32;
pub(super) const QUANTITY_MESSAGE: &str =
    "a size must be a number of bytes or a number with a suffix: use a value such as 512Mi, 8Gi or 100G";
pub(super) const QUANTITY_PATTERN: &str = "^[0-9]+([.][0-9]+)?(k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$";
pub(super) const DURATION_PATTERN: &str = "^([0-9]+([.][0-9]+)?(ms|s|m|h))+$";

impl Quantity {
    /// The size in bytes, rounded up like in Kubernetes.
    pub fn bytes(&self) -> Result<u64, ParseError> {
        let bad = || ParseError::Quantity(self.0.clone());
        let end = self
            .0
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .unwrap_or(self.0.len());
        let (number, suffix) = self.0.split_at(end);
        unit(suffix)
            .and_then(|unit| scale(number, unit))
            .filter(|bytes| i64::try_from(*bytes).is_ok())
            .ok_or_else(bad)
    }

    /// The quantity in thousandths, in which processors are measured. `None` if it is too large or has another
    /// notation.
    pub fn thousandths(&self) -> Option<u64> {
        let end = self.0.find(|c: char| !c.is_ascii_digit() && c != '.');
        let (number, suffix) = self.0.split_at(end.unwrap_or(self.0.len()));
        match suffix {
            "m" => scale(number, 1),
            _ => scale(number, unit(suffix)?.checked_mul(1000)?),
        }
    }
}

fn unit(suffix: &str) -> Option<u64> {
    Some(match suffix {
        "" => 1,
        "k" => 1000,
        "M" => 1000_u64.pow(2),
        "G" => 1000_u64.pow(3),
        "T" => 1000_u64.pow(4),
        "P" => 1000_u64.pow(5),
        "Ki" => 1 << 10,
        "Mi" => 1 << 20,
        "Gi" => 1 << 30,
        "Ti" => 1 << 40,
        "Pi" => 1 << 50,
        _ => return None,
    })
}

impl Duration {
    /// As [`Duration::get`], with an optional number of days at the start.
    pub fn with_days(&self) -> Result<std::time::Duration, ParseError> {
        let bad = || ParseError::Duration(self.0.clone());
        let (mut hours, mut rest) = (0, self.0.as_str());
        for (unit, length) in [('w', 7 * 24), ('d', 24)] {
            if let Some((count, following)) = rest.split_once(unit) {
                if count.starts_with('+') {
                    return Err(bad());
                }
                let count: u32 = count.parse().map_err(|_| bad())?;
                (hours, rest) = (hours + u64::from(count) * length, following);
            }
        }
        if rest == self.0 {
            self.get()
        } else {
            Duration(format!("{hours}h{rest}")).get().map_err(|_| bad())
        }
    }

    /// The duration in milliseconds resolution.
    pub fn get(&self) -> Result<std::time::Duration, ParseError> {
        if !self.0.is_empty() && self.0.chars().all(|c| c.is_ascii_digit()) {
            return Err(ParseError::WithoutUnit(self.0.clone()));
        }
        // The CRDs allow less than Go: no sign, no unit below `ms`, and a point only between digits.
        let is_digit = |c: char| c.is_ascii_digit();
        let is_allowed = self.0.char_indices().all(|(at, c)| match c {
            '.' => self.0[..at].ends_with(is_digit) && self.0[at + 1..].starts_with(is_digit),
            _ => is_digit(c) || "msh".contains(c),
        });
        match user_text::parse_nanoseconds(&self.0).map(|nanos| (nanos / 1e6).ceil() as u64) {
            Ok(millis) if is_allowed && millis <= 1 << 53 => Ok(std::time::Duration::from_millis(millis)),
            _ => Err(ParseError::Duration(self.0.clone())),
        }
    }
}

/// `number` (decimal, optionally with a fraction) times `unit`, rounded up; `None` if malformed or too large.
fn scale(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = match number.split_once('.') {
        Some((whole, fraction)) if !fraction.is_empty() => (whole, fraction),
        Some(_) => return None,
        None => (number, ""),
    };
    if whole.is_empty() || fraction.len() > 12 || fraction.contains('.') {
        return None;
    }
    let whole = u128::from(whole.parse::<u64>().ok()?) * u128::from(unit);
    let part = match fraction {
        "" => 0,
        digits => {
            let denominator = 10_u128.pow(u32::try_from(digits.len()).ok()?);
            (u128::from(digits.parse::<u64>().ok()?) * u128::from(unit)).div_ceil(denominator)
        }
    };
    u64::try_from(whole + part).ok()
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Duration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Quantity {
    fn from(text: &str) -> Self {
        Quantity(text.into())
    }
}

impl From<&str> for Duration {
    fn from(text: &str) -> Self {
        Duration(text.into())
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum IntOrString {
            Int(u64),
            Text(String),
        }
        Ok(match IntOrString::deserialize(deserializer)? {
            IntOrString::Int(bytes) => Quantity(bytes.to_string()),
            IntOrString::Text(text) => Quantity(text),
        })
    }
}

impl JsonSchema for Quantity {
    fn schema_name() -> Cow<'static, str> {
        "Quantity".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "x-kubernetes-int-or-string": true,
            "maxLength": QUANTITY_LENGTH_MAX,
            "x-kubernetes-validations": [{
                "rule": format!("string(self).matches('{QUANTITY_PATTERN}')"),
                "message": QUANTITY_MESSAGE,
            }],
        })
    }
}

impl JsonSchema for Duration {
    fn schema_name() -> Cow<'static, str> {
        "Duration".into()
    }

    fn inline_schema() -> bool {
        true
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "maxLength": 32,
            "x-kubernetes-validations": [{
                "rule": format!("self.matches('{DURATION_PATTERN}')"),
                "message": "a duration must consist of numbers with ms, s, m or h: use a value such as 500ms, 36s, 5m \
                    or 1h30m",
            }],
        })
    }
}

/// A size in binary units, for people.
pub fn format_bytes(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut unit = 0;
    let mut amount = bytes as f64;
    while amount >= 1024.0 && unit + 1 < UNITS.len() {
        amount /= 1024.0;
        unit += 1;
    }
    if unit == 0 || amount >= 100.0 {
        format!("{amount:.0} {}", UNITS[unit])
    } else {
        format!("{amount:.1} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes_like_kubernetes() {
        let bytes = |text: &str| Quantity::from(text).bytes().ok();
        assert_eq!(bytes("0"), Some(0));
        assert_eq!(bytes("8Gi"), Some(8 << 30));
        assert_eq!(bytes("1.5Ki"), Some(1536));
        assert_eq!(bytes("100M"), Some(100_000_000));
        assert_eq!(bytes("0.0001k"), Some(1));
        for bad in [
            "",
            "Gi",
            "8GiB",
            "-1",
            "1..5",
            "1.",
            "8 Gi",
            "99999999999999999999",
            "9000Pi",
            "1e3",
        ] {
            assert_eq!(bytes(bad), None, "{bad}");
        }
    }

    #[test]
    fn an_age_may_start_with_days() {
        let hours = |text: &str| Duration::from(text).with_days().map(|age| age.as_secs() / 3600);
        assert_eq!((hours("1w"), hours("2w1d1h")), (Ok(168), Ok(361)));
        assert!(hours("1d1w").is_err() && hours("w").is_err());
        for (text, expected) in [("7d", 168), ("7d12h", 180), ("0d", 0), ("1d120m", 26), ("720h", 720)] {
            assert_eq!(hours(text), Ok(expected), "{text}");
        }
        for bad in [
            "d",
            "+7d",
            "-7d",
            "1.5d",
            "7d7d",
            "12h7d",
            "7d12",
            "7days",
            "4294967295d",
        ] {
            assert_eq!(hours(bad), Err(ParseError::Duration(bad.to_owned())));
        }
    }

    #[test]
    fn parses_durations_like_go() {
        let millis = |text: &str| Duration::from(text).get().ok().map(|d| d.as_millis());
        assert_eq!(millis("100ms"), Some(100));
        assert_eq!(millis("1h30m"), Some(5_400_000));
        assert_eq!(millis("1.5s"), Some(1500));
        assert_eq!(millis("9999999h"), Some(35_999_996_400_000));
        assert_eq!(millis("0s"), Some(0));
        let unitless = Duration::from("300").get().unwrap_err();
        assert!(unitless.to_string().contains("use 300s"), "{unitless}");
        for bad in ["", "5", "5 m", "m", "5d", "-5s", "1h30", "5mm", "5us", ".5s", "1.s"] {
            assert_eq!(millis(bad), None, "{bad}");
        }
    }
}
