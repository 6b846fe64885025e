//! The errors of the configuration.

use super::features::GateError;
use super::url::UrlError;

/// Errors name the flag and the accepted values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The command line cannot be parsed. The process prints the usage and exits with 2.
    #[error("{0}")]
    Usage(String),
    /// A setting is invalid. The process exits with 1.
    #[error("{0}")]
    Invalid(String),
}

/// An [`Error::Invalid`] with a formatted message.
macro_rules! invalid {
    ($($message:tt)*) => {
        $crate::config::Error::Invalid(format!($($message)*))
    };
}
pub(super) use invalid;

/// Why a flag rejects a value, in the wording of Go's flag package. The caller names the flag, variable or key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("parse error")]
    Syntax,
    #[error("value out of range")]
    Range,
    #[error("invalid value (must be one of: {})", .0.join(", "))]
    NotOneOf(&'static [&'static str]),
    #[error("invalid value {item:?} (must be one of: {})", .choices.join(", "))]
    ItemNotOneOf {
        item: String,
        choices: &'static [&'static str],
    },
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error(transparent)]
    Gate(#[from] GateError),
}
