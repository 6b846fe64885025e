//! Builds exact states: applies the log with the real state machine, to an empty database or to a copy of an intact
//! tree.
//!
//! Invariants:
//! - The replay ends at the first entry that is lost or not known to be committed.
//! - The stored commit index can be behind. The log of the only voter is committed entirely, as it would be after a
//!   restart.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::path::PathBuf;

use bytes::Bytes;
use disk::RealDisk;
use proto::mvccpb::KeyValue;
use proto::raftpb::Entry;
use state_machine::mvcc::{CompactionStatus, compact};
use state_machine::schema::Bucket;
use state_machine::{ApplyError, OpenError, StateMachine, Uptime};

use super::output::{DatabaseWriter, close_machine, open_machine};
use super::records::Change;
use super::roots::{Root, Step};
use super::{Context, Error, Log, Progress, Report, alignment};

/// A database with a state that the member had.
pub(super) struct Exact {
    pub path: PathBuf,
    /// The last applied entry.
    pub index: u64,
    pub report: Report,
}

/// Replays a log that starts with the first entry of the cluster. Returns `None` if it does not, or if the result
/// contradicts `current`.
pub(super) fn from_first_entry(context: &Context, current: Option<&Root>) -> Result<Option<Exact>, Error> {
    let log = context.log;
    // A restored member started with data that is not in its log, so a replay from an empty database would lose it.
    if log.may_be_restored
        || !log.is_committed(1)
        || current.is_some_and(|root| !root.matches_log(context.log, context.member_id))
    {
        return Ok(None);
    }

    let path = context.workspace.new_file();
    let mut machine = open_machine(&path)?;
    let mut report = Report::default();

    // Stop at the database's index first, to check that the log leads to the same revision.
    if let Some(root) = current {
        replay(
            context.log,
            context.member_id,
            context.progress,
            &mut machine,
            root.index,
            // The second replay continues at the entry that stops this one, and reports the problem.
            &mut Report::default(),
        )?;
        let revision = machine.store().current_revision();
        // The revisions are comparable only if the replay reached that index and the tree has its last records.
        if machine.applied().index == root.index && revision_of(context, root).is_some_and(|own| own != revision) {
            drop(machine);
            context.workspace.discard(&path);
            return Ok(None);
        }
    }

    replay(
        context.log,
        context.member_id,
        context.progress,
        &mut machine,
        u64::MAX,
        &mut report,
    )?;
    finish(machine, path, 0, report).map(Some)
}

/// The revision of a tree, unless its last records are lost.
fn revision_of(context: &Context, root: &Root) -> Option<i64> {
    let mut last = Some(1);
    let _: ControlFlow<()> = root.walk_keys(context, |step| {
        last = match step {
            Step::Record(revision, ..) => Some(revision.main),
            Step::Gap => None,
        };
        ControlFlow::Continue(())
    });
    last.map(|last| last.max(root.compacted))
}

/// Copies a tree and replays the rest of the log. Returns `None` unless the tree is intact and provably a state of the
/// member.
pub(super) fn from_tree(context: &Context, root: &Root) -> Result<Option<Exact>, Error> {
    let others = Bucket::REQUIRED.into_iter().filter(|bucket| *bucket != Bucket::Key);
    let tables: Vec<_> = others.map(|bucket| (bucket, root.table(bucket))).collect();
    let is_damaged = |step| match step {
        Step::Gap | Step::Record(_, Change::Damaged(_), _) => ControlFlow::Break(()),
        Step::Record(..) => ControlFlow::Continue(()),
    };
    if tables.iter().any(|(_, table)| !table.is_intact) || root.walk_keys(context, is_damaged).is_break() {
        return Ok(None);
    }

    let path = context.workspace.new_file();
    let mut writer = DatabaseWriter::create(&path)?;
    for (bucket, table) in tables {
        writer.put_all(bucket, table.pairs)?;
    }

    // The last record and the keys' leases are collected as evidence for a tree that is not the current one.
    // `Bump` changes no key, so it also stands for a tree without records.
    let mut newest = Change::Bump;
    let mut leased: HashMap<Bytes, i64> = HashMap::new();
    let copied = root.walk_keys(context, |step| {
        // A failing disk can return less than in the first pass.
        let Step::Record(_, change, record) = step else {
            return ControlFlow::Break(Ok(()));
        };
        match &change {
            Change::Damaged(_) => return ControlFlow::Break(Ok(())),
            Change::Put(kv) if kv.lease != 0 && !root.is_current => {
                leased.insert(Bytes::copy_from_slice(&kv.key), kv.lease);
            }
            Change::Put(KeyValue { key, .. }) | Change::Delete(key) => {
                leased.remove(key);
            }
            Change::Bump => {}
        }
        newest = change;
        match writer.put(Bucket::Key, record.key, record.value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(error) => ControlFlow::Break(Err(error)),
        }
    });
    let is_fully_copied = copied.break_value().transpose()?.is_none();
    writer.close()?;

    // Unreadable members or records rule out only this tree. The caller can still try an older one.
    let machine = match open_machine(&path) {
        Err(Error::Open(error)) if matches!(*error, OpenError::Members(_) | OpenError::Record { .. }) => None,
        machine => Some(machine?),
    };

    // The pages of any tree but the current one may have been reused. Such a tree can look intact with more or fewer
    // records than its index implies, and a replay would then assign wrong revisions.
    let matches_log = root.matches_log(context.log, context.member_id);
    let is_proven = |machine: &StateMachine<RealDisk>| {
        // `is_aligned` does not examine lease revocations. A key without its lease shows that the tree lacks the
        // deletions of one.
        let has_leases = leased.values().all(|lease| machine.leases().contains(*lease));
        root.is_current || (matches_log && has_leases && alignment::is_aligned(context, root, &newest, machine))
    };
    let Some(mut machine) = machine.filter(|machine| is_fully_copied && is_proven(machine)) else {
        context.workspace.discard(&path);
        return Ok(None);
    };

    let mut report = Report::default();
    report.sources.push(root.describe());
    if matches_log {
        replay(
            context.log,
            context.member_id,
            context.progress,
            &mut machine,
            u64::MAX,
            &mut report,
        )?;
    } else {
        let text = "The log belongs to another member or history than the database, and was not replayed.";
        report.uncertain.push(text.into());
    }
    finish(machine, path, root.index, report).map(Some)
}

fn finish(machine: StateMachine<RealDisk>, path: PathBuf, base: u64, mut report: Report) -> Result<Exact, Error> {
    let index = machine.applied().index;
    if index > base {
        report.sources.push(format!("log: entries {} to {index}", base + 1));
    }
    close_machine(machine, &mut report)?;
    report.complete_revision = report.revision;
    Ok(Exact { path, index, report })
}

/// Applies the committed entries up to index `last`.
pub(super) fn replay(
    log: &Log,
    member_id: u64,
    progress: &Progress,
    machine: &mut StateMachine<RealDisk>,
    last: u64,
    report: &mut Report,
) -> Result<(), Error> {
    let mut reader = log.reader();
    for index in machine.applied().index + 1..=last {
        let mut voters = machine.membership().members().filter(|member| !member.is_learner);
        let is_only_voter = voters.next().is_some_and(|voter| voter.id == member_id) && voters.next().is_none();
        drop(voters);
        let Some(entry) = reader.get(index).filter(|_| is_only_voter || log.is_committed(index)) else {
            break;
        };
        progress.show(format_args!("replaying the log: entry {index} of {}", log.last_index()));
        if let Some(problem) = apply(machine, &entry)? {
            report.uncertain.push(problem);
            break;
        }
    }
    Ok(())
}

/// Applies an entry and the compaction that it starts. Returns a sentence for the report if the entry cannot be
/// applied.
pub(super) fn apply(machine: &mut StateMachine<RealDisk>, entry: &Entry) -> Result<Option<String>, Error> {
    let applied = match entry.r#type {
        0 => machine.apply(entry, Uptime::ZERO).map(drop),
        _ => machine.apply_conf_change(entry).map(drop),
    };
    match applied {
        Ok(()) => {}
        Err(ApplyError::Storage { error, .. }) => return Err(error.into()),
        Err(error @ ApplyError::Entry { .. }) => return Ok(Some(format!("The replay of the log stopped at {error}."))),
    }
    loop {
        if machine.commit_due() {
            machine.commit()?;
        }
        if machine.compact_step(compact::BATCH)? == CompactionStatus::Idle {
            return Ok(None);
        }
    }
}
