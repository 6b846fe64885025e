//! Requests maintenance from the operator by an annotation of the EtcdCluster. The planner decides when it is safe, and
//! the status shows what blocks it.
//!
//! Invariants:
//! 1. Only the annotation is written.
//! 2. Invalid requests, such as for a member that does not exist, fail before anything is written.

use super::follow::{ChangeOptions, Progress, follow, settled};
use super::{Format, Selection};
use super::{dry_run, table};
use crate::api::convert::{DEFRAG_ANNOTATION, MOVE_LEADER_ANNOTATION, REPLACE_ANNOTATION};
use crate::api::etcd_cluster::Engine;
use crate::api::status::MemberRole;
use crate::cli::backend::{Backend, KnownCluster};
use crate::planner::spec::COMPACT_SUFFIX;
use anyhow::{Context, bail, ensure};
use clap::Args;
use serde::Serialize;
use std::io::IsTerminal as _;
use std::time::Duration;

#[derive(Debug, Clone, Args)]
pub struct Request {
    /// Name of the cluster; optional if there is only one
    pub cluster: Option<String>,
    #[command(flatten)]
    pub change: ChangeOptions,
}

#[derive(Debug, Clone, Args)]
pub struct Defrag {
    /// Discard the history first. Watchers that are behind must list their keys again
    #[arg(long)]
    pub compact: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub request: Request,
}

#[derive(Debug, Clone, Args)]
pub struct MoveLeader {
    /// Name of the new leader [default: the healthy voter with the least lag]
    #[arg(long)]
    pub member: Option<String>,
    #[command(flatten)]
    pub request: Request,
}

#[derive(Debug, Clone, Args)]
pub struct Replace {
    /// Name of the member
    #[arg(long)]
    pub member: String,
    #[command(flatten)]
    pub request: Request,
}

struct Change {
    annotation: &'static str,
    value: String,
    /// What the operator does for it.
    action: String,
}

#[derive(Debug, Serialize)]
struct Outcome {
    cluster: String,
    annotation: &'static str,
    value: String,
    done: bool,
    members: Vec<String>,
    leader: Option<String>,
}

pub(super) async fn defrag(selection: &Selection, options: &Defrag, output: Format) -> anyhow::Result<()> {
    let request = &options.request;
    let (backend, known) = open(selection, request).await?;
    if options.compact && !options.yes && !request.change.dry_run {
        confirm_compaction(&known)?;
    }
    let (suffix, first) = if options.compact {
        (COMPACT_SUFFIX, "discard the history, and then ")
    } else {
        ("", "")
    };
    // The status has whole seconds, so a defragmentation of this very second would count for the new request.
    if known.status.last_defrag >= Some(token()) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let since = token();
    let done =
        |known: &KnownCluster| settled(known) && known.status.last_defrag.as_ref().is_some_and(|at| *at >= since);
    let mut finished = FinishedMembers::new(&since, &known);
    request_and_wait(
        &*backend,
        &known,
        request,
        output,
        Change {
            annotation: DEFRAG_ANNOTATION,
            value: format!("{since}{suffix}"),
            action: format!("{first}defragment all members, one at a time, the leader last"),
        },
        |known| Some(finished.update(known)),
        done,
    )
    .await
}

fn confirm_compaction(known: &KnownCluster) -> anyhow::Result<()> {
    let effect = format!(
        "--compact discards the replaced and deleted values of {}: undelete then finds them only in backups, and \
         watchers that are behind must list their keys again",
        known.name
    );
    ensure!(
        std::io::stdin().is_terminal(),
        "nothing was changed: without a terminal, confirm with --yes. {effect}"
    );
    eprint!("{effect}\ntype the name of the cluster to discard its history: ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    ensure!(line.trim() == known.name, "not confirmed: nothing was changed");
    Ok(())
}

/// Counts defragmented members: each of them changes the time of the last defragmentation.
struct FinishedMembers {
    /// Time of the request.
    since: String,
    /// The latest time that was counted.
    last: Option<String>,
    count: usize,
    /// Pause between two members of etcd, which takes much longer than the defragmentation of most databases.
    pause: Duration,
}

impl FinishedMembers {
    fn new(since: &str, known: &KnownCluster) -> FinishedMembers {
        let pause = known.object.as_ref().map(|object| {
            let spec = &object.spec;
            // Members that defragment online need none.
            let is_online = spec.engine == Engine::Quorate && spec.external.is_none();
            let settle = if is_online {
                None
            } else {
                spec.maintenance.defrag.settle.get().ok()
            };
            settle.unwrap_or_default()
        });
        FinishedMembers {
            since: since.to_owned(),
            last: None,
            count: 0,
            pause: pause.unwrap_or_default(),
        }
    }

    fn update(&mut self, known: &KnownCluster) -> Progress {
        let total = known.status.members.len();
        let latest = &known.status.last_defrag;
        if *latest != self.last && latest.as_ref().is_some_and(|at| *at >= self.since) {
            self.last.clone_from(latest);
            self.count = (self.count + 1).min(total);
        }
        let pauses = u32::try_from(total.saturating_sub(self.count.max(1))).unwrap_or(u32::MAX);
        Progress {
            done: self.count,
            total,
            left: self.pause.saturating_mul(pauses),
        }
    }
}

pub(super) async fn move_leader(selection: &Selection, options: &MoveLeader, output: Format) -> anyhow::Result<()> {
    let (backend, known) = open(selection, &options.request).await?;
    let voters = known
        .status
        .members
        .iter()
        .filter(|member| member.role() == MemberRole::Voter);
    let to = match &options.member {
        Some(name) => {
            let names: Vec<&str> = voters.map(|member| member.name.as_str()).collect();
            if !names.contains(&name.as_str()) {
                bail!(
                    "--member {name}: not a voter of {}; voters: {}",
                    known.name,
                    names.join(", ")
                );
            }
            name.clone()
        }
        None => voters
            .filter(|member| !member.leader && member.is_healthy())
            .min_by_key(|member| (member.raft_index_lag, member.name.clone()))
            .map(|member| member.name.clone())
            .context("there is no other healthy voter")?,
    };

    // The operator acts once for each new value, so the token allows another transfer to the same member.
    let value = format!("{to} {}", token());
    let action = if known.status.leader.as_ref() == Some(&to) {
        format!("change nothing, because {to} is the leader")
    } else {
        format!("transfer the leadership to {to}")
    };
    let done = |known: &KnownCluster| settled(known) && known.status.leader.as_ref() == Some(&to);
    request_and_wait(
        &*backend,
        &known,
        &options.request,
        output,
        Change {
            annotation: MOVE_LEADER_ANNOTATION,
            value,
            action,
        },
        |_| None,
        done,
    )
    .await
}

pub(super) async fn replace(selection: &Selection, options: &Replace, output: Format) -> anyhow::Result<()> {
    let (backend, known) = open(selection, &options.request).await?;
    let names: Vec<&str> = known.status.members.iter().map(|member| member.name.as_str()).collect();
    let member = &options.member;
    if !names.contains(&member.as_str()) {
        bail!(
            "--member {member}: not a member of {}; members: {}",
            known.name,
            names.join(", ")
        );
    }
    if known.external_members().any(|external| external.name == *member) {
        bail!(
            "--member {member}: this member of {} is external, so replace it where it runs",
            known.name
        );
    }

    let gone = |known: &KnownCluster| known.status.members.iter().all(|listed| listed.name != *member);
    let done = |known: &KnownCluster| settled(known) && gone(known);
    request_and_wait(
        &*backend,
        &known,
        &options.request,
        output,
        Change {
            annotation: REPLACE_ANNOTATION,
            value: member.clone(),
            action: format!("add a new member, and remove {member} once the new one has caught up"),
        },
        |_| None,
        done,
    )
    .await
}

pub(super) async fn open(selection: &Selection, request: &Request) -> anyhow::Result<(Box<dyn Backend>, KnownCluster)> {
    let backend = selection.backend().await?;
    backend.require_operator()?;
    let known = backend.one(request.cluster.as_deref()).await?;
    Ok((backend, known))
}

/// The current time as a unique value.
pub(super) fn token() -> String {
    jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// An empty value withdraws a request.
pub(super) async fn annotate(
    backend: &dyn Backend,
    known: &KnownCluster,
    annotation: &str,
    value: &str,
) -> anyhow::Result<()> {
    backend.annotate(known, annotation, value).await?;
    if !value.is_empty() {
        eprintln!("{}: requested {annotation}={value}", known.name);
    }
    Ok(())
}

/// Sets the annotation, waits until `done` returns true unless `--no-wait` is set, and prints the outcome.
async fn request_and_wait(
    backend: &dyn Backend,
    known: &KnownCluster,
    request: &Request,
    output: Format,
    change: Change,
    progress: impl FnMut(&KnownCluster) -> Option<Progress>,
    done: impl Fn(&KnownCluster) -> bool,
) -> anyhow::Result<()> {
    let Change {
        annotation,
        value,
        action,
    } = change;
    if request.change.dry_run {
        return dry_run::print(backend, known, &action, Vec::new(), output).await;
    }
    annotate(backend, known, annotation, &value).await?;

    if request.change.no_wait {
        return print_outcome(backend, known, annotation, value, false, output);
    }
    let known = follow(backend, &known.name, &request.change, progress, done).await?;
    print_outcome(backend, &known, annotation, value, true, output)
}

pub(super) fn print_outcome(
    backend: &dyn Backend,
    known: &KnownCluster,
    annotation: &'static str,
    value: String,
    done: bool,
    output: Format,
) -> anyhow::Result<()> {
    let explain = backend.command("explain", known);
    let outcome = Outcome {
        annotation,
        value,
        done,
        members: known.status.members.iter().map(|member| member.name.clone()).collect(),
        leader: known.status.leader.clone(),
        cluster: known.name.clone(),
    };
    table::print(&outcome, output, |_| {
        if outcome.done {
            format!(
                "{}: done; members {}, leader {}\n",
                outcome.cluster,
                outcome.members.join(", "),
                outcome.leader.as_deref().unwrap_or("none")
            )
        } else {
            format!("{}: requested; {explain} shows the progress\n", outcome.cluster)
        }
    })
}
