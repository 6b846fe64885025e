//! The recorder of a policy: it watches one member, and uploads segments in order. It runs as a pod or as a task.
//!
//! A probe is a periodic linearizable read of the cluster's revision, which tells an idle cluster from a lagging watch.
//! A tip is a timeline's last segment. A timeline is disproved if its replay differs from a later snapshot, and is then
//! never continued. To spool a segment is to add it to the backlog, the upload queue on disk.
//!
//! Invariants:
//! - Memory holds one segment. Those that wait for the store are in the backlog,
//!   and the watch stops while that is full.
//! - It needs no lock. Every segment is true by itself, so two recorders can write to one timeline.

use super::backlog::{Backlog, Waiting};
use super::clock::Clock;
use super::report::{Known, State};
use super::{maintenance, now, read_segment, spool_segment, upload, upload_empty};
use crate::Error;
use crate::catalog::{RecordedCluster, site_name};
use crate::objects::listing::Listing;
use crate::snapshot::source::SourceCluster;
use crate::storage::location::StoreLocation;
use crate::storage::store;
use api::{EtcdBackup, convert};
use archive::recorder::{Break, Probe, Recorder};
use archive::timeline::SUFFIX;
use archive::{Segment, Timeline, TimelineId, segment};
use futures_util::{Stream, StreamExt, TryStreamExt};
use history::activity::Activity;
use history::filter::Range;
use parking_lot::{Mutex, MutexGuard};
use planner::ClusterId;
use proto::etcdserverpb::WatchResponse;
use quorate_adapters::etcd_client::key_space::KeySpace;
use quorate_adapters::system::backoff::Backoff;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

const ALL_KEYS: Range = Range::Prefix(String::new());
const TICK: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// etcd serves `AuthStatus` through its log, so only every fifth probe of an idle cluster calls it.
const AUTH_PROBES: u32 = 5;
const USERS_TIMEOUT: Duration = Duration::from_millis(500);
/// A watch that is behind and sends nothing for this long is replaced.
const STALL: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff {
    min: Duration::from_millis(500),
    max: Duration::from_secs(8),
};
const LEASES_MAX: usize = 100_000;
const LEASE_QUERIES: usize = 32;
/// Time for the last uploads after a request to stop.
const STOP_GRACE: Duration = Duration::from_secs(4);

/// Credentials and members change while a recorder runs, so it gets them from functions.
pub struct Job {
    pub policy: EtcdBackup,
    /// Name of the cluster in keys.
    pub cluster: String,
    /// See [`planner::survey::Stores::site`].
    pub site: Option<String>,
    pub source: Box<dyn Fn() -> anyhow::Result<SourceCluster> + Send + Sync>,
    pub open: Box<dyn Fn() -> Result<StoreLocation, store::Error> + Send + Sync>,
    /// A directory of its own. Only the backlog in it survives a restart.
    pub spool: PathBuf,
}

pub struct Recording {
    pub(super) job: Job,
    state: Mutex<State>,
    /// Requests a listing.
    pub(super) wake: Notify,
    /// Signals a new segment in the backlog.
    spooled: Notify,
}

#[derive(Debug, thiserror::Error)]
enum Interruption {
    #[error(transparent)]
    Break(#[from] Break),
    #[error(transparent)]
    Member(#[from] quorate_adapters::etcd_client::Error),
    #[error(transparent)]
    Store(#[from] Error),
    #[error(transparent)]
    Source(anyhow::Error),
    #[error(transparent)]
    NoMember(#[from] crate::snapshot::source::NoSourceMember),
    #[error("the clock of the recorder's node has jumped")]
    ClockJump,
    #[error("{0}")]
    Other(String),
}

impl Recording {
    pub fn new(job: Job) -> Recording {
        Recording {
            job,
            state: Mutex::default(),
            wake: Notify::new(),
            spooled: Notify::new(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn policy(&self) -> &str {
        self.job.policy.metadata.name.as_deref().unwrap_or_default()
    }

    /// The start of the keys of this policy's timelines.
    pub(super) fn directory(&self, listing: &Listing) -> String {
        format!("{}{}{SUFFIX}/", listing.prefix, self.policy())
    }

    /// Whether it has reached its cluster. Until then, the archive may belong to a cluster that runs elsewhere, and whose
    /// key may differ, so the recorder only reads it.
    pub(super) fn may_change_archive(&self) -> bool {
        self.state().cluster.is_some()
    }

    pub(super) fn retention(&self) -> u64 {
        let retention = convert::continuous(&self.job.policy).unwrap_or_default().retention;
        u64::try_from(retention.as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn interval(&self) -> Duration {
        let interval = self
            .job
            .policy
            .spec
            .continuous
            .as_ref()
            .and_then(|spec| spec.interval.get().ok());
        interval.unwrap_or(Duration::from_secs(5))
    }

    /// Records until `stop` completes.
    pub async fn run(&self, stop: impl Future<Output = ()>) -> Result<(), Error> {
        self.state().backlog = Backlog::open(&self.job.spool)?;
        let mut watcher = Watcher {
            recording: self,
            recorder: None,
            clock: Clock::read(),
            ended: BTreeMap::new(),
            leases: HashMap::new(),
        };
        let uploads = async {
            loop {
                self.upload_backlog().await;
                self.spooled.notified().await;
            }
        };
        tokio::select! {
            () = stop => {}
            () = watcher.run() => {}
            () = uploads => {}
            () = maintenance::run(self) => {}
        }
        watcher.spool(Recorder::flush)?;
        tokio::time::timeout(STOP_GRACE, self.upload_backlog())
            .await
            .map_err(|_| Error::Timeout(STOP_GRACE))
    }

    /// Returns when the backlog is empty.
    async fn upload_backlog(&self) {
        let mut retries = 0;
        loop {
            let Some(waiting) = self.state().backlog.oldest().cloned() else {
                return;
            };
            let target = |known: &Listing| (known.location.clone(), self.directory(known));
            let target = self.state().listing.as_ref().map(target);
            if let Some((location, directory)) = target {
                match self.upload_segment(&location, &directory, &waiting).await {
                    Ok(()) => {
                        retries = 0;
                        continue;
                    }
                    Err(error) => self.state().note_upload_failure(&error),
                }
            }
            // The listing opens the store again, with new credentials.
            self.wake.notify_one();
            tokio::time::sleep(RETRY.pause(retries)).await;
            retries += 1;
        }
    }

    async fn upload_segment(&self, location: &StoreLocation, directory: &str, waiting: &Waiting) -> Result<(), Error> {
        let Some(file) = self.read_waiting(waiting)? else {
            return Ok(());
        };
        let (Waiting { timeline, segment }, spool) = (waiting, &self.job.spool);
        let mut activity = Activity::new(segment.to);
        segment::read(&file, *timeline, segment, &mut activity).map_err(super::failure(spool.display().to_string()))?;
        activity.shrink();
        let (stored, file) = spool_segment(location, spool, segment.clone(), file)?;
        let key = format!("{directory}{timeline}/{}", stored.name());
        self.record_site(location, timeline.cluster_id).await?;
        upload(location, &key, &file).await?;
        let mut state = self.state();
        state.backlog.remove(waiting);
        state.note_upload(*timeline, &stored, key, activity);
        Ok(())
    }

    /// Stores the site of a branch, unless the last listing has it. It precedes the segments, because a restore at
    /// another site does not wait for an archive without one.
    async fn record_site(&self, location: &StoreLocation, cluster_id: ClusterId) -> Result<(), Error> {
        let Some(site) = &self.job.site else { return Ok(()) };
        let key = format!(
            "{}{}/{}",
            location.below(),
            self.job.cluster,
            site_name(cluster_id, site)
        );
        let has_key = |listing: &Listing| listing.contents.keys.contains(&key);
        if !self.state().listing.as_ref().is_some_and(has_key) {
            upload_empty(location, &key, &self.job.spool).await?;
            self.state().add_key(key);
        }
        Ok(())
    }

    /// Reads a segment of the backlog, or removes it if it is damaged. If that leaves a hole, the windows show it.
    fn read_waiting(&self, waiting: &Waiting) -> Result<Option<Vec<u8>>, Error> {
        let backlog = &mut self.state().backlog;
        match backlog.read(waiting) {
            Err(error @ (Error::Damaged { .. } | Error::Missing { .. })) => {
                tracing::warn!("cannot upload a segment: {error}");
                backlog.remove(waiting);
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

struct Watcher<'a> {
    recording: &'a Recording,
    recorder: Option<Recorder>,
    clock: Clock,
    /// The revision after which each broken timeline cannot be continued.
    ended: BTreeMap<TimelineId, i64>,
    /// Granted TTLs.
    leases: HashMap<i64, i64>,
}

impl Watcher<'_> {
    /// Records until the task is cancelled. After each interruption, it queues what was received and watches again.
    async fn run(&mut self) {
        for attempt in 0_usize.. {
            let Err(interruption) = self.watch(attempt).await;
            // The cluster may not come back, so `flush` also stores how long it has been idle since its last write.
            // After a `Break`, which means that the timeline cannot continue, writes may have been missed. Only the
            // received changes are stored then.
            let spooled = self.spool(match interruption {
                Interruption::Break(_) => Recorder::flush_changes,
                _ => Recorder::flush,
            });
            let text = interruption.to_string();
            // These errors can mean that a segment was not written or queued. Continuing would leave a hole, so the
            // next attempt resumes after the last segment that exists.
            let may_have_lost_segment = spooled.is_err()
                || matches!(
                    interruption,
                    Interruption::Store(_) | Interruption::Break(Break::Failed(_))
                );
            if may_have_lost_segment {
                self.recorder = None;
            } else if let Interruption::Break(_) = interruption
                && let Some(recorder) = self.recorder.take()
            {
                tracing::warn!("timeline {} ends: {text}", recorder.timeline());
                self.ended.insert(recorder.timeline(), recorder.position().0);
                self.recording.state().breaks.insert(recorder.timeline(), text);
                continue;
            }
            self.recording.state().note_watch_failure(text);
            tokio::time::sleep(RETRY.min).await;
        }
    }

    /// Applies `action` to the recorder, and queues the segments that have ended.
    fn spool(&mut self, action: impl FnOnce(&mut Recorder) -> Result<(), archive::Error>) -> Result<(), Error> {
        let Some(recorder) = &mut self.recorder else {
            return Ok(());
        };
        action(recorder).map_err(super::failure(self.recording.job.spool.display().to_string()))?;
        for cut in recorder.take_finished() {
            self.recording
                .state()
                .backlog
                .push(cut.timeline, cut.segment, &cut.file)?;
            self.recording.spooled.notify_one();
        }
        self.recording.state().position = Some((recorder.timeline(), recorder.position()));
        Ok(())
    }

    fn must_have_room(&self) -> Result<(), Interruption> {
        let state = self.recording.state();
        let obstacle = match state.backlog.count() {
            0 if state.listing.is_none() => "the store has not been listed yet",
            _ if state.backlog.is_full() => "the backlog of segments that wait for the store is full",
            _ => return Ok(()),
        };
        Err(Interruption::Other(obstacle.to_owned()))
    }

    fn can_continue(&self, timeline: TimelineId, tip: &Segment) -> bool {
        let is_disproved = self.recording.state().disproved.contains(&timeline);
        !is_disproved && self.ended.get(&timeline).is_none_or(|end| tip.last > *end)
    }

    /// Continues the newest timeline of this cluster in the backlog or in the store, or starts one.
    async fn open_timeline(&self, cluster_id: ClusterId, probe: Probe) -> Result<Recorder, Error> {
        // The backlog comes first, so that recording continues after a restart even while the store cannot be listed.
        let newest_waiting = || self.recording.state().backlog.newest_of(cluster_id).cloned();
        while let Some(tip) = newest_waiting() {
            if !self.can_continue(tip.timeline, &tip.segment) {
                return Ok(Recorder::start(cluster_id, probe));
            }
            // Reading removes a damaged segment from the backlog, so the next iteration tries the one before it.
            if let Some(file) = self.recording.read_waiting(&tip)? {
                let failed = super::failure(self.recording.job.spool.display().to_string());
                let (header, _) = segment::open(&file, tip.timeline, &tip.segment).map_err(failed)?;
                return Ok(Recorder::resume(tip.timeline, &tip.segment, header.anchor_last));
            }
        }

        loop {
            let Some(listing) = self.recording.state().listing.clone() else {
                return Ok(Recorder::start(cluster_id, probe));
            };
            let (directory, timelines) = (self.recording.directory(&listing), listing.contents.timelines());
            let own = timelines
                .iter()
                .filter(|known| known.directory.starts_with(&directory) && known.id.cluster_id == cluster_id);
            let tip = Timeline::current(own, probe.revision)
                .filter(|timeline| timeline.disproof().is_none())
                .and_then(|timeline| Some((timeline, timeline.tip()?)));
            let Some((timeline, tip)) = tip.filter(|(timeline, tip)| self.can_continue(timeline.id, tip)) else {
                return Ok(Recorder::start(cluster_id, probe));
            };

            let key = timeline.key(tip);
            let header = read_segment(&listing.location, &key, tip).await.and_then(|file| {
                Ok(segment::open(&file, timeline.id, tip)
                    .map_err(super::failure(listing.location.store.uri(&key)))?
                    .0)
            });
            let mut state = self.recording.state();
            match (header, &mut state.listing) {
                (Ok(header), _) => {
                    state.stored = Some((timeline.id, (tip.last, tip.to)));
                    return Ok(Recorder::resume(timeline.id, tip, header.anchor_last));
                }
                // The timelines of the next iteration omit a segment that is noted as unusable.
                (Err(error), Some(listing)) => listing.note_defect(&key, error)?,
                (Err(error), None) => return Err(error),
            }
        }
    }

    /// Watches one member until something fails. Successive attempts use different members.
    async fn watch(&mut self, attempt: usize) -> Result<std::convert::Infallible, Interruption> {
        self.must_have_room()?;
        let job = &self.recording.job;
        let source = (job.source)().map_err(Interruption::Source)?;
        let (cluster_id, members) = source.members(job.policy.spec.source).await?;
        let keys = KeySpace::new(&members[attempt % members.len()].member)?;

        let clock = Clock::read();
        let mut probes = pin!(probes(keys.clone(), cluster_id));
        let Some(first) = probes.try_next().await? else {
            return Err(Interruption::Other("the member was not probed".to_owned()));
        };
        self.recording.state().cluster = Some(RecordedCluster {
            id: cluster_id,
            uid: source.cluster_uid.clone(),
        });

        let recorder = match self
            .recorder
            .take()
            .filter(|known| known.timeline().cluster_id == cluster_id)
        {
            Some(recorder) => recorder,
            None => self.open_timeline(cluster_id, first).await?,
        };
        let recorder = self.recorder.insert(recorder);

        // A jump of the clock during this attempt invalidates the first probe's time. An earlier jump only starts a
        // segment with a new clock number.
        must_be_steady(&clock)?;
        if std::mem::replace(&mut self.clock, clock).has_jumped() {
            recorder.set_clock(first.time).map_err(Break::from)?;
        }

        let start = recorder.connect(first)?;
        let mut watch = keys.watch(&ALL_KEYS, start).await?;
        tracing::debug!("recording cluster {cluster_id} from revision {start}");

        let (mut ticks, mut received, mut known) = (tokio::time::interval(TICK), Instant::now(), Known::default());
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // A due segment ends only at the next tick, which must still be within the interval.
        let interval = u64::try_from((self.recording.interval() - TICK).as_millis()).unwrap_or(u64::MAX);
        let mut last_probe = first;
        while let Some(recorder) = &mut self.recorder {
            tokio::select! {
                response = watch.next() => {
                    let (response, arrived) = (response?, now());
                    must_be_steady(&self.clock)?;
                    query_leases(&keys, &response, &mut self.leases).await?;
                    recorder.receive(response, &|lease| self.leases.get(&lease).copied().unwrap_or(0), arrived)?;
                    received = Instant::now();
                }
                Some(probe) = probes.next() => {
                    // A silent watch counts as stalled only while the recorder is behind. An idle cluster sends no
                    // events.
                    if !recorder.is_behind() {
                        received = Instant::now();
                    }
                    last_probe = probe?;
                    must_be_steady(&self.clock)?;
                    recorder.probe(last_probe)?;
                    self.recording.state().watch_problem = None;
                }
                _ = ticks.tick() => {
                    must_be_steady(&self.clock)?;
                    if received.elapsed() > STALL {
                        return Err(Interruption::Other(format!("the watch has stalled for {STALL:?}")));
                    }

                    // Writes must not be archived before an earlier change of users or roles is noticed.
                    if recorder.has_due_changes(now())
                        && let Some(probe) = probe_changed_users(&keys, cluster_id, last_probe).await
                    {
                        must_be_steady(&self.clock)?;
                        last_probe = probe;
                        recorder.probe(probe)?;
                    }

                    let (is_disproved, latest) = {
                        let state = self.recording.state();
                        (state.disproved.contains(&recorder.timeline()), state.known.clone())
                    };
                    // `known` is what the operator has reported about the policy's snapshots, so a change may mean a
                    // new snapshot. A replay can start from that snapshot only once a segment covers its revision, so
                    // the current segment ends now.
                    let has_news = latest != known;
                    known = latest;
                    self.spool(|recorder| if has_news { recorder.flush() } else { recorder.tick(now(), interval) })?;
                    self.must_have_room()?;
                    if is_disproved {
                        break;
                    }
                }
            }
        }

        self.recorder = None;
        Err(Interruption::Other(
            "the replayed timeline differs from a snapshot".to_owned(),
        ))
    }
}

/// A time from after a jump must not reach the open segment.
fn must_be_steady(clock: &Clock) -> Result<(), Interruption> {
    if clock.has_jumped() {
        Err(Interruption::ClockJump)
    } else {
        Ok(())
    }
}

/// Queries the TTL of each lease that is new.
async fn query_leases(
    keys: &KeySpace,
    response: &WatchResponse,
    known: &mut HashMap<i64, i64>,
) -> Result<(), Interruption> {
    if known.len() > LEASES_MAX {
        known.clear();
    }
    let used = response
        .events
        .iter()
        .filter_map(|event| Some(event.kv.as_ref()?.lease));
    let new: BTreeSet<i64> = used.filter(|lease| *lease != 0 && !known.contains_key(lease)).collect();
    if !new.is_empty() {
        let queries = futures_util::stream::iter(new)
            .map(|id| async move { keys.lease_ttl(id).await.map(|ttl| (id, ttl.unwrap_or(0))) });
        known.extend(queries.buffer_unordered(LEASE_QUERIES).try_collect::<Vec<_>>().await?);
    }
    Ok(())
}

fn probes(keys: KeySpace, cluster_id: ClusterId) -> impl Stream<Item = Result<Probe, Interruption>> {
    futures_util::stream::try_unfold(
        (keys, 0_u32, Probe::default()),
        move |(keys, number, before)| async move {
            if number > 0 {
                tokio::time::sleep(PROBE_INTERVAL).await;
            }
            let is_due = number % AUTH_PROBES == 0 || keys.head(&ALL_KEYS).await?.1 != before.revision;
            let auth = if is_due { keys.auth_state().await? } else { before.auth };
            let probe = probe(&keys, cluster_id, auth, before.compacted).await?;
            Ok(Some((probe, (keys, number.wrapping_add(1), probe))))
        },
    )
}

/// Completes a probe whose `auth` has been read. `compacted` is that of the previous probe.
async fn probe(keys: &KeySpace, cluster_id: ClusterId, auth: u64, compacted: i64) -> Result<Probe, Interruption> {
    let time = now();
    let (found, revision) = keys.head(&ALL_KEYS).await?;
    if found != cluster_id {
        return Err(Interruption::Other(format!(
            "the endpoint now belongs to cluster {found}"
        )));
    }
    Ok(Probe {
        time,
        revision,
        auth,
        compacted: keys.oldest(&ALL_KEYS, compacted, revision).await?,
    })
}

/// A probe, if users or roles have changed since the `previous` one. Without it, writes would be archived before an
/// earlier change of users is noticed. A cluster that does not respond must not delay them.
async fn probe_changed_users(keys: &KeySpace, cluster_id: ClusterId, previous: Probe) -> Option<Probe> {
    let changed = async {
        let auth = keys.auth_state().await.ok()?;
        if auth == previous.auth {
            return None;
        }
        probe(keys, cluster_id, auth, previous.compacted).await.ok()
    };
    tokio::time::timeout(USERS_TIMEOUT, changed).await.ok()?
}
