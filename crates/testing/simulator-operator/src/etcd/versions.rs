//! Versions of clusters and their data, and downgrades, as in etcd (server/etcdserver/version/monitor.go).

use super::{Etcd, Process};
use quorate::planner::spec::MinorVersion;

#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterVersion {
    version: MinorVersion,
    /// The target of the downgrade in progress.
    downgrade: Option<MinorVersion>,
}

impl Process {
    pub fn minor_version(&self) -> Option<MinorVersion> {
        MinorVersion::parse(&self.version)
    }
}

impl Etcd {
    /// The leader adjusts the cluster version once it knows the versions of all members, which convert their data to it.
    pub(super) fn update_versions(&mut self, cluster: u64) {
        let Some(leader) = self.leader(cluster) else { return };
        let reachable = self.reachable(leader, cluster);
        let members = self.pod_data(leader).map_or(0, |data| data.members.len());
        let processes = reachable.iter().filter_map(|(pod, _)| self.processes.get(*pod));
        let servers: Vec<MinorVersion> = processes.filter_map(Process::minor_version).collect();
        let volumes = self.reachable_volumes(leader, cluster);
        let Some(oldest) = servers.iter().copied().min().filter(|_| servers.len() == members) else {
            return;
        };
        let known = self.versions.entry(cluster).or_insert(ClusterVersion {
            version: oldest,
            downgrade: None,
        });
        match known.downgrade {
            Some(target) if servers.iter().all(|server| *server == target) => known.downgrade = None,
            Some(target) => known.version = target,
            None => known.version = known.version.max(oldest),
        }
        let version = known.version;
        for (volume, _) in volumes {
            if let Some(data) = self.volume_data_mut(&volume) {
                data.version = Some(version);
            }
        }
    }

    /// The target of the downgrade in progress.
    pub fn downgrade(&self, cluster: u64) -> Option<MinorVersion> {
        self.versions.get(&cluster)?.downgrade
    }

    /// Starts a downgrade, or cancels the one in progress; errors are etcd's.
    pub fn set_downgrade(&mut self, cluster: u64, to: Option<MinorVersion>) -> Result<(), &'static str> {
        if self.leader(cluster).is_none() {
            return Err("etcdserver: no leader");
        }
        let known = self
            .versions
            .get_mut(&cluster)
            .ok_or("etcdserver: cluster version not found during downgrade")?;
        if let Some(to) = to {
            if known.downgrade.is_some() {
                return Err("etcdserver: cluster has a downgrade job in progress");
            }
            if (to.major, to.minor + 1) != (known.version.major, known.version.minor) {
                return Err("etcdserver: invalid downgrade target version");
            }
        }
        known.downgrade = to;
        Ok(())
    }
}
