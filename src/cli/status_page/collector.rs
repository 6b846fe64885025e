//! Gathers the data of the page.
//!
//! `Listed` is a cluster as it was last read. `Known` is what is kept between reads: database sizes and the results of
//! background tasks. One such task is the forecast, which predicts the operator's remaining steps.
//!
//! Invariants:
//! 1. However many browsers show the page, clusters are read at most once a second,
//!    and plans are forecast only while one is open.
//! 2. Counting keys reads a whole database: it takes at most 1% of the time, and large databases are not counted.
//! 3. With many clusters, reading them takes at most a tenth of the time,
//!    and only those that the page shows are examined.

use super::history::History;
use super::timeline::TimelineData;
use super::view::{self, BackupData, ClusterData, PageData, Sizes, UsageData, Verdict};
use crate::api::EtcdBackup;
use crate::api::schedule::parse_rfc3339;
use crate::cli::backend::{Backend, ClusterEvent, DatabaseSize, KnownCluster};
use crate::cli::describe;
use crate::cli::describe::age;
use crate::cli::describe::conditions::effective_quota;
use crate::cli::describe::tasks;
use crate::etcd_client::load::Load;
use crate::etcd_client::usage::{self, Usage};
use crate::operator::reconciler::preview::ClusterPlan;
use crate::planner::Timestamp;
use crate::system::clock::{self, Instant};
use crate::system::environment::{Environment, SystemEnvironment};
use anyhow::Context;
use bytes::Bytes;
use futures_util::FutureExt;
use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinHandle;

const DATA_MAX_AGE: Duration = Duration::from_secs(1);
/// The page shows this many clusters, the worst first. Its filter finds the others.
const SHOWN_MAX: usize = 50;
/// Plans are forecast for this many of them, because each forecast reads from the API server.
const FORECASTS_MAX: usize = 5;
const PLAN_INTERVAL: Duration = Duration::from_secs(3);
/// A plan that could not be renewed for this long is not shown any more.
const PLAN_MAX_AGE: Duration = Duration::from_secs(20);
const USAGE_MIN_INTERVAL: Duration = Duration::from_secs(10);
const LOAD_MIN_INTERVAL: Duration = Duration::from_secs(5);
const TASKS_MAX: usize = 2;
/// Bytes in use in the largest database whose keys are counted.
const COUNTED_BYTES_MAX: i64 = 256 << 20;

pub struct Collector {
    backend: Arc<dyn Backend>,
    /// Limits the tasks in the background. Waiting counts as their duration,
    /// so with many clusters each is examined less often.
    slots: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By namespace and name.
    clusters: BTreeMap<(Option<String>, String), Known>,
    /// The worst first.
    listed: Vec<Listed>,
    /// Until when `listed` is used.
    expires: Option<Instant>,
}

impl State {
    fn is_expired(&self) -> bool {
        self.expires.is_none_or(|expires| clock::now() >= expires)
    }
}

/// A cluster as it was last read.
struct Listed {
    cluster: KnownCluster,
    events: Vec<ClusterEvent>,
    backups: Vec<BackupData>,
    timelines: Vec<TimelineData>,
    verdict: Verdict,
    /// What the user has to do, beside what a blocked plan asks for.
    tasks: Vec<String>,
    /// Why the operator does not update the status.
    stale: Option<String>,
}

impl Listed {
    fn is_settled(&self) -> bool {
        let plan = self.cluster.status.plan.as_ref();
        plan.is_none_or(|plan| plan.is_at_rest())
    }

    /// Whether `NAMESPACE/NAME` contains the text.
    fn matches(&self, filter: &str) -> bool {
        let namespace = self.cluster.namespace.as_deref().unwrap_or_default();
        format!("{namespace}/{}", self.cluster.name).contains(filter)
    }
}

/// What is remembered of a cluster.
struct Known {
    sizes: History,
    plan: Background<ClusterPlan>,
    usage: Background<Usage>,
    load: Background<Load>,
}

/// A value that is determined in the background.
struct Background<T> {
    latest: Option<Determined<T>>,
    task: Option<JoinHandle<Determined<T>>>,
}

struct Determined<T> {
    value: Result<T, String>,
    at: Timestamp,
    ended: Instant,
    took: Duration,
}

impl<T: Send + 'static> Background<T> {
    fn new() -> Background<T> {
        Background {
            latest: None,
            task: None,
        }
    }

    /// Takes the result of a finished task, and starts the next one when it is due.
    /// `pause` depends on how long the last one took.
    fn refresh<F>(&mut self, pause: impl Fn(Duration) -> Duration, work: F)
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        if let Some(task) = &mut self.task {
            let Some(ended) = task.now_or_never() else { return };
            self.task = None;
            // A panic is a defect, which the runtime has reported.
            if let Ok(determined) = ended {
                self.latest = Some(determined);
            }
        }
        let is_due = |latest: &Determined<T>| clock::since(latest.ended) >= pause(latest.took);
        if self.latest.as_ref().is_none_or(is_due) {
            self.task = Some(tokio::spawn(async move {
                let started = clock::now();
                let value = work.await.map_err(describe::error);
                Determined {
                    value,
                    at: now(),
                    ended: clock::now(),
                    took: clock::since(started),
                }
            }));
        }
    }
}

impl<T> Drop for Background<T> {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

fn now() -> Timestamp {
    SystemEnvironment.timestamp()
}

impl Collector {
    pub fn new(backend: Arc<dyn Backend>) -> Collector {
        Collector {
            backend,
            slots: Arc::new(Semaphore::new(TASKS_MAX)),
            state: Mutex::default(),
        }
    }

    /// Records the sizes of all databases until it is cancelled.
    pub async fn record_sizes(&self) {
        loop {
            match self.backend.database_sizes().await {
                Ok(sizes) => {
                    let mut state = self.state.lock().await;
                    self.remember(&mut state, sizes);
                    if state.is_expired() {
                        state.listed = Vec::new();
                    }
                }
                Err(error) => tracing::debug!("the status page cannot read the clusters: {error:#}"),
            }
            clock::sleep(self.backend.status_interval()).await;
        }
    }

    /// Records the sizes of the databases of these clusters, and forgets all others.
    fn remember(&self, state: &mut State, sizes: Vec<DatabaseSize>) {
        let mut before = std::mem::take(&mut state.clusters);
        for size in sizes {
            let key = (size.namespace, size.cluster);
            let mut known = before.remove(&key).unwrap_or_else(|| Known {
                sizes: History::new(self.backend.status_interval()),
                plan: Background::new(),
                usage: Background::new(),
                load: Background::new(),
            });
            if let Some(file) = size.file_bytes {
                known.sizes.record(now(), file, size.used_bytes);
            }
            state.clusters.insert(key, known);
        }
    }

    /// The data of the page as JSON, with the clusters that match `filter`.
    pub async fn data(&self, filter: &str) -> anyhow::Result<Bytes> {
        let state = &mut *self.state.lock().await;
        if state.is_expired() {
            self.read(state).await?;
        }

        let mut counts = BTreeMap::new();
        for listed in &state.listed {
            *counts.entry(listed.verdict.level).or_default() += 1;
        }

        let mut matching = state.listed.iter().filter(|listed| listed.matches(filter));
        let (mut clusters, mut forecasts) = (Vec::new(), 0);
        for listed in matching.by_ref().take(SHOWN_MAX) {
            let key = (listed.cluster.namespace.clone(), listed.cluster.name.clone());
            // `record_sizes` may have forgotten a deleted cluster since the list was read.
            let Some(known) = state.clusters.get_mut(&key) else {
                continue;
            };
            // Each forecast reads from the API server, so only the first clusters get one. The worst are listed first.
            if !listed.is_settled() && forecasts < FORECASTS_MAX {
                forecasts += 1;
                self.forecast(&listed.cluster, known);
            }
            self.measure(&listed.cluster, known);
            clusters.push(self.cluster(listed, known));
        }

        let data = PageData {
            place: self.backend.name(),
            now: now().0,
            counts,
            clusters,
            omitted: matching.count(),
        };
        Ok(Bytes::from(serde_json::to_vec(&data)?))
    }

    /// Reads all clusters with their backups and events.
    async fn read(&self, state: &mut State) -> anyhow::Result<()> {
        let started = clock::now();
        state.listed = Vec::new();
        let clusters = self.backend.clusters(None).await?;
        self.remember(state, clusters.iter().map(DatabaseSize::of).collect());
        let events = self.backend.events_of_each(&clusters).await?;
        let backups = self.backend.backups_of_each(&clusters).await?;
        let all = clusters.into_iter().zip(backups).zip(events);
        state.listed = all
            .map(|((cluster, backups), events)| self.assess(cluster, &backups, events))
            .collect();
        state.listed.sort_by_cached_key(|listed| {
            (
                listed.verdict.level,
                listed.cluster.namespace.clone(),
                listed.cluster.name.clone(),
            )
        });
        state.expires = Some(clock::now() + DATA_MAX_AGE.max(clock::since(started) * 9));
        Ok(())
    }

    fn assess(&self, cluster: KnownCluster, backups: &[EtcdBackup], events: Vec<ClusterEvent>) -> Listed {
        let stale = self.backend.why_stale(&cluster);
        let refusal = self.backend.manifest_error().map(|text| text.replace("\n ", ""));
        let problems = tasks::of_status(&cluster.status, backups, now());
        let mut tasks = tasks::texts(&problems);
        tasks.extend(refusal.iter().chain(&stale).cloned());
        let of_backups = problems.into_iter().filter(|problem| problem.kind().is_none());
        let others = Vec::from_iter(refusal.into_iter().chain(of_backups.map(|problem| problem.text)));

        let timelines = super::timeline::timelines(backups, &self.backend.command("undelete", &cluster), now());
        let observed = cluster.observed_at().and_then(parse_rfc3339);
        let verdict = match &stale {
            Some(why) => view::outdated(age(observed.unwrap_or_default()), why),
            None => view::judge(&cluster.status, &others),
        };
        Listed {
            cluster,
            events,
            backups: view::backups(backups, now()),
            timelines,
            verdict,
            tasks,
            stale,
        }
    }

    /// Renews the plan of a cluster in the background.
    fn forecast(&self, cluster: &KnownCluster, known: &mut Known) {
        let (slots, backend, cluster) = (Arc::clone(&self.slots), Arc::clone(&self.backend), cluster.clone());
        let work = async move {
            let _slot = slots.acquire().await?;
            backend.plan(&cluster).await
        };
        known.plan.refresh(|took| PLAN_INTERVAL.max(took), work);
    }

    /// Reads the load of a cluster in the background, and counts its keys unless its database is large.
    fn measure(&self, cluster: &KnownCluster, known: &mut Known) {
        if cluster.status.ready_replicas > 0 && cluster.status.db_size_in_use.unwrap_or(0) <= COUNTED_BYTES_MAX {
            let (slots, backend, cluster) = (Arc::clone(&self.slots), Arc::clone(&self.backend), cluster.clone());
            let work = async move {
                let _slot = slots.acquire().await?;
                count_keys(&*backend, &cluster).await
            };
            known.usage.refresh(|took| (took * 100).max(USAGE_MIN_INTERVAL), work);
        }
        if cluster.status.ready_replicas > 0 {
            let (slots, backend, cluster) = (Arc::clone(&self.slots), Arc::clone(&self.backend), cluster.clone());
            let work = async move {
                let _slot = slots.acquire().await?;
                backend.connect(&cluster).await?.load(None, None).await
            };
            known.load.refresh(|took| (took * 20).max(LOAD_MIN_INTERVAL), work);
        }
    }

    /// Assembles what the page shows of one cluster.
    fn cluster<'a>(&self, listed: &'a Listed, known: &Known) -> ClusterData<'a> {
        let (cluster, status) = (&listed.cluster, &listed.cluster.status);
        // The last forecast is kept when it is no longer renewed, so it may describe steps that are done. Without a
        // current and successful forecast, the page shows only the next action from the status.
        let is_current =
            |plan: &&Determined<ClusterPlan>| !listed.is_settled() && clock::since(plan.ended) < PLAN_MAX_AGE;
        let plan = known.plan.latest.as_ref().filter(is_current);
        let plan = plan.and_then(|plan| plan.value.as_ref().ok());

        let pids = self
            .backend
            .processes(cluster)
            .map(|processes| processes.members)
            .unwrap_or_default();
        let members =
            (status.members.iter()).map(|member| view::member(member, pids.get(&member.name).copied(), now()));
        // The load is not measured without a ready member, so the last result would be stale.
        let load = if status.ready_replicas > 0 {
            known.load.latest.as_ref()
        } else {
            None
        };

        ClusterData {
            namespace: cluster.namespace.clone(),
            name: cluster.name.clone(),
            verdict: &listed.verdict,
            next: match listed.stale {
                // The operator is not updating the status, so its next action may be outdated.
                Some(_) => view::Next::unknown(),
                None => view::next(status, plan),
            },
            todo: view::todo(status, self.backend.approval(cluster), &listed.tasks),
            members: members.collect(),
            sizes: Sizes {
                samples: known.sizes.samples().to_vec(),
                quota_bytes: cluster
                    .object
                    .as_ref()
                    .and_then(|object| effective_quota(object, status)?.bytes().ok()),
            },
            usage: usage(
                &known.usage,
                status.db_size_in_use.unwrap_or(0),
                &self.backend.command("top", cluster),
            ),
            load: super::load::clients(load.map(|latest| (&latest.value, latest.at))),
            backups: &listed.backups,
            timelines: &listed.timelines,
            events: view::events(&listed.events),
        }
    }
}

/// Counts all keys by prefix, on a follower if one responds.
async fn count_keys(backend: &dyn Backend, cluster: &KnownCluster) -> anyhow::Result<Usage> {
    let mut members = backend.connect(cluster).await?;
    members
        .endpoints
        .sort_by_key(|endpoint| Some(&endpoint.name) == cluster.status.leader.as_ref());
    let urls = members.endpoints.iter().map(|endpoint| endpoint.url.clone()).collect();
    usage::measure(members.connections(), urls)
        .await?
        .context("no member responds")
}

fn usage(measured: &Background<Usage>, used_bytes: i64, top_command: &str) -> UsageData {
    let problem = |problem: String| UsageData {
        problem: Some(problem),
        ..UsageData::default()
    };
    match &measured.latest {
        Some(Determined {
            value: Ok(usage), at, ..
        }) => view::usage(usage, *at),
        Some(Determined { value: Err(error), .. }) => problem(format!("Not counted: {error}")),
        None if used_bytes > COUNTED_BYTES_MAX => problem(format!(
            "Not counted, because the database is large. To count: {top_command}"
        )),
        None if measured.task.is_some() => problem("Counting the keys".to_owned()),
        None => problem("Not counted yet".to_owned()),
    }
}
