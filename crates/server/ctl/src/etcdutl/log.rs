//! Log lines on stderr in the console format of etcdutl, for whose messages scripts wait.

use serde_json::Value;

use crate::etcdctl::log::timestamp;

pub(super) fn info(caller: &str, message: &str, fields: &[(&str, Value)]) {
    eprintln!("{}", line(&timestamp(), "info", caller, message, fields));
}

pub(super) fn warn(caller: &str, message: &str, fields: &[(&str, Value)]) {
    eprintln!("{}", line(&timestamp(), "warn", caller, message, fields));
}

fn line(time: &str, level: &str, caller: &str, message: &str, fields: &[(&str, Value)]) -> String {
    let fields: Vec<String> = fields
        .iter()
        .map(|(name, value)| format!("{}: {value}", Value::from(*name)))
        .collect();
    format!("{time}\t{level}\t{caller}\t{message}\t{{{}}}", fields.join(", "))
}

#[cfg(test)]
mod tests {
    #[test]
    fn lines_have_the_console_format() {
        let fields = [("path", "s.db".into()), ("revision", 2.into())];
        assert_eq!(
            super::line("T", "info", "a.rs:1", "restored snapshot", &fields),
            "T\tinfo\ta.rs:1\trestored snapshot\t{\"path\": \"s.db\", \"revision\": 2}"
        );
    }
}
