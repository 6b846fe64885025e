//! Keys and values as text for a terminal.
//!
//! Invariants: the values of a Kubernetes Secret are shown only on request, and no control character reaches the
//! terminal.

use crate::kubernetes;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::Serialize;
use serde_json::Value;

const HIDDEN: &str = "(hidden; --show-secrets shows it)";
/// `kubectl apply` copies the whole Secret into this annotation.
const LAST_APPLIED: &str = "/metadata/annotations/kubectl.kubernetes.io~1last-applied-configuration";

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Content {
    /// A Kubernetes object, without `managedFields`.
    Object(Value),
    Text(String),
    Base64(String),
    /// Why the value is not shown.
    Hidden(&'static str),
}

impl Content {
    pub fn new(key: &[u8], value: &Bytes, show_secrets: bool) -> Content {
        if kubernetes::is_encrypted(value) {
            return Content::Hidden("(encrypted by the API server; undelete restores it without the key)");
        }
        if let Some(mut object) = kubernetes::object(value) {
            if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
                metadata.remove("managedFields");
            }
            if object["kind"] == "Secret" && !show_secrets {
                for field in ["data", "stringData"] {
                    let entries = object.get_mut(field).and_then(Value::as_object_mut);
                    entries
                        .into_iter()
                        .flatten()
                        .for_each(|(_, value)| *value = HIDDEN.into());
                }
                if let Some(applied) = object.pointer_mut(LAST_APPLIED) {
                    *applied = HIDDEN.into();
                }
            }
            return Content::Object(object);
        }
        match std::str::from_utf8(value) {
            _ if !show_secrets && String::from_utf8_lossy(key).contains("/secrets/") => Content::Hidden(HIDDEN),
            Ok(text) if !text.contains('\0') => Content::Text(text.to_owned()),
            _ => Content::Base64(BASE64_STANDARD.encode(value)),
        }
    }

    /// YAML for an object. The text ends with a line break.
    pub fn text(&self) -> String {
        let text = match self {
            Content::Object(object) => serde_yaml::to_string(object).unwrap_or_default(),
            Content::Text(text) => text.clone(),
            Content::Base64(text) => format!("(binary, in base64) {text}"),
            Content::Hidden(why) => (*why).to_owned(),
        };
        escape(text.strip_suffix('\n').unwrap_or(&text), &['\n', '\t']) + "\n"
    }
}

/// A key on one line. Bytes that are not UTF-8 are written as `\xNN`.
pub fn key(key: &[u8]) -> String {
    let chunks = key.utf8_chunks();
    chunks
        .map(|chunk| format!("{}{}", escape(chunk.valid(), &[]), chunk.invalid().escape_ascii()))
        .collect()
}

fn escape(text: &str, allowed: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if user_text::is_control(character) && !allowed.contains(&character) {
            escaped.extend(character.escape_default())
        } else {
            escaped.push(character)
        }
    }
    escaped
}
