//! What is wrong, in a few words. `-o wide` shows the whole messages.

use super::Format;
use crate::planner::cause::{short, truncate};

/// Why a member fails, from its message.
pub fn brief(message: &str, output: Format) -> String {
    match output {
        Format::Wide => message.to_owned(),
        Format::Table | Format::Json | Format::Yaml => short(message),
    }
}

/// Another text in one line of limited length.
pub fn line(text: &str, output: Format) -> String {
    match output {
        Format::Wide => text.to_owned(),
        Format::Table | Format::Json | Format::Yaml => truncate(text),
    }
}
