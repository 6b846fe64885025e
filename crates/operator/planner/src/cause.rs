//! Why a member fails, in words that a person on call knows. The complete messages are in the status of the members.
//!
//! Invariant: a message without a known cause keeps its own words.

use crate::prelude::*;

/// Above the length of our own messages and those of Kubernetes, in which the cause or the remedy may be anywhere.
const LENGTH_MAX: usize = 2000;

/// Parts of the messages of etcd, our server and the system, in lower case. The first match counts.
const KNOWN: [(&str, &str); 12] = [
    ("no space left on device", "disk full"),
    ("disk quota exceeded", "disk full"),
    ("does not match its checksum", "damaged database"),
    ("oomkilled", "out of memory: raise its memory limit"),
    ("certificate has expired", "expired certificate"),
    ("certificate expired", "expired certificate"),
    ("address already in use", "another process uses its port"),
    ("connection refused", "connection refused"),
    ("timed out", "no response"),
    ("deadline has elapsed", "no response"),
    (
        "etcdserver: permission denied",
        "the operator's user lacks the role root",
    ),
    ("permission denied", "no permission to read or write its files"),
];

/// The part of a log line before the name of a flag that does not exist.
const UNKNOWN_FLAG: &str = "flag provided but not defined: -";

/// The prefix of messages about data that the server refuses to open.
pub(crate) const CORRUPT: &str = "corrupt data: ";

/// The message of a member that is silent, but may be intact.
pub const AWAITS_QUORUM: &str = "running; a member that starts without a quorum does not respond until there is one";

/// The cause that a member's message, or that of its process, names.
pub fn short(message: &str) -> String {
    if let Some(reason) = message.strip_prefix(CORRUPT) {
        return damage(reason).to_owned();
    }
    if let Some((_, flag)) = message.split_once(UNKNOWN_FLAG) {
        let name = flag.split([' ', ';', ',']).next().unwrap_or(flag);
        return format!("unknown flag --{name}: remove it from spec.extraArgs");
    }
    let lower = message.to_lowercase();
    if let Some((_, words)) = KNOWN.iter().find(|(part, _)| lower.contains(part)) {
        return (*words).to_owned();
    }
    let text = match message.split_once("; last log lines: ") {
        // A process logs the reason last.
        Some((how, lines)) => format!("{how}: {}", lines.rsplit(" | ").next().unwrap_or(lines).trim()),
        None => message.to_owned(),
    };
    truncate(&text)
}

/// Whether a message says no more than that a member does not respond.
pub(crate) fn is_silence(message: &str) -> bool {
    matches!(short(message).as_str(), "no response" | "connection refused")
}

/// The text as one line, without its middle if it is unreasonably long.
pub fn truncate(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    abridge(&lines.join(" "), LENGTH_MAX)
}

/// Shortens a text to `bytes_max`. Its start names the subject and its end the cause, so the middle is left out.
pub fn abridge(text: &str, bytes_max: usize) -> String {
    const GAP: &str = " ... ";
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let half = bytes_max.saturating_sub(GAP.len()) / 2;
    let (start, end) = (
        &text[..text.floor_char_boundary(half)],
        &text[text.ceil_char_boundary(text.len() - half)..],
    );
    let start = start.rsplit_once(' ').map_or(start, |(words, _)| words);
    let end = end.split_once(' ').map_or(end, |(_, words)| words);
    format!("{start}{GAP}{end}")
}

/// What is damaged, from the reason why the server refuses a data directory.
pub(crate) fn damage(reason: &str) -> &'static str {
    let reason = reason.to_lowercase();
    let mentions = |parts: &[&str]| parts.iter().any(|part| reason.contains(part));
    if mentions(&["write-ahead log", "walpb", "wal:", "log file"]) {
        "damaged log"
    } else if mentions(&["database", "bbolt"]) {
        "damaged database"
    } else {
        "damaged data"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_known_causes() {
        for (message, cause) in [
            (
                "corrupt data: write-ahead log: /d/0.wal at byte 960: checksum 5139c900 of a record does not match; \
                 exited: exited with code 1",
                "damaged log",
            ),
            ("corrupt data: walpb: crc mismatch", "damaged log"),
            (
                "exited with code 1; last log lines: fatal error, shutting down: database page 7 is corrupt: it does \
                 not match its checksum",
                "damaged database",
            ),
            (
                "corrupt data: member/snap/db is not a readable bbolt file",
                "damaged database",
            ),
            (
                "exited: exited with code 2; last log lines: flag provided but not defined: -enable-v2; its process \
                 is not running",
                "unknown flag --enable-v2: remove it from spec.extraArgs",
            ),
            (
                "https://127.0.0.1:2379: reading the status failed: Connection refused (os error 111)",
                "connection refused",
            ),
            (
                "exited with code 1; last log lines: starting | cannot write: No space left on device",
                "disk full",
            ),
        ] {
            assert_eq!(short(message), cause);
        }
    }

    #[test]
    fn admission_error_keeps_its_cause_and_remedy() {
        let message = "pods \"db-a\" is forbidden: violates PodSecurity \"restricted:latest\": runAsUser=0 (pod must \
            not set runAsUser=0), seccompProfile (pod or container \"etcd\" must set \
            securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\") (Forbidden)";
        assert_eq!(short(message), message);
        assert_eq!(
            truncate("a webhook denied the request:\n  label team is missing"),
            "a webhook denied the request: label team is missing"
        );
    }

    #[test]
    fn other_messages_keep_their_words() {
        assert_eq!(short("it has no leader"), "it has no leader");
        let message = "exited with code 1; last log lines: starting | listening | unknown cluster";
        assert_eq!(short(message), "exited with code 1: unknown cluster");
        assert!(truncate(&"ä".repeat(5000)).len() <= LENGTH_MAX);
        let long = truncate(&format!("subject {}: connection refused", "word ".repeat(500)));
        assert!(
            long.starts_with("subject word") && long.ends_with("word : connection refused"),
            "{long}"
        );
    }
}
