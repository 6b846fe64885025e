//! The pod of a recorder, and its archive. The real recorder logic is simulated by the tests of the crate `archive`.

use super::argument;
use super::backup_jobs::StoredBackup;
use crate::api::object::Key;
use crate::api::object::{text, timestamp};
use crate::etcd::Etcd;
use crate::etcd::data::{DataDir, EntryKind};
use crate::world::{State, World};
use archive::{Segment, TimelineId};
use quorate::api::schedule::parse_rfc3339;
use quorate::backup::continuous::report::Known;
use quorate::etcd_client::api::Stream;
use quorate::planner::ClusterId;
use quorate::planner::resolver::Defect;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// The timeline of one cluster id.
#[derive(Debug, Clone)]
pub struct Archive {
    /// The start of the keys of its segments.
    directory: String,
    pub data: DataDir,
    since: String,
    time: String,
    /// The segment with this revision is damaged.
    pub hole: Option<i64>,
    /// The segment with this revision is damaged, and the recorder has not detected it.
    pub unnoticed_hole: Option<i64>,
}

impl Archive {
    pub fn revision(&self) -> i64 {
        self.data.revision()
    }

    /// Its segments. Each hole has one of its own, and that of a known hole is gone.
    fn segments(&self) -> Vec<Segment> {
        let time = |text| parse_rfc3339(text).unwrap_or_default().0;
        let holes = self.hole.into_iter().chain(self.unnoticed_hole);
        let mut ends: Vec<i64> = holes
            .flat_map(|hole| [hole - 1, hole])
            .chain([0, self.revision()])
            .collect();
        ends.sort_unstable();
        ends.dedup();
        let segments = ends.windows(2).map(|pair| Segment {
            after: pair[0],
            last: pair[1],
            from: time(&self.since),
            to: time(&self.time),
            ..Segment::default()
        });
        segments.filter(|segment| Some(segment.last) != self.hole).collect()
    }

    pub(super) fn keys(&self) -> Vec<String> {
        self.segments()
            .iter()
            .map(|segment| format!("{}{}", self.directory, segment.name()))
            .collect()
    }

    /// How far the recorder believes that a snapshot can be replayed.
    fn reach(&self, base: &DataDir) -> i64 {
        self.reach_before(self.hole, base)
    }

    fn reach_before(&self, hole: Option<i64>, base: &DataDir) -> i64 {
        let hole = hole.filter(|hole| *hole > base.revision());
        hole.map_or(self.revision(), |hole| hole - 1).max(base.revision())
    }
}

pub(super) fn is_recorder(pod: &Value) -> bool {
    pod["spec"]["restartPolicy"] == "Always" && argument(pod, "--object").is_some()
}

/// Reports the pod as running, and archives the writes of every cluster that listens on the port that it knows.
pub(super) fn run(state: &mut State, key: &Key, pod: &Value, address: &str) {
    if text(pod, "/status/phase") != "Running" {
        let container = json!({"name": "backup", "restartCount": 0, "ready": true, "image": "", "imageID": "", "state": {"running": {}}});
        state.store.edit(key, |pod| {
            pod["status"] = json!({"phase": "Running", "podIP": address, "containerStatuses": [container]})
        });
    }
    let follows_fence = state.kubernetes.fenced_recorders.contains(address);
    if follows_fence && state.kubernetes.restricts_jobs {
        return;
    }
    let (etcd, time) = (&mut state.etcd, timestamp(state.store.now()));
    let leaders = etcd
        .leaders
        .keys()
        .filter(|cluster| etcd.is_open(**cluster) != follows_fence)
        .filter_map(|cluster| etcd.pod_data(etcd.leader(*cluster)?).cloned());
    for data in leaders.filter(|_| !etcd.store_down).collect::<Vec<_>>() {
        let known = etcd.archives.get(&data.cluster_id);
        let (hole, unnoticed_hole) = known.map_or((None, None), |known| (known.hole, known.unnoticed_hole));
        let timeline = TimelineId {
            cluster_id: ClusterId(data.cluster_id),
            start: 1,
        };
        let directory = format!(
            "{}/simulated.archive/{timeline}/",
            argument(pod, "--cluster").unwrap_or_default()
        );
        let (directory, since) = known.map_or((directory, time.clone()), |known| {
            (known.directory.clone(), known.since.clone())
        });
        etcd.archives.insert(
            data.cluster_id,
            Archive {
                directory,
                data,
                since,
                time: time.clone(),
                hole,
                unnoticed_hole,
            },
        );
    }
}

fn report(etcd: &Etcd) -> Value {
    let Some((id, archive)) = etcd.archives.iter().max_by_key(|(_, archive)| &archive.time) else {
        return json!({ "problem": ["Starting", "nothing is archived"] });
    };
    let mut bases: Vec<(&String, &StoredBackup)> = etcd
        .backups
        .iter()
        .filter(|(_, backup)| backup.data.cluster_id == *id)
        .collect();
    bases.sort_by_key(|(_, backup)| backup.data.revision());
    bases.dedup_by_key(|(_, backup)| archive.reach(&backup.data));
    let window = |(key, base): &(&String, &StoredBackup)| {
        json!({
            "from": base.taken, "to": archive.time, "firstRevision": base.data.revision(), "lastRevision": archive.reach(&base.data),
            "timeline": format!("{id:x}-1"), "base": key,
        })
    };
    let needs_snapshot = bases
        .last()
        .is_none_or(|(_, base)| archive.reach(&base.data) < archive.revision());
    let problem = if etcd.store_down {
        Some("StoreUnreachable")
    } else {
        needs_snapshot.then_some("SnapshotNeeded")
    };
    json!({
        "archive": { "revision": archive.revision(), "time": archive.time, "windows": bases.iter().map(window).collect::<Vec<_>>() },
        "problem": problem.map(|reason| [reason, "simulated"]),
        "backlog": u8::from(etcd.store_down),
        "needsSnapshot": needs_snapshot && !etcd.store_down,
    })
}

/// A connection to the recorder with this address, which responds to one request.
pub fn connect(state: &State, world: &World, address: &str) -> Option<Box<dyn Stream>> {
    let is_reachable = |pod: &Value| {
        text(pod, "/status/podIP") == address && !state.etcd.partitioned_nodes.contains(text(pod, "/spec/nodeName"))
    };
    state
        .store
        .list("pods", None)
        .iter()
        .find(|(_, pod)| is_recorder(pod) && is_reachable(pod))?;
    let body = report(&state.etcd).to_string();
    let (client, mut server) = tokio::io::duplex(1 << 16);
    let (world, address) = (world.clone(), address.to_owned());
    tokio::spawn(async move {
        let Some(known) = read_request(&mut server).await else {
            return;
        };
        if known.fenced.is_empty() {
            world.lock().kubernetes.fenced_recorders.remove(&address);
        } else {
            world.lock().kubernetes.fenced_recorders.insert(address);
        }
        let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        if server.write_all(response.as_bytes()).await.is_ok() {
            let _ = server.read_to_end(&mut Vec::new()).await;
        }
    });
    Some(Box::new(client))
}

/// Reads until the body is complete JSON.
async fn read_request(stream: &mut DuplexStream) -> Option<Known> {
    let mut request = Vec::new();
    while stream.read_buf(&mut request).await.ok()? > 0 {
        let text = String::from_utf8_lossy(&request);
        if let Some(Ok(known)) = text.split_once("\r\n\r\n").map(|(_, body)| serde_json::from_str(body)) {
            return Some(known);
        }
    }
    None
}

/// The data of a snapshot with the archive replayed on top.
pub(super) fn replay(etcd: &Etcd, base: &DataDir, revision: i64) -> Result<DataDir, Defect> {
    let Some(archive) = etcd
        .archives
        .get(&base.cluster_id)
        .filter(|_| revision > base.revision())
    else {
        return Ok(base.clone());
    };
    if revision
        > archive
            .reach(base)
            .min(archive.reach_before(archive.unnoticed_hole, base))
    {
        let damaged = archive
            .segments()
            .into_iter()
            .find(|segment| Some(segment.last) == archive.unnoticed_hole);
        return Err(Defect {
            key: damaged
                .map(|segment| format!("{}{}", archive.directory, segment.name()))
                .unwrap_or_default(),
            cause: "a segment is damaged".to_owned(),
        });
    }
    let mut data = archive.data.clone();
    let mut excess = data.revision() - revision;
    while excess > 0 {
        let dropped = Arc::make_mut(&mut data.log).pop();
        excess -= i64::from(dropped.is_none_or(|entry| matches!(entry.kind, EntryKind::Write(_))));
    }
    Ok(data)
}
