//! The lines of the audit log. docs/server-reference.md describes their fields.

use std::borrow::Cow;
use std::net::SocketAddr;

use base64::Engine as _;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{InternalRaftRequest, TxnRequest, TxnResponse};
use replica::state_machine::Response;
use serde::Serialize;

use super::Origin;
use crate::clients::operations::Operation;
use crate::error::Error;

#[derive(Debug)]
pub(super) enum Outcome {
    Applied,
    Rejected(String),
    /// The request may have been applied, or may be later.
    Unknown,
}

impl Outcome {
    pub fn of_error(error: &Error) -> Outcome {
        if error.is_timeout() || *error == Error::Stopped {
            Outcome::Unknown
        } else {
            Outcome::Rejected(error.to_string())
        }
    }
}

/// Absent fields are omitted.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Line<'a> {
    operation: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    /// Only for a key that is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    range_end: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    range_end_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<i64>,
    /// In hexadecimal, as etcdctl prints it.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lines: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

fn text(bytes: &[u8]) -> (Option<Cow<'_, str>>, Option<String>) {
    let text = String::from_utf8_lossy(bytes);
    let exact = matches!(text, Cow::Owned(_)).then(|| base64::engine::general_purpose::STANDARD.encode(bytes));
    (Some(text).filter(|text| !text.is_empty()), exact)
}

fn lease(id: i64) -> Option<String> {
    (id != 0).then(|| format!("{id:016x}"))
}

impl<'a> Line<'a> {
    pub fn new(operation: &'static str) -> Line<'a> {
        Line {
            operation,
            ..Line::default()
        }
    }

    pub(super) fn dropped(lines: u64) -> Line<'a> {
        Line {
            lines: Some(lines),
            ..Line::new("Dropped")
        }
    }

    pub(super) fn of_range(operation: &'static str, key: &'a [u8], range_end: &'a [u8]) -> Line<'a> {
        let ((key, key_base64), (range_end, range_end_base64)) = (text(key), text(range_end));
        Line {
            key,
            key_base64,
            range_end,
            range_end_base64,
            ..Line::new(operation)
        }
    }

    /// `id` is 0 for a new member.
    pub fn of_member(operation: &'static str, id: u64, peer_urls: &[String]) -> Line<'a> {
        Line {
            member: (id != 0).then(|| format!("{id:x}")),
            detail: (!peer_urls.is_empty()).then(|| peer_urls.join(",")),
            ..Line::new(operation)
        }
    }

    pub(super) fn with(mut self, outcome: &Outcome) -> Line<'a> {
        (self.outcome, self.error) = match outcome {
            Outcome::Applied => (None, None),
            Outcome::Rejected(error) => (Some("rejected"), Some(error.clone())),
            Outcome::Unknown => (Some("unknown"), None),
        };
        self
    }

    pub(super) fn is_rejection(&self) -> bool {
        self.error.is_some()
    }

    pub(super) fn write(&self, origin: Option<&Origin>, output: &mut Vec<u8>) {
        #[derive(Serialize)]
        struct Complete<'a> {
            logger: &'static str,
            time: String,
            #[serde(skip_serializing_if = "Option::is_none")]
            client: Option<&'a str>,
            #[serde(skip_serializing_if = "Option::is_none")]
            address: Option<SocketAddr>,
            #[serde(flatten)]
            line: &'a Line<'a>,
        }
        let complete = Complete {
            logger: "audit",
            time: format!("{:.6}", jiff::Timestamp::now()),
            client: origin.map(|origin| origin.client.as_str()),
            address: origin.and_then(|origin| origin.address),
            line: self,
        };
        // Strings and numbers cannot fail to be written to memory.
        let start = output.len();
        serde_json::to_writer(&mut *output, &complete).ok();
        // Clients choose their keys and names, and the log is read in terminals.
        if output[start..].iter().any(|byte| *byte > b'~') {
            let line = output.split_off(start);
            output.extend_from_slice(user_text::escape_json(&String::from_utf8_lossy(&line)).as_bytes());
        }
        output.push(b'\n');
    }
}

/// Logs the changes of an entry. `response` is `None` unless it was applied.
pub(super) fn log_entry(
    origin: &Origin,
    request: &InternalRaftRequest,
    response: Option<&Response>,
    outcome: &Outcome,
) {
    let put = request.put.as_ref().map(Operation::Put);
    let delete = request.delete_range.as_ref().map(Operation::Delete);
    let Some(operation) = put.or(delete).or(request.txn.as_ref().map(Operation::Txn)) else {
        if let Some(line) = other_change(request) {
            origin.add(&line.with(outcome));
        }
        return;
    };

    let revision = |header: &Option<proto::etcdserverpb::ResponseHeader>| header.map(|header| header.revision);
    match (operation, response) {
        (_, Some(Response::Put(put))) => log_change(origin, operation, revision(&put.header), None, outcome),
        (_, Some(Response::DeleteRange(delete))) => {
            log_change(
                origin,
                operation,
                revision(&delete.header),
                Some(delete.deleted),
                outcome,
            );
        }
        (Operation::Txn(txn), Some(Response::Txn(result))) => log_txn(origin, txn, result, revision(&result.header)),
        // Without a response, no branch of a transaction is known to have run, so the changes of both are logged.
        _ => operation.for_each(&mut |op| log_change(origin, op, None, None, outcome)),
    }
}

/// Logs the compares, and the branch that was executed.
fn log_txn(origin: &Origin, txn: &TxnRequest, result: &TxnResponse, revision: Option<i64>) {
    origin.compares(txn);
    let ops = if result.succeeded { &txn.success } else { &txn.failure };
    for (op, response) in ops.iter().zip(&result.responses) {
        match (Operation::of(op), &response.response) {
            (Some(Operation::Txn(nested)), Some(OpResponse::ResponseTxn(result))) => {
                log_txn(origin, nested, result, revision);
            }
            (Some(op @ Operation::Range(_)), _) => origin.reads(op),
            (Some(op), Some(OpResponse::ResponseDeleteRange(delete))) => {
                log_change(origin, op, revision, Some(delete.deleted), &Outcome::Applied);
            }
            (Some(op), _) => log_change(origin, op, revision, None, &Outcome::Applied),
            (None, _) => {}
        }
    }
}

fn log_change(origin: &Origin, op: Operation<'_>, revision: Option<i64>, deleted: Option<i64>, outcome: &Outcome) {
    let line = match op {
        Operation::Put(put) => Line {
            lease: lease(put.lease),
            ..Line::of_range("Put", &put.key, b"")
        },
        Operation::Delete(delete) if deleted != Some(0) => Line::of_range("Delete", &delete.key, &delete.range_end),
        Operation::Delete(_) | Operation::Range(_) | Operation::Txn(_) => return,
    };
    origin.add(
        &Line {
            revision,
            deleted,
            ..line
        }
        .with(outcome),
    );
}

/// The line for an entry without keys; `None` if it only reads.
fn other_change(request: &InternalRaftRequest) -> Option<Line<'_>> {
    macro_rules! line {
        ($field:ident, $request:pat => $line:expr) => {
            if let Some($request) = &request.$field {
                return Some($line);
            }
        };
    }

    let auth = |operation, user, role| Line {
        user,
        role,
        ..Line::new(operation)
    };

    line!(lease_grant, grant => Line { lease: lease(grant.id), ..Line::new("LeaseGrant") });
    line!(lease_revoke, revoke => Line { lease: lease(revoke.id), ..Line::new("LeaseRevoke") });
    line!(compaction, compaction => Line { revision: Some(compaction.revision), ..Line::new("Compact") });
    line!(authenticate, login => auth("Authenticate", Some(&login.name), None));
    line!(auth_enable, _ => Line::new("AuthEnable"));
    line!(auth_disable, _ => Line::new("AuthDisable"));
    line!(auth_user_add, user => auth("UserAdd", Some(&user.name), None));
    line!(auth_user_delete, user => auth("UserDelete", Some(&user.name), None));
    line!(auth_user_change_password, user => auth("UserChangePassword", Some(&user.name), None));
    line!(auth_user_grant_role, grant => auth("UserGrantRole", Some(&grant.user), Some(&grant.role)));
    line!(auth_user_revoke_role, revoke => auth("UserRevokeRole", Some(&revoke.name), Some(&revoke.role)));
    line!(auth_role_add, role => auth("RoleAdd", None, Some(&role.name)));
    line!(auth_role_delete, role => auth("RoleDelete", None, Some(&role.role)));
    line!(auth_role_revoke_permission, revoke => Line {
        role: Some(&revoke.role),
        ..Line::of_range("RoleRevokePermission", &revoke.key, &revoke.range_end)
    });
    line!(downgrade_info_set, downgrade => Line {
        detail: downgrade.enabled.then(|| downgrade.ver.clone()),
        ..Line::new(if downgrade.enabled { "DowngradeEnable" } else { "DowngradeCancel" })
    });

    if let Some(grant) = &request.auth_role_grant_permission {
        // The state machine rejects a grant without a permission, so it changes nothing.
        let permission = grant.perm.as_ref()?;
        return Some(Line {
            role: Some(&grant.name),
            detail: Some(permission.perm_type().as_str_name().to_owned()),
            ..Line::of_range("RoleGrantPermission", &permission.key, &permission.range_end)
        });
    }

    let alarm = request.alarm.as_ref()?;
    let operation = match alarm.action() {
        AlarmAction::Get => return None,
        AlarmAction::Activate => "AlarmActivate",
        AlarmAction::Deactivate => "AlarmDisarm",
    };
    Some(Line {
        detail: Some(alarm.alarm().as_str_name().to_owned()),
        ..Line::of_member(operation, alarm.member_id, &[])
    })
}
