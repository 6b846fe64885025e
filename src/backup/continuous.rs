//! The archive of a continuous backup in a store. The crate `archive` has its format and its logic.
//!
//! ```text
//! recorder   watches a member and uploads segments     maintenance   verifies, merges, deletes and proves them
//! report     what the recorder tells the operator      replay        restores a revision or a time
//! query      reads the history of some keys
//! ```
//! Invariants:
//! - No byte of a segment is interpreted before its checksum was compared.
//! - A store that cannot be read proves nothing: only a segment that was read and found wrong counts as damaged.

mod maintenance;
pub mod query;
pub mod recorder;
pub mod replay;
pub mod report;

use super::location::StoreLocation;
use super::manifest::SUFFIX;
use super::seal::{Opener, Sealer};
use super::{Error, Manifest, fetch, store};
use crate::environment::{Environment, SystemEnvironment};
use crate::planner::continuous::{Target, Window};
use crate::planner::{ClusterId, Timestamp};
use archive::{Base, Segment, Timeline};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use tokio::io::AsyncReadExt;

/// Snapshots and segments below one prefix, as of the last listing.
#[derive(Clone, Debug)]
pub struct Catalog {
    location: StoreLocation,
    prefix: String,
    keys: BTreeSet<String>,
    /// By the key of their artifact.
    manifests: BTreeMap<String, Manifest>,
    /// Keys of the segments and artifacts that turned out to be unusable, with the cause.
    defects: BTreeMap<String, String>,
}

fn now() -> u64 {
    SystemEnvironment.timestamp().0
}

fn milliseconds(time: jiff::Timestamp) -> u64 {
    u64::try_from(time.as_millisecond()).unwrap_or(0)
}

fn base(manifest: &Manifest) -> Base {
    Base {
        name: manifest.artifact.clone(),
        cluster_id: ClusterId::parse(&manifest.cluster_id).map_or(0, |id| id.0),
        // The manifest has the revision of the last record, which a compaction may have removed.
        revision: manifest.revision.max(manifest.compact_revision).max(1),
        started: manifest.started_at.map_or(0, milliseconds),
        taken: milliseconds(manifest.taken_at),
    }
}

impl Catalog {
    fn new(location: StoreLocation, prefix: String) -> Catalog {
        Catalog {
            location,
            prefix,
            keys: BTreeSet::new(),
            manifests: BTreeMap::new(),
            defects: BTreeMap::new(),
        }
    }

    /// Lists the store. Manifests never change, so only new ones are read.
    async fn refresh(&mut self) -> Result<(), Error> {
        self.keys = self.location.store.list(&self.prefix).await?.into_iter().collect();
        let (keys, mut known) = (&self.keys, std::mem::take(&mut self.manifests));
        for artifact in keys.iter().filter_map(|key| key.strip_suffix(SUFFIX)) {
            let manifest = match known.remove(artifact) {
                Some(manifest) => Ok(manifest),
                None => fetch::read_manifest(&self.location.store, artifact).await,
            };
            match manifest {
                Ok(manifest) => drop(self.manifests.insert(artifact.to_owned(), manifest)),
                Err(error) if error.defect().is_some() => {}
                Err(error) => return Err(error),
            }
        }
        self.defects.retain(|key, _| keys.contains(key));
        Ok(())
    }

    /// Oldest first, without the segments that are known to be unusable.
    fn timelines(&self) -> Vec<Timeline> {
        let mut timelines = Timeline::parse(self.keys.iter().map(String::as_str));
        for timeline in timelines.iter_mut().filter(|_| !self.defects.is_empty()) {
            let directory = timeline.directory.clone();
            timeline.exclude(|segment| self.defects.contains_key(&format!("{directory}{}", segment.name())));
        }
        timelines
    }

    /// The usable snapshots that `accepts`, oldest first.
    fn bases(&self, accepts: impl Fn(&Manifest) -> bool) -> Vec<Base> {
        let is_usable = |manifest: &&Manifest| {
            self.keys.contains(&manifest.artifact) && !self.defects.contains_key(&manifest.artifact)
        };
        let usable = self.manifests.values().filter(is_usable);
        let mut bases: Vec<Base> = usable.filter(|manifest| accepts(manifest)).map(base).collect();
        bases.sort_by_key(|base| base.taken);
        bases
    }

    fn backup_name(&self, artifact: &str) -> String {
        self.manifests
            .get(artifact)
            .map_or(artifact, |manifest| &manifest.backup)
            .to_owned()
    }

    fn window(&self, timeline: &Timeline, window: &archive::Window) -> Window {
        Window {
            cluster_id: Some(ClusterId(timeline.id.cluster_id)),
            timeline: timeline.id.to_string(),
            first: window.first,
            last: window.last,
            from: Timestamp(window.from),
            to: Timestamp(window.to),
            is_timed: window.is_timed,
            base: self.backup_name(&window.base),
        }
    }

    /// Remembers that an object is unusable. Returns any other error.
    fn note_defect(&mut self, key: &str, error: Error) -> Result<(), Error> {
        if error.defect().is_none() {
            return Err(error);
        }
        self.defects.insert(key.to_owned(), error.to_string());
        Ok(())
    }
}

/// Converts an error of the crate `archive` about the object at `uri`.
fn failure(uri: String) -> impl FnOnce(archive::Error) -> Error {
    move |error| match error {
        archive::Error::Malformed(_) | archive::Error::Diverged(_) => Error::Damaged {
            uri,
            what: error.to_string(),
        },
        archive::Error::Database(_) | archive::Error::Io(_) => Error::Tool(format!("replaying {uri}: {error}")),
    }
}

fn spool_failure(path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |source| Error::Spool {
        what: "writing",
        path: path.to_owned(),
        source,
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}

/// Downloads, verifies and decrypts a segment.
async fn read_segment(location: &StoreLocation, key: &str, segment: &Segment) -> Result<Vec<u8>, Error> {
    let uri = location.store.uri(key);
    if let Some(id) = &segment.key_id {
        fetch::must_have_key(&location.keys, id, &uri)?;
    }
    let reader = location.store.get(key).await?;
    let reader = reader.ok_or_else(|| Error::Missing { uri: uri.clone() })?;
    let mut stored = Vec::new();
    let read = reader
        .take(segment.bytes.saturating_add(1))
        .read_to_end(&mut stored)
        .await;
    read.map_err(|source| store::Error::File {
        what: "reading",
        path: uri.clone().into(),
        source,
    })?;
    let damaged = |what: String| Error::Damaged { uri: uri.clone(), what };
    if !segment.matches(&stored) {
        return Err(damaged("its checksum differs from its name".to_owned()));
    }
    let Some(key) = location
        .keys
        .iter()
        .find(|key| Some(key.id()) == segment.key_id.as_deref())
    else {
        return Ok(stored);
    };
    let (mut opener, mut file) = (Opener::new(key.clone()), Vec::with_capacity(stored.len()));
    for piece in stored.chunks(1 << 16) {
        file.extend(opener.push(piece).map_err(|error| damaged(error.to_string()))?);
    }
    file.extend(opener.finish().map_err(|error| damaged(error.to_string()))?);
    Ok(file)
}

/// Encrypts a segment if the location has a key, and writes it to a new file in `spool`.
fn spool_segment(
    location: &StoreLocation,
    spool: &Path,
    segment: Segment,
    file: Vec<u8>,
) -> Result<(Segment, tempfile::TempPath), Error> {
    let write = || {
        let key = location.keys.first();
        let stored = match key {
            None => file,
            Some(key) => {
                let mut sealer = Sealer::new(Vec::new(), key)?;
                sealer.write_all(&file)?;
                sealer.finish()?
            }
        };
        let mut spooled = tempfile::NamedTempFile::new_in(spool)?;
        spooled.write_all(&stored)?;
        Ok((
            segment.stored_as(&stored, key.map(|key| key.id().to_owned())),
            spooled.into_temp_path(),
        ))
    };
    write().map_err(spool_failure(spool))
}

/// Uploads an object whose name determines its content, so one that exists is as good.
async fn upload(location: &StoreLocation, key: &str, file: &Path) -> Result<(), Error> {
    match location
        .store
        .put_file(key, file, std::time::Duration::from_secs(300))
        .await
    {
        Ok(()) | Err(store::Error::Exists { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Parses a revision, a time in RFC 3339, or a duration before now, such as `10m` or `2d ago`.
pub fn parse_when(text: &str) -> Result<Target, String> {
    let ago = || {
        let span: jiff::Span = text.trim().trim_end_matches("ago").trim().parse().ok()?;
        let duration = span.to_duration(jiff::SpanRelativeTo::days_are_24_hours()).ok()?;
        Some(Target::Time(Timestamp(
            now().checked_sub(u64::try_from(duration.as_millis()).ok()?)?,
        )))
    };
    match Target::decode(text.trim()).or_else(ago) {
        Some(Target::Time(time)) if time.0 > now() + 60_000 => {
            Err("it is in the future: check its time zone".to_owned())
        }
        Some(target @ (Target::Latest | Target::Revision(1..) | Target::Time(_))) => Ok(target),
        _ => Err(
            "use a revision (1234), a time with its zone (2026-03-01T14:30:00Z), a time ago (10m), or latest"
                .to_owned(),
        ),
    }
}
