//! Reads the text that users write: manifests, the configuration of a member, durations and `NO_PROXY`. Also
//! finds the characters in such text that are unsafe to print. Pure.

mod control;
mod duration;
pub mod no_proxy;

pub use control::{escape_json, is_control};
pub use duration::{DurationError, Nanos, parse_nanoseconds};

/// Decodes UTF-8, or the UTF-16 that a byte-order mark announces.
pub fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    match encoding_rs::UTF_8.decode(bytes) {
        (text, _, false) => Ok(text.into_owned()),
        (_, _, true) => Err("it is not Unicode text: save it as UTF-8"),
    }
}

/// Finds an invisible mistake or pasted Markdown, and returns its line and a description. `line` is where the YAML
/// parser failed, which often notices a mistake one line later. Lines are counted from 1.
pub fn yaml_mistake(text: &str, line: usize) -> Option<(usize, String)> {
    let mut lines = text.lines().zip(1..).skip(line.saturating_sub(2)).take(2);
    lines.find_map(|(text, number)| Some((number, mistake(text)?)))
}

fn mistake(line: &str) -> Option<String> {
    if line.trim_start().starts_with("```") {
        return Some("is a Markdown fence: remove it".to_owned());
    }
    let indentation = &line[..line.len() - line.trim_start().len()];
    if indentation.contains('\t') {
        return Some("is indented with a tab: use spaces".to_owned());
    }
    let lookalike = line.chars().find(|letter| {
        let is_space = letter.is_whitespace() && !letter.is_ascii();
        is_space || matches!(letter, '\u{200b}'..='\u{200d}' | '\u{2060}' | '\u{feff}')
    })?;
    let code = u32::from(lookalike);
    Some(format!(
        "contains U+{code:04X}, which looks like a space or cannot be seen: type a space, or remove it"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_what_editors_write() {
        let text = "a: ü\n";
        let units = || std::iter::once(0xfeff).chain(text.encode_utf16());
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.into(), format!("\u{feff}{text}").into_bytes(), little, big] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        assert!(decode(b"a: \xfc").is_err());
    }

    #[test]
    fn finds_mistakes_that_are_hard_to_see() {
        let find = |text: &str, line| yaml_mistake(text, line).unwrap_or_default();
        let expected = |line, problem: &str| (line, problem.to_owned());
        assert_eq!(
            find("```yaml\na: 1\n```\n", 1),
            expected(1, "is a Markdown fence: remove it")
        );
        assert_eq!(
            find("a:\n\tb: 1\n", 2),
            expected(2, "is indented with a tab: use spaces")
        );
        // The parser fails at the next colon.
        let (line, problem) = find("a:\u{a0} 1\nb: 2\n", 2);
        assert!(line == 1 && problem.starts_with("contains U+00A0"), "{line}: {problem}");
        assert_eq!(yaml_mistake("a: [\nb: 1\n", 2), None);
        assert_eq!(yaml_mistake("", 1), None);
    }
}
