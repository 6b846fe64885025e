//! Writes manifests for kubectl, which reads YAML 1.1. serde_yaml writes 1.2, and leaves text such as `off` unquoted.

use serde_json::Value;
use std::fmt::Write;

pub(super) fn stream<'a>(documents: impl IntoIterator<Item = &'a Value>) -> String {
    let documents = documents.into_iter().map(|document| lines(document).join("\n") + "\n");
    Vec::from_iter(documents).join("---\n")
}

fn lines(value: &Value) -> Vec<String> {
    let indented = |line: String| format!("  {line}");
    let mut all = Vec::new();
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, value) in fields {
                let (key, inner) = (scalar(key), lines(value));
                match value {
                    Value::Object(fields) if !fields.is_empty() => {
                        all.extend([format!("{key}:")].into_iter().chain(inner.into_iter().map(indented)));
                    }
                    Value::Array(items) if !items.is_empty() => {
                        all.extend([format!("{key}:")].into_iter().chain(inner))
                    }
                    _ => all.push(format!("{key}: {}", inner.concat())),
                }
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                let mut inner = lines(item).into_iter();
                all.extend(inner.next().map(|first| format!("- {first}")));
                all.extend(inner.map(indented));
            }
        }
        Value::String(text) => all.push(scalar(text)),
        other => all.push(other.to_string()),
    }
    all
}

fn scalar(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_word = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && !KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    let has_unit = text.starts_with(|first: char| first.is_ascii_digit()) && text.ends_with(['i', 'h', 'm', 's']);
    if (is_word || has_unit) && text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return text.to_owned();
    }

    let mut quoted = String::from('"');
    for character in text.chars() {
        let _ = match character {
            '"' | '\\' => write!(quoted, "\\{character}"),
            ' '..='~' => write!(quoted, "{character}"),
            _ => write!(quoted, "\\U{:08x}", u32::from(character)),
        };
    }
    quoted + "\""
}

#[test]
fn text_stays_text() {
    let texts = [
        "off",
        "N",
        "1_000",
        "0777",
        "1e3",
        "12:30",
        "",
        "a: b\n---\n\"\\",
        "\u{85}é",
        "8Gi",
    ];
    let value = serde_json::json!({"texts": texts, "on": [{"a": {}, "b": [[1], []]}, null]});
    let written = stream([&value]);
    assert_eq!(serde_yaml::from_str::<Value>(&written).unwrap(), value);
    assert!(
        texts[..7]
            .iter()
            .all(|text| written.contains(&format!("- \"{text}\"\n"))),
        "{written}"
    );
}
