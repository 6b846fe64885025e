//! `kubectl quorate undelete`: writes old values back, as a client.
//!
//! Invariants:
//! - Each write is guarded by the revision that the plan has seen, so no concurrent write is overwritten.
//! - It keeps no state: a second run finds the same moment, and writes what is still missing.

use super::RangeOptions;
use super::live::{Live, Progress, READ_KEYS};
use super::sources::{Sources, State};
use crate::backup::continuous::parse_when;
use crate::cli::plugin::{Format, Selection, table};
use crate::etcd_client::key_space::GuardedPut;
use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use anyhow::{Context, anyhow, bail, ensure};
use archive::Change;
use bytes::Bytes;
use clap::Args;
use history::deletions::{self, Deletion};
use history::kubernetes::{self, Metadata};
use history::undelete::{self, Skip, Write};
use history::{Excerpt, Filter, display};
use proto::mvccpb::KeyValue;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;

/// Keys, deletions and warnings that the text of a plan lists.
const LISTED_MAX: usize = 10;

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Restore the keys of this revision, time (RFC 3339) or time ago (10m) [default: the moment before the deletion]
    #[arg(long, value_name = "WHEN", value_parser = parse_when)]
    at: Option<Target>,
    /// Also replace the values of keys that exist now
    #[arg(long)]
    overwrite: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Only print the plan
    #[arg(long, conflicts_with = "yes")]
    plan: bool,
    #[command(flatten)]
    range: RangeOptions,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Plan {
    revision: i64,
    source: String,
    /// The deletion that was chosen, and the others that were found.
    deletion: Option<String>,
    other_deletions: Vec<String>,
    /// Keys to write, and how many of them exist now.
    keys: usize,
    overwrites: usize,
    /// Numbers of Kubernetes objects to write.
    kinds: BTreeMap<String, usize>,
    /// The first of the keys.
    examples: Vec<String>,
    /// Numbers of keys that are not written, by reason.
    skipped: BTreeMap<&'static str, usize>,
    warnings: Vec<String>,
    /// Keys that were written.
    restored: usize,
    /// Keys that another client changed after the plan was made. They were left alone.
    conflicts: Vec<String>,
}

pub(in crate::cli::plugin) async fn run(
    selection: &Selection,
    options: &Options,
    output: Format,
) -> anyhow::Result<()> {
    let mut sources = options.range.open(selection).await?;
    if let Err(why) = &sources.live {
        bail!("undelete needs a running cluster: {why}");
    }
    let mut plan = Plan::default();
    let state = match options.at {
        Some(target) => sources.state(target).await,
        None => before_deletion(&mut sources, &mut plan).await,
    };
    let filter = sources.close().await;
    let (state, live) = (state?, sources.live.map_err(|why| anyhow!(why))?);
    ensure!(!state.keys.is_empty(), "{filter} has no keys at {}", state.source);
    (plan.revision, plan.source) = (state.revision, state.source.clone());
    let transactions = undelete::transactions(compare(&live, &state, &filter, options.overwrite, &mut plan).await?);
    plan.examples = transactions
        .iter()
        .flatten()
        .take(LISTED_MAX)
        .map(|write| display::key(&write.key))
        .collect();
    if options.plan || plan.keys == 0 {
        return table::print(&plan, output, |_| plan.text());
    }
    eprint!("{}", plan.text());
    if !options.yes {
        ensure!(
            std::io::stdin().is_terminal(),
            "nothing was written: without a terminal, confirm with --yes"
        );
        eprint!("write {} keys? [y/N] ", plan.keys);
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        ensure!(
            ["y", "yes"].contains(&line.trim().to_lowercase().as_str()),
            "not confirmed: nothing was written"
        );
    }
    let mut progress = Progress::new();
    for writes in transactions {
        let written = write(&live, &state.excerpt, &writes).await;
        let written = written.with_context(|| {
            format!(
                "{} of {} keys are restored; run the command again to continue",
                plan.restored, plan.keys
            )
        })?;
        for (write, succeeded) in writes.iter().zip(written) {
            match succeeded {
                true => plan.restored += 1,
                false => plan.conflicts.push(display::key(&write.key)),
            }
        }
        progress.show(format_args!("restored {} of {} keys", plan.restored, plan.keys));
    }
    table::print(&plan, output, |_| {
        let conflicts = plan.conflicts.iter().take(LISTED_MAX).map(|key| format!("  {key}\n"));
        let note = format!(
            "{} keys were written by another client in the meantime, and were skipped:\n",
            plan.conflicts.len()
        );
        let note = (!plan.conflicts.is_empty()).then(|| note + &conflicts.collect::<String>());
        format!("restored {} keys\n{}", plan.restored, note.unwrap_or_default())
    })
}

async fn write(live: &Live, excerpt: &Excerpt, writes: &[Write]) -> anyhow::Result<Vec<bool>> {
    let mut puts = Vec::new();
    for write in writes {
        let Change { key, value, lease, .. } = excerpt.change(write.offset)?;
        puts.push(GuardedPut {
            key,
            value,
            lease,
            expected: write.expected,
        });
    }
    Ok(live.keys.put_guarded(puts).await?)
}

fn describe(deletion: &Deletion) -> String {
    let what = match deletion.is_namespace {
        true => "the namespace was deleted".to_owned(),
        false => format!("{} keys were deleted", deletion.keys),
    };
    let time = (deletion.time != 0).then(|| format!(" at {}", Timestamp(deletion.time).exact()));
    format!("{what}{} after revision {}", time.unwrap_or_default(), deletion.before)
}

async fn before_deletion(sources: &mut Sources, plan: &mut Plan) -> anyhow::Result<State> {
    let (filter, has_archive) = (sources.filter.clone(), sources.has_archive);
    let chosen = |excerpt: &Excerpt| anyhow::Ok(deletions::choose(&deletions::find(excerpt, &filter)?).cloned());
    // The start of a deletion may be compacted, and only times tell two deletions apart. Neither applies to that of a namespace.
    let is_live_enough = |excerpt: &Excerpt| {
        let is_whole = excerpt.parts.iter().all(|part| part.first <= 1) && !has_archive;
        Ok(is_whole || chosen(excerpt)?.is_some_and(|deletion| deletion.is_namespace))
    };
    let excerpt = sources
        .changes(&is_live_enough, &|excerpt| Ok(chosen(excerpt)?.is_some()))
        .await?;
    let all = deletions::find(&excerpt, &filter)?;
    let Some(deletion) = deletions::choose(&all) else {
        bail!(
            "no deletion in {filter} was found in {}",
            super::source_names(&excerpt).join(", and in ")
        );
    };
    plan.deletion = Some(describe(deletion));
    plan.other_deletions = all
        .iter()
        .rev()
        .filter(|other| *other != deletion)
        .take(LISTED_MAX / 2)
        .map(describe)
        .collect();
    if deletion.is_in_gap {
        plan.warnings
            .push("the history has a gap before the deletion, so later changes to these keys are lost".to_owned());
    }
    State::new(excerpt, deletion.part, Some(deletion.before))
}

/// Compares the old keys with the present ones.
async fn compare(
    live: &Live,
    state: &State,
    filter: &Filter,
    overwrite: bool,
    plan: &mut Plan,
) -> anyhow::Result<Vec<Write>> {
    let (mut writes, mut leases, mut progress) = (Vec::new(), BTreeMap::new(), Progress::new());
    let (keys, mut terminating): (Vec<Bytes>, _) = (state.keys.keys().cloned().collect(), BTreeSet::new());
    for (number, batch) in keys.chunks(READ_KEYS).enumerate() {
        for (key, present) in batch.iter().zip(live.keys.get(batch, 0).await?) {
            let (offset, old) = (state.keys[key], state.excerpt.change(state.keys[key])?);
            let metadata = kubernetes::metadata(&old.value);
            if old.lease != 0 && !leases.contains_key(&old.lease) {
                leases.insert(old.lease, live.keys.lease_ttl(old.lease).await?.is_some());
            }
            let skip = undelete::skip_reason(metadata.as_ref(), filter).or(match &present {
                Some(present) if present.value == old.value => Some(Skip::Unchanged),
                Some(_) if !overwrite => Some(Skip::Exists),
                _ => (leases.get(&old.lease) == Some(&false)).then_some(Skip::LeaseEnded),
            });
            if skip == Some(Skip::Exists) {
                terminating.extend(present.as_ref().and_then(terminating_kind));
            }
            if let Some(skip) = skip {
                *plan.skipped.entry(skip.describe()).or_default() += 1;
                continue;
            }
            let kind = metadata.as_ref().map(|metadata| metadata.kind.as_str());
            if let Some(kind) = kind.or(kubernetes::is_encrypted(&old.value).then_some("encrypted")) {
                *plan.kinds.entry(display::key(kind.as_bytes())).or_default() += 1;
            }
            plan.warnings.extend(lost_volume(live, &old, metadata.as_ref()).await?);
            (plan.keys, plan.overwrites) = (plan.keys + 1, plan.overwrites + usize::from(present.is_some()));
            writes.push(Write::new(
                &old,
                offset,
                metadata,
                present.map_or(0, |present| present.mod_revision),
            ));
        }
        progress.show(format_args!("compared {} of {} keys", number * READ_KEYS, keys.len()));
    }
    if terminating.contains("Namespace") {
        bail!(
            "the namespace is still being deleted, and its controller would delete the restored objects: wait until it is gone, or use --overwrite"
        );
    }
    plan.warnings.extend(
        terminating
            .iter()
            .map(|kind| format!("a {kind} is still being deleted: run this again when it is gone")),
    );
    Ok(writes)
}

fn terminating_kind(present: &KeyValue) -> Option<String> {
    let metadata = kubernetes::metadata(&present.value).filter(|metadata| metadata.is_terminating)?;
    Some(display::key(metadata.kind.as_bytes()))
}

/// A warning if this is a claim whose volume was deleted.
async fn lost_volume(live: &Live, old: &Change, metadata: Option<&Metadata>) -> anyhow::Result<Option<String>> {
    let key = display::key(&old.key);
    let Some((root, claim)) = key.split_once("/persistentvolumeclaims/") else {
        return Ok(None);
    };
    if metadata.is_none() {
        let unknown = format!(
            "claim {claim} is encrypted, so it is unknown whether its volume exists. The contents of a deleted volume cannot be restored"
        );
        return Ok(kubernetes::is_encrypted(&old.value).then_some(unknown));
    }
    let object = kubernetes::object(&old.value).unwrap_or_default();
    let Some(volume) = object["spec"]["volumeName"].as_str() else {
        return Ok(None);
    };
    let found = live
        .keys
        .get(&[format!("{root}/persistentvolumes/{volume}").into()], 0)
        .await?
        .pop()
        .flatten();
    let volume = display::key(volume.as_bytes());
    let lost = format!(
        "volume {volume} of claim {claim} was deleted, and undelete cannot recover its contents: restore them from a volume snapshot"
    );
    Ok(found
        .is_none_or(|found| terminating_kind(&found).is_some())
        .then_some(lost))
}

impl Plan {
    fn text(&self) -> String {
        let mut lines: Vec<String> = self.deletion.iter().cloned().collect();
        lines.extend(
            self.other_deletions
                .iter()
                .map(|other| format!("also, {other} (--at selects a revision)")),
        );
        lines.push(format!("source: {}", self.source));
        lines.push(match (self.keys, self.overwrites) {
            (0, _) => "there is nothing to restore".to_owned(),
            (keys, 0) => format!("{keys} keys to restore:"),
            (keys, overwrites) => format!("{keys} keys to restore, of which {overwrites} replace current values:"),
        });
        lines.extend(self.kinds.iter().map(|(kind, count)| format!("  {count} {kind}")));
        if self.kinds.is_empty() {
            lines.extend(self.examples.iter().map(|key| format!("  {key}")));
            lines.extend((self.keys > self.examples.len()).then(|| "  ...".to_owned()));
        }
        lines.extend(
            self.skipped
                .iter()
                .map(|(why, count)| format!("skipped: {count} that {why}")),
        );
        lines.extend(self.warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.join("\n") + "\n"
    }
}
