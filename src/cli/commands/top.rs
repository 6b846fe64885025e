//! `kubectl quorate top`: the key prefixes that use the most space, with their history.
//! [`load`] shows what loads the cluster.
//!
//! Invariant: for the space, it reads one member's own store at one revision, page by page, and keeps only the counts.

use super::table::{self, bytes, plain};
use super::{Format, Selection};
use crate::cli::backend::MemberConnections;
use crate::etcd_client::Member;
use crate::etcd_client::usage::{Prefix, Usage};
use anyhow::Context;
use clap::Args;
use serde::Serialize;
use std::fmt::Write;
use std::time::{Duration, Instant};

mod load;

/// The pause between two results with `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum By {
    /// The size of prefixes, with their history
    Space,
    /// The requests of each client in the last 10 to 20 seconds
    Client,
    /// Recent writes by prefix
    Writes,
    /// Recent reads and watch events by prefix
    Reads,
}

#[derive(Debug, Clone, Args)]
pub struct Options {
    /// Name of the cluster; optional if there is only one
    pub cluster: Option<String>,
    /// What to rank
    #[arg(long, value_enum, default_value = "space")]
    pub by: By,
    /// Repeat until interrupted
    #[arg(short, long)]
    pub watch: bool,
    /// Count only keys with this prefix
    #[arg(long, default_value = "")]
    pub prefix: String,
    /// Path segments per prefix, with --by space: 2 shows /registry/pods/, 3 shows each namespace
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=16))]
    pub depth: u64,
    /// Number of rows to show
    #[arg(long, default_value_t = 15)]
    pub count: usize,
    /// Member to read from [default: a follower for the space, all members for the load]
    #[arg(long)]
    pub member: Option<String>,
}

#[derive(Debug, Serialize)]
struct TopOutput {
    member: String,
    #[serde(flatten)]
    usage: Usage,
}

pub(super) async fn run(selection: &Selection, options: &Options, output: Format) -> anyhow::Result<()> {
    let members = selection.connect(options.cluster.as_deref()).await?;
    loop {
        let started = Instant::now();
        let pause = match options.by {
            By::Space => space(&members, options, output)
                .await
                .map(|()| started.elapsed() * 10)?,
            by => load::show(&members, by, options, output)
                .await
                .map(|()| Duration::ZERO)?,
        };
        if !options.watch {
            return Ok(());
        }
        // Counting the space reads the whole database, which must not become a load of its own.
        tokio::time::sleep(pause.max(WATCH_INTERVAL)).await;
        crate::system::stdout::print_line(if output == Format::Yaml { "---" } else { "" });
    }
}

async fn space(members: &MemberConnections, options: &Options, output: Format) -> anyhow::Result<()> {
    let (name, member) = select_member(members, options.member.as_deref()).await?;
    let (started, mut printed) = (Instant::now(), Instant::now());
    let depth = usize::try_from(options.depth)?;
    let mut usage = member
        .usage(&options.prefix, depth, |keys, read| {
            if printed.elapsed() >= Duration::from_secs(1) {
                printed = Instant::now();
                eprintln!(
                    "{keys} keys, {} read from {name} in {} s",
                    bytes(read),
                    started.elapsed().as_secs()
                );
            }
        })
        .await?;
    if usage.prefixes.len() > options.count {
        let rest = usage.prefixes.split_off(options.count);
        let mut others = Prefix::default();
        rest.iter().for_each(|prefix| others.add(prefix));
        usage.prefixes.push(others);
    }
    let shown = TopOutput { member: name, usage };
    table::print(&shown, output, |colors| text(&shown, colors))
}

/// Selects the named member, else a follower that responds, else the leader.
pub(super) async fn select_member(members: &MemberConnections, name: Option<&str>) -> anyhow::Result<(String, Member)> {
    if let Some(name) = name {
        let names: Vec<&str> = members
            .endpoints
            .iter()
            .map(|endpoint| endpoint.name.as_str())
            .collect();
        let endpoint = members.endpoints.iter().find(|endpoint| endpoint.name == name);
        let endpoint = endpoint
            .with_context(|| format!("--member {name} is not running; running members: {}", names.join(", ")))?;
        return Ok((endpoint.name.clone(), members.member(endpoint).await?));
    }

    let mut responded: Vec<(bool, String, Member)> = Vec::new();
    let (mut errors, mut is_denied) = (Vec::new(), false);
    for endpoint in &members.endpoints {
        let member = match members.member(endpoint).await {
            Ok(member) => member,
            Err(error) => {
                errors.push(format!("{error:#}"));
                continue;
            }
        };
        match member.status().await {
            // A learner may still be catching up, and etcd rejects most requests to it.
            Ok(status) if status.is_learner => {}
            Ok(status) => responded.push((status.leader == status.member_id, endpoint.name.clone(), member)),
            Err(error) => {
                is_denied |= error.is_access_denied();
                errors.push(error.to_string());
            }
        }
    }

    responded.sort_by_key(|(is_leader, ..)| *is_leader);
    match responded.into_iter().next() {
        Some((_, name, member)) => Ok((name, member)),
        None => Err(MemberConnections::failure(&errors, is_denied)),
    }
}

fn text(shown: &TopOutput, colors: bool) -> String {
    let usage = &shown.usage;
    let mut text = String::new();
    let _ = writeln!(
        text,
        "{} keys with {} at revision {} ({}); database file {}, {} in use{}",
        usage.keys,
        bytes(usage.bytes),
        usage.revision,
        shown.member,
        bytes(usage.db_bytes),
        bytes(usage.db_in_use_bytes),
        match usage.quota_bytes {
            0 => String::new(),
            quota => format!(", quota {}", bytes(quota)),
        }
    );

    let rows: Vec<_> = usage
        .prefixes
        .iter()
        .map(|prefix| {
            let share = prefix.total_bytes() as f64 * 100.0 / (usage.bytes + usage.history_bytes).max(1) as f64;
            [
                plain(prefix.name()),
                plain(prefix.keys.to_string()),
                plain(bytes(prefix.bytes)),
                plain(bytes(prefix.history_bytes)),
                plain(format!("{share:.1}%")),
                plain(bytes(prefix.average_bytes())),
                plain(bytes(prefix.largest_bytes)),
            ]
        })
        .collect();
    let columns = ["PREFIX", "KEYS", "BYTES", "HISTORY", "SHARE", "AVERAGE", "LARGEST"];
    text.push_str(&table::table(columns, &rows, colors));

    let hot = usage.hot_keys.iter().map(|hot| {
        [
            plain(hot.key.escape_debug().to_string()),
            plain(hot.old_versions.to_string()),
            plain(bytes(hot.history_bytes)),
        ]
    });
    if !usage.hot_keys.is_empty() {
        let columns = ["KEY WITH THE MOST HISTORY", "OLD VERSIONS", "HISTORY"];
        let _ = write!(text, "\n{}", table::table(columns, &hot.collect::<Vec<_>>(), colors));
    }
    if let Some(problem) = &usage.history_problem {
        let _ = writeln!(text, "the history is incomplete: {problem}");
    }
    text
}
