//! Ensures that a call leaves the line that the table of access rules requires, whatever its handler logs.
//!
//! Invariant: a call shares its record with its proposals, which may outlive it. When the last of them ends, the
//! record adds a line unless one with the same outcome was written.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use replica::state_machine::Error as Refusal;
use tonic::Code;

use super::Origin;
use super::lines::{Line, Outcome};
use crate::auth::policy::{self, Audit};
use crate::clients::operations::Subject;
use crate::error::Error;
use crate::method::Method;

const ACCESS_ERRORS: [Refusal; 5] = [
    Refusal::PermissionDenied,
    Refusal::InvalidAuthToken,
    Refusal::AuthOldRevision,
    Refusal::UserEmpty,
    Refusal::UserNotFound,
];

#[derive(Debug, Default)]
pub struct CallRecord {
    has_line: AtomicBool,
    has_rejection: AtomicBool,
    user: OnceLock<String>,
    required: OnceLock<Box<RequiredLine>>,
}

#[derive(Debug)]
struct RequiredLine {
    origin: Origin,
    operation: &'static str,
    subject: Subject,
    outcome: Outcome,
}

/// How a call has ended.
#[derive(Debug)]
pub struct EndedCall<'a> {
    pub method: Method,
    pub subject: &'a Subject,
    pub code: Code,
    /// Streams may end with only a code.
    pub error: Option<&'a Error>,
}

impl CallRecord {
    pub(super) fn note(&self, line: &Line<'_>) {
        self.has_line.store(true, Ordering::Relaxed);
        self.has_rejection.fetch_or(line.is_rejection(), Ordering::Relaxed);
    }

    /// Names the user who tries to log in.
    pub fn set_user(&self, name: &str) {
        self.user
            .get_or_init(|| name.chars().take(load_tables::NAME_BYTES_MAX).collect());
    }
}

impl Origin {
    /// Ends the call that this origin belongs to.
    pub fn end_call(mut self, call: &EndedCall<'_>) {
        let is_required = match policy::of(call.method).audit {
            Audit::Always => true,
            // A successful change is logged when it is applied.
            Audit::Changes => call.error.is_some(),
            Audit::Refusals => call.is_refusal(),
        };
        if !is_required {
            return;
        }

        let outcome = match (call.error, call.code) {
            (Some(error), _) => Outcome::of_error(error),
            (None, Code::Ok) => Outcome::Applied,
            // The proposal of a cancelled call may still be applied.
            (None, Code::Cancelled) => Outcome::Unknown,
            (None, code) => Outcome::Rejected(code.description().to_owned()),
        };
        // Use the same names as the lines that are written for deletions and reads.
        let operation = match call.method {
            Method::DeleteRange => "Delete",
            Method::RangeStream => "Range",
            method => method.name(),
        };

        // A record that contained itself would never be dropped.
        let record = std::mem::take(&mut self.record);
        record.required.get_or_init(|| {
            Box::new(RequiredLine {
                origin: self,
                operation,
                subject: call.subject.clone(),
                outcome,
            })
        });
    }
}

impl EndedCall<'_> {
    fn is_refusal(&self) -> bool {
        match self.error {
            Some(Error::Limited(_)) => true,
            // The Lock and Election services keep only the text of an error.
            Some(error) => ACCESS_ERRORS
                .iter()
                .any(|refusal| refusal.to_string() == error.to_string()),
            None => matches!(
                self.code,
                Code::PermissionDenied | Code::Unauthenticated | Code::InvalidArgument
            ),
        }
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        let Some(required) = self.required.take() else { return };
        let is_logged = match required.outcome {
            Outcome::Rejected(_) => self.has_rejection.get_mut(),
            Outcome::Applied | Outcome::Unknown => self.has_line.get_mut(),
        };
        if !*is_logged {
            let mut line = Line::of_range(required.operation, &required.subject.key, &required.subject.range_end);
            line.user = self.user.get().map(String::as_str);
            required.origin.add(&line.with(&required.outcome));
        }
    }
}
