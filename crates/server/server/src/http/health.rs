//! `/health`, `/livez` and `/readyz` (etcd server/etcdserver/api/etcdhttp/health.go).
//!
//! Invariants: probes never write. A check that gets no response within the request timeout fails.
//! The linearizable checks also fail while writes are stalled. In etcd a hung disk blocks their read; here it does not.
//! A full disk fails `/health`, as the alarm NOSPACE does. It fails `/readyz` only once writes stall: the disks of all
//! members tend to fill together, and a Service would lose members that still work.

use std::collections::BTreeSet;

use http::{Method, StatusCode};
use proto::etcdserverpb::AlarmType;

use super::{FullResponse, error, plain, query_values, reject_unless_get};
use crate::member::Member;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// Why a check fails.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("alarm activated: CORRUPT")]
    Corrupt,
    #[error("not supported for learner")]
    Learner,
    #[error("{0}")]
    Stalled(&'static str),
    #[error(transparent)]
    Read(#[from] crate::error::Error),
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &Member) -> Result<(), Failure> {
        match self {
            Check::DataCorruption => {
                if member.alarms().iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt) {
                    Err(Failure::Corrupt)
                } else {
                    Ok(())
                }
            }
            Check::SerializableRead => read(member, true).await,
            Check::LinearizableRead => read(member, false).await,
            Check::NonLearner => {
                if member.is_learner() {
                    Err(Failure::Learner)
                } else {
                    Ok(())
                }
            }
        }
    }
}

const DISK_FULL: &str = "the disk is full: enlarge the volume, or delete other files on it";

const LIVEZ: &[Check] = &[Check::SerializableRead];
const READYZ: &[Check] = &[
    Check::DataCorruption,
    Check::SerializableRead,
    Check::LinearizableRead,
    Check::NonLearner,
];

async fn read(member: &Member, serializable: bool) -> Result<(), Failure> {
    if !serializable && let Some(error) = member.handle.status().stall_error() {
        return Err(Failure::Stalled(error));
    }
    Ok(member.check_readable(serializable).await?)
}

/// `GET /health`.
pub(super) async fn health(member: &Member, method: &Method, query: &str) -> FullResponse {
    if let Some(rejection) = reject_unless_get(method) {
        return rejection;
    }
    let excluded = query_values(query, "exclude");
    let serializable = query_values(query, "serializable")
        .first()
        .is_some_and(|value| value == "true");
    match unhealthy_reason(member, &excluded, serializable).await {
        None => {
            member.metrics.health_success.inc();
            plain(r#"{"health":"true","reason":""}"#)
        }
        Some(reason) => {
            member.metrics.health_failures.inc();
            let body = format!(r#"{{"health":"false","reason":{}}}"#, serde_json::Value::from(reason));
            tracing::warn!(output = body, "/health error");
            error(StatusCode::SERVICE_UNAVAILABLE, &body)
        }
    }
}

async fn unhealthy_reason(member: &Member, excluded: &[String], serializable: bool) -> Option<String> {
    for alarm in member.alarms() {
        let name = alarm.alarm().as_str_name();
        if !excluded.iter().any(|excluded| excluded == name) {
            return Some(match alarm.alarm() {
                AlarmType::Nospace | AlarmType::Corrupt => format!("ALARM {name}"),
                AlarmType::None => "ALARM UNKNOWN".into(),
            });
        }
    }
    if !serializable && member.leader() == 0 {
        return Some("RAFT NO LEADER".into());
    }
    if let Err(error) = read(member, serializable).await {
        return Some(format!("RANGE ERROR:{error}"));
    }
    // Liveness probes use these parameters, and a restart frees no space.
    let ignores_space = serializable || excluded.iter().any(|name| name == AlarmType::Nospace.as_str_name());
    (member.handle.status().is_disk_full && !ignores_space).then(|| DISK_FULL.into())
}

/// `GET /livez`, `/readyz` and their individual checks; `None` for other paths.
pub(super) async fn check(member: &Member, method: &Method, path: &str, query: &str) -> Option<FullResponse> {
    let (kind, rest) = match path.strip_prefix('/')?.split_once('/') {
        Some((kind, rest)) => (kind, Some(rest)),
        None => (&path[1..], None),
    };
    let (kind, checks) = match kind {
        "livez" => ("livez", LIVEZ),
        "readyz" => ("readyz", READYZ),
        _ => return None,
    };
    let selected: Vec<Check> = match rest {
        Some(name) => vec![*checks.iter().find(|check| check.name() == name)?],
        None => {
            let excluded: BTreeSet<String> = query_values(query, "exclude").into_iter().collect();
            checks
                .iter()
                .copied()
                .filter(|check| !excluded.contains(check.name()))
                .collect()
        }
    };

    if let Some(rejection) = reject_unless_get(method) {
        return Some(rejection);
    }

    let mut reason = String::new();
    let mut failed = false;
    for check in selected {
        let result = check.run(member).await;
        let (status, line) = match &result {
            Ok(()) => ("success", format!("[+]{} ok\n", check.name())),
            Err(error) => ("error", format!("[-]{} failed: {error}\n", check.name())),
        };
        reason.push_str(&line);
        failed |= result.is_err();
        member
            .metrics
            .health_check
            .with(&[kind, check.name()])
            .set(i64::from(result.is_ok()));
        member.metrics.health_checks.with(&[kind, check.name(), status]).inc();
    }
    if path == "/readyz" && member.handle.status().is_disk_full {
        reason.push_str(&format!("[!]disk_space warning: {DISK_FULL}\n"));
    }

    if failed {
        tracing::error!(path, reason, "Health check error");
        return Some(error(StatusCode::SERVICE_UNAVAILABLE, &reason));
    }
    let verbose = !query_values(query, "verbose").is_empty();
    let mut response = plain(if verbose {
        format!("{reason}ok\n")
    } else {
        "ok\n".to_owned()
    });
    response
        .headers_mut()
        .insert(super::NOSNIFF, http::HeaderValue::from_static("nosniff"));
    Some(response)
}
