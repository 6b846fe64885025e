//! The thread of a member's replica: it feeds inputs, runs rounds and handles outputs.

use disk::MemoryDisk;
use prost::Message as _;
use proto::raftpb::ConfChange;
use replica::state_machine::{Error, Response};
use replica::{Input, Output, SpaceEvent};

use super::snapshots::SnapshotTransfer;
use super::{Event, MS, ProcessId, SECOND, World};
use crate::client::Reply;

impl World {
    pub(super) fn tick(&mut self, pid: ProcessId) {
        let Some(member) = self.members.get(&pid.member) else {
            return;
        };
        let tick = self.config.tick as i64;
        let period = (tick - tick * member.drift / 1000) as u64;
        self.schedule(period, Event::Tick(pid));
        self.feed(pid, Input::Tick);
        self.renew_beside_checkpoint(pid);
        self.check_disk_progress(pid.member);
        self.check_memory(pid.member);
        self.check_handovers(pid.member);
        if let Some(process) = self.process(pid.member)
            && process.replica.is_leader()
            && !process.replica.node().conf_state().voters.contains(&pid.member)
        {
            let name = self.name(pid.member);
            return self.fail(format!("{name} leads, but is no longer a voter"));
        }
        self.schedule_watches(pid, 0);
    }

    pub(crate) fn feed(&mut self, pid: ProcessId, input: Input<MemoryDisk>) {
        let now = self.now;
        let Some(process) = self.process(pid.member) else {
            return;
        };
        let uptime = process.uptime(now);
        if let Err(fatal) = process.replica.feed(input, uptime) {
            return self.process_failed(pid.member, "replica", &fatal.to_string());
        }
        self.check_progress(pid.member);
        self.schedule_round(pid);
    }

    pub(super) fn schedule_round(&mut self, pid: ProcessId) {
        let delay_max = self.config.thread_delay;
        let Some(process) = self.process(pid.member) else {
            return;
        };
        if process.round_scheduled || !process.replica.has_work() {
            return;
        }
        process.round_scheduled = true;
        let delay = if delay_max == 0 {
            1
        } else {
            self.random.within(1, delay_max)
        };
        self.schedule(delay, Event::Round(pid));
    }

    pub(super) fn run_round(&mut self, pid: ProcessId) {
        let now = self.now;
        // Power may fail at any output.
        while self.is_running(pid) {
            let Some(process) = self.process(pid.member) else {
                return;
            };
            let uptime = process.uptime(now);
            let output = match process.replica.poll(uptime) {
                Ok(output) => output,
                Err(fatal) => return self.process_failed(pid.member, "replica", &fatal.to_string()),
            };
            self.check_progress(pid.member);
            match output {
                Some(output) => self.handle_output(pid, output),
                None => break,
            }
        }

        if !self.is_running(pid) {
            return;
        }
        let Some(process) = self.process(pid.member) else {
            return;
        };
        process.round_scheduled = false;
        let has_watch_work = process.watch_flag.take();
        self.note_lost_links(pid.member);
        self.schedule_round(pid);
        if has_watch_work {
            self.schedule_watches(pid, self.config.thread_delay + 1);
        }
    }

    fn handle_output(&mut self, pid: ProcessId, output: Output<MemoryDisk>) {
        let id = pid.member;
        self.trace.record_output(self.now, id, &output);
        match output {
            Output::Persist(job) => self.queue_log_job(pid, job),
            Output::Database(job) => self.queue_database_job(pid, job),
            Output::Prefetch(job) => self.prefetch(pid, job),
            Output::Send(messages) => {
                for message in messages {
                    self.send(pid, message);
                }
            }
            Output::SendSnapshot { message, database, .. } => {
                let delay = self.config.latency + self.random.around(self.config.transfer);
                self.trace
                    .log(self.now, || format!("sending a snapshot to {:x}", message.to));
                let transfer = SnapshotTransfer {
                    from: pid,
                    message,
                    database,
                };
                self.schedule(delay, Event::SnapshotArrives(Box::new(transfer)));
            }
            Output::SnapshotTaken(view) => {
                // The client reads it slowly, while writes continue.
                let delay = self.random.around(self.config.transfer);
                self.schedule(delay, Event::CheckBackup(pid, view));
            }
            Output::Space(SpaceEvent::HistoryCut { revision }) if self.config.auto_compaction.is_none() => {
                let name = self.name(id);
                self.fail(format!(
                    "{name} has compacted at {revision}, although nobody has asked for compactions"
                ));
            }
            Output::Published => {
                if let Some(process) = self.process(id) {
                    process.is_published = true;
                }
            }
            Output::Defragmented(Ok(()))
            | Output::LeadershipConfirmed(_)
            | Output::OtherOrigin(_)
            | Output::UncheckedOrigin
            | Output::MixedOrigins
            | Output::Space(_)
            | Output::EntriesUnavailable(_)
            | Output::Compacted(_) => {}
            Output::Defragmented(Err(reason)) => {
                let name = self.name(id);
                self.trace
                    .log(self.now, || format!("{name}: defragmentation failed: {reason}"));
                if self.members.get(&id).is_some_and(|member| member.disk.is_off()) {
                    self.process_failed(id, "database", &reason);
                }
            }
            Output::Applied(results) => {
                for (request, result) in results {
                    self.reply_to_proposal(pid, request, result);
                }
            }
            Output::OutcomeUnknown(requests) => {
                for request in requests {
                    let waiting = self.process(id).and_then(|process| process.proposals.remove(&request));
                    if let Some((client, turn)) = waiting {
                        self.request_timed_out(client, turn);
                    }
                }
            }
            Output::Configured { id: change, result } => {
                let name = self.name(id);
                self.trace.log(self.now, || match &result {
                    Ok(members) => format!("{name}: the cluster has {} members now", members.len()),
                    Err(error) => format!("{name}: membership change refused: {error}"),
                });
                if let Some(process) = self.process(id) {
                    process.finished_changes.push(change);
                }
            }
            Output::ReadsReady(number) => self.reads_ready(pid, number),
            Output::Leader { leader, term } => self.leader_changed(pid, leader, term),
            Output::ClusterChanged => self.cluster_changed(id),
            Output::Restored => {
                self.stats.snapshots += 1;
                let name = self.name(id);
                self.trace
                    .log(self.now, || format!("{name} applied a snapshot from the leader"));
                self.compare_with_model(id);
            }
            Output::Removed => {
                let name = self.name(id);
                self.trace.log(self.now, || format!("{name} is no longer a member"));
                // As in the server, the member leaves after a delay, so that the others learn of the removal from it
                // too.
                self.schedule(SECOND, Event::Leave(pid));
            }
        }
    }

    fn leader_changed(&mut self, pid: ProcessId, leader: u64, term: u64) {
        let id = pid.member;
        if leader == id && !self.faults_over && self.random.chance(self.config.leader_isolation) {
            // While its first entries are being replicated.
            let delay_max = 6 * (self.config.latency + self.config.sync) + MS;
            let delay = self.random.within(0, delay_max);
            self.schedule(delay, Event::IsolateLeader(pid));
        }
        let (name, leader_name) = (self.name(id), self.name(leader));
        self.trace.record(&[3, id, leader, term]);
        self.trace.log(self.now, || match leader {
            0 => format!("{name} has no leader in term {term}"),
            _ => format!("{name} follows {leader_name} in term {term}"),
        });
    }

    fn cluster_changed(&mut self, id: u64) {
        if let Some(process) = self.process(id) {
            let applied = process.replica.applied();
            let members = process.replica.members();
            // The first entries add the initial members one by one.
            if applied >= self.membership.0 && applied > self.config.members as u64 {
                self.membership = (applied, members);
            }
        }
        self.compare_members_with_raft(id);
    }

    fn reply_to_proposal(&mut self, pid: ProcessId, request: u64, result: Result<Response, Error>) {
        let Some(process) = self.process(pid.member) else {
            return;
        };
        let Some((client, turn)) = process.proposals.remove(&request) else {
            return;
        };
        let result = match result.map(Response::complete) {
            // The write was applied, but its reads have found damage.
            Ok(Err(_)) => return self.request_timed_out(client, turn),
            result => result.flatten(),
        };
        self.reply(client, turn, Reply::Applied(request, Box::new(result)));
    }

    /// Checks what a replica has done since the last call, before any other event runs.
    pub(super) fn check_progress(&mut self, id: u64) {
        let now = self.now;
        let Some(process) = self.process(id) else {
            return;
        };
        let replica = &mut process.replica;
        let audits = replica.take_audits();
        let (revision, applied, term) = (
            replica.state().store().current_revision(),
            replica.applied(),
            replica.term(),
        );
        let is_leader = replica.is_leader();

        let before = (process.last_revision, process.last_applied);
        (process.last_revision, process.last_applied) = (revision, applied);
        if (revision < before.0 && !self.has_other_data(id, before.1)) || applied < before.1 {
            let name = self.name(id);
            return self.fail(format!(
                "{name} went back from revision {} and index {} to {revision} and {applied}",
                before.0, before.1
            ));
        }

        for audit in audits {
            if self.has_other_data(id, audit.index) {
                continue;
            }
            self.stats.entries += 1;
            if audit.kind != 0
                && let Ok(change) = ConfChange::decode(audit.data.clone())
            {
                self.open_changes.remove(&change.id);
            }
            self.trace.record(&[2, id, audit.index, audit.term, audit.writes]);
            if let Err(reason) = self.oracle.entry_applied(id, audit, now) {
                return self.fail(reason);
            }
        }

        if is_leader {
            let pid = self.process_id(id);
            let result = self.oracle.leads(pid, term, now);
            self.check(result);
        }

        if let Some(expected) = self
            .oracle
            .revision_at(applied)
            .filter(|expected| *expected != revision && !self.has_other_data(id, applied))
        {
            let name = self.name(id);
            self.fail(format!(
                "{name} is at revision {revision} after index {applied}, expected {expected}"
            ));
        }
    }
}
