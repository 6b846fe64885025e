//! An external etcd cluster. No object of the API server belongs to its members.

use super::data::{DataDir, DatabaseSize};
use super::startup::InitialCluster;
use super::{Etcd, Process};
use quorate::system::clock;

const PREFIX: &str = "external/";

/// Whether the key of a process is that of a member without a pod.
pub fn is_external(pod: &str) -> bool {
    pod.starts_with(PREFIX)
}

fn key(number: usize) -> String {
    format!("{PREFIX}{number}")
}

impl Etcd {
    /// Starts a new cluster, with members at 10.9.0.1, 10.9.0.2 and so on.
    pub fn start_external(&mut self, count: usize) -> Result<(), &'static str> {
        let url = |number: usize| format!("http://10.9.0.{number}:2380");
        let members: Vec<String> = (1..=count).map(|number| format!("e{number}={}", url(number))).collect();
        let members = members.join(",");
        for number in 1..=count {
            let process = Process {
                name: format!("e{number}"),
                volume: key(number),
                node: format!("host-{number}"),
                address: format!("10.9.0.{number}"),
                client_port: super::CLIENT_PORT,
                peer_url: url(number),
                tls: None,
                signs_tokens: false,
                started: clock::now(),
                version: "3.6.5".to_owned(),
            };
            let initial = InitialCluster {
                members: &members,
                state: "new",
                token: "external",
            };
            self.start(&key(number), process, &initial)?;
        }
        Ok(())
    }

    /// From now on, the EtcdCluster with this uid looks after the members.
    pub fn assign_external(&mut self, owner: &str) {
        let external: Vec<String> = self.volumes.keys().filter(|id| is_external(id)).cloned().collect();
        for id in external {
            owner.clone_into(&mut self.volumes.entry(id.clone()).or_default().owner);
            self.index_volume(&id);
        }
    }

    /// How many voters of a cluster are external.
    pub fn external_voters(&self, cluster: u64) -> usize {
        let voters = self.latest_data(cluster).map(DataDir::voters).unwrap_or_default();
        self.volumes_of(cluster)
            .filter(|(id, _, data)| is_external(id) && voters.contains(&data.member_id))
            .count()
    }

    /// Stops a member, which "leader" or its number selects.
    pub fn kill_external(&mut self, selected: &str) -> Result<(), &'static str> {
        let leads = |process: &Process| {
            let data = self.data(process);
            data.is_some_and(|data| {
                self.leaders.get(&data.cluster_id).map(|leader| leader.member_id) == Some(data.member_id)
            })
        };
        let is_selected = |pod: &str, process: &Process| match selected {
            "leader" => is_external(pod) && leads(process),
            number => pod.strip_prefix(PREFIX) == Some(number),
        };
        let found = self.processes.iter().find(|(pod, process)| is_selected(pod, process));
        let pod = found.map(|(pod, _)| pod.clone()).ok_or("no such member runs")?;
        self.stopped_external.extend(self.processes.remove_entry(&pod));
        Ok(())
    }

    /// Whether a firewall separates the two.
    pub fn is_separated(&self, a: &Process, b: &Process) -> bool {
        self.external_isolated && is_external(&a.volume) != is_external(&b.volume)
    }

    /// Starts all members that were killed.
    pub fn restart_external(&mut self) {
        self.processes.append(&mut self.stopped_external);
    }

    /// Fills all databases, mostly with history.
    pub fn fill_external(&mut self, mib: u64) {
        let bytes = mib << 20;
        let volumes = self.volumes.iter_mut().filter(|(volume, _)| is_external(volume));
        for data in volumes.filter_map(|(_, volume)| volume.data.as_mut()) {
            data.database = DatabaseSize {
                total: bytes,
                in_use: bytes,
                compacted: bytes / 20,
            };
            data.alarms.insert((data.member_id, "nospace"));
        }
    }
}
