//! Characters that must not reach a terminal as they are, because they can hide or reorder the text around them.

use std::borrow::Cow;

/// Whether it is a control code, a separator of lines or paragraphs, or one of Unicode's bidirectional controls.
/// Joiners are not included, because several scripts and many emoji need them.
pub fn is_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes the control characters that JSON permits in strings. The result decodes to the same value.
pub fn escape_json(json: &str) -> Cow<'_, str> {
    // Below a space, only the white space between values can be left.
    let needs_escape = |character: char| character > ' ' && is_control(character);
    if !json.contains(needs_escape) {
        return Cow::Borrowed(json);
    }
    let mut escaped = String::with_capacity(json.len());
    for character in json.chars() {
        if needs_escape(character) {
            escaped += &format!("\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_layout_and_its_letters() {
        let json = "[\n \"\u{7f}\u{9b}\u{202e}\u{2066} ä語\u{200d}\"]";
        assert_eq!(escape_json(json), "[\n \"\\u007f\\u009b\\u202e\\u2066 ä語\u{200d}\"]");
    }
}
