//! Stands in for a recorder's pod: it feeds the real recorder, and carries out the merges and deletions that the real code decides.

use super::model::Model;
use super::store::{Access, Body, Cloud};
use archive::recorder::{Cut, Recorder};
use archive::{Base, Segment, Timeline, TimelineId, replay, segment};
use proto::etcdserverpb::WatchResponse;
use quorate::backup::catalog::{Contents, RecordedCluster};
use quorate::planner::ClusterId;

const INTERVAL: u64 = 5_000;

pub struct Archiver {
    /// The start of the keys of its timelines.
    directory: String,
    recorder: Option<Recorder>,
    spool: Vec<Cut>,
    pub has_clock_jumped: bool,
}

impl Archiver {
    pub fn new(directory: String) -> Archiver {
        Archiver {
            directory,
            recorder: None,
            spool: Vec::new(),
            has_clock_jumped: false,
        }
    }

    pub fn timelines(&self, contents: &Contents) -> Vec<Timeline> {
        let mut timelines = contents.timelines();
        timelines.retain(|timeline| timeline.directory.starts_with(&self.directory));
        timelines
    }

    /// The timeline that is being recorded and its last revision, if nothing waits for the store.
    pub fn stored(&self) -> Option<(TimelineId, i64)> {
        let recorder = self.recorder.as_ref().filter(|_| self.spool.is_empty())?;
        Some((recorder.timeline(), recorder.position().0))
    }

    /// Receives all new revisions. With `flush`, the open segment ends even if it is not due.
    pub fn record(&mut self, model: &Model, cloud: &mut Cloud, access: &Access, now: u64, flush: bool) {
        let (id, probe) = (ClusterId(model.head().position.0), model.probe(now));
        if self
            .recorder
            .as_ref()
            .is_some_and(|known| known.timeline().cluster_id != id)
        {
            self.end_timeline();
        }
        if std::mem::take(&mut self.has_clock_jumped)
            && let Some(recorder) = &mut self.recorder
        {
            recorder.set_clock(now).unwrap();
        }
        if self.recorder.is_none() && cloud.is_up(access) {
            let resumed = self.resume(id, probe.revision, cloud, access);
            self.recorder = Some(resumed.unwrap_or_else(|| Recorder::start(id, probe)));
        }
        let Some(recorder) = &mut self.recorder else { return };
        let start = recorder.connect(probe).unwrap_or_else(|_| {
            recorder.flush_changes().unwrap();
            self.spool.extend(recorder.take_finished());
            *recorder = Recorder::start(id, probe);
            recorder.connect(probe).unwrap()
        });
        for commit in model.branch(id.0).filter(|commit| commit.position.1 >= start) {
            let response = WatchResponse {
                events: commit.events.clone(),
                ..WatchResponse::default()
            };
            recorder.receive(response, &|_| 0, now).unwrap();
        }
        if flush {
            recorder.flush().unwrap()
        } else {
            recorder.tick(now, INTERVAL).unwrap()
        }
        self.spool.extend(recorder.take_finished());
        self.upload(cloud, access);
    }

    fn resume(&self, id: ClusterId, revision: i64, cloud: &Cloud, access: &Access) -> Option<Recorder> {
        let timelines = self.timelines(&cloud.contents(access));
        let timeline = Timeline::current(
            timelines.iter().filter(|timeline| timeline.id.cluster_id == id),
            revision,
        )?;
        let tip = timeline.tip()?;
        let file = cloud.segment(access, &timeline.key(tip)).unwrap();
        let (header, _) = segment::open(file, timeline.id, tip).unwrap();
        Some(Recorder::resume(timeline.id, tip, header.anchor_last))
    }

    fn end_timeline(&mut self) {
        if let Some(mut recorder) = self.recorder.take() {
            recorder.flush().unwrap();
            self.spool.extend(recorder.take_finished());
        }
    }

    /// What has not been uploaded is lost.
    pub fn stop(&mut self, cloud: &mut Cloud, access: &Access, graceful: bool) {
        if graceful {
            self.end_timeline();
            self.upload(cloud, access);
        }
        (self.recorder, self.spool) = (None, Vec::new());
    }

    fn upload(&mut self, cloud: &mut Cloud, access: &Access) {
        if cloud.is_up(access) {
            for cut in std::mem::take(&mut self.spool) {
                self.put(cloud, access, cut.timeline, cut.segment, cut.file);
            }
        }
    }

    fn put(&self, cloud: &mut Cloud, access: &Access, timeline: TimelineId, segment: Segment, file: Vec<u8>) {
        let segment = segment.stored_as(&file, access.key_ids.first().cloned());
        let key = format!("{}{timeline}/{}", self.directory, segment.name());
        cloud.put(
            access,
            key,
            Body::Segment(file),
            ((timeline.cluster_id.0, segment.last), segment.to),
        );
    }

    /// Returns the number of merges. The next call of [`Archiver::delete_garbage`] deletes their parts.
    pub fn merge(&self, cloud: &mut Cloud, access: &Access, timelines: &[Timeline], now: u64) -> usize {
        let mut count = 0;
        for timeline in timelines {
            for (merged, parts) in timeline.merges(now) {
                let read = |part: Segment| {
                    let file = cloud.segment(access, &timeline.key(&part)).unwrap().to_vec();
                    (part, file)
                };
                let parts: Vec<_> = parts.into_iter().map(read).collect();
                let file = replay::merge(timeline.id, &merged, &parts).unwrap();
                self.put(cloud, access, timeline.id, merged, file);
                count += 1;
            }
        }
        count
    }

    /// Returns the number of expired objects. `cluster` is the id and the UID.
    pub fn delete_garbage(
        &self,
        (cloud, access): (&mut Cloud, &Access),
        (contents, timelines, bases): (&Contents, &[Timeline], &[Base]),
        cluster: &RecordedCluster,
        horizon: u64,
    ) -> usize {
        let mut count = 0;
        for timeline in timelines {
            let expired = contents.expired(timeline, bases, cluster, horizon);
            count += expired.len();
            for key in timeline.redundant(|_| true).into_iter().chain(expired) {
                cloud.delete(access, &key);
            }
        }
        count
    }
}
