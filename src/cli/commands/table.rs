//! Tables, colors, JSON and YAML output.
//!
//! Invariant: the width of a cell is that of its text without color codes.

use super::Format;
pub use crate::api::quantity::format_bytes as bytes;
use crate::system::stdout::{self, print_line};
use serde::Serialize;
use std::io::IsTerminal;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Paint {
    Plain,
    Good,
    Warning,
    Bad,
    Heading,
}

/// Whether to use colors on stdout.
pub fn colors() -> bool {
    std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty())
}

pub fn paint(text: &str, paint: Paint, colors: bool) -> String {
    let code = match paint {
        Paint::Plain => return text.to_owned(),
        Paint::Good => "32",
        Paint::Warning => "33",
        Paint::Bad => "31",
        Paint::Heading => "1",
    };
    if colors {
        format!("\x1b[{code}m{text}\x1b[0m")
    } else {
        text.to_owned()
    }
}

pub type Cell = (String, Paint);

pub fn plain(text: impl Into<String>) -> Cell {
    (text.into(), Paint::Plain)
}

/// A table with aligned columns.
pub fn table<const N: usize>(heading: [&str; N], rows: &[[Cell; N]], colors: bool) -> String {
    let heading = heading.map(|text| (text.to_owned(), Paint::Heading));
    let all: Vec<&[Cell; N]> = std::iter::once(&heading).chain(rows).collect();
    let widths: [usize; N] =
        std::array::from_fn(|column| all.iter().map(|row| row[column].0.chars().count()).max().unwrap_or(0));
    let mut text = String::new();
    for row in all {
        let last = row.iter().rposition(|cell| !cell.0.is_empty()).unwrap_or(0);
        for (column, (cell, style)) in row.iter().enumerate().take(last + 1) {
            text.push_str(&paint(cell, *style, colors));
            if column < last {
                text.extend(std::iter::repeat_n(' ', widths[column] - cell.chars().count() + 3));
            }
        }
        text.push('\n');
    }
    text
}

/// Prints `value` as JSON or YAML, or the result of `text` as a table.
pub fn print<T: Serialize>(value: &T, format: Format, text: impl FnOnce(bool) -> String) -> anyhow::Result<()> {
    let json = || serde_json::to_string_pretty(value).map(|json| user_text::escape_json(&json).into_owned());
    match format {
        Format::Table | Format::Wide => stdout::print(text(colors())),
        Format::Json => print_line(json()?),
        Format::Yaml => {
            let yaml = serde_yaml::to_string(value)?;
            // The YAML library does not escape bidirectional controls. JSON is valid YAML.
            if yaml.contains(|character| character > ' ' && user_text::is_control(character)) {
                print_line(json()?);
            } else {
                stdout::print(yaml);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aligns_colored_columns() {
        let rows = [
            [("ok".to_owned(), Paint::Good), plain("a")],
            [plain("failed"), plain("b")],
        ];
        let painted = table(["", "WHAT"], &rows, true);
        let bare = table(["", "WHAT"], &rows, false);
        assert_eq!(bare, "         WHAT\nok       a\nfailed   b\n");
        assert_eq!(
            painted
                .replace("\x1b[1m", "")
                .replace("\x1b[32m", "")
                .replace("\x1b[0m", ""),
            bare
        );
    }

    #[test]
    fn formats_sizes() {
        let sizes = [0, 1023, 1536, 105 << 20, 8 << 30].map(bytes);
        assert_eq!(sizes, ["0 B", "1023 B", "1.5 KiB", "105 MiB", "8.0 GiB"]);
    }
}
