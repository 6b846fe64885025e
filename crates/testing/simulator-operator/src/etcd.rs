//! A model of etcd clusters: volumes with a log, processes, elections, membership and alarms.
//!
//! An entry is acknowledged once the volumes of a quorum hold it. Two members are connected when neither's node is
//! partitioned and they accept each other's certificates ([`crate::tls`]).
//!
//! Invariants:
//! 1. A write is acknowledged only once a quorum's volumes hold it.
//! 2. The loss of an acknowledged write is reported as a violation.

pub mod auth;
pub mod data;
pub mod external;
mod index;
mod replication;
pub mod startup;
mod versions;

use crate::checks::{Invariant, Violation};
use crate::kubernetes::backup_jobs::StoredBackup;
use crate::tls::CertificateSet;
use data::{DataDir, EntryKind, Member};
use quorate::system::clock::Instant;
use std::collections::{BTreeMap, BTreeSet};

/// The only port that applications know.
pub const CLIENT_PORT: u16 = 2379;

#[derive(Debug, Clone, Default)]
pub struct Volume {
    pub data: Option<DataDir>,
    /// Its data while the disk is missing.
    pub unmounted: Option<DataDir>,
    /// The recovery that produced the data.
    pub recovery: String,
    /// What the job that has restored or recovered the data has reported.
    pub result: serde_json::Value,
    /// Uid of the EtcdCluster that it was created for.
    pub owner: String,
    /// A process has written to it.
    pub used: bool,
    /// Where its data was restored from, in the words of a recovery plan.
    pub restored: Option<String>,
    /// No server starts on its data.
    pub damaged: bool,
    /// The limits of clients, which are not replicated.
    pub limits: proto::quoratepb::Limits,
}

/// A running member.
#[derive(Debug, Clone)]
pub struct Process {
    pub name: String,
    /// Uid of the volume's claim.
    pub volume: String,
    pub node: String,
    pub address: String,
    pub client_port: u16,
    pub peer_url: String,
    pub tls: Option<CertificateSet>,
    pub started: Instant,
    pub version: String,
    /// Whether it uses JWTs instead of simple tokens.
    pub signs_tokens: bool,
}

#[derive(Debug, Clone, Copy)]
pub struct Leader {
    pub member_id: u64,
    pub term: u64,
}

#[derive(Debug, Default)]
pub struct Etcd {
    /// By the uid of their claim.
    pub volumes: BTreeMap<String, Volume>,
    /// By the uid of their pod.
    pub processes: BTreeMap<String, Process>,
    /// External members, while they are stopped.
    stopped_external: BTreeMap<String, Process>,
    pub partitioned_nodes: BTreeSet<String>,
    /// External members and those with a pod cannot reach each other.
    pub external_isolated: bool,
    /// By cluster id.
    pub leaders: BTreeMap<u64, Leader>,
    /// Since when a cluster has no leader.
    leaderless: BTreeMap<u64, Instant>,
    /// Acknowledged writes by the uid of their EtcdCluster.
    acknowledged: BTreeMap<String, Vec<u64>>,
    /// Ids of new clusters by the uid of their EtcdCluster.
    bootstrapped: BTreeMap<String, BTreeSet<u64>>,
    /// Uids of EtcdClusters whose recovery may lose writes.
    pub data_loss_accepted: BTreeSet<String>,
    /// Since when nodes with local volumes are out of service or deleted.
    pub fenced_since: Option<Instant>,
    /// Snapshots by their key in the store.
    pub backups: BTreeMap<String, StoredBackup>,
    /// The keys of the objects in that store that record restores.
    pub markers: BTreeSet<String>,
    /// What recorders have stored, by cluster id.
    pub archives: BTreeMap<u64, crate::kubernetes::recorder::Archive>,
    pub store_down: bool,
    /// The last plan that a user approved, by the uid of its EtcdCluster.
    pub approved: BTreeMap<String, String>,
    /// Addresses of processes that neither respond nor exit.
    pub hung: BTreeSet<String>,
    pub tokens: BTreeMap<String, auth::SimpleToken>,
    writes: u64,
    index: index::Index,
    /// By cluster id.
    versions: BTreeMap<u64, versions::ClusterVersion>,
    pub violations: Vec<Violation>,
}

impl Etcd {
    pub fn report(&mut self, invariant: Invariant, message: String) {
        self.violations.push(Violation { invariant, message });
    }

    pub fn data(&self, process: &Process) -> Option<&DataDir> {
        self.volumes.get(&process.volume)?.data.as_ref()
    }

    /// The data of a pod's process.
    pub fn pod_data(&self, pod: &str) -> Option<&DataDir> {
        self.data(self.processes.get(pod)?)
    }

    pub fn volume_data_mut(&mut self, volume: &str) -> Option<&mut DataDir> {
        self.volumes.get_mut(volume)?.data.as_mut()
    }

    /// The data of all volumes of a cluster.
    pub fn cluster_data_mut(&mut self, cluster: u64) -> impl Iterator<Item = &mut DataDir> {
        let data = self.volumes.values_mut().filter_map(|volume| volume.data.as_mut());
        data.filter(move |data| data.cluster_id == cluster)
    }

    /// Whether nothing gets a response from this process.
    pub fn is_silent(&self, process: &Process) -> bool {
        self.partitioned_nodes.contains(&process.node) || self.hung.contains(&process.address)
    }

    fn connected(&self, a: &Process, b: &Process) -> bool {
        !self.is_silent(a)
            && !self.is_silent(b)
            && !self.is_separated(a, b)
            && match (&a.tls, &b.tls) {
                (Some(a), Some(b)) => a.accepts_peer(b) && b.accepts_peer(a),
                (None, None) => true,
                _ => false,
            }
    }

    /// Pods and member ids of a cluster's processes.
    fn running(&self, cluster: u64) -> Vec<(&str, u64)> {
        let running = self.processes_of(cluster).filter(|(_, _, data)| !data.removed);
        running.map(|(pod, _, data)| (pod.as_str(), data.member_id)).collect()
    }

    /// Pods and member ids of the cluster's processes that this one is connected to, itself included.
    fn reachable(&self, pod: &str, cluster: u64) -> Vec<(&str, u64)> {
        let Some(process) = self.processes.get(pod) else {
            return Vec::new();
        };
        let mut reachable = self.running(cluster);
        reachable.retain(|(other, _)| {
            let other_process = self.processes.get(*other);
            *other == pod || other_process.is_some_and(|other| self.connected(process, other))
        });
        reachable
    }

    fn reachable_volumes(&self, pod: &str, cluster: u64) -> Vec<(String, u64)> {
        let reachable = self.reachable(pod, cluster).into_iter();
        reachable
            .filter_map(|(pod, id)| Some((self.processes.get(pod)?.volume.clone(), id)))
            .collect()
    }

    /// The leader's pod, if the leader is connected to a quorum right now.
    pub fn leader(&self, cluster: u64) -> Option<&str> {
        let leader = self.leaders.get(&cluster)?;
        // Called many times in each tick, so it does not allocate.
        let running = self.processes_of(cluster).filter(|(_, _, data)| !data.removed);
        let (pod, process, data) = running
            .clone()
            .find(|(_, _, data)| data.member_id == leader.member_id)?;
        let is_reachable = |member: &Member| {
            let mut candidates = running.clone().filter(|(_, _, other)| other.member_id == member.id);
            candidates.any(|(other_pod, other, _)| other_pod == pod || self.connected(process, other))
        };
        let voters = || data.members.iter().filter(|member| !member.learner);
        let quorum = voters().count() / 2 + 1;
        let leads = voters().any(|member| member.id == data.member_id)
            && voters().filter(|member| is_reachable(member)).count() >= quorum;
        leads.then_some(pod)
    }

    pub fn has_leader(&self, cluster: u64) -> bool {
        self.leader(cluster).is_some()
    }

    /// Whether a member that is connected to the leader listens on the port for applications.
    pub fn is_open(&self, cluster: u64) -> bool {
        let healthy = self.healthy_members(cluster);
        self.processes_of(cluster)
            .any(|(_, process, data)| process.client_port == CLIENT_PORT && healthy.contains(&data.member_id))
    }

    /// A client writes once to every cluster that can serve it.
    pub fn write_to_all_clusters(&mut self) {
        let clusters: Vec<u64> = self.leaders.keys().copied().collect();
        for cluster in clusters {
            let Some(leader) = self.leader(cluster) else { continue };
            let Some(process) = self.processes.get(leader) else {
                continue;
            };
            let Some(volume) = self.volumes.get(&process.volume) else {
                continue;
            };
            let has_alarm = volume.data.as_ref().is_some_and(|data| !data.alarms.is_empty());
            let owner = volume.owner.clone();
            self.writes += 1;
            let id = self.writes;
            if !has_alarm && self.is_open(cluster) && self.append(cluster, EntryKind::Write(id)) {
                self.acknowledged.entry(owner).or_default().push(id);
            }
        }
    }

    /// The number of acknowledged writes that the data of an EtcdCluster lacks.
    pub fn lost_writes(&self, owner: &str) -> usize {
        let kept: BTreeSet<u64> = self
            .data_of_owner(owner)
            .into_iter()
            .flat_map(DataDir::writes)
            .collect();
        self.acknowledged
            .get(owner)
            .into_iter()
            .flatten()
            .filter(|write| !kept.contains(write))
            .count()
    }

    /// The number of writes that any cluster has acknowledged, and that the data of this EtcdCluster lacks.
    pub fn lost_writes_of_all(&self, owner: &str) -> usize {
        let kept: BTreeSet<u64> = self
            .data_of_owner(owner)
            .into_iter()
            .flat_map(DataDir::writes)
            .collect();
        let acknowledged = self.acknowledged.values().flatten();
        acknowledged.filter(|write| !kept.contains(write)).count()
    }

    /// The number of acknowledged writes that no backup and no archive has.
    pub fn unsaved_writes(&self) -> usize {
        let saved: BTreeSet<u64> = self.stored_data().flat_map(DataDir::writes).collect();
        let acknowledged = self.acknowledged.values().flatten();
        acknowledged.filter(|write| !saved.contains(write)).count()
    }

    fn stored_data(&self) -> impl Iterator<Item = &DataDir> {
        let archives = self.archives.values().map(|archive| &archive.data);
        self.backups.values().map(|backup| &backup.data).chain(archives)
    }

    /// The acknowledged writes that a volume has, and no other volume of its EtcdCluster, no backup and no archive.
    pub fn last_copies(&self, id: &str) -> usize {
        let Some(volume) = self.volumes.get(id) else { return 0 };
        let mut writes: BTreeSet<u64> = volume.data.iter().flat_map(DataDir::writes).collect();
        let others = self.volumes.iter().filter(|(other, _)| *other != id);
        let copies = others
            .filter_map(|(_, other)| other.data.as_ref().filter(|_| other.owner == volume.owner))
            .chain(self.stored_data());
        for write in copies.flat_map(DataDir::writes) {
            writes.remove(&write);
        }
        let acknowledged = self.acknowledged.get(&volume.owner).into_iter().flatten();
        acknowledged.filter(|write| writes.contains(write)).count()
    }

    /// Changes the membership; errors are etcd's.
    pub fn change_members(
        &mut self,
        cluster: u64,
        change: impl FnOnce(&mut Vec<Member>) -> Result<(), &'static str>,
    ) -> Result<(), &'static str> {
        let leader = self.leader(cluster).ok_or("etcdserver: no leader")?;
        let data = self.pod_data(leader);
        let mut members = data.map(|data| data.members.clone()).unwrap_or_default();
        change(&mut members)?;
        if self.append(cluster, EntryKind::Config(members)) {
            Ok(())
        } else {
            Err("etcdserver: request timed out")
        }
    }

    /// Members of a cluster that are connected to its leader.
    pub fn healthy_members(&self, cluster: u64) -> BTreeSet<u64> {
        let Some(leader) = self.leader(cluster) else {
            return BTreeSet::new();
        };
        self.reachable(leader, cluster).into_iter().map(|(_, id)| id).collect()
    }

    /// The most recent data of a cluster on any volume, whether its member runs or not.
    pub fn latest_data(&self, cluster: u64) -> Option<&DataDir> {
        self.volumes_of(cluster)
            .map(|(_, _, data)| data)
            .max_by_key(|data| data.last_position())
    }

    /// The most recent data of an EtcdCluster, by its uid; of a cluster with a leader, if there is one.
    pub fn data_of_owner(&self, owner: &str) -> Option<&DataDir> {
        self.all_data_of_owner(owner)
            .into_iter()
            .filter(|data| !data.removed)
            .max_by_key(|data| (self.has_leader(data.cluster_id), data.last_position()))
    }
}
