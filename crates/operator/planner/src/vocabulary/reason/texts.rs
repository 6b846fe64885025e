//! The parts of messages that several reasons share, or that depend on more than one field.

use core::fmt;
use core::time::Duration;

use crate::ClusterId;
use crate::prelude::*;
use crate::vocabulary::spec::MinorVersion;
use crate::vocabulary::state::{LeftVolumes, Rejected};

/// The start of the remedy for a full database, and what takes its place once the user has acted.
pub const DELETE_KEYS: &str = "delete keys, or raise";
pub const SPACE_IS_BEING_FREED: &str = "enough has been removed since then, and the space is being freed";

pub(super) const IF_VOLUME_STAYS: &str =
    "If it cannot grow while in use, set storage.expansion: Replace, or set storage.size back to status.volumeSize";
pub(super) const IF_FILE_SYSTEM_STAYS: &str =
    "If its file system does not grow while in use, set the annotation quorate.dev/restart to a new value";

/// How to continue with the data of volumes that this cluster does not use.
pub(crate) struct UseVolumes<'a>(pub &'a LeftVolumes);

impl fmt::Display for UseVolumes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(first) = self.0.names.first() else {
            return Ok(());
        };
        let which = if self.0.is_first_newest {
            // Nobody has read the volume since, and a backup tool may have restored it empty.
            format!("{first} was the last one in use")
        } else {
            "compare their revisions with etcdutl snapshot status, because any may be the newest".to_owned()
        };
        write!(
            f,
            "To use one of the volumes {} ({which}), set bootstrap: {{restore: {{source: {{pvc: {{claimName: {first}, \
             subPath: data/member/snap/db}}}}, skipHashCheck: true}}}}",
            self.0.names.join(", ")
        )
    }
}

/// How to give up the earlier data that has this id. A plain `new: {}` is never advised: it would stay in Git, and
/// discard the data of the next loss too.
pub(crate) struct StartEmpty<'a>(pub &'a str);

impl fmt::Display for StartEmpty<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "To start empty, set bootstrap: {{new: {{discard: {}}}}}", self.0)
    }
}

/// A size as a manifest has it.
pub(crate) fn in_units(bytes: u64) -> String {
    match bytes % (1 << 30) {
        0 => format!("{}Gi", bytes >> 30),
        _ => format!("{}Mi", bytes >> 20),
    }
}

/// A rounded duration, so that a message does not change every second.
pub fn rounded(time: Duration) -> String {
    match time.as_secs() {
        0..=59 => "less than a minute".into(),
        seconds @ 60..=7199 => format!("{} min", seconds / 60),
        seconds @ 7200..=172_799 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

/// Why a plan is not automatic, from the message of [`Reason::RecoveryRequired`]. Any other message is returned whole.
pub fn approval_reason(message: &str) -> &str {
    let reason = message.rsplit_once("Not automatic because ").map(|(_, rest)| rest);
    let reason = reason.and_then(|rest| rest.rsplit_once(". To approve"));
    reason.map_or(message, |(reason, _)| reason)
}

/// A detail with the text around it, or nothing if the detail is empty.
pub(super) fn framed(before: &str, detail: &str, after: &str) -> String {
    if detail.is_empty() {
        String::new()
    } else {
        format!("{before}{detail}{after}")
    }
}

pub(super) fn final_backup(no_destination: bool) -> &'static str {
    if no_destination {
        " needs a destination for the final backup: create an EtcdBackup for this cluster (with verify: Hash or \
         Restore), or set deletionPolicy to Retain or Delete. The operator then takes one more backup with its \
         settings, and only that one has the last writes. While the CRDs are being deleted, no EtcdBackup can be \
         created, so use Retain"
    } else {
        ": waiting for a final verified backup; to skip it, set deletionPolicy to Retain or Delete"
    }
}

pub(super) fn earlier_data(volumes: &LeftVolumes, backups: Option<&(String, String)>, unsearched: &[String]) -> String {
    let has_find = backups.is_some() || !volumes.names.is_empty();
    let mut text = String::from(if has_find {
        "an earlier cluster with this name has left data, so no member starts until the spec chooses. "
    } else {
        "an earlier cluster with this name may have left backups, so no member starts yet. "
    });
    text += &framed("The search has not ended in ", &unsearched.join(" and "), ". ");
    if !has_find {
        text += "Let the policy list and read its store: the cluster starts by itself once the search ends without a \
                 find. ";
    }

    text += &framed("", &UseVolumes(volumes).to_string(), ". ");
    if let Some((name, description)) = backups {
        // An optional restore asks before it takes the data of another namespace, or passes over newer volumes.
        text += &format!(
            "To restore the backups ({description}), set bootstrap: {{restore: {{backupRef: {{name: {name}}}, \
             optional: true}}}}. "
        );
    }
    text
}

pub(super) fn not_in_service(causes: &[String]) -> String {
    if causes.is_empty() {
        "no pod is ready, so clients cannot connect".into()
    } else {
        format!("clients cannot connect: {}", causes.join("; "))
    }
}

pub(super) fn cluster_ids(found: &[(String, ClusterId)], expected: Option<ClusterId>) -> String {
    let members: Vec<String> = found.iter().map(|(member, id)| format!("{member}: {id}")).collect();
    let own = expected.map_or_else(String::new, |id| format!("; this cluster is {id}"));
    members.join(", ") + &own
}

pub(super) fn failed_comparison(problem: Option<&str>) -> String {
    problem.map_or_else(String::new, |problem| {
        format!(
            " again, because the last attempt failed: {problem}. To continue without comparisons, set \
             spec.maintenance.compareInterval to 0s"
        )
    })
}

pub(super) fn voters(alive: usize, quorum: usize) -> String {
    if alive < quorum {
        format!("{alive} of {quorum} required voters are available")
    } else {
        format!("no leader responds, although {alive} voters were last seen running")
    }
}

pub(super) fn rejection(rejected: Rejected) -> &'static str {
    match rejected {
        Rejected::Login => "the operator's login is rejected by",
        Rejected::Certificate => "the TLS handshake fails with",
        Rejected::Connection => "the operator cannot connect to the ready pods of",
    }
}

pub(super) fn failed_backup(problem: Option<&str>) -> String {
    problem.map_or_else(String::new, |problem| {
        format!(". Request the restore again to retry, or with --no-backup. The backup reports: {problem}")
    })
}

pub(super) fn version_too_far(from: MinorVersion, to: MinorVersion) -> String {
    // An adjacent version is refused only if it is older than the oldest target of a downgrade.
    if from.major == to.major && from.minor.abs_diff(to.minor) == 1 {
        format!(
            "etcd cannot be downgraded to {to}: set spec.version to {from}, or restore a backup into a new EtcdCluster"
        )
    } else {
        format!(
            "the members' data has version {from}, and etcd moves by one minor version at a time: change to a version \
             between it and {to} first"
        )
    }
}

pub(super) fn still_full(
    member: &str,
    percent: u32,
    excess_bytes: u64,
    is_shrinking: bool,
    is_external: bool,
) -> String {
    let excess = in_units(excess_bytes.next_multiple_of(1 << 20));
    let remedy = match (is_shrinking, is_external) {
        (true, _) => SPACE_IS_BEING_FREED.into(),
        (false, true) => format!("{DELETE_KEYS} --quota-backend-bytes of the members"),
        (false, false) => format!("{DELETE_KEYS} options.quotaBackendBytes (and storage.size)"),
    };
    format!(
        ": {member} uses {percent}% of its quota after compaction and defragmentation, which is {excess} too much; \
         {remedy}"
    )
}
