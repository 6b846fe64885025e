//! Finds the volumes and processes of one cluster among those of a thousand.
//!
//! Invariant: entries are only added. A lookup checks each candidate against the current state.

use super::data::DataDir;
use super::{Etcd, Process, Volume};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Index {
    pods_by_cluster: BTreeMap<u64, BTreeSet<String>>,
    pods_by_address: BTreeMap<String, String>,
    volumes_by_cluster: BTreeMap<u64, BTreeSet<String>>,
    volumes_by_owner: BTreeMap<String, BTreeSet<String>>,
}

impl Etcd {
    /// Call it after a volume has got an owner, or the data of another cluster.
    pub fn index_volume(&mut self, id: &str) {
        let Some(volume) = self.volumes.get(id) else { return };
        let of_owner = self.index.volumes_by_owner.entry(volume.owner.clone()).or_default();
        of_owner.insert(id.to_owned());
        if let Some(data) = &volume.data {
            let of_cluster = self.index.volumes_by_cluster.entry(data.cluster_id).or_default();
            of_cluster.insert(id.to_owned());
        }
    }

    pub(super) fn add_process(&mut self, pod: &str, process: Process) {
        self.index_volume(&process.volume);
        if let Some(cluster) = self.data(&process).map(|data| data.cluster_id) {
            self.index
                .pods_by_cluster
                .entry(cluster)
                .or_default()
                .insert(pod.to_owned());
        }
        self.index
            .pods_by_address
            .insert(process.address.clone(), pod.to_owned());
        self.processes.insert(pod.to_owned(), process);
    }

    pub fn process_at(&self, address: &str) -> Option<&Process> {
        self.processes.get(self.index.pods_by_address.get(address)?)
    }

    /// The processes that run on the data of a cluster, with their pods.
    pub fn processes_of(&self, cluster: u64) -> impl Iterator<Item = (&String, &Process, &DataDir)> + Clone {
        let pods = self.index.pods_by_cluster.get(&cluster).into_iter().flatten();
        pods.filter_map(move |pod| {
            let process = self.processes.get(pod)?;
            let data = self.data(process).filter(|data| data.cluster_id == cluster)?;
            Some((pod, process, data))
        })
    }

    /// The volumes with the data of a cluster, with their ids.
    pub fn volumes_of(&self, cluster: u64) -> impl Iterator<Item = (&String, &Volume, &DataDir)> {
        let ids = self.index.volumes_by_cluster.get(&cluster).into_iter().flatten();
        ids.filter_map(move |id| {
            let volume = self.volumes.get(id)?;
            let data = volume.data.as_ref().filter(|data| data.cluster_id == cluster)?;
            Some((id, volume, data))
        })
    }

    /// The data on the volumes of the EtcdCluster with this uid.
    pub fn all_data_of_owner(&self, owner: &str) -> Vec<&DataDir> {
        let ids = self.index.volumes_by_owner.get(owner).into_iter().flatten();
        let volumes = ids
            .filter_map(|id| self.volumes.get(id))
            .filter(|volume| volume.owner == owner);
        volumes.filter_map(|volume| volume.data.as_ref()).collect()
    }
}
