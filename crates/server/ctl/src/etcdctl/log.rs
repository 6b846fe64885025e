//! Writes log lines to stderr in the JSON format of etcd's client.

use super::json::{Json, Object};

/// The current time in UTC in RFC 3339 format with microseconds.
pub(crate) fn timestamp() -> String {
    format!("{:.6}", jiff::Timestamp::now())
}

pub(super) fn log(level: &str, logger: Option<&str>, caller: &str, message: &str, fields: &[(&'static str, Json)]) {
    let mut line = Object::new()
        .always("level", Json::text(level))
        .always("ts", Json::text(timestamp()))
        .some("logger", logger.map(Json::text))
        .always("caller", Json::text(caller))
        .always("msg", Json::text(message));
    for (name, value) in fields {
        line = line.always(name, value.clone());
    }
    eprintln!("{}", line.done());
}

#[cfg(test)]
mod tests {
    #[test]
    fn timestamp_has_rfc3339_format() {
        let text = super::timestamp();
        assert_eq!(text.len(), "2026-11-30T17:04:55.068953Z".len(), "{text}");
        assert!(text.starts_with("20") && text.ends_with('Z'));
    }
}
