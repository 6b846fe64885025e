//! Asks the resolver what `bootstrap.restore` restores.
//!
//! Invariants:
//! - A cluster starts empty only if every store was read, and none holds anything of it.
//! - Data to which there is an [objection](super::approval) is restored only if that plan is approved.
//! - The result is recorded, so that a store that keeps growing does not restart the restore.

use super::earlier::Find;
use super::{approval, other_site};
use crate::backups::continuous::Target;
use crate::backups::resolver::{BackupRef, Choice, RefusalCause, Request, RestorePlan, Subject};
use crate::cause::abridge;
use crate::facts::hashes;
use crate::facts::inquiry::{self, Answer, Inquiry};
use crate::prelude::*;
use crate::vocabulary::journal::{BootstrapRestore, Journal};
use crate::vocabulary::reason::{Reason, StartEmpty};
use crate::vocabulary::spec::{BackupSource, Bootstrap, RestoreSource};
use crate::vocabulary::step::{CreateMode, RestoreData};
use crate::vocabulary::survey::{Outcome, Purpose};
use crate::{ClusterView, Next};

/// The one object that `bootstrap.restore.source` names. Whether a path is a file is known once it was surveyed.
fn source_key(view: &ClusterView<'_>, journal: &Journal) -> Option<String> {
    let location = view.state.stores.known.first()?;
    let surveyed = journal.surveys.iter().filter(|survey| survey.store == location.id);
    let file = surveyed
        .filter_map(|survey| survey.last.as_ref())
        .find_map(|last| match &last.outcome {
            Outcome::Read(inventory) => inventory.only_key.clone(),
            Outcome::Failed(_) => None,
        });
    location.key.clone().or(file)
}

fn question(view: &ClusterView<'_>, journal: &Journal, source: &RestoreSource) -> Inquiry {
    let stores = &view.state.stores;
    let request = match &source.from {
        BackupSource::Backup(name) => stores.request(name, source.target),
        BackupSource::Location => match source_key(view, journal) {
            Some(key) => Request::Backup {
                backup: BackupRef::Key(key),
                replay: source.target,
            },
            None => Request::State(source.target.unwrap_or(Target::Latest)),
        },
    };
    Inquiry {
        purpose: Purpose::Recovery,
        subject: if source.is_rebuild() {
            Subject::returning_to(&view.spec.namespace)
        } else {
            Subject::chosen(source.cluster_id)
        },
        request,
        // Only a survey that starts after the wait shows that an archive has stayed silent.
        since: format!("{} {}", view.spec.generation, other_site::has_waited(view, journal)),
    }
}

/// Identifies the settings that a result rests on.
fn input_hash(view: &ClusterView<'_>, source: &RestoreSource) -> String {
    let origins = view.state.stores.known.iter().filter(|store| store.is_origin);
    let origins: Vec<&str> = origins.map(|store| store.id.as_str()).collect();
    hashes::restore_inputs(source, &origins)
}

/// The recorded result, unless the settings have changed.
fn recorded<'j>(view: &ClusterView<'_>, journal: &'j Journal, source: &RestoreSource) -> Option<&'j RestoreData> {
    let decision = journal.bootstrap.as_ref()?;
    let restore = decision
        .restore
        .as_ref()
        .filter(|restore| restore.input_hash == input_hash(view, source))?;
    Some(&restore.data)
}

fn is_failing(journal: &Journal) -> bool {
    let mut members = journal.bootstrap.iter().flat_map(|decision| &decision.members);
    members.any(|member| journal.has_failed_to_create(member))
}

/// The question for which the stores must be read now.
pub fn inquiry(view: &ClusterView<'_>, journal: &Journal) -> Option<Inquiry> {
    let Bootstrap::Restore(source) = &view.spec.bootstrap else {
        return None;
    };
    let is_new = journal.bootstrap.is_some() && journal.cluster_id.is_none() && view.state.members.is_empty();
    let is_open = recorded(view, journal, source).is_none() || is_failing(journal);
    (is_new && is_open && view.spec.replicas > 0).then(|| question(view, journal, source))
}

/// Why the data of the first member is not known yet.
pub(super) enum Unresolved {
    /// The stores with these names are still being read.
    ReadingStores(Vec<String>),
    /// The user has to correct the source, or approve the plan.
    Blocked(Box<Reason>),
}

impl Unresolved {
    pub fn into_next(self) -> Next {
        match self {
            Unresolved::ReadingStores(stores) => inquiry::wait(stores),
            Unresolved::Blocked(reason) => Next::blocked(*reason),
        }
    }
}

/// Returns the data of the first member, and records the choice in the journal.
pub(super) fn data(
    view: &ClusterView<'_>,
    journal: &mut Journal,
    source: &RestoreSource,
) -> Result<RestoreData, Unresolved> {
    let data = match recorded(view, journal, source).cloned() {
        Some(data) if !is_failing(journal) => return Ok(data),
        // Its store may have gone down.
        Some(data) => match (resolve(view, journal, source), &data) {
            (Ok(RestoreData::Backup(new)), RestoreData::Backup(old)) if new.store != old.store => {
                RestoreData::Backup(new)
            }
            _ => data,
        },
        None => resolve(view, journal, source)?,
    };
    if let Some(decision) = &mut journal.bootstrap {
        decision.restore = Some(BootstrapRestore {
            data: data.clone(),
            input_hash: input_hash(view, source),
        });
    }
    Ok(data)
}

/// Returns the data that the first member starts with, or why the bootstrap must wait.
fn resolve(view: &ClusterView<'_>, journal: &mut Journal, source: &RestoreSource) -> Result<RestoreData, Unresolved> {
    let unresolved = |why: String| {
        let source = source.from.to_string();
        Unresolved::Blocked(Box::new(Reason::RestoreUnresolved { source, why }))
    };

    let inquiry = question(view, journal, source);
    // A missing EtcdBackup is not an error yet, because the cluster's own stores may have a backup with that name.
    let missing_hint = match (&source.from, &inquiry.request) {
        (
            BackupSource::Backup(name),
            Request::Backup {
                backup: BackupRef::Name(_),
                ..
            },
        ) if !view.state.stores.has_object(name) => {
            format!(
                "there is no EtcdBackup {name}: create it with the destination that holds the backup, or set \
                 bootstrap.restore.source"
            )
        }
        _ => String::new(),
    };
    if view.state.stores.known.is_empty() {
        return Err(unresolved(missing_hint));
    }

    // Whoever names a cluster id, a target or a single EtcdBackup expects data. A key comes from the source location,
    // which may still be empty.
    let may_be_empty = source.is_rebuild()
        && source.target.is_none()
        && matches!(
            inquiry.request,
            Request::State(_)
                | Request::Backup {
                    backup: BackupRef::Key(_),
                    ..
                }
        );
    other_site::note_outage(view, journal, &inquiry);
    let resolution = match inquiry.resolve(view, journal, None) {
        Answer::Waiting(pending) => return Err(Unresolved::ReadingStores(pending)),
        Answer::Refused(refusal) if refusal.cause == RefusalCause::Empty && may_be_empty => {
            if !view.state.predecessor.volumes.names.is_empty() {
                let reason = Find::of(view, journal, Vec::new()).into_reason(view);
                return Err(Unresolved::Blocked(Box::new(reason)));
            }
            return Ok(RestoreData::Empty);
        }
        Answer::Refused(refusal) if matches!(refusal.cause, RefusalCause::OtherNamespace { .. }) => {
            let discard = Find::of(view, journal, Vec::new()).id(view);
            return Err(unresolved(format!("{refusal}. {}", StartEmpty(&discard))));
        }
        Answer::Refused(refusal) if missing_hint.is_empty() => return Err(unresolved(refusal.to_string())),
        Answer::Refused(refusal) => {
            return Err(unresolved(format!(
                "{missing_hint}. In the cluster's own stores, {refusal}"
            )));
        }
        Answer::Resolved(resolution) => resolution,
    };

    let Choice::Backup(plan) = &resolution.choice else {
        return Err(unresolved(RefusalCause::NoUsableBackup.to_string()));
    };
    let candidate = approval::Candidate {
        source,
        inquiry: &inquiry,
        resolution: &resolution,
        plan,
    };
    let of_site = other_site::objection(view, journal, &candidate);
    if let Some(reason) = approval::required(view, journal, &candidate, of_site) {
        return Err(Unresolved::Blocked(Box::new(reason)));
    }

    let mut plan = plan.clone();
    // Whoever names a backup or a target has chosen to go without the later writes.
    if let Some(id) = plan.cluster_id.filter(|_| inquiry.request == Request::LATEST)
        && let Some(later) = view.state.predecessor.volumes.later_writes(id, plan.route.revision)
    {
        let later = abridge(&later, 500);
        plan.warning = Some(plan.warning.map_or(later.clone(), |other| format!("{later}; {other}")));
    }
    Ok(RestoreData::Backup(plan))
}

pub(super) fn mode(source: &RestoreSource, data: RestoreData, token: &str) -> CreateMode {
    CreateMode::Restored {
        data,
        recovery: None,
        token: token.to_owned(),
        above_revision: None,
        revision_bump: source.revision_bump,
        skip_hash_check: source.skip_hash_check,
    }
}

/// Lets a forecast continue as if the stores had the backup that the spec names.
pub fn assume(view: &ClusterView<'_>, journal: &mut Journal) {
    let (Bootstrap::Restore(source), Some(decision)) = (&view.spec.bootstrap, &mut journal.bootstrap) else {
        return;
    };
    let mut plan = RestorePlan::default();
    plan.route.snapshot.backup = match &source.from {
        BackupSource::Backup(name) => name.clone(),
        BackupSource::Location => "bootstrap.restore.source".to_owned(),
    };
    decision.restore.get_or_insert(BootstrapRestore {
        data: RestoreData::Backup(Box::new(plan)),
        input_hash: input_hash(view, source),
    });
}
