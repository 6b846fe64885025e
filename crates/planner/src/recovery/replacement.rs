//! Chooses the data that replaces that of the members: a backup, or what can be salvaged from a damaged member.
//!
//! Invariants:
//! - The plan's hash covers the fingerprint of the data, so an approval is valid for that data only.
//! - Only the newest backup of this very cluster is ever restored without approval.

use super::QuorumLoss;
use super::proposal::{Proposal, UNCONFIRMED, hash};
use crate::backup::{Fingerprint, Phase, Run, Search};
use crate::continuous::Target;
use crate::journal::Rejection;
use crate::journal::{Journal, RecoverySource, Replacement};
use crate::prelude::*;
use crate::reason::Reason;
use crate::spec::{BackupSource, RecoveryPreference};
use crate::state::{Data, Member, Process, Salvage};
use crate::step::Step;
use crate::view::ClusterView;
use crate::{Next, cause};
use core::cmp::Reverse;
use core::time::Duration;

/// Data that could not be restored, and that no check covers, is offered again after this long: its key may be back.
const REJECTION_TIME: Duration = Duration::from_secs(3600);
/// An inspection that fails this often does not delay the offer of a backup any longer.
const INSPECTIONS_MAX: u32 = 3;

/// The backup to restore, and why newer ones are not.
pub(super) struct Choice<'a> {
    pub run: Option<&'a Run>,
    pub skipped: Vec<String>,
}

/// Why a recovery could not restore this data, unless a later check has found it intact.
pub(super) fn rejection<'a>(
    view: &ClusterView<'_>,
    journal: &'a Journal,
    data: &Fingerprint,
    target: Option<Target>,
    run: Option<&Run>,
) -> Option<&'a str> {
    let subject = Rejection::subject(data, target);
    let rejection = journal.rejected.iter().find(|known| known.checksum == subject)?;
    let holds = match run.and_then(|run| run.checked) {
        Some(checked) => checked <= rejection.at,
        None => view.now.since(rejection.at) < REJECTION_TIME,
    };
    holds.then_some(&rejection.why)
}

/// The newest usable backup, starting from the named one. Backups of an earlier cluster with the same name come last.
pub(super) fn choose<'a>(view: &ClusterView<'a>, journal: &Journal, named: Option<&str>) -> Choice<'a> {
    let is_named = |run: &Run| Some(run.name.as_str()) == named;
    let stored = view
        .state
        .backups
        .iter()
        .filter(|run| matches!(run.phase, Phase::Completed | Phase::Unusable));
    let mut runs: Vec<&Run> = stored.filter(|run| run.verified || is_named(run)).collect();
    runs.sort_by_key(|run| Reverse((view.lineage().owns(run), run.completed, run.stored.revision, &run.name)));
    let mut skipped = Vec::new();
    for run in runs.into_iter().skip_while(|run| named.is_some() && !is_named(run)) {
        let unusable = run.problem.as_deref().filter(|_| run.phase == Phase::Unusable);
        match unusable.or_else(|| rejection(view, journal, &run.stored, None, Some(run))) {
            None => {
                return Choice {
                    run: Some(run),
                    skipped,
                };
            }
            // The newest ones explain it.
            Some(_) if skipped.len() >= 3 => {}
            Some(why) => skipped.push(format!("Backup {} is unusable: {}", run.name, cause::abridge(why, 300))),
        }
    }
    if let Some(name) = named.filter(|_| skipped.is_empty()) {
        skipped.push(format!("This cluster has no completed backup {name}"));
    }
    Choice { run: None, skipped }
}

fn named<'a>(view: &ClusterView<'a>) -> Option<&'a str> {
    match &view.spec.recovery.from {
        RecoveryPreference::Backup(name) => name.as_deref(),
        RecoveryPreference::Survivor | RecoveryPreference::Salvage => None,
    }
}

/// The search for a backup of this cluster, if no usable one is known.
pub(super) fn search(view: &ClusterView<'_>) -> Option<Search> {
    let journal = &view.state.journal;
    let known = choose(view, journal, named(view)).run;
    if known.is_some_and(|run| view.lineage().owns(run) || named(view).is_some()) {
        return None;
    }
    let rejected = journal
        .rejected
        .iter()
        .filter(|known| view.now.since(known.at) < REJECTION_TIME);
    let stored = view
        .state
        .backups
        .iter()
        .map(|run| &run.stored.checksum)
        .filter(|checksum| !checksum.is_empty());
    let mut except: Vec<String> = stored.chain(rejected.map(|known| &known.checksum)).cloned().collect();
    except.sort();
    Some(Search {
        cluster_id: journal.cluster_id?,
        name: named(view).map(str::to_owned),
        expected: None,
        except,
    })
}

/// The search for the backup of a decision, if it is still needed and no object describes it.
pub(super) fn search_decided(view: &ClusterView<'_>, new: &Replacement) -> Option<Search> {
    let BackupSource::Backup(name) = &new.source else {
        return None;
    };
    let is_known =
        |run: &Run| run.name == *name && new.expected.as_ref().is_none_or(|expected| *expected == run.stored);
    let search = Search {
        cluster_id: view.state.journal.cluster_id?,
        name: Some(name.clone()),
        expected: new.expected.clone(),
        except: Vec::new(),
    };
    (view.member(&new.member).is_none() && !view.state.backups.iter().any(is_known)).then_some(search)
}

/// The source of a recovery that restores this data into a new member.
pub(super) fn source(
    view: &ClusterView<'_>,
    source: BackupSource,
    (expected, target): (&Fingerprint, Option<Target>),
    hash: &str,
) -> Result<RecoverySource, Reason> {
    Ok(RecoverySource::Replacement(Replacement {
        source,
        expected: Some(expected.clone()),
        target,
        member: view.state.fresh_names.first().cloned().ok_or(Reason::NoFreshName)?,
        token: format!("{}-{hash}", view.spec.uid),
    }))
}

/// How far a recovery replays the archive on top of a backup, and why not further. A backup that the user names is restored as it is.
fn replay(view: &ClusterView<'_>, journal: &Journal, run: &Run, skipped: &mut Vec<String>) -> Option<Target> {
    let archives = || view.spec.backups.iter().filter_map(|policy| policy.continuous.as_ref());
    archives().next().filter(|_| named(view).is_none())?;
    let end = archives()
        .filter_map(|archive| archive.end_from(run))
        .map(|window| window.last)
        .max();
    let known = end.filter(|end| *end > run.stored.revision).map(Target::AtLeast);
    // The status may be lost or outdated, so the archive is read even if nothing is known about it.
    for target in known.into_iter().chain([Target::AtLeast(0)]) {
        match rejection(view, journal, &run.stored, Some(target), Some(run)) {
            Some(why) => skipped.push(format!(
                "The replay up to {target} failed: {}",
                cause::abridge(why, 300)
            )),
            None => return Some(target),
        }
    }
    None
}

/// What a plan's hash covers of the data.
pub(super) fn identity(run: &Run, target: Option<Target>) -> String {
    let target = target.map(|target| format!(" {}", target.encode()));
    format!("{}{}", run.stored.encode(), target.unwrap_or_default())
}

/// The plan and the data loss of restoring a backup.
pub(super) fn describe(
    view: &ClusterView<'_>,
    journal: &Journal,
    (run, target): (&Run, Option<Target>),
    skipped: &[String],
) -> (String, String) {
    let mut plan = format!("restore backup {}", run.name);
    let is_snapshot = run.phase == Phase::Completed;
    plan.extend(is_snapshot.then(|| format!(" ({} keys)", run.keys)));
    plan.extend(target.map(|target| format!(" and replay the archive up to {target}")));
    let (revision, high, taken) = (
        run.stored.revision,
        journal.revision_high_water,
        run.completed.unwrap_or(run.scheduled),
    );
    let known = |revision: i64| high.saturating_sub(revision).max(0);
    let loss = match target {
        _ if is_snapshot && !view.lineage().owns(run) => {
            format!("all data of this cluster: the backup was taken from an earlier cluster with this name, at {taken}")
        }
        None => format!(
            "all writes after revision {revision} of the backup, taken at {taken}: at least {} revisions, up to the highest observed ({high})",
            known(revision)
        ),
        Some(Target::Latest | Target::AtLeast(0)) => format!(
            "the writes that cannot be read from the archive, at worst all after revision {revision}, taken at {taken} (the highest observed is {high})"
        ),
        Some(Target::AtLeast(revision)) => {
            format!("the writes after revision {revision} that are not in the archive (the highest observed is {high})")
        }
        Some(target @ (Target::Revision(_) | Target::Time(_))) => {
            format!("all writes after {target} (the highest observed revision is {high})")
        }
    };
    plan.extend(skipped.iter().map(|why| format!(". {why}")));
    (plan, loss)
}

/// The plan, or what has to happen before there is one.
pub(super) fn propose(view: &ClusterView<'_>, journal: &Journal, loss: &QuorumLoss<'_>) -> Result<Proposal, Box<Next>> {
    let preference = &view.spec.recovery.from;
    let damaged = loss.unreachable.iter().filter_map(|listed| view.member_for(listed));
    let damaged =
        damaged.filter(|m| matches!(m.data, Data::Corrupt { .. }) && !matches!(m.process, Process::Unknown { .. }));
    let damaged: Vec<&Member> = damaged
        .filter(|_| !matches!(preference, RecoveryPreference::Backup(_)))
        .collect();
    let inspections = damaged
        .iter()
        .filter(|m| m.salvage.is_none())
        .map(|m| Step::InspectDamage {
            member: view.member_ref(m),
        });
    if let Some(step) = inspections
        .into_iter()
        .find(|step| journal.failure_count(step) < INSPECTIONS_MAX)
    {
        return Err(Box::new(Next::Take {
            step,
            reason: loss.lost(view),
        }));
    }

    let (mut evidence, mut unusable, mut salvaged) = (loss.evidence(view), Vec::new(), Vec::new());
    evidence.extend(
        loss.alive
            .iter()
            .map(|(_, m)| format!("{}: available, but discarded because of recovery.from", m.name)),
    );
    for (member, salvage) in damaged.iter().filter_map(|m| Some((*m, m.salvage.as_ref()?))) {
        let is_own = |content: &&Fingerprint| content.cluster_id.is_none_or(|id| Some(id) == view.cluster_id());
        match salvage
            .content
            .as_ref()
            .filter(is_own)
            .map(|content| (content, rejection(view, journal, content, None, None)))
        {
            Some((content, None)) => salvaged.push((member, salvage, content)),
            found => {
                let why = found.and_then(|(_, why)| why).unwrap_or(&salvage.problem);
                unusable.push(format!(
                    "No data can be salvaged from {}: {}",
                    member.name,
                    cause::abridge(why, 300)
                ));
            }
        }
    }
    let best = salvaged
        .into_iter()
        .max_by_key(|(_, salvage, content)| (salvage.consistent, content.revision, salvage.keys));
    let Choice { run, mut skipped } = choose(view, journal, named(view));
    let target = run.and_then(|run| replay(view, journal, run, &mut skipped));
    let reached = |run: &Run| match target {
        Some(Target::AtLeast(revision)) => revision.max(run.stored.revision),
        _ => run.stored.revision,
    };
    let loses_less = |salvage: &Salvage, content: &Fingerprint| {
        run.filter(|run| view.lineage().owns(run))
            .is_none_or(|run| salvage.consistent && content.revision > reached(run))
    };
    let blocked = |reason| Box::new(Next::Blocked { reason });
    let evidence = evidence.join("; ");

    if let Some((member, salvage, content)) = best
        && (*preference == RecoveryPreference::Salvage || loses_less(salvage, content))
    {
        let hash = hash(view, loss, &format!("salvage {} {}", member.name, content.encode()));
        let from = source(view, BackupSource::Salvage(member.name.clone()), (content, None), &hash).map_err(blocked)?;
        let other = run.map_or(String::new(), |run| {
            format!(
                ". Backup {} has revision {} (recovery.from: Backup)",
                run.name,
                reached(run)
            )
        });
        let plan = format!(
            "salvage revision {} of {} ({} keys){other}; evidence: {evidence}",
            content.revision, member.name, salvage.keys
        );
        let why = Some("salvaged data replaces that of all members".to_owned());
        return Ok(Proposal::new(
            view,
            hash,
            from,
            (plan, salvage_loss(journal, salvage, content)),
            why,
        ));
    }
    let Some(run) = run else {
        return Err(blocked(Reason::AllMembersLost {
            unusable: [skipped, unusable].concat(),
        }));
    };
    let hash = hash(view, loss, &format!("backup {} {}", run.name, identity(run, target)));
    let from = source(
        view,
        BackupSource::Backup(run.name.clone()),
        (&run.stored, target),
        &hash,
    )
    .map_err(blocked)?;
    let (mut plan, loss_bound) = describe(view, journal, (run, target), &skipped);
    if let Some((member, salvage, _)) = best.filter(|(_, salvage, _)| !salvage.consistent) {
        plan += &format!(
            ". {} keys of {} could be salvaged instead, as an incomplete state (recovery.from: Salvage)",
            salvage.keys, member.name
        );
    }
    let spec = &view.spec.recovery;
    // After a rollback, backups with an earlier id may hold the state that the user has given up.
    let is_current =
        view.lineage().owns(run) && (journal.restored.is_none() || run.stored.cluster_id == view.cluster_id());
    let approval_reason = match () {
        () if !spec.automatic => Some("recovery.mode is Manual"),
        () if !loss.alive.is_empty() || !loss.unreachable.is_empty() => Some("not every member is proven lost"),
        () if journal.members.is_empty() => Some(UNCONFIRMED),
        () if !spec.from_backup_automatic => {
            Some("restoring a backup discards newer writes (recovery.fromBackup is Acknowledge)")
        }
        () if !skipped.is_empty() || !journal.rejected.is_empty() => Some("a newer backup is unusable"),
        () if !is_current => Some("the backup has another cluster id"),
        () => None,
    };
    Ok(Proposal::new(
        view,
        hash,
        from,
        (format!("{plan}; evidence: {evidence}"), loss_bound),
        approval_reason.map(str::to_owned),
    ))
}

fn salvage_loss(journal: &Journal, salvage: &Salvage, content: &Fingerprint) -> String {
    let (revision, high) = (content.revision, journal.revision_high_water);
    match (salvage.complete, salvage.consistent) {
        (true, _) => {
            format!("nothing that this member had committed (revision {revision}; the highest observed is {high})")
        }
        (false, true) => format!(
            "all writes after revision {revision} (the highest observed is {high}): {}",
            salvage.problem
        ),
        (false, false) => format!(
            "an unknown number of keys, and others may have older values: {}",
            salvage.problem
        ),
    }
}
