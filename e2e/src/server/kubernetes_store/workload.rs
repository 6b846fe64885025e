//! Objects that are created, changed, deleted, listed and watched through both API servers.

use super::requests::{ApiServers, RequestOutcome, Requests, has_code};
use super::secrets::PLAIN_TEXT;
use super::watch::{ChangeType, WatchLog, follow, revision};
use crate::harness::lock;
use anyhow::{Context, bail};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::{NamespaceResourceScope, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, JoinSet};

/// Concurrent writers of one kind of object.
const WRITERS: usize = 16;
const PAGE_SIZE: u32 = 500;
/// The object whose creation ends the watches.
const LAST: &str = "zz-last";
/// A hang, not slowness, is what this detects.
const WATCH_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy)]
pub struct Amount {
    pub config_maps: usize,
    pub leases: usize,
}

#[derive(Debug, Clone)]
pub struct AckedChange {
    pub change: ChangeType,
    pub name: String,
    /// `None` for deletions, and if the response was lost.
    pub revision: Option<u64>,
}

/// A complete list: its revision, and the revision of each object.
pub type List = (u64, BTreeMap<String, u64>);

/// Everything observed about one kind of object.
#[derive(Debug)]
pub struct ResourceLog {
    pub name: &'static str,
    /// One through each API server.
    pub watches: [WatchLog; 2],
    pub acked: Vec<AckedChange>,
    pub lists: Vec<List>,
    /// Lists whose continuation was compacted.
    pub expired_lists: usize,
}

pub struct WorkloadLog {
    pub config_maps: ResourceLog,
    pub leases: ResourceLog,
    requests: Arc<Requests>,
    duration: Duration,
}

impl WorkloadLog {
    /// Fails if a request failed twice.
    pub fn check_requests(&self) -> anyhow::Result<String> {
        let retry_errors = lock(&self.requests.retry_errors);
        // Number and first occurrence of each error.
        let mut kinds: BTreeMap<&str, (usize, &str)> = BTreeMap::new();
        for error in retry_errors.iter() {
            let message = error.split_once(": ").map_or(error.as_str(), |(_, message)| message);
            kinds.entry(message).or_insert((0, error)).0 += 1;
        }
        for (count, first) in kinds.values().take(8) {
            println!("        retried {count} times; the first: {first}");
        }
        let failed = lock(&self.requests.failed);
        if !failed.is_empty() {
            let first: Vec<&str> = failed.iter().take(5).map(String::as_str).collect();
            bail!("{} failed twice: {}", failed.len(), first.join("; "));
        }
        Ok(format!(
            "{} requests, {} retried, slowest {:.1} s",
            self.requests.sent.load(Ordering::Relaxed),
            self.requests.retried.load(Ordering::Relaxed),
            self.requests.slowest().as_secs_f64()
        ))
    }

    pub fn throughput(&self) -> String {
        let sent = self.requests.sent.load(Ordering::Relaxed);
        let seconds = self.duration.as_secs_f64();
        format!("{sent} in {seconds:.0} s, {:.0} per second", sent as f64 / seconds)
    }
}

trait TestObject:
    Resource<Scope = NamespaceResourceScope> + Clone + DeserializeOwned + Serialize + Debug + Send + Sync + 'static
{
    fn api(apis: &ApiServers, n: usize) -> Api<Self>;
    fn with_name(name: &str) -> Self;
}

impl TestObject for ConfigMap {
    fn api(apis: &ApiServers, n: usize) -> Api<Self> {
        apis.config_maps(n)
    }

    fn with_name(name: &str) -> Self {
        let mut object = ConfigMap::default();
        object.metadata.name = Some(name.to_owned());
        object.data = Some(BTreeMap::from([("text".to_owned(), PLAIN_TEXT.repeat(8))]));
        object
    }
}

impl TestObject for Lease {
    fn api(apis: &ApiServers, n: usize) -> Api<Self> {
        apis.leases(n)
    }

    fn with_name(name: &str) -> Self {
        let mut object = Lease::default();
        object.metadata.name = Some(name.to_owned());
        object
    }
}

/// State shared by all tasks, and by the faults that run at the same time.
#[derive(Clone)]
pub struct Progress {
    apis: ApiServers,
    pub requests: Arc<Requests>,
    /// Number of objects created so far.
    pub created: Arc<AtomicUsize>,
    /// All faults are over.
    faults_done: Arc<AtomicBool>,
    /// All writers are done.
    writers_done: Arc<AtomicBool>,
}

/// The tasks of one kind of object.
struct ResourceTasks {
    watches: [JoinHandle<anyhow::Result<WatchLog>>; 2],
    listers: [JoinHandle<(Vec<List>, usize)>; 2],
    writer: JoinHandle<Vec<AckedChange>>,
}

/// The continuation of a list was compacted.
struct ListExpired;

/// Lists all objects in pages; `None` if a request failed.
async fn list<K: TestObject>(progress: &Progress, n: usize) -> Result<Option<List>, ListExpired> {
    let api = K::api(&progress.apis, n);
    let mut params = ListParams::default().limit(PAGE_SIZE);
    let mut objects = BTreeMap::new();
    let mut list_revision = None;
    loop {
        let request = || async {
            match api.list(&params).await {
                Err(error) if has_code(&error, 410) => Ok(None),
                result => result.map(Some),
            }
        };
        let page = match progress.requests.send("list", |_| false, request).await {
            RequestOutcome::Succeeded(Some(page)) => page,
            RequestOutcome::Succeeded(None) => return Err(ListExpired),
            RequestOutcome::AlreadyDone | RequestOutcome::Failed => return Ok(None),
        };
        let Ok(page_revision) = revision(page.metadata.resource_version.as_deref()) else {
            return Ok(None);
        };
        let expected = *list_revision.get_or_insert(page_revision);
        if expected != page_revision {
            let error = format!("the revision of a list changed from {expected} to {page_revision}");
            lock(&progress.requests.failed).push(error);
            return Ok(None);
        }
        for object in &page.items {
            let metadata = object.meta();
            let name = metadata.name.clone().unwrap_or_default();
            let revision = revision(metadata.resource_version.as_deref()).unwrap_or(0);
            if objects.insert(name.clone(), revision).is_some() {
                lock(&progress.requests.failed).push(format!("{name} occurs twice in a list"));
            }
        }
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => params = ListParams::default().limit(PAGE_SIZE).continue_token(&token),
            None => return Ok(Some((page_revision, objects))),
        }
    }
}

/// Lists until the writers are done. Returns the lists, and how many expired.
async fn run_lister<K: TestObject>(progress: Progress, n: usize) -> (Vec<List>, usize) {
    let (mut lists, mut expired) = (Vec::new(), 0);
    loop {
        let last = progress.writers_done.load(Ordering::Relaxed);
        match list::<K>(&progress, n).await {
            Ok(list) => lists.extend(list),
            Err(ListExpired) => expired += 1,
        }
        if last {
            return (lists, expired);
        }
        tokio::time::sleep(Duration::from_millis(700)).await;
    }
}

/// Creates `count` objects, then changes them until the faults are over.
async fn run_writers<K: TestObject>(progress: Progress, count: usize) -> Vec<AckedChange> {
    let next = Arc::new(AtomicUsize::new(0));
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let (progress, next) = (progress.clone(), Arc::clone(&next));
        writers.spawn(async move {
            let mut acked = Vec::new();
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                if n < count {
                    write_object::<K>(&progress, n, &mut acked).await;
                } else if progress.faults_done.load(Ordering::Relaxed) || count == 0 {
                    return acked;
                } else {
                    change::<K>(&progress, n, &object_name(n % count), &mut acked).await;
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
        });
    }
    writers.join_all().await.into_iter().flatten().collect()
}

fn object_name(n: usize) -> String {
    format!("o-{n:05}")
}

/// Creates an object. One in five is changed, one in ten deleted, and one in twenty created again.
async fn write_object<K: TestObject>(progress: &Progress, n: usize, acked: &mut Vec<AckedChange>) {
    let name = object_name(n);
    create::<K>(progress, n, &name, acked).await;
    progress.created.fetch_add(1, Ordering::Relaxed);
    if n.is_multiple_of(5) {
        change::<K>(progress, n + 1, &name, acked).await;
    }
    if n % 10 == 3 {
        delete::<K>(progress, n + 1, &name, acked).await;
        if n % 20 == 3 {
            create::<K>(progress, n, &name, acked).await;
        }
    }
}

async fn create<K: TestObject>(progress: &Progress, n: usize, name: &str, acked: &mut Vec<AckedChange>) {
    let (api, object) = (K::api(&progress.apis, n), K::with_name(name));
    let exists = |error: &kube::Error| has_code(error, 409);
    let request = || async { api.create(&PostParams::default(), &object).await };
    let revision = match progress.requests.send("create", exists, request).await {
        RequestOutcome::Succeeded(object) => revision(object.meta().resource_version.as_deref()).ok(),
        RequestOutcome::AlreadyDone => None,
        RequestOutcome::Failed => return,
    };
    acked.push(AckedChange {
        change: ChangeType::Added,
        name: name.to_owned(),
        revision,
    });
}

async fn change<K: TestObject>(progress: &Progress, n: usize, name: &str, acked: &mut Vec<AckedChange>) {
    let api = K::api(&progress.apis, n);
    let patch = serde_json::json!({"metadata": {"annotations": {"e2e": n.to_string()}}});
    // Deleted objects cannot be changed.
    let request = || async {
        match api.patch(name, &PatchParams::default(), &Patch::Merge(&patch)).await {
            Err(error) if has_code(&error, 404) => Ok(None),
            result => result.map(Some),
        }
    };
    if let RequestOutcome::Succeeded(Some(object)) = progress.requests.send("patch", |_| false, request).await {
        acked.push(AckedChange {
            change: ChangeType::Modified,
            name: name.to_owned(),
            revision: revision(object.meta().resource_version.as_deref()).ok(),
        });
    }
}

async fn delete<K: TestObject>(progress: &Progress, n: usize, name: &str, acked: &mut Vec<AckedChange>) {
    let api = K::api(&progress.apis, n);
    let request = || async { api.delete(name, &DeleteParams::default()).await.map(drop) };
    let is_gone = |error: &kube::Error| has_code(error, 404);
    if !matches!(
        progress.requests.send("delete", is_gone, request).await,
        RequestOutcome::Failed
    ) {
        acked.push(AckedChange {
            change: ChangeType::Deleted,
            name: name.to_owned(),
            revision: None,
        });
    }
}

async fn start<K: TestObject>(progress: &Progress, count: usize) -> anyhow::Result<ResourceTasks> {
    let list = K::api(&progress.apis, 0).list(&ListParams::default()).await?;
    let from = revision(list.metadata.resource_version.as_deref())?;
    let watch = |n| tokio::spawn(follow(K::api(&progress.apis, n), from, LAST));
    let lister = |n| tokio::spawn(run_lister::<K>(progress.clone(), n));
    Ok(ResourceTasks {
        watches: [watch(0), watch(1)],
        listers: [lister(0), lister(1)],
        writer: tokio::spawn(run_writers::<K>(progress.clone(), count)),
    })
}

/// Collects the results of all tasks, whose writers are done.
async fn finish<K: TestObject>(
    progress: &Progress,
    name: &'static str,
    tasks: ResourceTasks,
) -> anyhow::Result<ResourceLog> {
    let mut acked = tasks.writer.await?;
    create::<K>(progress, 0, LAST, &mut acked).await;
    let [first, second] = tasks.watches;
    let watches = tokio::time::timeout(WATCH_TIMEOUT, async { anyhow::Ok([first.await??, second.await??]) })
        .await
        .with_context(|| format!("the watches of {name} did not receive the last event within {WATCH_TIMEOUT:?}"))?
        .with_context(|| format!("a watch of {name}"))?;
    let (mut lists, mut expired_lists) = (Vec::new(), 0);
    for lister in tasks.listers {
        let (more, expired) = lister.await?;
        lists.extend(more);
        expired_lists += expired;
    }
    Ok(ResourceLog {
        name,
        watches,
        acked,
        lists,
        expired_lists,
    })
}

/// Runs the workload while `faults` happen. Returns its log and the result of the faults.
pub async fn run<T>(
    apis: &ApiServers,
    amount: Amount,
    faults: impl AsyncFnOnce(&Progress) -> anyhow::Result<T>,
) -> anyhow::Result<(WorkloadLog, T)> {
    let start_time = Instant::now();
    let progress = Progress {
        apis: apis.clone(),
        requests: Arc::default(),
        created: Arc::default(),
        faults_done: Arc::default(),
        writers_done: Arc::default(),
    };
    let config_maps = start::<ConfigMap>(&progress, amount.config_maps).await?;
    let leases = start::<Lease>(&progress, amount.leases).await?;
    let faults = faults(&progress).await;
    progress.faults_done.store(true, Ordering::Relaxed);
    while !config_maps.writer.is_finished() || !leases.writer.is_finished() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    progress.writers_done.store(true, Ordering::Relaxed);
    let duration = start_time.elapsed();
    let faults = faults?;
    let log = WorkloadLog {
        config_maps: finish::<ConfigMap>(&progress, "ConfigMaps", config_maps).await?,
        leases: finish::<Lease>(&progress, "Leases", leases).await?,
        requests: progress.requests,
        duration,
    };
    Ok((log, faults))
}
