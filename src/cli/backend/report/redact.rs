//! Removes secrets from texts and objects. Pure.
//!
//! Invariant: a value that might be secret is removed, even if it is harmless.

use serde_json::Value;

const REDACTED: &str = "REDACTED";
/// Parts of the names of fields and flags whose values are secret.
const SECRET_NAMES: [&str; 7] = [
    "password",
    "passwd",
    "secretaccesskey",
    "secretkey",
    "privatekey",
    "sessiontoken",
    "authorization",
];
/// Environment variables of the operator, which hold no secrets.
const PUBLIC_VARIABLES: [&str; 3] = ["QUORATE_", "RUST_LOG", "POD_"];
/// Fields of a request in a log, in the notations of Go and JSON.
const VALUE_FIELDS: [&str; 3] = ["value:\"", "\"value\":\"", "value=\""];

/// Removes what an API server adds, contents of Secrets, and secret values.
pub fn object(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(object),
        Value::Object(fields) => {
            fields.remove("managedFields");
            fields.remove("kubectl.kubernetes.io/last-applied-configuration");
            if fields.get("kind").and_then(Value::as_str) == Some("Secret") {
                fields.remove("data");
                fields.remove("stringData");
            }
            for (name, field) in fields.iter_mut() {
                if field.is_string() && is_secret(name) {
                    *field = REDACTED.into();
                } else if name == "env" {
                    variables(field);
                } else {
                    object(field);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn variables(list: &mut Value) {
    for variable in list.as_array_mut().into_iter().flatten() {
        let name = variable.get("name").and_then(Value::as_str).unwrap_or_default();
        let is_public = PUBLIC_VARIABLES.iter().any(|public| name.starts_with(public));
        if let Some(value) = variable.get_mut("value")
            && !is_public
        {
            *value = REDACTED.into();
        }
    }
}

fn is_secret(name: &str) -> bool {
    let plain: String = name.chars().filter(char::is_ascii_alphanumeric).collect();
    let plain = plain.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|secret| plain.contains(secret))
}

/// Removes private keys, credentials in URLs, tokens, secret flags, and values of etcd keys.
pub fn text(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut in_key = false;
    for line in text.split_inclusive('\n') {
        if line.contains("-----BEGIN") && line.contains("PRIVATE KEY-----") {
            in_key = !line.contains("-----END");
            plain.push_str("REDACTED PRIVATE KEY\n");
        } else if in_key {
            in_key = !line.contains("-----END");
        } else {
            plain.push_str(&redact_line(line));
        }
    }
    plain
}

fn redact_line(line: &str) -> String {
    let mut line = line.to_owned();
    for field in VALUE_FIELDS {
        line = replace_after(&line, field, end_of_quoted);
    }
    line = replace_after(&line, "Bearer ", end_of_word);
    line = without_credentials(&line);
    without_secret_settings(&line)
}

/// Replaces what follows each `start`, up to the length that `end` returns for the rest.
fn replace_after(line: &str, start: &str, end: impl Fn(&str) -> usize) -> String {
    replace_matching(line, start, |rest| Some(end(rest)))
}

/// The position of the closing quote.
fn end_of_quoted(text: &str) -> usize {
    let mut escaped = false;
    for (index, letter) in text.char_indices() {
        match letter {
            '"' if !escaped => return index,
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    text.len()
}

fn end_of_word(text: &str) -> usize {
    text.find(|letter: char| letter.is_whitespace() || ['"', '\'', ',', ';', '}', ')'].contains(&letter))
        .unwrap_or(text.len())
}

/// Removes `user:password@` from URLs.
fn without_credentials(line: &str) -> String {
    replace_matching(line, "://", |rest| {
        let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len()).min(end_of_word(rest))];
        authority.rfind('@')
    })
}

/// Removes values of settings such as `--password=x` and `password: x`.
fn without_secret_settings(line: &str) -> String {
    let is_secret_before = |before: &str| {
        let name = before.trim_end_matches(['"', '\'', ' ']);
        let mut words = name.rsplit(|letter: char| !letter.is_ascii_alphanumeric() && !['-', '_'].contains(&letter));
        words.next().is_some_and(is_secret)
    };
    let mut plain = String::with_capacity(line.len());
    let mut rest = line;
    while let Some(index) = rest.find(['=', ':']) {
        let (before, after) = rest.split_at(index + 1);
        plain.push_str(before);
        rest = after;
        if is_secret_before(&before[..index]) {
            let value = rest.trim_start_matches([' ', '"', '\'']);
            let (skipped, end) = (rest.len() - value.len(), end_of_word(value));
            if end > 0 {
                plain.push_str(&rest[..skipped]);
                plain.push_str(REDACTED);
                rest = &value[end..];
            }
        }
    }
    plain.push_str(rest);
    plain
}

/// As [`replace_after`], but only where `end` finds a value.
fn replace_matching(line: &str, start: &str, end: impl Fn(&str) -> Option<usize>) -> String {
    let mut parts = line.split(start);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        plain.push_str(start);
        match end(part) {
            Some(end) => {
                plain.push_str(REDACTED);
                plain.push_str(&part[end..]);
            }
            None => plain.push_str(part),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn texts_keep_everything_but_secrets() {
        let cases = [
            (
                "member a started on https://10.0.0.1:2379/x?y\n",
                "member a started on https://10.0.0.1:2379/x?y\n",
            ),
            ("to https://me:pw@host/a@b and", "to https://REDACTED@host/a@b and"),
            ("--root-password=hunter2 --name=a", "--root-password=REDACTED --name=a"),
            (
                r#"{"password":"hunter2","name":"a"}"#,
                r#"{"password":"REDACTED","name":"a"}"#,
            ),
            (
                "secretAccessKey: abc\nregion: x\n",
                "secretAccessKey: REDACTED\nregion: x\n",
            ),
            ("Authorization: Bearer ey.J", "Authorization: REDACTED REDACTED"),
            (
                r#"put:<key:"k" value:"a\"b" lease:1>"#,
                r#"put:<key:"k" value:"REDACTED" lease:1>"#,
            ),
            ("Zuständig: é=ü", "Zuständig: é=ü"),
            ("secretRef: {name: pki}", "secretRef: {name: pki}"),
            (
                "a\n-----BEGIN EC PRIVATE KEY-----\nMHc\n-----END EC PRIVATE KEY-----\nb\n",
                "a\nREDACTED PRIVATE KEY\nb\n",
            ),
        ];
        for (written, expected) in cases {
            assert_eq!(text(written), expected, "{written}");
        }
    }

    #[test]
    fn objects_keep_everything_but_secrets() {
        let mut value = json!([
            { "kind": "Secret", "data": { "a": "b" }, "metadata": { "name": "s", "managedFields": [] } },
            { "spec": { "env": [{ "name": "TOKEN", "value": "x" }, { "name": "RUST_LOG", "value": "info" }],
                        "extraArgs": { "discovery-password": "x", "name": "a" } } },
        ]);
        object(&mut value);
        let expected = json!([
            { "kind": "Secret", "metadata": { "name": "s" } },
            { "spec": { "env": [{ "name": "TOKEN", "value": "REDACTED" }, { "name": "RUST_LOG", "value": "info" }],
                        "extraArgs": { "discovery-password": "REDACTED", "name": "a" } } },
        ]);
        assert_eq!(value, expected);
    }
}
