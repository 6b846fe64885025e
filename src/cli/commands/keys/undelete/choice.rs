//! Chooses the old values: those of one run of deletions, or those of the moment that `--at` names.
//!
//! A run is a group of deletions that belong together. Its shape is one transaction, one Kubernetes namespace, single
//! keys in quick succession, or the keys that disappeared in a gap of the history. A key is pending while it still has
//! to be restored, and a run without pending keys is undone.
//!
//! An excerpt is a file with the history of the selected keys. Each of its parts comes from one source, and covers the
//! revisions from `first` to `last`.

use super::Options;
use super::plan::{Group, Object, Plan, describe};
use crate::cli::commands::keys::retry::retry;
use crate::cli::commands::keys::source_names;
use crate::cli::commands::keys::sources::Sources;
use crate::cli::describe;
use crate::planner::continuous::Target;
use crate::planner::resolver::history::Discarded;
use anyhow::{anyhow, bail, ensure};
use bytes::Bytes;
use history::Excerpt;
use history::deletions::{self, Criteria, DeletedKey, Deletions, Fate, Released, Run, Shape};
use history::excerpt::Offset;
use history::undelete::Skip;
use std::collections::{BTreeMap, HashSet};

/// Objects that are named for each run that was not chosen.
const EXAMPLES: usize = 10;
const CONCURRENT_LEASE_QUERIES: usize = 32;

pub(super) struct Choice {
    pub excerpt: Excerpt,
    pub keys: Vec<Candidate>,
    /// See [`Deletions::released`].
    pub released: BTreeMap<Bytes, Released>,
}

pub(super) struct Candidate {
    pub key: Bytes,
    pub offset: Offset,
    pub skip: Option<Skip>,
    /// An interrupted undelete has left the object without its owner references.
    pub is_detached: bool,
}

/// Finds the deletions, and queries the members for the leases of their keys.
async fn search(sources: &Sources, excerpt: &Excerpt, mut criteria: Criteria) -> anyhow::Result<Deletions> {
    let live = sources.live.as_ref().map_err(|why| anyhow!("{why}"))?;
    let found = deletions::find(excerpt, &sources.filter, &criteria)?;
    for ids in Vec::from_iter(found.leases.iter().copied()).chunks(CONCURRENT_LEASE_QUERIES) {
        let queries = ids.iter().map(|&id| retry(move || live.keys.lease_ttl(id)));
        let ttls = futures_util::future::try_join_all(queries).await?;
        (criteria.live_leases).extend(ids.iter().zip(ttls).filter_map(|(id, ttl)| ttl.map(|_| *id)));
    }
    if criteria.live_leases.is_empty() {
        Ok(found)
    } else {
        Ok(deletions::find(excerpt, &sources.filter, &criteria)?)
    }
}

fn group(excerpt: &Excerpt, run: &Run, keys: &[&DeletedKey], named: usize) -> anyhow::Result<Group> {
    let name = |key: &&DeletedKey| anyhow::Ok(Object::new(&excerpt.change(key.offset)?));
    Ok(Group {
        revision: run.start.revision,
        description: describe(run),
        keys: keys.len(),
        objects: keys.iter().take(named).map(name).collect::<anyhow::Result<_>>()?,
    })
}

/// Lists the other runs that are not undone yet, newest first. The plan names every key of a later run, but only
/// examples of an earlier one.
fn list_other_runs(excerpt: &Excerpt, runs: &[Run], selected: usize, plan: &mut Plan) -> anyhow::Result<()> {
    for (index, run) in runs.iter().enumerate().rev() {
        let pending: Vec<_> = run.pending().collect();
        if index > selected && !pending.is_empty() {
            plan.deleted_later.push(group(excerpt, run, &pending, usize::MAX)?);
        } else if index < selected && !pending.is_empty() {
            plan.candidates.push(group(excerpt, run, &pending, EXAMPLES)?);
        }
    }
    let others = plan.deleted_later.iter().chain(&plan.candidates);
    plan.other_deletions = others.map(|other| other.description.clone()).collect();
    Ok(())
}

/// A prefix that had only one key, with a lease, cannot be told from a released lock, so the user gets its revision.
fn describe_released(released: &BTreeMap<Bytes, Released>) -> String {
    let newest = released.iter().max_by_key(|(_, deletion)| deletion.revision);
    newest.map_or(String::new(), |(key, Released { revision, .. })| {
        let key = history::display::key(key);
        format!(". {key} has a lease, and was deleted singly like a released lock: --deletion {revision} restores it")
    })
}

/// Reads as much history as is needed to see the selected run from its start.
async fn read_history(sources: &mut Sources, criteria: &Criteria) -> anyhow::Result<Excerpt> {
    let (filter, has_archive) = (sources.filter.clone(), sources.has_archive);
    // Returns the shape of the selected run, if the excerpt has all of it.
    let shape_if_complete = |excerpt: &Excerpt| {
        let found = deletions::find(excerpt, &filter, criteria)?;
        let start = found.selected.map(|index| found.runs[index].start);
        anyhow::Ok(start.filter(|start| !start.is_partial).map(|start| start.shape))
    };
    // The members' history lacks the timestamps that separate runs. It is enough only if backups would add neither
    // older revisions nor an archive's timestamps, or if the run is a namespace, which needs no timestamps.
    let is_live_enough = |excerpt: &Excerpt| {
        let has_all_history = excerpt.parts.iter().all(|part| part.first <= 1);
        Ok((has_all_history && !has_archive) || shape_if_complete(excerpt)? == Some(Shape::Namespace))
    };
    let is_stored_enough = |excerpt: &Excerpt| anyhow::Ok(shape_if_complete(excerpt)?.is_some());
    sources
        .changes(Discarded::Omit, &is_live_enough, &is_stored_enough)
        .await
}

fn describe_chosen(excerpt: &Excerpt, run: &Run, plan: &mut Plan) {
    let start = run.start;
    (plan.deletion, plan.revision) = (Some(describe(run)), start.revision - 1);
    plan.source = format!(
        "the last values before the deletion, from {}",
        excerpt.parts[start.part].source
    );
    if start.shape == Shape::Gap {
        plan.warnings
            .push("the history has a gap before the deletion, so later changes to these keys are lost".to_owned());
    }
    if start.is_partial {
        plan.warnings
            .push("the deletion may have started before the history does, so keys may be missing".to_owned());
    }
}

/// Chooses the run that `--deletion` names, or else the newest, and describes it in `plan`.
pub(super) async fn run(sources: &mut Sources, options: &Options, plan: &mut Plan) -> anyhow::Result<Choice> {
    let criteria = Criteria {
        overwrite: options.overwrite,
        revision: options.deletion,
        ..Criteria::default()
    };

    let excerpt = read_history(sources, &criteria).await?;

    let Deletions {
        runs,
        selected,
        released,
        ..
    } = search(sources, &excerpt, criteria).await?;
    let searched = source_names(&excerpt).join(", and in ");
    let filter = &sources.filter;
    let selected = match (selected, options.deletion) {
        (Some(selected), _) => selected,
        (None, Some(revision)) => bail!(
            "--deletion: no deletion in {filter} at revision {revision} was found in {searched}; \
             --dry-run without it lists the candidates"
        ),
        (None, None) if runs.is_empty() => {
            bail!(
                "no deletion in {filter} was found in {searched}{}",
                describe_released(&released)
            )
        }
        // The keys of the newest deletion came back, and have expired or were released since.
        (None, None) => runs.len(),
    };
    list_other_runs(&excerpt, &runs, selected, plan)?;

    let run = runs.get(selected);
    match run {
        Some(run) => describe_chosen(&excerpt, run, plan),
        None => plan.source = searched,
    }

    let candidate = |key: &DeletedKey| Candidate {
        key: key.key.clone(),
        offset: key.offset,
        skip: key.skip,
        is_detached: key.fate == Fate::Detached,
    };
    let mut keys: Vec<Candidate> = run.iter().flat_map(|run| &run.keys).map(candidate).collect();

    // Keys with leases start no run. If they were deleted after the newest one, the user may mean them instead.
    if let (None, Some(newest)) = (options.deletion, runs.last()) {
        let listed: HashSet<Bytes> = keys.iter().map(|candidate| candidate.key.clone()).collect();
        let later = released
            .iter()
            .filter(|(key, deletion)| deletion.revision > newest.start.revision && !listed.contains(*key));
        keys.extend(later.map(|(key, deletion)| Candidate {
            key: key.clone(),
            offset: deletion.offset,
            skip: Some(Skip::Released),
            is_detached: false,
        }));
    }
    Ok(Choice {
        excerpt,
        keys,
        released,
    })
}

/// Chooses all keys that existed at `target`, with the values that they had then, and describes them in `plan`.
pub(super) async fn moment(sources: &mut Sources, target: Target, plan: &mut Plan) -> anyhow::Result<Choice> {
    let state = sources.state(target).await?;
    ensure!(
        !state.keys.is_empty(),
        "{} has no keys at {}",
        sources.filter,
        state.source
    );
    (plan.revision, plan.source) = (state.revision, state.source.clone());

    // The later changes show when the keys were deleted, and which objects an interrupted undelete has left without
    // owner references (detached). `state` already has the values, so unreadable changes cause only a warning.
    let (revision, mut detached, mut released) = (state.revision, HashSet::new(), BTreeMap::new());
    let reaches = move |excerpt: &Excerpt| anyhow::Ok(excerpt.parts.iter().any(|part| part.first <= revision));
    match sources.changes(Discarded::Omit, &reaches, &reaches).await {
        Ok(excerpt) => {
            // Runs are ordered oldest first. The first one that affects these keys is shown as the deletion, and the
            // others as later deletions, newest first.
            let mut is_first = true;
            let found = search(sources, &excerpt, Criteria::default()).await?;
            released = found.released;
            for run in found.runs {
                let keys: Vec<_> = run.pending().filter(|key| state.keys.contains_key(&key.key)).collect();
                if keys.is_empty() {
                    continue;
                }

                detached.extend(
                    keys.iter()
                        .filter(|key| key.fate == Fate::Detached)
                        .map(|key| key.key.clone()),
                );
                if is_first {
                    is_first = false;
                    plan.deletion = Some(describe(&run));
                } else {
                    plan.deleted_later.insert(0, group(&excerpt, &run, &keys, usize::MAX)?);
                }
            }
        }
        Err(error) => plan.warnings.push(format!(
            "it is unknown when the keys were deleted: {}",
            describe::error(error)
        )),
    }

    plan.restores_deleted_later = true;
    let candidate = |(key, offset): (Bytes, Offset)| Candidate {
        is_detached: detached.contains(&key),
        skip: released.contains_key(&key).then_some(Skip::Released),
        key,
        offset,
    };
    Ok(Choice {
        keys: state.keys.into_iter().map(candidate).collect(),
        released,
        excerpt: state.excerpt,
    })
}
