//! Log output of the node.
//!
//! Invariants:
//! - The texts are etcd raft's, byte for byte: the interaction scripts compare them.
//! - No global state: each node uses the logger of its [`crate::Config`].

use std::fmt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Logged for every message; disabled in production.
    Debug,
    Info,
    Warning,
    Error,
}

impl Level {
    /// The name used in the interaction scripts.
    pub fn as_str(self) -> &'static str {
        match self {
            Level::Debug => "DEBUG",
            Level::Info => "INFO",
            Level::Warning => "WARN",
            Level::Error => "ERROR",
        }
    }
}

/// Receives log lines on the thread that steps the node, so it should return quickly.
pub trait Logger: Send + Sync {
    /// Logs one line, without a trailing newline.
    fn log(&self, level: Level, line: fmt::Arguments<'_>);
}

#[derive(Debug, Clone, Copy, Default)]
pub struct DiscardLogger;

impl Logger for DiscardLogger {
    fn log(&self, _: Level, _: fmt::Arguments<'_>) {}
}

macro_rules! debug {
    ($logger:expr, $($arg:tt)*) => { $logger.log($crate::logger::Level::Debug, format_args!($($arg)*)) };
}
macro_rules! info {
    ($logger:expr, $($arg:tt)*) => { $logger.log($crate::logger::Level::Info, format_args!($($arg)*)) };
}
macro_rules! warning {
    ($logger:expr, $($arg:tt)*) => { $logger.log($crate::logger::Level::Warning, format_args!($($arg)*)) };
}
macro_rules! error {
    ($logger:expr, $($arg:tt)*) => { $logger.log($crate::logger::Level::Error, format_args!($($arg)*)) };
}
pub(crate) use {debug, error, info, warning};
