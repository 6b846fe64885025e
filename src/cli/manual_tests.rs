//! Checks the command lines in the manual.

use super::parse;
use test_support::manual::check_pages;

#[test]
fn command_lines_are_valid() {
    let check = |words: Vec<String>| {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let parsed = match words[..] {
            ["quorate" | "./quorate", "server" | "etcdctl" | "etcdutl", ..] => return None,
            ["quorate" | "./quorate", ..] => parse(&words).map(drop),
            ["kubectl", "quorate", ..] => parse(&words[1..]).map(drop),
            _ => return None,
        };
        let error = parsed.err().filter(clap::Error::use_stderr);
        Some(error.map_or(Ok(()), |error| Err(format!("{}: {error}", words.join(" ")))))
    };
    check_pages(40, |_, page| page.commands().filter_map(check).collect());
}
