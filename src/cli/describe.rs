//! Descriptions that the command line and the status page share.

pub mod conditions;
pub mod windows;

use crate::planner::Timestamp;
use crate::system::environment::{Environment, SystemEnvironment};

/// The time since `then`, such as `5 min`.
pub fn age(then: Timestamp) -> String {
    match SystemEnvironment.timestamp().since(then).as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Quotes a shell argument. Any client of the cluster can choose the text of a key.
pub fn quoted(text: &str) -> String {
    match !text.is_empty()
        && text
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "/._-".contains(character))
    {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
