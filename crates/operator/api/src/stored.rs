//! Finds the parts of stored JSON that this release cannot read, and that its next write would therefore discard.
//!
//! Readers skip unknown fields and some invalid parts, so a successful decode proves little. The decoded value is
//! encoded again and compared instead.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

#[derive(Debug, thiserror::Error)]
pub enum Unreadable {
    #[error("cannot be parsed ({0})")]
    Document(#[from] serde_json::Error),
    #[error("has invalid or unknown fields ({})", .0.join(", "))]
    Fields(Vec<String>),
}

/// Checks that a `T` holds everything in the stored document.
pub fn check<T: Serialize + DeserializeOwned>(stored: &[u8]) -> Result<(), Unreadable> {
    compare(stored, &serde_json::from_slice::<T>(stored)?, &[])
}

/// Checks that `decoded` has all fields of the stored document, except for the `obsolete` paths.
pub fn compare(stored: &[u8], decoded: &impl Serialize, obsolete: &[&str]) -> Result<(), Unreadable> {
    let (stored, decoded) = (serde_json::from_slice(stored)?, serde_json::to_value(decoded)?);
    let mut lost = lost_fields("", &stored, &decoded);
    lost.retain(|path| !obsolete.contains(&path.as_str()));
    if lost.is_empty() {
        Ok(())
    } else {
        Err(Unreadable::Fields(lost))
    }
}

fn lost_fields(path: &str, stored: &Value, decoded: &Value) -> Vec<String> {
    match (stored, decoded) {
        (Value::Object(fields), Value::Object(_)) => fields
            .iter()
            .flat_map(|(name, field)| lost_fields(&format!("{path}.{name}"), field, &decoded[name]))
            .collect(),
        (Value::Array(items), Value::Array(kept)) if items.len() == kept.len() => (0..items.len())
            .flat_map(|index| lost_fields(&format!("{path}[{index}]"), &items[index], &kept[index]))
            .collect(),
        // A reader may normalize a scalar, for example the spelling of an enum value.
        (Value::Bool(_), Value::Bool(_))
        | (Value::Number(_) | Value::String(_), Value::Number(_) | Value::String(_)) => Vec::new(),
        _ if is_empty(stored) => Vec::new(),
        _ => vec![path.to_owned()],
    }
}

/// Writers may omit these values, so their absence is not a loss.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_empty),
    }
}
