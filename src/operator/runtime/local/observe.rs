//! Observes a cluster on this machine: its directories, its processes, and what the members report.
//!
//! Data is `refused` if the server has rejected it as corrupt or foreign, and `refused_print` is its fingerprint at
//! that time. A process is `desired` if it was started and not stopped on purpose. Its `template` is the hash of the
//! settings that it was started with.

use super::presence::{self, Presence};
use super::records::ProcessRecord;
use super::{LocalObserver, arguments, journal, now, secure};
use crate::operator::reconciler::member_names::suffix;
use crate::operator::reconciler::runtime::Error;
use crate::operator::reconciler::{etcd, exit_log, running_settings};
use crate::planner::state::{
    ClusterState, Data, Health, HealthStatus, Member, Node, Process as Seen, RetiredVolume, Volume,
};
use crate::planner::{Journal, Timestamp};
use crate::system::files;
use crate::system::process::{self, Exit, Process, RunningProcess};
use std::sync::Arc;
use std::time::Duration;

/// A process that exits sooner than this after its start counts as one that did not come up.
const EARLY_EXIT: Duration = Duration::from_secs(30);
/// The log line of either engine once it serves clients.
const READY: &str = "ready to serve client requests";
/// Restart-count cap for a process that became ready but exited within [`EARLY_EXIT`].
const READY_RESTARTS_MAX: u32 = 3;

impl LocalObserver {
    /// Builds the planner's input. Errors that leave the rest of the observation usable are reported in `problems`.
    pub(super) async fn observe_cluster(&mut self) -> Result<ClusterState, Error> {
        self.record.adopt_volumes(&self.layout)?;
        let desired = Arc::clone(&self.desired);
        let mut observed = ClusterState {
            journal: journal::load(&self.layout)?,
            ..ClusterState::default()
        };
        match secure::access(&self.layout, &desired.tls) {
            Ok(access) => self.connections.trust(access),
            Err(error) => observed.problems.push(error.to_string()),
        }

        observed.problems.extend(self.overridden.iter().map(|annotation| {
            format!(
                "the annotation {annotation} of the manifest has no effect, because a command has set it: use the \
                 command, or remove the annotation from {}",
                self.layout.file(super::up::REQUESTS).display()
            )
        }));
        observed.problems.extend(self.load_login().await);
        observed
            .problems
            .extend(self.server_program().await.err().map(|error| error.to_string()));

        let names: Vec<String> = self.record.volumes.keys().cloned().collect();
        self.endpoints.clear();
        let mut queries = Vec::new();
        for name in names {
            let (member, endpoint) = self.observe_member(&name, &observed.journal)?;
            self.endpoints.extend(endpoint.clone().map(|endpoint| (name, endpoint)));
            queries.push((member, endpoint));
        }
        observed.members = etcd::observe_all(&self.connections, queries, now()).await;
        for member in &mut observed.members {
            self.update_volume(member);
        }
        let volumes = &self.record.volumes;
        let metrics_address = |name: &str| Some(("127.0.0.1".to_owned(), volumes.get(name)?.ports.metrics.into()));
        self.opening
            .complete(self.connections.dialer(), &mut observed.members, metrics_address, now())
            .await;
        match self.observe_external(&observed.members, &observed.journal).await {
            Ok(external) => observed.members.extend(external),
            Err(error) => observed.problems.push(error.to_string()),
        }

        observed.retired = self
            .record
            .retired
            .iter()
            .map(|(name, retired)| RetiredVolume {
                name: name.clone(),
                volume: retired.uid.clone(),
                member_id: retired.member_id,
                cluster_id: retired.cluster_id,
                data: Data::Unknown,
                at: retired.at,
            })
            .collect();

        // If the journal has no working settings yet, they are read from a member that serves with other settings than
        // the spec's.
        observed.running_settings = running_settings::source(&desired, &observed).and_then(|member| {
            let journal = &observed.journal;
            // This member does not have the desired settings yet, so during an upgrade it runs the previous program.
            let program = journal
                .previous_program
                .clone()
                .or(journal.program.clone())
                .unwrap_or(desired.program());
            let arguments = self.find_process(&member.name)?.arguments()?;
            Some(running_settings::from_arguments(
                &desired.with_program(&program),
                member,
                &arguments,
            ))
        });

        observed.defrag_tick = self.defrag_tick;
        // The planner requires one name more than there are replicas.
        observed.fresh_names = self.fresh_names(&desired.name, desired.replicas as usize + 1);
        Ok(observed)
    }

    /// A member as its directory and process show it, and its endpoint if the process is running.
    fn observe_member(&mut self, name: &str, journal: &Journal) -> Result<(Member, Option<String>), files::Error> {
        let at = now();
        let mut volume = self.record.volumes[name].clone();
        // Refused data that has changed since is tried again.
        if volume.state.refused.is_some() && volume.refused_print != presence::fingerprint(&self.layout, name) {
            (volume.state.refused, volume.state.salvage, volume.refused_print) = (None, None, None);
            self.record.note_volume(name, volume.clone());
        }

        let directory = self.layout.member(name).is_dir();
        let found = self.find_process(name);
        let mut record = self.process_record(name)?;
        let seen = match &found {
            Some(_) => Seen::Running { since: record.since },
            None if !record.desired => Seen::Absent,
            None => self.exited(name, &mut record, journal, at),
        };

        let presence = presence::of_log(&self.layout, name, volume.own_disk);
        let state = &volume.state;
        let data = match (&state.refused, &presence) {
            (Some(refusal), Presence::Present) => refusal.into(),
            (_, Presence::Present) => Data::Present,
            (_, Presence::Absent) if state.wrote => Data::Lost,
            (_, Presence::Absent) => Data::Fresh,
            (_, Presence::Inaccessible(_)) => Data::Unknown,
        };

        // The member counts as unhealthy for this reason until the caller has queried it.
        let why = match (&seen, &presence) {
            (_, Presence::Inaccessible(why)) => why.clone(),
            (Seen::Running { .. }, _) => String::new(),
            (Seen::Absent, _) if !state.started => "never started".to_owned(),
            (Seen::Absent | Seen::Exited { .. } | Seen::Pending { .. } | Seen::Unknown { .. }, _) => {
                "its process is not running".to_owned()
            }
        };

        let member = Member {
            name: name.to_owned(),
            peer_url: arguments::peer_url(&self.desired, &volume.ports),
            in_service: found.is_some() && record.fence_port.is_none(),
            is_fenced: found.is_some() && record.fence_port.is_some(),
            is_suspended: false,
            process: seen,
            node: Node::default(),
            data,
            disk_full: false,
            health: Health::unhealthy(why, at),
            report: None,
            log: state.log,
            salvage: state.salvage.as_ref().map(Into::into),
            last_crash: None,
            is_resizable: false,
            has_unstarted_pod: false,
            resized: None,
            template: (found.is_some() || record.desired).then(|| record.template.clone()),
            certificate: secure::certificate_of(&self.layout, name),
            external_url: None,
            peer_problem: None,
            tokens: None,
            v2_keys: None,
            access_denied: None,
            opening_progress: None,
            volume: Volume {
                // A directory that is only inaccessible, such as one on an unmounted disk, may come back.
                deleted: !directory && presence == Presence::Absent,
                ..state.observed(&volume.uid, Timestamp(volume.created))
            },
        };
        let endpoint = found.map(|_| arguments::listen_url(&self.desired, &volume.ports, record.fence_port));
        Ok((member, endpoint))
    }

    /// Notes the identity that a member reported with its volume, and since when its health is what it is.
    fn update_volume(&mut self, member: &mut Member) {
        let mut volume = self.record.volumes[&member.name].clone();
        if let Some(report) = &member.report {
            volume.state.identify(report.member_id, report.cluster_id);
            volume.state.recovering = None;
            member.volume.member_id = volume.state.member_id;
            member.volume.cluster_id = volume.state.cluster_id;
        }
        // A member that responds has written, so missing data is a loss from now on.
        volume.state.wrote |= member.data == Data::Present || member.report.is_some();
        if member.data == Data::Present {
            volume.own_disk = presence::own_disk(&self.layout, &member.name);
        }
        self.record.note_volume(&member.name, volume);
        if let Some(before) = self.health.get(&member.name) {
            member.health.continue_from(before);
        }
        self.health.insert(member.name.clone(), member.health.clone());
    }

    pub(super) fn find_process(&mut self, name: &str) -> Option<Process> {
        if let Some(known) = self.processes.get(name)
            && known.process.alive()
        {
            return Some(known.process.clone());
        }
        let process = arguments::member_process(&self.layout, name)?;
        self.processes.insert(
            name.to_owned(),
            RunningProcess {
                process: process.clone(),
                exit: Exit::default(),
            },
        );
        Some(process)
    }

    /// When each running process was started: it read its certificates then.
    pub(super) fn start_times(&mut self) -> Vec<Timestamp> {
        let names: Vec<String> = self.record.volumes.keys().cloned().collect();
        let mut times = Vec::new();
        for name in names {
            if self.find_process(&name).is_some()
                && let Ok(record) = self.process_record(&name)
            {
                times.push(record.since);
            }
        }
        times
    }

    pub(super) fn process_record(&self, name: &str) -> Result<ProcessRecord, files::Error> {
        Ok(files::read_json(&self.layout.of(name, "process.json"))?.unwrap_or_default())
    }

    /// Describes the exit of a process that should be running. The first observation that notices the exit records its
    /// cause and updates `restarts`, which determines the back-off.
    fn exited(&mut self, name: &str, record: &mut ProcessRecord, journal: &Journal, at: Timestamp) -> Seen {
        if record.ended.is_none() {
            let exit = self.processes.remove(name).map(|known| known.exit).unwrap_or_default();
            let lines = process::last_lines(&self.layout.of(name, "log"), exit_log::LINES_READ);
            let lines = exit_log::relevant(&lines);
            record.message = exit_message(&exit, lines);
            record.ended = Some(at);
            record.has_crashed = exit.has_crashed();

            // The back-off starts over if the member was seen healthy or has run for a while.
            let served = self
                .health
                .get(name)
                .is_some_and(|health| health.status == HealthStatus::Healthy);
            let was_stable = served || at.since(record.since) >= EARLY_EXIT;
            // The log shows whether the member became ready between two observations. If so, its back-off is capped.
            let came_up = was_stable || process::log_contains(&self.layout.of(name, "log"), record.log_from, READY);
            let incremented = record.restarts.saturating_add(1);
            record.restarts = match (was_stable, came_up) {
                (true, _) => 1,
                (false, true) => incremented.min(READY_RESTARTS_MAX),
                (false, false) => incremented,
            };
            self.exits.insert(name.to_owned(), record.clone());

            // Settings that have never worked may keep a member from reading intact data, so its errors under them
            // prove nothing.
            if !came_up
                && journal.trusts_errors_of(Some(&record.template))
                && let Some(refusal) = exit_log::refusal(lines.iter().map(String::as_str))
            {
                let mut volume = self.record.volumes[name].clone();
                volume.state.refused = Some(refusal);
                volume.refused_print = presence::fingerprint(&self.layout, name);
                self.record.note_volume(name, volume);
            }
        }

        Seen::Exited {
            at: record.ended.unwrap_or(at),
            restarts: record.restarts,
            message: record.message.clone(),
            restarts_automatically: false,
            was_killed: !record.has_crashed,
        }
    }

    fn fresh_names(&mut self, cluster: &str, count: usize) -> Vec<String> {
        let (record, layout) = (&self.record, &self.layout);
        let is_used = |name: &str| {
            record.volumes.contains_key(name) || record.retired.contains_key(name) || layout.member(name).exists()
        };
        self.fresh_names
            .list(count, is_used, || format!("{cluster}-{}", suffix(rand::random())))
    }
}

/// How a process ended. Its last log lines explain an exit, not a kill.
fn exit_message(exit: &process::Exit, lines: &[String]) -> String {
    // An earlier operator started it, or it has only just ended.
    let how = exit.describe().unwrap_or_else(|| "exit status unknown".to_owned());
    let lines = if exit.was_killed() { &[] } else { lines };
    exit_log::describe(&how, lines.iter().map(String::as_str))
}
