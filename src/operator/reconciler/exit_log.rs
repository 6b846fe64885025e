//! What the last log lines of a member that ended mean.
//!
//! Invariant: a line about a peer (a stream that broke off, for example) says nothing about this member's disk.

use super::volume::Refusal;

/// Parts of log lines by which etcd, and our server, refuses a data directory for its content.
const CORRUPT: &[&str] = &[
    "crc mismatch",
    "checksum error",
    "invalid database",
    "file corrupt",
    "is corrupt",
    "unexpected EOF",
    // Go's protobuf, at a record of the log.
    "illegal wireType",
    "wrong wireType",
    // This server with `--log-format=console`, whose lines have no field `damage`.
    "replace this member, or restore it from a backup",
    "no log file starts at or before index",
    "a log file is missing before",
    "no record of a snapshot at index",
    "but the log ends at",
    "is not a readable bbolt file",
];

const FOREIGN: &[&str] = &["cluster ID mismatch", "member ID mismatch"];

/// Whether a log line refuses the member's data directory as corrupt.
pub fn is_corruption_error(line: &str) -> bool {
    !line.contains("peer") && CORRUPT.iter().any(|words| line.contains(words))
}

/// Whether the output of `etcdutl inspect` shows that it has read a database or a log, and has found it invalid.
pub fn inspection_found_damage(output: &str) -> bool {
    let verdicts = [
        "integrity check failed",
        "replace this member, or restore it from a backup",
    ];
    verdicts.iter().any(|verdict| output.contains(verdict))
}

/// Whether a member ended because its disk is full. Go prints the system's error text.
pub fn is_disk_full(lines: &str) -> bool {
    lines.contains("no space left on device") || lines.contains("disk quota exceeded")
}

/// Finds the reason why the server rejected its data directory.
pub fn refusal<'a>(lines: impl IntoIterator<Item = &'a str> + Clone) -> Option<Refusal> {
    // This server classifies its fatal errors itself. Upstream etcd has only their text.
    let classified = lines
        .clone()
        .into_iter()
        .filter_map(|line| Some((line, field(line, "damage")?)))
        .last();
    if let Some((line, damage)) = classified {
        return match damage.as_str() {
            "corrupt" => Some(Refusal::Corrupt(cause(line))),
            "foreign" => Some(Refusal::Foreign(cause(line))),
            _ => None,
        };
    }
    let find = |refuses: &dyn Fn(&str) -> bool| lines.clone().into_iter().find(|line| refuses(line));
    if let Some(line) = find(&|line| FOREIGN.iter().any(|words| line.contains(words))) {
        return Some(Refusal::Foreign(cause(line)));
    }
    find(&is_corruption_error).map(|line| Refusal::Corrupt(cause(line)))
}

/// A text field of a JSON line.
fn field(line: &str, name: &str) -> Option<String> {
    let json: serde_json::Value = serde_json::from_str(line).ok()?;
    json.get(name)?.as_str().map(str::to_owned)
}

/// The error of a JSON line; its message only says that the member cannot start.
fn cause(line: &str) -> String {
    field(line, "error").unwrap_or_else(|| summarize(line))
}

/// Whether a member that resumed from its data found none.
pub fn found_no_data(lines: &str) -> bool {
    reached_no_peer(lines)
}

/// Whether a member without data got no member list from its peers.
pub fn reached_no_peer(lines: &str) -> bool {
    lines.contains("cannot fetch cluster info from peer urls")
}

/// How many lines of a log [`relevant`] needs. The kubelet keeps as many in a termination message.
pub const LINES_READ: usize = 80;
/// How many of the last lines explain an exit.
const LINES_KEPT: usize = 3;

/// The lines that explain an exit: the last ones, the error that a binary prints before its usage, or the first line of
/// a Go panic.
pub fn relevant<T: AsRef<str>>(lines: &[T]) -> &[T] {
    let numbered = lines.iter().map(AsRef::as_ref).enumerate().rev();
    // Anything before a JSON log line belongs to an earlier start.
    let mut last_output = numbered.take_while(|(_, line)| !line.starts_with('{'));
    let cause = last_output.find_map(|(at, line)| match line.trim() {
        "Usage:" => at.checked_sub(1),
        _ => line.starts_with("panic: ").then_some(at),
    });
    match cause {
        Some(at) => &lines[at..=at],
        None => &lines[lines.len().saturating_sub(LINES_KEPT)..],
    }
}

/// `how` a process ended, with its last log lines.
pub fn describe<'a>(how: &str, lines: impl IntoIterator<Item = &'a str>) -> String {
    // The kubelet keeps only the last bytes of a log, which may start inside a JSON line.
    let mut lines: Vec<&str> = lines.into_iter().collect();
    if matches!(lines[..], [first, _, ..] if first.ends_with('}') && !first.starts_with('{')) {
        lines.remove(0);
    }

    let lines: Vec<String> = lines
        .into_iter()
        .filter(|line| !is_routine(line) && field(line, "logger").as_deref() != Some("audit"))
        .map(summarize)
        .collect();
    if lines.is_empty() {
        return how.to_owned();
    }
    format!("{how}; last log lines: {}", lines.join(" | "))
}

/// Whether a line cannot be the cause of an exit. Both servers reject invalid flags with only a warning.
fn is_routine(line: &str) -> bool {
    match field(line, "level").as_deref() {
        Some("debug" | "info") => true,
        Some("warn") => field(line, "msg").as_deref() != Some("failed to verify flags"),
        _ => false,
    }
}

/// A log line for people: message and error of a JSON line, at most 300 characters.
fn summarize(line: &str) -> String {
    let text = match (field(line, "msg"), field(line, "error")) {
        (Some(message), Some(error)) => format!("{message}: {error}"),
        (Some(message), None) => message,
        (None, _) => line.to_owned(),
    };
    text.chars().take(300).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_the_rest_of_a_truncated_line() {
        let lines = [r#"arn","ts":"1","msg":"slow"}"#, r#"{"level":"fatal","msg":"no disk"}"#];
        assert_eq!(describe("exited", lines), "exited; last log lines: no disk");
    }

    #[test]
    fn peer_stream_eof_is_not_corruption() {
        assert!(is_corruption_error("failed to recover: unexpected EOF"));
        assert!(!is_corruption_error(
            "lost TCP streaming connection with remote peer: unexpected EOF"
        ));
    }

    #[test]
    fn finds_the_refusal_of_either_server() {
        let etcd = ["{\"msg\":\"starting\"}", "fatal: walpb: crc mismatch"];
        assert!(matches!(refusal(etcd), Some(Refusal::Corrupt(why)) if why.contains("crc")));
        for ours in [
            "write-ahead log: x.wal at byte 56: unknown record type 0; replace this member, or restore it from a \
             backup",
            "write-ahead log: member/wal: a log file is missing before 0000000000000002-0000000000000009.wal",
            "database member/snap/db: member/snap/db is not a readable bbolt file: no valid meta page; restore it from \
             a snapshot",
        ] {
            assert!(matches!(refusal([ours]), Some(Refusal::Corrupt(_))), "{ours}");
        }
        let json = r#"{"level":"fatal","msg":"failed to start","error":"walpb: crc mismatch"}"#;
        assert!(matches!(refusal([json]), Some(Refusal::Corrupt(why)) if why == "walpb: crc mismatch"));
        assert!(matches!(
            refusal(["fatal: cluster ID mismatch"]),
            Some(Refusal::Foreign(_))
        ));
        assert_eq!(refusal(["bind: address already in use"]), None);
    }

    #[test]
    fn a_full_disk_is_recognized() {
        let line = r#"{"level":"fatal","msg":"failed to save Raft hard state and entries","error":"write default.etcd/member/wal/0.wal: no space left on device"}"#;
        assert!(is_disk_full(&describe("exited with code 1", [line])));
        assert!(!is_disk_full("etcdserver: mvcc: database space exceeded"));
    }

    #[test]
    fn a_rejected_flag_explains_an_exit() {
        let rejected = [
            "{}",
            "flag provided but not defined: -x",
            "Usage:",
            "  etcd [flags]",
            "    Start an etcd server.",
        ];
        assert_eq!(relevant(&rejected), [rejected[1]]);
        let later: Vec<&str> = rejected.into_iter().chain(["{\"msg\":\"cannot open\"}"]).collect();
        assert_eq!(relevant(&later), &later[3..]);
        assert_eq!(relevant(&["Usage:"]), ["Usage:"]);
    }

    #[test]
    fn go_panic_is_explained_by_its_first_line() {
        let log = [
            r#"{"level":"panic","msg":"tocommit(9) is out of range"}"#,
            "panic: tocommit(9) is out of range",
            "goroutine 1 [running]:",
            "main.main()",
            "\tgo.etcd.io/etcd/server/v3/main.go:31 +0x28",
        ];
        assert_eq!(relevant(&log), [log[1]]);
    }

    #[test]
    fn json_lines_are_reduced_to_message_and_error() {
        let line = r#"{"level":"fatal","msg":"cannot open","error":"walpb: crc mismatch"}"#;
        assert_eq!(
            describe("exited with code 1", [line]),
            "exited with code 1; last log lines: cannot open: walpb: crc mismatch"
        );
    }

    #[test]
    fn the_classification_of_our_server_overrides_the_text() {
        let line = |damage: &str, error: &str| {
            format!(r#"{{"level":"fatal","msg":"m","error":"{error}","damage":"{damage}"}}"#)
        };
        assert_eq!(
            refusal([line("corrupt", "new words").as_str()]),
            Some(Refusal::Corrupt("new words".into()))
        );
        assert_eq!(refusal([line("none", "key file: unexpected EOF").as_str()]), None);
    }

    #[test]
    fn warning_about_invalid_flags_is_quoted() {
        let lines = [
            r#"{"level":"warn","msg":"deprecated flag"}"#,
            r#"{"level":"warn","msg":"failed to verify flags","error":"min version is too high"}"#,
        ];
        assert_eq!(
            describe("exited with code 1", lines),
            "exited with code 1; last log lines: failed to verify flags: min version is too high"
        );
    }

    #[test]
    fn a_routine_line_is_not_quoted_as_the_cause() {
        assert_eq!(
            describe("exited with code 2", [r#"{"level":"info","msg":"saved snapshot"}"#]),
            "exited with code 2"
        );
    }
}
