//! `kubectl quorate history`, `get` and `diff`: keys as they were.
//!
//! ```text
//! sources   chooses between the members and the stores     live   reads the history that the members have
//! reader    the pod that reads a store                     retry  waits at a limit                         undelete
//! ```
//!
//! An excerpt is a file with the history of the selected keys. Each of its parts comes from one source, and covers the
//! revisions from `first` to `last`.
//!
//! Invariant: every result names its source.

mod live;
mod retry;
mod sources;
mod stored;
pub mod undelete;

use super::table::{self, plain};
use super::{Format, Selection};
use crate::backup::objects::fetch::Unchecked;
use crate::backup::recovery::target::parse_when;
use crate::planner::Timestamp;
use crate::planner::continuous::Target;
use crate::planner::resolver::history::Discarded;
use anyhow::{Context, bail};
use archive::Change;
use clap::Args;
use history::display::{self, Content};
use history::filter::DEFAULT_ROOT;
use history::{Excerpt, Filter};
use serde::Serialize;
use sources::{SourceOptions, Sources};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

/// One key.
#[derive(Debug, Clone, Args)]
pub struct KeyOptions {
    /// The cluster, which is optional if there is only one, and a key or a Kubernetes object as TYPE/NAME
    #[arg(value_name = "[CLUSTER] KEY", num_args = 1..=2, required = true)]
    names: Vec<String>,
    /// Namespace of the Kubernetes object [default: default]
    #[arg(long)]
    kube_namespace: Option<String>,
    /// The --etcd-prefix of the API server
    #[arg(long = "etcd-prefix", default_value = DEFAULT_ROOT)]
    prefix: String,
    /// Show the values of Kubernetes Secrets
    #[arg(long)]
    show_secrets: bool,
    #[command(flatten)]
    sources: SourceOptions,
}

/// Many keys.
#[derive(Debug, Clone, Args)]
pub struct RangeOptions {
    /// Name of the cluster; optional if there is only one
    cluster: Option<String>,
    /// The keys with this prefix
    #[arg(long, required_unless_present = "kube_namespace", conflicts_with = "kube_namespace")]
    prefix: Option<String>,
    /// The --etcd-prefix of the API server [default: /registry]
    #[arg(long, requires = "kube_namespace", conflicts_with = "prefix")]
    etcd_prefix: Option<String>,
    /// A Kubernetes namespace and the objects in it
    #[arg(long)]
    kube_namespace: Option<String>,
    #[command(flatten)]
    sources: SourceOptions,
}

#[derive(Debug, Clone, Args)]
pub struct HistoryOptions {
    #[command(flatten)]
    key: KeyOptions,
    /// Number of versions, counted from the newest
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    limit: u32,
    /// Only versions since this revision, time (RFC 3339) or time ago (10m)
    #[arg(long, value_name = "WHEN", value_parser = parse_when)]
    since: Option<Target>,
}

#[derive(Debug, Clone, Args)]
pub struct GetOptions {
    #[command(flatten)]
    key: KeyOptions,
    /// A revision, a time (RFC 3339) or a time ago (10m)
    #[arg(long, value_name = "WHEN", value_parser = parse_when, default_value = "latest")]
    at: Target,
}

#[derive(Debug, Clone, Args)]
pub struct DiffOptions {
    #[command(flatten)]
    range: RangeOptions,
    /// A revision, a time (RFC 3339) or a time ago (10m)
    #[arg(long, value_name = "WHEN", value_parser = parse_when)]
    from: Target,
    /// The later revision, time or time ago. `latest` is the present state of the cluster, if one is selected
    #[arg(long, value_name = "WHEN", value_parser = parse_when, default_value = "latest")]
    to: Target,
    /// List the changed keys without the differences of their values
    #[arg(long)]
    name_only: bool,
    /// Show the values of Kubernetes Secrets
    #[arg(long)]
    show_secrets: bool,
}

/// The API server puts a slash between its prefix and the resource.
fn root(prefix: &str) -> String {
    format!("{}/", prefix.trim_end_matches('/'))
}

impl KeyOptions {
    async fn open(&self, selection: &Selection) -> anyhow::Result<Sources> {
        let (key, cluster) = self
            .names
            .split_last()
            .filter(|(key, _)| !key.is_empty())
            .context("KEY is empty")?;
        let filter = Filter::Key {
            key: key.clone(),
            root: root(&self.prefix),
            namespace: self.kube_namespace.clone(),
        };
        Sources::open(
            selection,
            cluster.first().map(String::as_str),
            filter,
            &self.sources,
            Unchecked::Warn,
        )
        .await
    }
}

impl RangeOptions {
    async fn open(&self, selection: &Selection, unchecked: Unchecked) -> anyhow::Result<Sources> {
        let filter = match (&self.kube_namespace, &self.prefix) {
            (Some(name), _) => Filter::Namespace {
                root: root(self.etcd_prefix.as_deref().unwrap_or(DEFAULT_ROOT)),
                name: name.clone(),
            },
            (None, prefix) => Filter::Prefix(prefix.clone().unwrap_or_default()),
        };
        Sources::open(selection, self.cluster.as_deref(), filter, &self.sources, unchecked).await
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Version {
    key: String,
    revision: i64,
    /// Only the archive knows it.
    time: Option<String>,
    deleted: bool,
    /// A restore of the cluster has made this change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    restored: bool,
    version: i64,
    create_revision: i64,
    /// In hexadecimal.
    lease: Option<String>,
    bytes: usize,
    value: Option<Content>,
}

impl Version {
    fn new(change: &Change, show_secrets: bool) -> Version {
        Version {
            key: display::key(&change.key),
            revision: change.revision,
            time: (change.time != 0).then(|| Timestamp(change.time).exact()),
            deleted: change.deleted,
            restored: false,
            version: change.version,
            create_revision: change.create_revision,
            lease: (change.lease != 0).then(|| format!("{:x}", change.lease)),
            bytes: change.value.len(),
            value: (!change.deleted).then(|| Content::new(&change.key, &change.value, show_secrets)),
        }
    }

    fn text(&self) -> String {
        self.value.as_ref().map(Content::text).unwrap_or_default()
    }
}

#[derive(Debug, Serialize)]
struct Versions {
    sources: Vec<String>,
    versions: Vec<Version>,
}

fn source_names(excerpt: &Excerpt) -> Vec<String> {
    let names = excerpt.parts.iter().map(|part| {
        if part.first < part.last {
            format!("revisions {} to {} from {}", part.first, part.last, part.source)
        } else {
            format!("revision {} from {}", part.last, part.source)
        }
    });
    names.collect()
}

fn unified(before: &str, after: &str) -> String {
    let diff = similar::TextDiff::configure()
        .timeout(Duration::from_secs(1))
        .diff_lines(before, after);
    diff.unified_diff().context_radius(2).to_string()
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("    {line}\n")).collect()
}

/// Prints the newest `--limit` versions since `--since`, including those that a rollback has discarded.
pub(super) async fn history(selection: &Selection, options: &HistoryOptions, output: Format) -> anyhow::Result<()> {
    let (mut sources, limit) = (options.key.open(selection).await?, options.limit as usize);
    let start = match options.since {
        Some(Target::Revision(revision)) => revision,
        Some(target) => match sources.state(target).await {
            Ok(state) => state.revision + 1,
            // The time may precede all history, and then every version is wanted.
            Err(error) => {
                eprintln!("--since is ignored, because the revision at that time is unknown: {error:#}");
                0
            }
        },
        None => 0,
    };

    // An excerpt is enough if it reaches back to `start`, or has more than `limit` changes.
    let is_enough =
        |excerpt: &Excerpt| Ok(excerpt.parts.iter().any(|part| part.first <= start.max(1)) || excerpt.newest(limit)?.1);
    let excerpt = sources.changes(Discarded::Include, &is_enough, &is_enough).await;
    let filter = sources.close().await;
    let excerpt = excerpt?;

    let (changes, has_more) = excerpt.newest(limit)?;
    let version = |change: &Change| Version::new(change, options.key.show_secrets);
    let mut versions: Vec<Version> = changes.iter().map(version).collect();
    // A restore changes keys without a write, so `changes` lacks these versions.
    versions.extend(excerpt.restorations()?.iter().map(|change| Version {
        restored: true,
        ..version(change)
    }));
    versions.retain(|version| version.revision >= start);
    versions.sort_by_key(|version| version.revision);
    let has_more = has_more || versions.len() > limit;
    versions.drain(..versions.len().saturating_sub(limit));
    let shown = Versions {
        sources: source_names(&excerpt),
        versions,
    };

    if shown.sources.is_empty() {
        bail!(
            "the history of {filter} is unknown, because no revision can be read; \
             `quorate backups` shows what a store holds"
        );
    }
    eprintln!("source: {}", shown.sources.join("\nsource: "));
    if shown.versions.is_empty() {
        bail!("there is no version of {filter} in these revisions");
    }
    // With fewer than `limit` versions, `--since` has cut the list, and a higher limit would not show more.
    if has_more && shown.versions.len() == limit {
        eprintln!("there are older versions: raise --limit");
    }
    table::print(&shown, output, |colors| history_text(&shown.versions, colors))
}

/// Formats the versions as a table. A short value is shown in its row, and a long one below it, as the difference from
/// the previous version.
fn history_text(versions: &[Version], colors: bool) -> String {
    let short = |version: &Version| Some(version.text()).filter(|text| text.len() <= 80 && text.lines().count() <= 1);
    let row = |version: &Version| {
        let change = match (version.deleted, version.version) {
            (true, _) if version.restored => "removed by a restore".to_owned(),
            (false, number) if version.restored => format!("restored to version {number}"),
            (true, _) => "deleted".to_owned(),
            (false, 1) => "created".to_owned(),
            (false, number) => format!("version {number}"),
        };
        let value = short(version).map_or_else(
            || format!("({})", table::bytes(version.bytes as u64)),
            |text| text.trim_end().to_owned(),
        );
        let time = version.time.as_deref().unwrap_or("unknown");
        [
            plain(version.revision.to_string()),
            plain(time),
            plain(change),
            plain(&version.key),
            plain(value),
        ]
    };

    let rows: Vec<_> = versions.iter().map(row).collect();
    let table = table::table(["REVISION", "TIME", "CHANGE", "KEY", "VALUE"], &rows, colors);

    let mut lines = table.split_inclusive('\n');
    let (mut text, mut before) = (lines.next().unwrap_or_default().to_owned(), String::new());
    for (version, line) in versions.iter().zip(lines) {
        text.push_str(line);
        let after = version.text();
        match short(version) {
            Some(_) => {}
            None if before.is_empty() => text.push_str(&indented(&after)),
            None => text.push_str(&indented(&unified(&before, &after))),
        }
        before = after;
    }
    text
}

pub(super) async fn get(selection: &Selection, options: &GetOptions, output: Format) -> anyhow::Result<()> {
    let mut sources = options.key.open(selection).await?;
    let state = sources.state(options.at).await;
    let filter = sources.close().await;
    let state = state?;
    eprintln!("source: {}", state.source);
    let changes = state.keys.values().map(|offset| state.excerpt.change(*offset));
    let versions = changes.map(|change| Ok(Version::new(&change?, options.key.show_secrets)));
    let shown = Versions {
        versions: versions.collect::<anyhow::Result<_>>()?,
        sources: vec![state.source.clone()],
    };
    if shown.versions.is_empty() {
        bail!(
            "{filter} does not exist at revision {}; `history` shows when it did",
            state.revision
        );
    }
    table::print(&shown, output, |_| {
        shown
            .versions
            .iter()
            .map(Version::text)
            .collect::<Vec<_>>()
            .join("---\n")
    })
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Difference {
    key: String,
    /// `created`, `changed` or `deleted`.
    change: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    diff: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Differences {
    from_revision: i64,
    to_revision: i64,
    sources: [String; 2],
    keys: Vec<Difference>,
}

pub(super) async fn diff(selection: &Selection, options: &DiffOptions, output: Format) -> anyhow::Result<()> {
    let mut sources = options.range.open(selection, Unchecked::Warn).await?;
    let states = async {
        let from = sources.state(options.from).await?;
        // A backup is compared with the members, if a cluster is selected too.
        let to = match options.to {
            Target::Latest => sources.present().await?,
            target => sources.state(target).await?,
        };
        anyhow::Ok((from, to))
    };
    let states = states.await;
    sources.close().await;
    let (from, to) = states?;
    eprintln!("from: {}\nto: {}", from.source, to.source);

    let mut keys = Vec::new();
    for key in from.keys.keys().chain(to.keys.keys()).collect::<BTreeSet<_>>() {
        let (change, diff) = match (from.keys.get(key), to.keys.get(key)) {
            (None, _) => ("created", None),
            (_, None) => ("deleted", None),
            (Some(before), Some(after)) => {
                let (before, after) = (from.excerpt.change(*before)?.value, to.excerpt.change(*after)?.value);
                if before == after {
                    continue;
                }
                let text = |value| Content::new(key, value, options.show_secrets).text();
                (
                    "changed",
                    (!options.name_only).then(|| unified(&text(&before), &text(&after))),
                )
            }
        };
        keys.push(Difference {
            key: display::key(key),
            change,
            diff,
        });
    }

    let shown = Differences {
        from_revision: from.revision,
        to_revision: to.revision,
        sources: [from.source, to.source],
        keys,
    };
    table::print(&shown, output, |_| diff_text(&shown))
}

fn diff_text(shown: &Differences) -> String {
    let mut text = String::new();
    for Difference { key, change, diff } in &shown.keys {
        let _ = write!(
            text,
            "{change} {key}\n{}",
            indented(diff.as_deref().unwrap_or_default())
        );
    }

    let count = |change| shown.keys.iter().filter(|key| key.change == change).count();
    text + &format!(
        "{} created, {} changed, {} deleted\n",
        count("created"),
        count("changed"),
        count("deleted")
    )
}
