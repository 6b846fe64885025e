//! The errors of this runtime.

mod veto;

pub use veto::Veto;

use crate::operator::reconciler::runtime::Error;

#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The API server returned an error, or cannot be reached.
    #[error("{}", describe(.0))]
    Api(#[from] kube::Error),
    #[error("{kind} {name} exists and does not belong to this cluster: delete or rename it, or rename the cluster")]
    Taken { kind: String, name: String },
    #[error(transparent)]
    Certificate(#[from] crate::certificates::Error),
    #[error(transparent)]
    Password(#[from] crate::operator::reconciler::passwords::Error),
    /// A client's Secret is taken, or its namespace is not allowed.
    #[error("{0}")]
    ClientRefused(String),
    /// From the code that both runtimes share.
    #[error(transparent)]
    Reconciler(#[from] Error),
    /// The prefix is short, so that the cause fits into the column `PROBLEM`.
    #[error("not restarted: {0}")]
    Veto(Box<Veto>),
    #[error("{0}")]
    Other(String),
}

impl Failure {
    pub(super) fn taken(kind: &str, name: &str) -> Failure {
        Failure::Taken {
            kind: kind.to_owned(),
            name: name.to_owned(),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        match failure {
            Failure::Reconciler(error) => error,
            failure => Error::runtime(failure),
        }
    }
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Error {
        Failure::Api(error).into()
    }
}

fn describe(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => format!("the API server refused: {} ({})", status.message, status.reason),
        other => other.to_string(),
    }
}
