//! Writes a database from the newest records that survived, and reports what may be wrong with it.
//!
//! Invariants:
//! - The history has gaps, so only the newest record of each key is written, and the last revision is marked as
//!   compacted.
//! - A key whose newest known record is damaged is left out. It does not fall back to an older value.
//! - Of the log, only changes of users and roles are replayed. They do not depend on keys.
//! - Every lease that a key refers to exists, so that the key can expire.

use std::collections::{BTreeSet, HashSet};
use std::path::PathBuf;

use bytes::Bytes;
use proto::leasepb::Lease;
use proto::raftpb::Entry;
use state_machine::lease::{encode_lease, lease_key};
use state_machine::mvcc::Revision;
use state_machine::schema::{self, Bucket};

use super::output::{DatabaseWriter, close_machine, open_machine};
use super::report::{examples, missing_entries};
use super::requests::{changes_auth, request};
use super::roots::Root;
use super::survey::{Newest, State, Survey};
use super::{Context, Error, Report, replay};

/// The TTL of a lease whose record is lost.
const LOST_LEASE_TTL_SECONDS: i64 = 3600;

const AUTH_BUCKETS: [Bucket; 3] = [Bucket::Auth, Bucket::AuthUsers, Bucket::AuthRoles];

/// `roots` are sorted from newest to oldest.
pub(super) fn write(context: &Context, mut survey: Survey, roots: &[&Root]) -> Result<(PathBuf, Report), Error> {
    let path = context.workspace.new_file();
    let mut writer = DatabaseWriter::create(&path)?;
    let mut report = Report::default();

    let lost_leases = write_leases(&mut writer, &mut survey, roots.first().copied())?;
    let unread = write_keys(context, &mut writer, &survey)?;
    describe_keys(&survey, unread, &mut report);
    if lost_leases > 0 {
        report.uncertain.push(format!(
            "The records of {lost_leases} leases are lost. They were created again with a TTL of \
             {LOST_LEASE_TTL_SECONDS} seconds."
        ));
    }

    let auth_root = write_auth(&mut writer, roots, &mut report)?;
    write_meta(&mut writer, survey.revision, auth_root)?;
    writer.close()?;

    let mut machine = open_machine(&path)?;
    // Bring users and roles up to date, unless the log belongs to another member or history.
    if let Some(root) = auth_root.filter(|root| root.matches_log(context.log, context.member_id)) {
        let mut reader = context.log.reader();
        let committed = (root.index + 1..).take_while(|index| context.log.is_committed(*index));
        for entry in committed.map_while(|index| reader.get(index)) {
            // Only auth changes are replayed; other entries are applied as empty ones. With keys missing, a transaction
            // could take the other branch.
            let is_auth = request(&entry).is_some_and(|request| changes_auth(&request));
            let data = if is_auth { entry.data } else { Bytes::new() };
            if let Some(problem) = replay::apply(
                &mut machine,
                &Entry {
                    // The normal type, so that an emptied membership change is not applied as one.
                    r#type: 0,
                    data,
                    ..entry
                },
            )? {
                report.uncertain.push(problem);
                break;
            }
        }
    }
    close_machine(machine, &mut report)?;

    let index = survey.root.map_or(0, |root| root.index);
    report.uncertain.extend(missing_entries(context.log, index, index));
    // If no key record was lost, the keyspace is exact despite the damage elsewhere.
    if survey.gaps.is_empty() && unread == 0 {
        report.complete_revision = report.revision;
    }
    Ok((path, report))
}

/// Writes the leases, and returns how many had to be created again. Keys of provably revoked leases are marked as
/// deleted.
fn write_leases(writer: &mut DatabaseWriter, survey: &mut Survey, root: Option<&Root>) -> Result<usize, Error> {
    let table = root.map(|root| root.table(Bucket::Lease));
    let is_certain = survey.root.is_some_and(|root| root.is_current)
        && table.as_ref().is_some_and(|table| table.is_intact)
        && !survey.gaps.is_empty();
    let pairs = table.map(|table| table.pairs).unwrap_or_default();
    let known: HashSet<&Bytes> = pairs.iter().map(|(key, _)| key).collect();
    let mut lost = BTreeSet::new();
    for newest in survey.keys.values_mut() {
        match newest.state {
            State::Live { lease } if lease == 0 || known.contains(&lease_key(lease)) => {}
            State::Live { .. } if is_certain => newest.state = State::Outdated,
            State::Live { lease } => lost.extend([lease]),
            _ => {}
        }
    }
    writer.put_all(Bucket::Lease, pairs)?;
    for &id in &lost {
        let lease = Lease {
            id,
            ttl: LOST_LEASE_TTL_SECONDS,
            remaining_ttl: 0,
        };
        writer.put(Bucket::Lease, lease_key(id), encode_lease(&lease))?;
    }
    Ok(lost.len())
}

/// Returns the number of records that could not be read a second time.
fn write_keys(context: &Context, writer: &mut DatabaseWriter, survey: &Survey) -> Result<usize, Error> {
    // Like a compaction, this keeps a deletion at the last revision: tools take the revision from the last record.
    let is_kept = |newest: &&Newest| match newest.state {
        State::Live { .. } => true,
        State::Deleted => newest.revision.main == survey.revision,
        State::Damaged | State::Outdated => false,
    };
    let mut pending: HashSet<Revision> = survey
        .keys
        .values()
        .filter(is_kept)
        .map(|newest| newest.revision)
        .collect();
    survey.for_each_record(context, |revision, record| {
        if pending.remove(&revision) {
            writer.put(Bucket::Key, record.key, record.value)
        } else {
            Ok(())
        }
    })?;
    Ok(pending.len())
}

fn describe_keys(survey: &Survey, unread: usize, report: &mut Report) {
    let select = |is_selected: &dyn Fn(&Newest) -> bool| -> Vec<&[u8]> {
        let selected = survey.keys.iter().filter(|(_, newest)| is_selected(newest));
        selected.map(|(key, _)| &key[..]).collect()
    };
    report.sources.extend(survey.root.map(Root::describe));
    let unlinked = select(&|newest| !newest.is_in_tree && matches!(newest.state, State::Live { .. }));
    if !unlinked.is_empty() {
        report
            .sources
            .push(format!("leaf pages outside the tree: {} keys", unlinked.len()));
    }

    let mut say = |text: String| report.uncertain.push(text);
    if let (Some(first), Some(last)) = (survey.gaps.first(), survey.gaps.last()) {
        let end = match last.1.main {
            i64::MAX => "the end".into(),
            main => format!("revision {main}"),
        };
        say(format!(
            "Records may be lost between revision {} and {end} (gaps: {}). Keys that were written there may be \
             missing or have an older value, and keys that were deleted there may be back.",
            first.0.main,
            survey.gaps.len()
        ));
    }
    if !unlinked.is_empty() {
        say(format!(
            "{} keys come from pages that may have been free, so they may have been deleted or overwritten since: {}.",
            unlinked.len(),
            examples(unlinked)
        ));
    }

    let damaged = select(&|newest| newest.state == State::Damaged);
    report.damaged_keys = damaged.iter().map(|key| key.escape_ascii().to_string()).collect();
    report.damaged_keys.sort_unstable();
    if !damaged.is_empty() {
        say(format!(
            "{} keys were left out because their value is damaged, is in a page that does not match its checksum, or \
             contains a sector of zeros that the log does not confirm: {}.",
            damaged.len(),
            examples(damaged)
        ));
    }
    if unread > 0 {
        say(format!(
            "{unread} keys were left out because a second read of their page failed."
        ));
    }

    say(format!(
        "The database has no provably intact state. No key changes were replayed from the log, and alarms and the \
         history before revision {} were dropped.",
        survey.revision
    ));
}

/// Writes users and roles from the newest root that has all of them, and returns that root.
fn write_auth<'a>(
    writer: &mut DatabaseWriter,
    roots: &[&'a Root<'a>],
    report: &mut Report,
) -> Result<Option<&'a Root<'a>>, Error> {
    let Some(&newest) = roots.first() else {
        let text = "All users and roles are lost, and it is unknown whether authentication was enabled.";
        report.uncertain.push(text.into());
        return Ok(None);
    };

    let is_enabled = |root: &Root| {
        root.table(Bucket::Auth)
            .get(schema::AUTH_ENABLED)
            .is_some_and(|value| value[..] == [1])
    };
    // Falling back to an older root must not disable authentication.
    let is_usable = |root: &&Root| {
        AUTH_BUCKETS.iter().all(|bucket| root.table(*bucket).is_intact) && (is_enabled(root) || !is_enabled(newest))
    };
    let root = roots.iter().copied().find(is_usable).unwrap_or_else(|| {
        let text = "Some users or roles are lost. If authentication is enabled, nobody may be able to log in as root.";
        report.uncertain.push(text.into());
        newest
    });

    for bucket in AUTH_BUCKETS {
        writer.put_all(bucket, root.table(bucket).pairs)?;
    }
    report.sources.push(format!(
        "users and roles: as of log index {}, with later changes in the log",
        root.index
    ));
    Ok(Some(root))
}

/// Members are not written, because a restore replaces them.
fn write_meta(writer: &mut DatabaseWriter, revision: i64, root: Option<&Root>) -> Result<(), Error> {
    let (index, term) = root.map_or((1, 1), |root| (root.index, root.term.max(1)));
    let compacted = Revision::start_of(revision).encode();
    let meta = [
        (schema::CONSISTENT_INDEX, schema::encode_u64(index)),
        (schema::TERM, schema::encode_u64(term)),
        (schema::SCHEDULED_COMPACT, compacted.clone()),
        (schema::FINISHED_COMPACT, compacted),
    ];
    writer.put_all(Bucket::Meta, meta.map(|(key, value)| (Bytes::from_static(key), value)))?;
    let version = root.and_then(|root| root.table(Bucket::Cluster).get(schema::CLUSTER_VERSION).cloned());
    let version = version.filter(|text| {
        String::from_utf8_lossy(text)
            .parse::<state_machine::version::Version>()
            .is_ok()
    });
    writer.put_all(
        Bucket::Cluster,
        version.map(|text| (Bytes::from_static(schema::CLUSTER_VERSION), text)),
    )
}
