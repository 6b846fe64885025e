//! Versions of servers and data, and downgrades, as in etcd (server/etcdserver/version/monitor.go).

use super::{SimMember, World};
use crate::prelude::*;
use crate::vocabulary::spec::MinorVersion;

impl World {
    /// The leader raises the cluster version when no member runs an older server, or lowers it for a downgrade. Members
    /// convert their data to it.
    pub(super) fn update_versions(&mut self) {
        let Some(leader) = self.leader(false) else { return };
        let disk = self.members[leader].disk.clone().expect("a leader has data");
        let responds = |m: &&SimMember| m.running.is_some() && !m.partitioned;
        let of = |id| {
            self.members
                .iter()
                .find(|m| m.disk.as_ref().is_some_and(|d| d.id == id))
        };
        let servers = disk.config.iter();
        let servers = servers.map(|listed| of(listed.id).filter(responds).map(|m| m.server_version));
        // A member that does not respond may run any version.
        let Some(servers) = servers.collect::<Option<Vec<MinorVersion>>>() else {
            return;
        };
        let Some(oldest) = servers.iter().copied().min() else {
            return;
        };
        match self.downgrade {
            Some(target) if servers.iter().all(|server| *server == target) => self.downgrade = None,
            Some(target) => self.cluster_version = target,
            None => self.cluster_version = self.cluster_version.max(oldest),
        }
        for member in self
            .members
            .iter_mut()
            .filter(|m| m.running.is_some() && !m.partitioned)
        {
            member.data_version = self.cluster_version;
        }
    }

    /// Whether a server of this version can join (server/etcdserver/cluster_util.go, allowedVersionRange).
    pub(super) fn admits(&self, server: MinorVersion) -> bool {
        match self.downgrade {
            Some(_) => self.cluster_version == next(server),
            None => self.cluster_version <= server,
        }
    }

    pub(super) fn enable_downgrade(&mut self, to: MinorVersion) -> Result<(), String> {
        match self.downgrade {
            Some(running) if running == to => Ok(()),
            Some(_) => Err("cluster has a downgrade job in progress".into()),
            None if next(to) != self.cluster_version => Err("invalid downgrade target version".into()),
            None => {
                self.downgrade = Some(to);
                Ok(())
            }
        }
    }

    /// The version of the server that is started now.
    pub(super) fn started_version(&self, member: &SimMember) -> MinorVersion {
        let server = self.program.minor_version();
        assert!(
            member.disk.is_none() || server >= member.data_version,
            "{} starts with {server} on data of {}\n{}",
            member.name,
            member.data_version,
            self.trace.join("\n")
        );
        server
    }
}

fn next(version: MinorVersion) -> MinorVersion {
    MinorVersion {
        minor: version.minor + 1,
        ..version
    }
}
