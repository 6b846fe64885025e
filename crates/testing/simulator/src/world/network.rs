//! The network between members: messages are delayed, lost, duplicated and, depending on the configuration, reordered.

use proto::raftpb::{Message, MessageType};
use replica::{Input, MSG_BOUND_PROPOSAL, MSG_DEADLINES};

use super::faults::Recovery;
use super::{Event, MS, ProcessId, Time, World};

impl World {
    pub(super) fn send(&mut self, from: ProcessId, mut message: Message) {
        if !self.is_running(from) {
            return;
        }
        let Some(member) = self.members.get_mut(&from.member) else {
            return;
        };

        let kind = message.r#type();
        if std::mem::take(&mut member.power_cut_at_message) {
            let name = self.name(from.member);
            self.trace
                .log(self.now, || format!("{name} loses power before it sends {kind:?}"));
            self.stats.crash_points.insert(format!("message: {kind:?}"));
            return self.cut_power(from.member);
        }

        self.check_promises(&message);
        let is_proposal = kind == MessageType::MsgProp || message.r#type == MSG_BOUND_PROPOSAL;
        if is_proposal {
            let result = self.oracle.withdrawn.check_forwarded(&message);
            self.check(result);
        }

        self.stats.messages += 1;
        let link = (from.member, message.to);
        if self.blocked_links.contains(&link) {
            return self.lose(from, message.to, 300);
        }
        if !self.faults_over && self.random.chance(self.config.drop) {
            return self.lose(from, message.to, 200);
        }

        // A leader uses `vote` to announce that it accepts bound proposals. An etcd leader does not.
        if self.config.upstream_leaders && message.term % 2 == 1 {
            message.vote = 0;
        }

        let late_chance = match message.r#type {
            MSG_DEADLINES => 400,
            _ if is_proposal => self.config.late_proposals,
            _ => 0,
        };
        if late_chance > 0 && !self.faults_over && self.random.chance(late_chance) {
            let delay = self.random.within(0, 4 * self.config.election_timeout());
            return self.schedule(delay, Event::Message(Box::new(message)));
        }

        let latency = self.config.latency;
        let delay = self.random.around(latency) + 1 + self.slow_links.get(&link).copied().unwrap_or(0);
        let at = self.arrival_time(link, self.now + delay);
        // A connection never repeats a message, and a forwarded proposal that arrived twice would be applied twice.
        // Other messages may arrive again from an older connection.
        if !self.faults_over && !is_proposal && self.random.chance(self.config.duplicate) {
            self.stats.duplicated += 1;
            let mut later = at + self.random.around(latency * 4 + MS);
            // Some wait long in the buffers of a stalled connection.
            if self.random.chance(100) {
                later += self.random.within(0, 2000 * MS);
            }
            self.schedule_at(later, Event::Message(Box::new(message.clone())));
        }
        self.schedule_at(at, Event::Message(Box::new(message)));
    }

    /// The machine of a process that has exited refuses connections, which the members that reach it notice.
    pub(super) fn report_exit(&mut self, id: u64) {
        for other in self.running_members() {
            if self.config.detects_exits && !self.blocked_links.contains(&(id, other)) {
                let delay = self.config.tick / 2 + self.random.around(self.config.latency);
                self.feed_soon(delay, self.process_id(other), Input::PeerGone(id));
            }
        }
    }

    fn lose(&mut self, from: ProcessId, to: u64, report_chance: u64) {
        self.stats.lost += 1;
        if self.random.chance(report_chance) {
            self.feed_soon(5 * MS, from, Input::Unreachable(to));
        }
    }

    /// Messages on a link keep their order unless the world reorders them.
    fn arrival_time(&mut self, link: (u64, u64), at: Time) -> Time {
        if self.config.reorder && !self.faults_over {
            return at;
        }
        let last = self.links.entry(link).or_default();
        *last = at.max(*last + 1);
        *last
    }

    pub(super) fn message_arrives(&mut self, message: Message) {
        let (from, to) = (message.from, message.to);
        if self.blocked_links.contains(&(from, to)) {
            return;
        }
        let Some(member) = self.members.get(&to) else {
            return;
        };
        let Some(process) = &member.process else {
            return self.feed_soon(MS, self.process_id(from), Input::Unreachable(to));
        };

        if member.paused_until > self.now {
            // After the pause each connection is read in its own order.
            let resumed = member.paused_until + self.random.within(0, 5 * MS);
            let at = self.arrival_time((from, to), resumed);
            return self.schedule_at(at, Event::Message(Box::new(message)));
        }

        // The server rejects removed peers.
        if process.replica.state().membership().is_removed(from) {
            return;
        }

        self.trace.record(&[
            5,
            to,
            self.now,
            from,
            message.r#type as u64,
            message.term,
            message.index,
            message.commit,
            message.entries.len() as u64,
        ]);
        self.delivered_at.insert((from, to), self.now);
        self.feed(self.process_id(to), Input::Message(message));
    }

    /// Whether messages from one member reach another.
    pub(super) fn is_connected(&self, from: u64, to: u64) -> bool {
        let is_up = |id: u64| self.members.get(&id).is_some_and(|member| member.process.is_some());
        !self.blocked_links.contains(&(from, to)) && is_up(from) && is_up(to)
    }

    /// Whether these members are running and exchange messages without loss or delay.
    pub(crate) fn is_network_calm(&self, ids: &[u64]) -> bool {
        let responds = |id: &u64| {
            let member = self.members.get(id);
            member.is_some_and(|member| {
                member.process.is_some() && member.pauses.is_none() && member.paused_until <= self.now
            })
        };
        // A link keeps its order, so it stays slow until the messages that it has delayed have arrived.
        let usual_arrival = self.now + 6 * self.config.latency + MS;
        let is_delayed = !self.slow_links.is_empty() || self.links.values().any(|last| *last > usual_arrival);
        self.config.drop == 0 && self.blocked_links.is_empty() && !is_delayed && ids.iter().all(responds)
    }

    /// Blocks a link in one direction.
    pub(super) fn block_link(&mut self, from: u64, to: u64) {
        if from != to {
            self.blocked_links.insert((from, to));
        }
    }

    /// Blocks all links of a member.
    pub(super) fn isolate(&mut self, id: u64) {
        for other in self.members.keys().copied().collect::<Vec<_>>() {
            self.block_link(id, other);
            self.block_link(other, id);
        }
    }

    pub(super) fn slow_down_link(&mut self, from: u64, to: u64, delay: Time) {
        self.slow_links.insert((from, to), delay);
    }

    pub(super) fn restore_links(&mut self) {
        let faulty = &self.liveness.faulty;
        let is_permanent = |(from, to): &(u64, u64)| faulty.contains(from) || faulty.contains(to);
        self.blocked_links.retain(is_permanent);
        self.slow_links.retain(|link, _| is_permanent(link));
    }

    /// Disconnects a leader from all other members, or from all but one, so that few of them have its latest entries.
    pub(super) fn isolate_leader(&mut self, pid: ProcessId) {
        if self.faults_over || self.leader() != Some(pid.member) {
            return;
        }
        let mut others: Vec<u64> = self.members.keys().copied().filter(|id| *id != pid.member).collect();
        if others.len() > 1 && self.random.chance(500) {
            let spared = self.random.below(others.len() as u64) as usize;
            others.swap_remove(spared);
        }
        if others.is_empty() {
            return;
        }
        for other in others {
            self.block_link(pid.member, other);
            self.block_link(other, pid.member);
        }
        let name = self.name(pid.member);
        self.stats.count_fault("new leader isolated");
        self.trace.record(&[8, pid.member, self.now]);
        self.trace.log(self.now, || format!("-- new leader {name} isolated"));
        let election = self.config.election_timeout();
        let duration = self.random.within(election / 4, 3 * election);
        self.schedule(duration, Event::Recover(Recovery::Links));
    }
}
