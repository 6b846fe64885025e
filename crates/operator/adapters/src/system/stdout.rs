//! Output of commands.
//!
//! Invariant: a reader that closes the pipe, such as `head`, has seen enough. That is no error, and work in progress
//! continues.

use std::fmt::Display;
use std::io::Write;

pub fn print(text: impl Display) {
    let mut out = std::io::stdout().lock();
    let _ = write!(out, "{text}").and_then(|()| out.flush());
}

pub fn print_line(text: impl Display) {
    print(format_args!("{text}\n"));
}
