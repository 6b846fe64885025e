//! `quorate backups`: shows the catalog of a location.

use super::commands::Format;
use super::commands::table::{self, bytes};
use crate::api::continuous::ArchiveWindow;
use crate::backup::catalog::lineage::{self, Branch, Lineage};
use crate::backup::catalog::{Catalog, Contents, Resolution};
use crate::backup::listing::Listing;
use crate::backup::pod;
use crate::backup::source::BackupFilter;
use crate::planner::continuous::Target;
use crate::planner::{ClusterId, Timestamp};
use crate::system::environment::{Environment, SystemEnvironment};
use serde::Serialize;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://ACCOUNT/CONTAINER/PREFIX, a path, or the JSON of an EtcdBackup's spec.destination
    location: String,
    /// Directory with the Secrets that the JSON names, as DIR/SECRET/ENTRY
    #[arg(long, value_name = "DIR", default_value = ".")]
    secrets: PathBuf,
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
    lineage: String,
    size_bytes: u64,
    /// The revision of the latest state, or why there is none.
    latest_revision: Option<i64>,
    problem: Option<String>,
    /// Oldest first.
    branches: Vec<ListedBranch>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ListedBranch {
    #[serde(rename = "clusterID")]
    cluster_id: String,
    #[serde(rename = "parentClusterID")]
    parent_cluster_id: Option<String>,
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
}

pub(super) async fn run(options: &Options) -> anyhow::Result<()> {
    let location = pod::open_source(&options.location, &options.secrets, Path::new(pod::VOLUME))?;
    let contents = Listing::read(&location, None).await?.contents;
    let lineages = lineage::all(&contents);
    let listed = Listed {
        lineages: lineages
            .iter()
            .map(|lineage| list(&contents, lineage, SystemEnvironment.timestamp()))
            .collect(),
        unreadable: contents.unreadable.values().cloned().collect(),
    };
    table::print(&listed, options.output, |_| match contents.keys.is_empty() {
        true => format!("{} holds nothing\n", location.store.uri(&location.below())),
        false => text(&listed),
    })
}

fn list(contents: &Contents, lineage: &Lineage, now: Timestamp) -> ListedLineage {
    let selection = BackupFilter {
        cluster: Some(lineage.cluster.clone()),
        cluster_id: lineage
            .branches
            .last()
            .map(|branch| ClusterId(branch.cluster_id).to_string()),
        ..BackupFilter::default()
    };
    let catalog = Catalog::select(contents, &selection, now);
    let latest =
        catalog
            .as_ref()
            .map_err(ToString::to_string)
            .and_then(|catalog| match catalog.resolve(Target::Latest, now) {
                _ if lineage.fork(&lineage.branches).is_some() => {
                    Err("the lineage has forked: choose a cluster id".to_owned())
                }
                Resolution::Point(point) => Ok(point.revision),
                Resolution::Refused { why, .. } => Err(why.to_string()),
                Resolution::Read { .. } => Err("it is unknown".to_owned()),
            });
    let windows = catalog
        .map(|catalog| contents.windows(&catalog.timelines, &catalog.bases))
        .unwrap_or_default();
    let branch = |branch: &Branch| {
        let id = Some(ClusterId(branch.cluster_id));
        let manifests = contents.manifests.values();
        let own = manifests
            .filter(|manifest| manifest.cluster == lineage.cluster && ClusterId::parse(&manifest.cluster_id) == id);
        let mut snapshots = Vec::from_iter(own.map(|manifest| ListedSnapshot {
            key: manifest.artifact.clone(),
            taken_at: manifest.taken_at,
            revision: manifest.revision,
            size_bytes: manifest.artifact_bytes,
            encrypted: manifest.encryption.is_some(),
            verified: manifest.verified.is_some(),
            missing: !contents.keys.contains(&manifest.artifact),
        }));
        snapshots.sort_by_key(|snapshot| snapshot.taken_at);
        ListedBranch {
            cluster_id: ClusterId(branch.cluster_id).to_string(),
            parent_cluster_id: branch
                .parent
                .as_ref()
                .map(|parent| ClusterId(parent.cluster_id).to_string()),
            parent_revision: branch.parent.as_ref().map(|parent| parent.revision),
            size_bytes: branch.bytes,
            windows: windows
                .iter()
                .filter(|window| window.cluster_id == id)
                .map(Into::into)
                .collect(),
            snapshots,
        }
    };
    ListedLineage {
        cluster: lineage.cluster.clone(),
        lineage: lineage.id(),
        size_bytes: lineage
            .branches
            .iter()
            .fold(0, |sum, branch| branch.bytes.saturating_add(sum)),
        latest_revision: latest.as_ref().ok().copied(),
        problem: latest.err(),
        branches: lineage.branches.iter().map(branch).collect(),
    }
}

fn text(listed: &Listed) -> String {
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
            let parent = branch.parent_cluster_id.as_ref().zip(branch.parent_revision);
            let parent = parent.map(|(id, revision)| format!(", restored from revision {revision} of {id}"));
            let (id, size) = (&branch.cluster_id, bytes(branch.size_bytes));
            lines.push(format!("  cluster id {id}, {size}{}", parent.unwrap_or_default()));
            lines.extend(branch.windows.iter().map(|window| {
                let revisions = format!("revisions {} to {}", window.first_revision, window.last_revision);
                match window.revisions_only {
                    true => format!("    restorable: {revisions}"),
                    false => format!("    restorable: {} to {} ({revisions})", window.from, window.to),
                }
            }));
            lines.extend(branch.snapshots.iter().map(|snapshot| {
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
        let _ = writeln!(text, "{}", line.replace(char::is_control, "?"));
        text
    })
}
