//! Validates the resources and converts them for the planner: the only module that uses the types of both.
//!
//! Invariant: every CEL rule of the schema is repeated here, with the same message after the field's path, and has a
//! test that breaks it. What the API server rejects is rejected by the local runtime, too.
//!
//! The rules are written twice, because kube-cel differs from the API server: it evaluates patterns with Rust's syntax
//! instead of Go's. The operator stops applying a spec that it rejects, so any such difference would block a running
//! cluster. Share the message of a new rule as a constant.

mod accepted;
mod backup;
mod changes;
mod clients;
mod cluster;
mod continuous;
mod external;
mod network_policy;
mod options;
mod store;
mod tls;
mod update;

use std::collections::BTreeMap;
use std::fmt;

use super::parts::PodTemplate;
use super::quantity::{Duration, Quantity};
use super::schedule::{Schedule, ScheduleError};

pub use accepted::Accepted;
pub use backup::{
    SCHEDULED_AT_ANNOTATION, SCHEDULED_BY_LABEL, check_backup, child, effective_backup, fingerprint, policy, requested,
    run, short_retention,
};
pub(crate) use backup::{created, phase, run_even_if_expired};
pub(super) use changes::{
    ADOPT_CHANGE_MESSAGE, CREATED_CHANGE_MESSAGE, STARTING_CHANGE_MESSAGE, VERSION_CHANGE_MESSAGE, version_change_rule,
};
pub use changes::{Stage, check_backup_change, check_change};
pub use cluster::{
    DEFRAG_ANNOTATION, HANDOVER_ANNOTATION, MOVE_LEADER_ANNOTATION, PAUSE_ANNOTATION, RECOVER_ANNOTATION,
    REPLACE_ANNOTATION, RESTART_ANNOTATION, RESTORE_ANNOTATION, check_cluster, cluster_spec, defrag_tick,
    lineage_start, pod_settings, schedule_problem,
};
pub use continuous::{continuous, restore_target, verify_interval};
pub(super) use options::{EXTRA_ARGS_MESSAGE, extra_args_rule};
pub use update::update_stage;

#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct FieldError {
    /// Path of the field, such as `spec.storage.size`.
    pub path: String,
    /// What is wrong and what to write instead.
    pub problem: String,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.problem)
    }
}

/// All errors of an object.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Invalid {
    /// Kind and name.
    pub object: String,
    pub errors: Vec<FieldError>,
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is invalid", self.object)?;
        self.errors.iter().try_for_each(|error| write!(f, "\n  {error}"))
    }
}

/// Collects errors, so that all of them are reported at once.
#[derive(Default)]
struct Checker {
    errors: Vec<FieldError>,
}

impl Checker {
    /// Starts with the fields of the spec that could not be decoded.
    fn of(object: &impl kube::ResourceExt) -> Checker {
        Checker {
            errors: super::decode::errors_in(object, "spec"),
        }
    }

    fn reject(&mut self, path: &str, problem: impl Into<String>) {
        self.errors.push(FieldError {
            path: path.into(),
            problem: problem.into(),
        });
    }

    fn require(&mut self, holds: bool, path: &str, problem: &str) {
        if !holds {
            self.reject(path, problem);
        }
    }

    fn bytes(&mut self, path: &str, value: &Quantity) -> u64 {
        value.bytes().unwrap_or_else(|error| {
            self.reject(path, error.to_string());
            0
        })
    }

    fn duration(&mut self, path: &str, value: &Duration) -> std::time::Duration {
        value.get().unwrap_or_else(|error| {
            self.reject(path, error.to_string());
            std::time::Duration::ZERO
        })
    }

    fn count<T: TryFrom<N> + Default, N: Copy + fmt::Display>(&mut self, path: &str, value: N) -> T {
        T::try_from(value).unwrap_or_else(|_| {
            self.reject(path, format!("{value} is out of range: use a positive number"));
            T::default()
        })
    }

    /// `parent` is the path of the object with the fields `schedule` and `timeZone`.
    fn schedule(&mut self, parent: &str, text: &str, zone: Option<&str>) -> Option<Schedule> {
        let reject = |error: ScheduleError| {
            let field = match error {
                ScheduleError::Zone(_) => "timeZone",
                ScheduleError::Cron { .. } | ScheduleError::Never(_) => "schedule",
            };
            self.reject(&format!("{parent}.{field}"), error.to_string());
        };
        Schedule::parse(text, zone).map_err(reject).ok()
    }

    fn finish<T>(self, object: String, value: T) -> Result<T, Invalid> {
        if self.errors.is_empty() {
            Ok(value)
        } else {
            Err(Invalid {
                object,
                errors: self.errors,
            })
        }
    }
}

/// Rejects labels and annotations that are reserved for the operator.
fn reject_reserved_keys(check: &mut Checker, path: &str, map: &BTreeMap<String, String>) {
    if let Some(key) = map.keys().find(|key| key.starts_with("quorate.dev/")) {
        check.reject(&format!("{path}.{key}"), super::schema::RESERVED_KEYS_MESSAGE);
    }
}

/// Why a pod template must not set this environment variable.
pub fn reserved_variable(name: &str) -> Option<&'static str> {
    // These determine which file is sent to which address as the pod's identity.
    const IDENTITY: [&str; 6] = [
        "AWS_CONTAINER_",
        "AWS_ENDPOINT_URL_STS",
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        "AZURE_AUTHORITY_HOST",
        "AZURE_FEDERATED_TOKEN_FILE",
        "GCE_METADATA_HOST",
    ];
    if name.is_empty() || name.contains('=') {
        Some("is not a variable name: use letters, digits and _")
    } else if name.starts_with("ETCD_") || name.starts_with("QUORATE_") {
        Some("is reserved for the operator: remove it, and configure members with spec.options or spec.extraArgs")
    } else if IDENTITY.iter().any(|prefix| name.starts_with(prefix)) {
        Some("is reserved for the cloud's workload identity: remove it, and set serviceAccountName")
    } else {
        None
    }
}

fn pod_template(check: &mut Checker, template: Option<&PodTemplate>) {
    for variable in template.iter().flat_map(|t| &t.spec).flat_map(|spec| &spec.env) {
        if let Some(why) = reserved_variable(&variable.name) {
            check.reject("spec.podTemplate.spec.env", format!("{:?} {why}", variable.name));
        }
    }
    if let Some(metadata) = template.and_then(|t| t.metadata.as_ref()) {
        reject_reserved_keys(check, "spec.podTemplate.metadata.labels", &metadata.labels);
        reject_reserved_keys(check, "spec.podTemplate.metadata.annotations", &metadata.annotations);
    }
}

/// The canonical JSON, or an empty text for `None`.
fn canonical<T: serde::Serialize>(value: &Option<T>) -> String {
    value
        .as_ref()
        .and_then(|v| serde_json::to_string(v).ok())
        .unwrap_or_default()
}
