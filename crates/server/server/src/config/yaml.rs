//! YAML as etcd reads it: YAML 1.1, converted to JSON for Go's structs (sigs.k8s.io/yaml). Its rules for values differ
//! from those of other loaders: `yes` and `on` are booleans, and `010` is 8.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text(String),
    List(Vec<Value>),
    /// In the order of the file. The last of several equal keys counts.
    Map(Vec<(String, Value)>),
}

impl Value {
    /// A number needs quotes to be a text.
    pub fn text(&self) -> Option<String> {
        match self {
            Value::Text(text) => Some(text.clone()),
            _ => None,
        }
    }

    pub fn boolean(&self) -> Option<bool> {
        match self {
            Value::Bool(value) => Some(*value),
            _ => None,
        }
    }

    /// A number without a fraction, such as `1e3`, is an integer too.
    pub fn integer(&self) -> Option<i128> {
        match self {
            Value::Integer(value) => Some(*value),
            Value::Float(value) if value.fract() == 0.0 && value.abs() < 1e18 => Some(*value as i128),
            _ => None,
        }
    }

    pub fn texts(&self) -> Option<Vec<String>> {
        match self {
            Value::List(items) => items.iter().map(Value::text).collect(),
            _ => None,
        }
    }
}

/// Parses the first document; an empty file has none.
pub(super) fn parse(text: &str) -> Result<Value, serde_yaml::Error> {
    match serde_yaml::Deserializer::from_str(text).next() {
        Some(document) => Loader { text }.deserialize(document),
        None => Ok(Value::Null),
    }
}

#[derive(Clone, Copy)]
struct Loader<'de> {
    text: &'de str,
}

impl Loader<'_> {
    /// Whether a slice of the file is the content of a quoted text. Only unquoted values have another type than text.
    fn is_quoted(self, slice: &str) -> bool {
        let start = (slice.as_ptr() as usize).checked_sub(self.text.as_ptr() as usize);
        let before = start.and_then(|start| self.text.as_bytes().get(start.checked_sub(1)?));
        matches!(before, Some(b'"' | b'\''))
    }
}

impl<'de> DeserializeSeed<'de> for Loader<'de> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Loader<'de> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Integer(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Integer(value.into()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Float(value))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_borrowed_str<E: Error>(self, value: &'de str) -> Result<Value, E> {
        if self.is_quoted(value) {
            self.visit_str(value)
        } else {
            Ok(resolve(value))
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(self)? {
            list.push(item);
        }
        Ok(Value::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let (mut map, mut merged) = (Vec::new(), Vec::new());
        while let Some((key, value)) = entries.next_entry_seed(self, self)? {
            let key = match key {
                Value::Text(key) => key,
                // No setting has such a name.
                Value::Bool(_) | Value::Integer(_) | Value::Float(_) => continue,
                _ => return Err(A::Error::custom("unsupported map key")),
            };
            match (key.as_str(), value) {
                ("<<", Value::Map(entries)) => merged.extend(entries),
                ("<<", Value::List(maps)) => {
                    // The first of several maps counts.
                    for map in maps.into_iter().rev() {
                        let Value::Map(entries) = map else {
                            return Err(A::Error::custom(
                                "map merge requires map or sequence of maps as the value",
                            ));
                        };
                        merged.extend(entries);
                    }
                }
                (_, value) => map.push((key, value)),
            }
        }
        merged.extend(map);
        Ok(Value::Map(merged))
    }
}

/// Values that are texts in YAML 1.2 and something else in 1.1 (go.yaml.in/yaml/v2, resolve.go).
fn resolve(plain: &str) -> Value {
    match plain {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => return Value::Bool(true),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => return Value::Bool(false),
        _ => {}
    }
    if plain.starts_with(|first: char| first.is_ascii_digit() || first == '-' || first == '+') {
        let number = plain.replace('_', "");
        if let Ok(number) = super::flag::integer(&number) {
            return Value::Integer(number);
        }
        // A leading zero of a number that is not octal.
        let is_decimal = number
            .bytes()
            .all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte));
        if let Some(number) = number.parse().ok().filter(|_| is_decimal) {
            return Value::Float(number);
        }
    }
    Value::Text(plain.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_values_like_etcd() {
        let value = |text: &str| match parse(&format!("a: {text}")).unwrap() {
            Value::Map(entries) => entries[0].1.clone(),
            other => panic!("{other:?}"),
        };
        let text = |text: &str| Value::Text(text.into());
        for (yaml, expected) in [
            ("yes", Value::Bool(true)),
            ("Off", Value::Bool(false)),
            ("'yes'", text("yes")),
            ("\"010\"", text("010")),
            ("010", Value::Integer(8)),
            ("1_000", Value::Integer(1000)),
            ("0x10", Value::Integer(16)),
            ("08", Value::Float(8.0)),
            ("2026-01-02", text("2026-01-02")),
            ("10s", text("10s")),
            ("http://a:1", text("http://a:1")),
            ("~", Value::Null),
            ("", Value::Null),
            ("1.5", Value::Float(1.5)),
            ("|\n  yes", text("yes")),
        ] {
            assert_eq!(value(yaml), expected, "{yaml}");
        }
        assert_eq!(value("1e3").integer(), Some(1000));
        assert_eq!(value("1.5").integer(), None);
        assert_eq!(value("3").text(), None);
        assert_eq!(value("['1', a]").texts().unwrap(), ["1", "a"]);
    }

    #[test]
    fn merges_maps_and_accepts_repeated_keys() {
        let parsed = parse("x: &x {a: 1, b: 1}\nz:\n  <<: *x\n  b: 2\n  b: 3\n---\nb: 1\n").unwrap();
        let Value::Map(entries) = parsed else { panic!() };
        let Value::Map(merged) = &entries[1].1 else { panic!() };
        let last = |key: &str| merged.iter().rfind(|(name, _)| name == key).unwrap().1.integer();
        assert_eq!((last("a"), last("b")), (Some(1), Some(3)));
        assert_eq!(parse("").unwrap(), Value::Null);
    }
}
