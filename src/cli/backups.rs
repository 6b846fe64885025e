//! `quorate backups`: shows the catalog of a location.

use super::commands::Format;
use super::commands::table::{self, bytes};
use crate::api::continuous::ArchiveWindow;
use crate::backup::Manifest;
use crate::backup::catalog::{self, Contents, Lookups, Place};
use crate::backup::jobs::{pod, source};
use crate::backup::objects::listing::Listing;
use crate::backup::recovery::restore;
use crate::planner::resolver::graph::{Graph, Node};
use crate::planner::resolver::{
    self, Choice, Inventory, KnownStore, Question, Reading, Request, Scope, Source, Subject,
};
use crate::planner::{ClusterId, LineageLabel};
use crate::system::environment::{Environment, SystemEnvironment};
use archive::Segment;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// The table shows this many of the snapshots and windows of a branch that has many.
const NEWEST: usize = 5;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://ACCOUNT/CONTAINER/PREFIX, a path,
    /// or the JSON of an EtcdBackup's spec.destination
    location: String,
    /// Directory with the Secrets that the JSON names, as DIR/SECRET/ENTRY
    #[arg(long, value_name = "DIR", default_value = ".")]
    secrets: PathBuf,
    #[command(flatten)]
    keys: source::KeyFiles,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Listed {
    lineages: Vec<ListedLineage>,
    /// Why each manifest cannot be read.
    unreadable: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ListedLineage {
    cluster: String,
    lineage: LineageLabel,
    size_bytes: u64,
    /// The revision of the latest state, or why there is none.
    latest_revision: Option<i64>,
    problem: Option<String>,
    /// Oldest first.
    branches: Vec<ListedBranch>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ListedBranch {
    #[serde(rename = "clusterID")]
    cluster_id: ClusterId,
    #[serde(rename = "parentClusterID")]
    parent_cluster_id: Option<ClusterId>,
    parent_revision: Option<i64>,
    size_bytes: u64,
    windows: Vec<ArchiveWindow>,
    snapshots: Vec<ListedSnapshot>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ListedSnapshot {
    key: String,
    taken_at: jiff::Timestamp,
    revision: i64,
    size_bytes: u64,
    encrypted: bool,
    verified: bool,
    /// Only its manifest is in the store.
    missing: bool,
    /// It was deleted, but the bucket keeps its last version.
    hidden: bool,
}

pub(super) async fn run(options: &Options) -> anyhow::Result<()> {
    let mut written = source::parse(&options.location)?;
    let mut location = source::open(&written, &options.secrets, Path::new(pod::VOLUME), &options.keys)?;
    source::detect_prefix(&options.location, &mut written, &mut location).await;
    let Listing {
        contents, incomplete, ..
    } = Listing::read(&location.with_hidden()).await?;

    if !options.keys.paths.is_empty() {
        warn_of_missing_keys(&contents);
    }

    let place = Place {
        prefix: location.below(),
        ..Place::default()
    };
    let question = Question {
        scope: Scope::Everything,
        ..Question::default()
    };
    // The command reads only names and manifests, so the available encryption keys make no difference.
    let contents = Contents {
        key_ids: Vec::new(),
        ..contents
    };
    let inventory = catalog::inventory(
        &contents,
        &place,
        &question,
        &Lookups::new(),
        SystemEnvironment.timestamp(),
    )
    .inventory;

    let graph = Graph::new(inventory.branches.iter().map(|branch| (0, branch)), None);
    let (store, mut branches) = (restore::named_store(&location), list_branches(&contents));
    let mut lineages = Vec::from_iter(graph.lineages().map(|node| (graph.lineage(node), graph.label(node))));
    lineages.sort_by_cached_key(|(nodes, _)| (name(nodes), nodes.iter().map(|node| node.end_time()).max()));
    let listed = Listed {
        lineages: lineages
            .into_iter()
            .map(|(nodes, label)| list(&store, &inventory, &nodes, label, &mut branches))
            .collect(),
        unreadable: contents
            .unreadable
            .values()
            .map(|backup| backup.cause.clone())
            .chain(incomplete.map(|incomplete| incomplete.why))
            .collect(),
    };

    table::print(&listed, options.output, |_| {
        if contents.keys.is_empty() {
            format!("{} holds nothing\n", location.store.uri(&location.below()))
        } else {
            text(&listed, options.output)
        }
    })
}

/// Listing needs no key, but a user who names keys expects that they open the backups.
fn warn_of_missing_keys(contents: &Contents) {
    let snapshots = contents.manifests.values();
    let snapshots = snapshots.filter_map(|manifest| Some(manifest.encryption.as_ref()?.key_id.clone()));
    let segments = contents.keys.iter().filter_map(|key| Segment::from_key(key)?.key_id);
    let needed: BTreeSet<String> = snapshots.chain(segments).collect();
    for id in needed.iter().filter(|id| !contents.key_ids.contains(id)) {
        let id = id.escape_debug();
        eprintln!("warning: some backups are encrypted with key {id}, which no --encryption-key names");
    }
}

/// The name of the cluster of a lineage's newest branch.
fn name(nodes: &[&Node<'_>]) -> String {
    let newest = nodes.iter().rev().find_map(|node| node.entries.first());
    newest.map(|(_, branch)| branch.cluster.clone()).unwrap_or_default()
}

/// Returns the windows, the snapshots and the size of each branch.
fn list_branches(contents: &Contents) -> BTreeMap<ClusterId, ListedBranch> {
    let mut branches: BTreeMap<ClusterId, ListedBranch> = BTreeMap::new();
    let mut manifests: Vec<&Manifest> = contents.manifests.values().collect();
    manifests.sort_by_key(|manifest| manifest.taken_at);
    for manifest in manifests {
        let branch = branches.entry(manifest.cluster_id).or_default();
        branch.size_bytes = branch.size_bytes.saturating_add(manifest.artifact_bytes);
        branch.snapshots.push(ListedSnapshot {
            key: manifest.artifact.clone(),
            taken_at: manifest.taken_at,
            revision: manifest.revision,
            size_bytes: manifest.artifact_bytes,
            encrypted: manifest.encryption.is_some(),
            verified: manifest.verified.is_some(),
            hidden: contents.hidden.contains(&manifest.artifact),
            missing: !contents.keys.contains(&manifest.artifact),
        });
    }

    let timelines = contents.timelines();
    for timeline in &timelines {
        let branch = branches.entry(timeline.id.cluster_id).or_default();
        branch.size_bytes = timeline
            .segments()
            .iter()
            .fold(branch.size_bytes, |sum, segment| sum.saturating_add(segment.bytes));
    }

    // A window is shown as restorable, so it must start from a verified snapshot.
    for window in contents.windows(&timelines, &contents.bases(|manifest| manifest.verified.is_some())) {
        branches
            .entry(window.cluster_id.unwrap_or_default())
            .or_default()
            .windows
            .push((&window).into());
    }
    branches
}

/// Describes the lineage whose branches are `nodes`, with its latest restorable revision or the reason why it has none.
/// `whole` is the inventory of the entire store. The details of each branch are moved out of `described`.
fn list(
    store: &KnownStore,
    whole: &Inventory,
    nodes: &[&Node<'_>],
    lineage: LineageLabel,
    described: &mut BTreeMap<ClusterId, ListedBranch>,
) -> ListedLineage {
    // The resolver sees only this lineage, so that it reports what a restore of its latest state would choose.
    let inventory = Inventory {
        has_objects: true,
        branches: nodes
            .iter()
            .flat_map(|node| &node.entries)
            .map(|(_, branch)| (*branch).clone())
            .collect(),
        damaged: whole.damaged.clone(),
        ..Inventory::default()
    };
    let source = Source {
        store,
        reading: Reading::Read(&inventory),
    };
    let (latest_revision, problem) = match resolver::resolve(&Subject::default(), &[source], None, &Request::LATEST) {
        Ok(resolution) => match resolution.choice {
            Choice::Backup(plan) => (Some(plan.route.revision), None),
            Choice::Survivor => (None, None),
        },
        Err(refusal) => (None, Some(refusal.cause.to_string())),
    };

    let branches = Vec::from_iter(nodes.iter().map(|node| {
        ListedBranch {
            cluster_id: node.id,
            parent_cluster_id: node
                .parent
                .map(|parent| parent.cluster_id.unwrap_or(ClusterId::UNKNOWN)),
            parent_revision: node.parent.map(|parent| parent.revision),
            ..described.remove(&node.id).unwrap_or_default()
        }
    }));
    ListedLineage {
        cluster: name(nodes),
        lineage,
        size_bytes: branches
            .iter()
            .fold(0, |sum, branch| branch.size_bytes.saturating_add(sum)),
        latest_revision,
        problem,
        branches,
    }
}

/// The end of a long list, unless the user wants all of it.
fn newest<T>(all: &[T], output: Format) -> &[T] {
    if output == Format::Table && all.len() > 2 * NEWEST {
        &all[all.len() - NEWEST..]
    } else {
        all
    }
}

fn describe_earlier(snapshots: &[ListedSnapshot]) -> Option<String> {
    let (first, last) = (snapshots.first()?, snapshots.last()?);
    let missing = snapshots.iter().filter(|snapshot| snapshot.missing).count();
    let missing = (missing > 0).then(|| format!(", {missing} MISSING from the store"));
    Some(format!(
        "    {} earlier snapshots, {:.0} to {:.0}{}; -o wide lists all",
        snapshots.len(),
        first.taken_at,
        last.taken_at,
        missing.unwrap_or_default()
    ))
}

fn text(listed: &Listed, output: Format) -> String {
    let mut lines = Vec::new();
    for lineage in &listed.lineages {
        let latest = lineage.latest_revision.map(|revision| format!("revision {revision}"));
        let latest = latest.or(lineage.problem.clone()).unwrap_or_default();
        lines.push(format!(
            "{}, {}; latest: {latest}",
            lineage.cluster,
            bytes(lineage.size_bytes)
        ));
        for branch in &lineage.branches {
            let parent = branch.parent_cluster_id.zip(branch.parent_revision);
            let parent = parent.map(|(id, revision)| format!(", restored from revision {revision} of {id}"));
            let (id, size) = (branch.cluster_id, bytes(branch.size_bytes));
            lines.push(format!("  cluster id {id}, {size}{}", parent.unwrap_or_default()));
            let windows = newest(&branch.windows, output);
            if let [first, ..] = &branch.windows[..branch.windows.len() - windows.len()] {
                let count = branch.windows.len() - windows.len();
                lines.push(format!(
                    "    {count} earlier windows, from {}; -o wide lists all",
                    first.from
                ));
            }
            lines.extend(windows.iter().map(|window| {
                let revisions = format!("revisions {} to {}", window.first_revision, window.last_revision);
                if window.revisions_only {
                    format!("    restorable: {revisions}")
                } else {
                    format!("    restorable: {} to {} ({revisions})", window.from, window.to)
                }
            }));
            let snapshots = newest(&branch.snapshots, output);
            lines.extend(describe_earlier(
                &branch.snapshots[..branch.snapshots.len() - snapshots.len()],
            ));
            lines.extend(snapshots.iter().map(|snapshot| {
                format!(
                    "    snapshot {}: revision {}, {:.0}, {}{}{}{}",
                    snapshot.key,
                    snapshot.revision,
                    snapshot.taken_at,
                    bytes(snapshot.size_bytes),
                    if snapshot.encrypted { ", encrypted" } else { "" },
                    if snapshot.verified { "" } else { ", not verified" },
                    if snapshot.missing {
                        ", MISSING from the store"
                    } else if snapshot.hidden {
                        ", deleted but restorable"
                    } else {
                        ""
                    },
                )
            }));
        }
    }

    if lines.is_empty() {
        lines.push("there are objects, but no backup with a readable manifest".to_owned());
    }
    lines.extend(listed.unreadable.iter().map(|why| format!("warning: {why}")));

    lines.iter().fold(String::new(), |mut text, line| {
        // Names come from the store, and must not control the terminal.
        let _ = writeln!(text, "{}", line.replace(user_text::is_control, "?"));
        text
    })
}
