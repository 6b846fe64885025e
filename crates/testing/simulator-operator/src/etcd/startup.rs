//! What a member does with its flags and data directory when it starts.

use super::data::{DataDir, Entry, EntryKind, Member, hash_id};
use super::{Etcd, Process};
use crate::checks::Invariant;
use crate::checks::Violation;

/// The flags of the `--initial-*` family.
#[derive(Debug)]
pub struct InitialCluster<'a> {
    /// `name=url` pairs.
    pub members: &'a str,
    /// `new` or `existing`.
    pub state: &'a str,
    pub token: &'a str,
}

impl Etcd {
    /// Starts the process of a pod. The error is the last log line of a process that exits at once.
    pub fn start(&mut self, pod: &str, process: Process, initial: &InitialCluster<'_>) -> Result<(), &'static str> {
        let volume = self.volumes.entry(process.volume.clone()).or_default();
        let used = volume.used;
        // The plan may have been replaced since this member first served.
        let is_first_start = volume.data.as_ref().is_some_and(|data| data.last_position().0 <= 1);
        if let (Some(source), Some(plan), true) = (&volume.restored, self.approved.get(&volume.owner), is_first_start)
            && !plan.contains(source)
        {
            let message = format!(
                "{} starts after \"{source}\", but the approved plan is: {plan}",
                process.name
            );
            self.violations
                .push(Violation::new(Invariant::RestoredIsApproved, message));
        }
        match &volume.data {
            Some(_) if volume.damaged => return Err("walpb: crc mismatch"),
            Some(data) if data.removed => return Err("the member has been permanently removed from the cluster"),
            Some(data) if data.version > process.minor_version() => {
                let message = format!(
                    "{} starts {} on data of {:?}",
                    process.name, process.version, data.version
                );
                self.report(Invariant::DataReadable, message);
                return Err("invalid downgrade; server version is lower than determined cluster version");
            }
            Some(_) => {}
            None => {
                let urls: Vec<(&str, &str)> = initial
                    .members
                    .split(',')
                    .filter_map(|pair| pair.split_once('='))
                    .collect();
                let data = match initial.state {
                    "new" => self.bootstrap(&process, &urls, initial.token),
                    _ => self.join(&process, &urls)?,
                };
                if used {
                    let message = format!("{} bootstraps or joins on a volume that lost its data", process.name);
                    self.report(Invariant::BootstrapOnce, message);
                }
                self.volumes.entry(process.volume.clone()).or_default().data = Some(data);
            }
        }
        if let Some(volume) = self.volumes.get_mut(&process.volume) {
            volume.used = true;
        }
        self.add_process(pod, process);
        Ok(())
    }

    /// The data of a member of a new cluster.
    fn bootstrap(&mut self, process: &Process, urls: &[(&str, &str)], token: &str) -> DataDir {
        let members: Vec<Member> = urls
            .iter()
            .map(|(name, url)| Member {
                id: hash_id(&[url, token]),
                name: (*name).to_owned(),
                peer_url: (*url).to_owned(),
                learner: false,
            })
            .collect();
        let mut ids: Vec<String> = members.iter().map(|member| member.id.to_string()).collect();
        ids.sort();
        let cluster_id = hash_id(&ids.iter().map(String::as_str).collect::<Vec<_>>());
        let owner = self.volumes.get(&process.volume).map(|volume| volume.owner.clone());
        let known = self.bootstrapped.entry(owner.unwrap_or_default()).or_default();
        let second = !known.is_empty() && !known.contains(&cluster_id);
        known.insert(cluster_id);
        if second {
            let message = format!("{} bootstraps a second cluster {cluster_id:x}", process.name);
            self.report(Invariant::BootstrapOnce, message);
        }
        let mut data = DataDir::new(hash_id(&[&process.peer_url, token]), cluster_id);
        data.append(Entry {
            term: 1,
            kind: EntryKind::Config(members),
        });
        data
    }

    /// The data of a new member of an existing cluster, which its peers must know; errors are etcd's.
    fn join(&self, process: &Process, urls: &[(&str, &str)]) -> Result<DataDir, &'static str> {
        let is_peer =
            |other: &Process| other.peer_url != process.peer_url && urls.iter().any(|(_, url)| *url == other.peer_url);
        let cluster = self
            .processes
            .values()
            .filter(|other| is_peer(other) && self.connected(process, other))
            .find_map(|other| self.data(other).filter(|data| !data.removed))
            .ok_or(
                "error validating peerURLs: cannot fetch cluster info from peer urls: could not retrieve cluster \
                 information from the given URLs",
            )?;
        let member = cluster
            .members
            .iter()
            .find(|member| member.peer_url == process.peer_url)
            .ok_or("error validating peerURLs: unmatched member while checking PeerURLs")?;
        if cluster.members.len() != urls.len() {
            return Err("error validating peerURLs: member count is unequal");
        }
        Ok(DataDir::new(member.id, cluster.cluster_id))
    }
}
