//! Elections and replication between simulated members.

use super::data::{DataDir, Entry, EntryKind, Position};
use super::{Etcd, Leader};
use crate::checks::Invariant;
use quorate::system::clock;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a cluster is without a leader before an election succeeds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Entries that a lagging member receives in one tick.
const ENTRIES_PER_TICK: usize = 400;

impl Etcd {
    /// Advances elections and replication of all clusters.
    pub fn tick(&mut self) {
        let clusters: BTreeSet<u64> = self
            .processes
            .values()
            .filter_map(|process| self.data(process).map(|data| data.cluster_id))
            .collect();
        for cluster in clusters {
            if self.leader(cluster).is_some() {
                self.leaderless.remove(&cluster);
            } else {
                self.leaders.remove(&cluster);
                let since = *self.leaderless.entry(cluster).or_insert_with(clock::now);
                if clock::since(since) >= ELECTION_TIMEOUT {
                    self.elect(cluster);
                }
            }
            self.replicate(cluster);
            self.update_versions(cluster);
        }
    }

    fn has_quorum(&self, pod: &str, data: &DataDir, grants_vote: impl Fn(&DataDir) -> bool) -> bool {
        let voters = data.voters();
        let votes = self
            .reachable(pod, data.cluster_id)
            .into_iter()
            .filter(|(other, id)| voters.contains(id) && self.pod_data(other).is_some_and(&grants_vote))
            .count();
        voters.contains(&data.member_id) && votes > voters.len() / 2
    }

    fn elect(&mut self, cluster: u64) {
        let mut best: Option<(&str, u64, Position)> = None;
        for (pod, id) in self.running(cluster) {
            let Some(data) = self.pod_data(pod) else { continue };
            let last = data.last_position();
            if self.has_quorum(pod, data, |other| other.last_position() <= last)
                && best.is_none_or(|(_, _, other)| other < last)
            {
                best = Some((pod, id, last));
            }
        }
        let Some((pod, member_id, (term, _))) = best else {
            return;
        };
        let pod = pod.to_owned();
        self.leaders.insert(
            cluster,
            Leader {
                member_id,
                term: term + 1,
            },
        );
        self.leaderless.remove(&cluster);
        self.append(cluster, EntryKind::Noop);
        self.check_acknowledged(&pod);
    }

    /// Reports acknowledged writes that a new leader does not have.
    fn check_acknowledged(&mut self, pod: &str) {
        let Some(process) = self.processes.get(pod) else { return };
        let Some(volume) = self.volumes.get(&process.volume) else {
            return;
        };
        let Some(data) = &volume.data else { return };
        let writes: BTreeSet<u64> = data.writes().collect();
        let Some(acknowledged) = self.acknowledged.get_mut(&volume.owner) else {
            return;
        };
        let total = acknowledged.len();
        acknowledged.retain(|id| writes.contains(id));
        let lost = total - acknowledged.len();
        if lost > 0 && !self.data_loss_accepted.contains(&volume.owner) {
            let message = format!(
                "{lost} of {total} acknowledged writes are missing from the log of {}, the new leader",
                process.name
            );
            self.report(Invariant::AcknowledgedWritesSurvive, message);
        }
    }

    /// Commits an entry; false without a quorum.
    pub fn append(&mut self, cluster: u64, kind: EntryKind) -> bool {
        let Some(leader) = self.leader(cluster).map(str::to_owned) else {
            return false;
        };
        self.replicate(cluster);
        self.append_from(&leader, cluster, &kind);
        true
    }

    /// Appends an entry to the logs of the leader and of all reachable members that are up to date.
    fn append_from(&mut self, leader: &str, cluster: u64, kind: &EntryKind) {
        let term = self.leaders.get(&cluster).map_or(0, |leader| leader.term);
        let length = self.pod_data(leader).map_or(0, |data| data.log.len());
        for (volume, _) in self.reachable_volumes(leader, cluster) {
            if let Some(data) = self.volume_data_mut(&volume)
                && data.log.len() == length
            {
                data.append(Entry {
                    term,
                    kind: kind.clone(),
                });
            }
        }
    }

    /// Sends missing entries to lagging members, and notifies removed members.
    fn replicate(&mut self, cluster: u64) {
        let Some(leader) = self.leader(cluster).map(str::to_owned) else {
            return;
        };
        let Some(source) = self.pod_data(&leader).cloned() else {
            return;
        };
        for (volume, id) in self.reachable_volumes(&leader, cluster) {
            let Some(data) = self.volume_data_mut(&volume) else {
                continue;
            };
            if !source.has_member(id) {
                data.removed = true;
                continue;
            }
            copy_entries(&source, data);
            // A member publishes its name once it has caught up.
            let unnamed = data
                .members
                .iter()
                .any(|member| member.id == id && member.name.is_empty());
            if unnamed && data.log.len() == source.log.len() {
                let mut members = data.members.clone();
                let process = self.processes.values().find(|process| process.volume == volume);
                for member in members.iter_mut().filter(|member| member.id == id) {
                    member.name = process.map(|process| process.name.clone()).unwrap_or_default();
                }
                if let Some(leader) = self.leader(cluster).map(str::to_owned) {
                    self.append_from(&leader, cluster, &EntryKind::Config(members));
                }
                return;
            }
        }
    }
}

fn copy_entries(source: &DataDir, data: &mut DataDir) {
    let length = data.log.len();
    if length > source.log.len() || data.log[..] != source.log[..length] {
        let pairs = data.log.iter().zip(source.log.iter());
        let common = pairs.take_while(|(a, b)| a == b).count();
        Arc::make_mut(&mut data.log).truncate(common);
    }
    let from = data.log.len();
    let to = (from + ENTRIES_PER_TICK).min(source.log.len());
    for entry in &source.log[from..to] {
        data.append(entry.clone());
    }
    data.revision_offset = source.revision_offset;
    data.alarms.clone_from(&source.alarms);
    if data.database == Default::default() {
        data.database = source.database;
    }
}
