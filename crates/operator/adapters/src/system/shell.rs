//! Text for a POSIX shell.

/// Quotes text so that it stays one word, and nothing in it runs. Clients choose keys, and members their names and URLs.
pub fn quoted(text: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "/._-:,=".contains(character);
    // zsh expands a word that starts with an equals sign.
    if text.starts_with(|first| first != '=') && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}
