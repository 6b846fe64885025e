//! Gathers the data of the page.
//!
//! Invariants:
//! 1. However many browsers show the page, clusters are read at most once a second, and plans are forecast only while one is open.
//! 2. Counting keys reads a whole database: it takes at most 1% of the time, and large databases are not counted.

use super::history::History;
use super::view::{self, ClusterData, PageData, Sizes, UsageData};
use crate::api::schedule::parse_rfc3339;
use crate::clock::{self, Instant};
use crate::describe::age;
use crate::environment::{Environment, SystemEnvironment};
use crate::etcd_client::load::Load;
use crate::etcd_client::usage::{self, Usage};
use crate::planner::Timestamp;
use crate::platform::{KnownCluster, Platform, Related};
use crate::reconciler::preview::ClusterPlan;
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
const PLAN_INTERVAL: Duration = Duration::from_secs(3);
/// A plan that could not be renewed for this long is not shown any more.
const PLAN_MAX_AGE: Duration = Duration::from_secs(20);
const USAGE_MIN_INTERVAL: Duration = Duration::from_secs(10);
const LOAD_MIN_INTERVAL: Duration = Duration::from_secs(5);
const TASKS_MAX: usize = 2;
/// Bytes in use in the largest database whose keys are counted.
const COUNTED_BYTES_MAX: i64 = 256 << 20;

pub struct Collector {
    platform: Arc<dyn Platform>,
    /// Limits the tasks in the background. Waiting counts as their duration, so with many clusters each is examined less often.
    slots: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By namespace and name.
    clusters: BTreeMap<(Option<String>, String), Known>,
    data: Option<(Instant, Bytes)>,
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

    /// Takes the result of a finished task, and starts the next one when it is due. `pause` depends on how long the last one took.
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
                let value = work.await.map_err(|error| format!("{error:#}"));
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
    pub fn new(platform: Arc<dyn Platform>) -> Collector {
        Collector {
            platform,
            slots: Arc::new(Semaphore::new(TASKS_MAX)),
            state: Mutex::default(),
        }
    }

    /// Records the sizes of all databases until it is cancelled.
    pub async fn record_sizes(&self) {
        loop {
            match self.platform.clusters(None).await {
                Ok(listed) => {
                    let mut state = self.state.lock().await;
                    self.remember(&mut state, &listed);
                }
                Err(error) => tracing::debug!("the status page cannot read the clusters: {error:#}"),
            }
            clock::sleep(self.platform.status_interval()).await;
        }
    }

    /// Records the sizes of the databases of `listed`, and forgets all other clusters.
    fn remember(&self, state: &mut State, listed: &[KnownCluster]) {
        let mut before = std::mem::take(&mut state.clusters);
        for cluster in listed {
            let key = (cluster.namespace.clone(), cluster.name.clone());
            let mut known = before.remove(&key).unwrap_or_else(|| Known {
                sizes: History::new(self.platform.status_interval()),
                plan: Background::new(),
                usage: Background::new(),
                load: Background::new(),
            });
            let status = &cluster.status;
            if let Some(file) = status.db_size {
                known.sizes.record(now(), file, status.db_size_in_use.unwrap_or(0));
            }
            state.clusters.insert(key, known);
        }
    }

    /// The data of the page as JSON.
    pub async fn data(&self) -> anyhow::Result<Bytes> {
        let mut state = self.state.lock().await;
        if let Some((at, data)) = &state.data
            && clock::since(*at) < DATA_MAX_AGE
        {
            return Ok(data.clone());
        }
        let listed = self.platform.clusters(None).await?;
        self.remember(&mut state, &listed);
        let related = self.platform.related(&listed).await?;
        let mut clusters = Vec::new();
        for (cluster, related) in listed.into_iter().zip(related) {
            let key = (cluster.namespace.clone(), cluster.name.clone());
            if let Some(known) = state.clusters.get_mut(&key) {
                clusters.push(self.cluster(cluster, known, &related));
            }
        }
        clusters
            .sort_by(|a, b| (a.verdict.level, &a.namespace, &a.name).cmp(&(b.verdict.level, &b.namespace, &b.name)));
        let data = PageData {
            place: self.platform.name(),
            now: now().0,
            clusters,
        };
        let data = Bytes::from(serde_json::to_vec(&data)?);
        state.data = Some((clock::now(), data.clone()));
        Ok(data)
    }

    fn cluster(&self, cluster: KnownCluster, known: &mut Known, related: &Related) -> ClusterData {
        let status = &cluster.status;
        let is_settled = status.plan.as_ref().is_none_or(|plan| plan.next_action == "Settled");
        if !is_settled {
            let (slots, platform, cluster) = (Arc::clone(&self.slots), Arc::clone(&self.platform), cluster.clone());
            let work = async move {
                let _slot = slots.acquire().await?;
                platform.plan(&cluster).await
            };
            known.plan.refresh(|took| PLAN_INTERVAL.max(took), work);
        }
        let used = status.db_size_in_use.unwrap_or(0);
        if status.ready_replicas > 0 && used <= COUNTED_BYTES_MAX {
            let (slots, platform, cluster) = (Arc::clone(&self.slots), Arc::clone(&self.platform), cluster.clone());
            let work = async move {
                let _slot = slots.acquire().await?;
                count_keys(&*platform, &cluster).await
            };
            known.usage.refresh(|took| (took * 100).max(USAGE_MIN_INTERVAL), work);
        }
        if status.ready_replicas > 0 {
            let (slots, platform, cluster) = (Arc::clone(&self.slots), Arc::clone(&self.platform), cluster.clone());
            let work = async move {
                let _slot = slots.acquire().await?;
                platform.connect(&cluster).await?.load(None, None).await
            };
            known.load.refresh(|took| (took * 20).max(LOAD_MIN_INTERVAL), work);
        }
        let is_current = |plan: &&Determined<ClusterPlan>| !is_settled && clock::since(plan.ended) < PLAN_MAX_AGE;
        let plan = known.plan.latest.as_ref().filter(is_current);
        let plan = plan.and_then(|plan| plan.value.as_ref().ok());
        let object = cluster.object.as_ref();
        let pids = self
            .platform
            .processes(&cluster)
            .map(|processes| processes.members)
            .unwrap_or_default();
        let stale = self.platform.why_stale(&cluster);
        let members = status
            .members
            .iter()
            .map(|member| view::member(member, pids.get(&member.name).copied(), now()));
        let mut others: Vec<String> = self
            .platform
            .manifest_error()
            .iter()
            .map(|text| text.replace("\n ", ""))
            .collect();
        others.extend(view::failed_backup(&related.backups));
        let timelines =
            super::timeline::timelines(&related.backups, &self.platform.command("undelete", &cluster), now());
        let problems = timelines.iter().filter_map(|timeline| timeline.problem.as_ref());
        others.extend(problems.map(|problem| format!("continuous backup: {problem}")));
        others.extend(stale.clone());
        let observed = cluster.observed_at().and_then(parse_rfc3339);
        let verdict = match &stale {
            Some(why) => view::outdated(age(observed.unwrap_or_default()), why),
            None => view::judge(status, &others),
        };
        ClusterData {
            namespace: cluster.namespace.clone(),
            name: cluster.name.clone(),
            verdict,
            next: match stale {
                Some(_) => view::Next::unknown(),
                None => view::next(status, plan),
            },
            todo: view::todo(status, self.platform.approval(&cluster), &others),
            members: members.collect(),
            sizes: Sizes {
                samples: known.sizes.samples().to_vec(),
                quota_bytes: object.and_then(|object| object.spec.quota().bytes().ok()),
            },
            usage: usage(&known.usage, used, &self.platform.command("top", &cluster)),
            load: super::load::clients(
                known
                    .load
                    .latest
                    .as_ref()
                    .filter(|_| status.ready_replicas > 0)
                    .map(|latest| (&latest.value, latest.at)),
            ),
            backups: view::backups(&related.backups, now()),
            timelines,
            events: view::events(&related.events),
        }
    }
}

/// Counts all keys by prefix, on a follower if one responds.
async fn count_keys(platform: &dyn Platform, cluster: &KnownCluster) -> anyhow::Result<Usage> {
    let mut members = platform.connect(cluster).await?;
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
