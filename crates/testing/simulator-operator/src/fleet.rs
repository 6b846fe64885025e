//! Scenarios with many clusters under one operator, and what they cost in API requests.
//!
//! Each cluster has a namespace of its own. All invariants of [`crate::checks`] are checked, as in a script.

mod upgrade;

use crate::api::object::{Key, text};
use crate::checks::{Invariant, Violation, placement};
use crate::convergence::{self, CONVERGENCE_TIMEOUT};
use crate::faults::Fault;
use crate::kubernetes::{drain, zones};
use crate::operators::OperatorDeployment;
use crate::run::run_with;
use crate::script::{self, script_error};
use crate::world::{self, State, World};
use quorate::operator::runtime::kubernetes::jobs::surveys::SURVEY;
use quorate::system::clock;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::time::Duration;
pub use upgrade::{Upgrade, upgrade};

/// Longer than in scripts, because every tick visits every pod.
const TICK: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// The result of [`lose_nodes`]. Requests are totals, without leases, watches and their lists.
#[derive(Debug, Clone)]
pub struct NodeLoss {
    pub clusters: usize,
    pub nodes: usize,
    pub lost_nodes: usize,
    /// Clusters that lost one member.
    pub degraded: usize,
    /// Clusters that lost two members, and so their quorum.
    pub without_quorum: usize,
    /// Simulated time until all clusters are up to date again.
    pub repair_time: Duration,
    pub requests_to_create: u64,
    /// While all clusters are healthy and their clients write.
    pub requests_per_minute: u64,
    /// Of all clusters, during `repair_time`.
    pub requests_to_repair: u64,
}

impl std::fmt::Display for NodeLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let each = |requests: u64| requests as f64 / self.clusters as f64;
        writeln!(
            f,
            "{} clusters lost {} of {} nodes: {} lost one member and {} their quorum; all were repaired after {} simulated seconds",
            self.clusters,
            self.lost_nodes,
            self.nodes,
            self.degraded,
            self.without_quorum,
            self.repair_time.as_secs()
        )?;
        write!(
            f,
            "API requests per cluster: {:.1} to create it, {:.1} a minute while clients write, {:.1} during the repair",
            each(self.requests_to_create),
            each(self.requests_per_minute),
            each(self.requests_to_repair)
        )
    }
}

/// Running clusters of three members with local volumes lose a tenth of their nodes, and are repaired.
pub fn lose_nodes(clusters: usize) -> Result<NodeLoss, Vec<Violation>> {
    run(move |world, _| async move {
        let nodes = (clusters / 2).max(10);
        world.update(|state| world::add_nodes(&mut state.store, world::NODES + 1..=nodes));
        let spec = json!({"tls": {"insecure": true}, "storage": {"storageClassName": "local"}});
        create_clusters(&world, "db", clusters, &spec)?;
        let requests_to_create = count_requests(&world, convergence::wait(&world, CONVERGENCE_TIMEOUT)).await?;
        let requests_per_minute = count_requests(&world, sleep(MINUTE)).await?;
        let lost_members = world.update(|state| remove_nodes(state, nodes / 10));
        let start = clock::now();
        let requests_to_repair = count_requests(&world, convergence::wait(&world, CONVERGENCE_TIMEOUT)).await?;
        let having_lost = |members: usize| lost_members.values().filter(|lost| **lost == members).count();
        Ok(NodeLoss {
            clusters,
            nodes,
            lost_nodes: nodes - world.lock().store.list("nodes", None).len(),
            degraded: having_lost(1),
            without_quorum: having_lost(2),
            repair_time: clock::since(start),
            requests_to_create,
            requests_per_minute,
            requests_to_repair,
        })
    })
}

/// Adds a third zone below running clusters. Returns the most that moved a member at once.
pub fn add_zone(clusters: usize) -> Result<usize, Vec<Violation>> {
    run(move |world, _| async move {
        world.update(|state| {
            zones::label(state, 3);
            for node in ["node-3", "node-6"] {
                drain::set_unschedulable(state, node, true);
            }
        });
        create_clusters(&world, "db", clusters, &json!({"tls": {"insecure": true}}))?;
        convergence::wait(&world, CONVERGENCE_TIMEOUT).await?;
        clock::sleep(MINUTE).await;
        world.update(|state| drain::set_unschedulable(state, "node-3", false));
        let (end, mut most) = (clock::now() + CONVERGENCE_TIMEOUT, 0);
        while !placement::is_spread(&world.lock()) {
            if clock::now() > end {
                return Err(Violation::new(Invariant::Converges, "the members are not spread"));
            }
            clock::sleep(TICK).await;
            let state = world.lock();
            let all = state.store.list("etcdclusters", None);
            let data = all
                .iter()
                .filter_map(|(_, cluster)| state.etcd.data_of_owner(text(cluster, "/metadata/uid")));
            most = most.max(data.filter(|data| data.members.len() > 3).count());
        }
        Ok(most)
    })
}

/// The requests for a pending, a paused, a hibernated and an idle cluster in twelve minutes, which include a relist of every kind.
pub fn requests_at_rest() -> Result<u64, Vec<Violation>> {
    run(|world, _| async move {
        world.lock().kubernetes.clients_stopped = true;
        for prefix in ["paused", "hibernated", "idle"] {
            create_clusters(&world, prefix, 1, &json!({}))?;
        }
        convergence::wait(&world, CONVERGENCE_TIMEOUT).await?;
        create_clusters(&world, "pending", 1, &json!({"storage": {"storageClassName": "none"}}))?;
        world.update(|state| {
            let key = |name| Key::new("etcdclusters", name, name);
            state
                .store
                .edit(&key("paused-0"), |cluster| cluster["spec"]["paused"] = json!(true));
            state
                .store
                .edit(&key("hibernated-0"), |cluster| cluster["spec"]["replicas"] = json!(0));
        });
        clock::sleep(MINUTE).await;
        create_policy(
            &world,
            "hibernated-0",
            json!({"schedule": "@yearly", "immediate": true}),
        )?;
        // The pending cluster reports its missed deadline.
        clock::sleep(MINUTE * 11).await;
        count_requests(&world, sleep(MINUTE * 12)).await
    })
}

/// Takes a backup of each cluster on the same schedule, and restarts the operator meanwhile. Returns the most that ran at once.
pub fn share_schedule(clusters: usize) -> Result<usize, Vec<Violation>> {
    run(move |world, operators| async move {
        create_clusters(
            &world,
            "db",
            clusters,
            &json!({"replicas": 1, "tls": {"insecure": true}}),
        )?;
        convergence::wait(&world, CONVERGENCE_TIMEOUT).await?;
        for number in 0..clusters {
            create_policy(&world, &format!("db-{number}"), json!({"schedule": "*/2 * * * *"}))?;
        }
        let (mut most, end) = (0, clock::now() + MINUTE * 3);
        while clock::now() < end {
            clock::sleep(TICK / 4).await;
            let state = world.lock();
            let is_running = |pod: &Value| {
                let labels = &pod["metadata"]["labels"];
                labels["quorate.dev/role"] != "member"
                    && labels[SURVEY].is_null()
                    && !text(pod, "/metadata/name").ends_with("-probe")
                    && text(pod, "/status/phase") == "Pending"
            };
            let running = state
                .store
                .list("pods", None)
                .iter()
                .filter(|(_, pod)| is_running(pod))
                .count();
            if most == 0 && running > 0 {
                operators.restart(None);
            }
            most = most.max(running);
            let backups = state.store.list("etcdbackups", None);
            if backups
                .iter()
                .filter(|(_, backup)| backup["status"]["phase"] == "Completed")
                .count()
                == clusters
            {
                return Ok(most);
            }
        }
        Err(Violation::new(Invariant::Converges, "not every cluster has a backup"))
    })
}

fn run<T, F>(scenario: impl FnOnce(World, Arc<OperatorDeployment>) -> F) -> Result<T, Vec<Violation>>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Violation>> + Send + 'static,
{
    let (sender, result) = mpsc::channel();
    let outcome = run_with(1, Fault::None, TICK, |world, operators| {
        let scenario = scenario(world, operators);
        async move { scenario.await.map(|result| drop(sender.send(result))) }
    });
    let result = result.try_recv().ok().filter(|_| outcome.violations.is_empty());
    result.ok_or(outcome.violations)
}

async fn sleep(time: Duration) -> Result<(), Violation> {
    clock::sleep(time).await;
    Ok(())
}

async fn count_requests(world: &World, phase: impl Future<Output = Result<(), Violation>>) -> Result<u64, Violation> {
    let before = world.lock().requests;
    phase.await?;
    Ok(world.lock().requests - before)
}

/// Creates clusters that are named, like their namespaces, `PREFIX-0`, `PREFIX-1` and so on.
fn create_clusters(world: &World, prefix: &str, count: usize, spec: &Value) -> Result<(), Violation> {
    let created = world.update(|state| {
        (0..count)
            .map(|number| format!("{prefix}-{number}"))
            .try_for_each(|name| {
                script::create(state, "namespaces", "", json!({"metadata": {"name": name}}))?;
                script::create(
                    state,
                    "etcdclusters",
                    &name,
                    json!({"metadata": {"name": name}, "spec": spec}),
                )
            })
    });
    created.map_err(script_error)
}

fn create_policy(world: &World, cluster: &str, mut spec: Value) -> Result<(), Violation> {
    spec["clusterRef"] = json!({"name": cluster});
    spec["destination"] = json!({"s3": {"bucket": "bucket"}});
    let policy = json!({"metadata": {"name": cluster}, "spec": spec});
    let created = world.update(|state| script::create(state, "etcdbackups", cluster, policy));
    created.map_err(script_error)
}

/// Removes random nodes, and returns the number of lost members by namespace. A node with the last member of a cluster is spared,
/// because only a backup could recover that cluster.
fn remove_nodes(state: &mut State, count: usize) -> BTreeMap<String, usize> {
    let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (key, pod) in state.store.list("pods", None) {
        members
            .entry(key.namespace)
            .or_default()
            .push(text(&pod, "/spec/nodeName").to_owned());
    }
    let mut candidates = state.store.list("nodes", None);
    let mut lost = BTreeSet::new();
    while lost.len() < count && !candidates.is_empty() {
        let node = candidates.swap_remove(state.random.index(candidates.len())).0.name;
        let survives = |nodes: &Vec<String>| nodes.iter().any(|other| *other != node && !lost.contains(other));
        if members.values().all(survives) {
            script::remove_node(state, &node);
            lost.insert(node);
        }
    }
    let count_lost = |nodes: Vec<String>| nodes.iter().filter(|node| lost.contains(*node)).count();
    members
        .into_iter()
        .map(|(namespace, nodes)| (namespace, count_lost(nodes)))
        .collect()
}
