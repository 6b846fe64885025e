//! Notices a member that works but is sick, and moves the leadership to the best member (docs/decisions/0037).
//!
//! Members measure their [`figures`] and exchange them with their [`peers`]. One [`table`] decides, and [`pauses`] keeps
//! handovers rare. Nothing here is needed for safety: a wrong decision costs a transfer, or a client's reconnection.

mod figures;
mod gauge;
mod pauses;
mod peers;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use disk::Disk;
use prost::Message as _;
use proto::raftpb::{Message, MessageType};
use raft::tracker::ProgressState;
use state_machine::Uptime;

use self::figures::Figures;
pub(crate) use self::figures::Progress;
use self::pauses::Pauses;
use self::peers::{Clients, Peer, Report};
pub use self::table::{Advantage, Sickness};
use self::table::{Row, Table};
use crate::config::Config;
use crate::error::Fatal;
use crate::extensions::{self, MSG_REPORT};
use crate::io::Outbox;
use crate::node::Node;
use crate::writer::LogQueue;

/// The periods in a row after which a silent link is lost, and a better leader takes over.
const CONFIRMATIONS: u32 = 3;

/// What the rest of the server needs to know.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Condition {
    pub sickness: Option<Sickness>,
    /// It is sick, and its watchers get their events several periods late, if at all.
    pub is_far_behind: bool,
    /// While this member is sick: the clients that have called a peer which is well.
    pub clients_elsewhere: BTreeSet<u64>,
    /// The last handover that this member has started: its term, to whom, and why.
    pub handover: Option<(u64, u64, Advantage)>,
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    config: Arc<Config>,
    figures: Figures,
    /// As of the last period.
    row: Row,
    peers: BTreeMap<u64, Peer>,
    clients: Clients,
    pauses: Pauses,
    next_period: Uptime,
    /// Rises in each period in which this member is sick, and falls in the others.
    doubt: u32,
    pub is_leaving: bool,
    pub condition: Condition,
}

impl Health {
    pub fn new(config: Arc<Config>) -> Health {
        let health = Health::default();
        Health { config, ..health }
    }

    pub fn observe_log(&mut self, log: LogQueue, now: Uptime) {
        self.figures.observe_log(log, now);
    }

    pub fn set_clients(&mut self, ids: Vec<u64>) {
        // With the seed, a version does not repeat after a restart.
        let version = self.clients.version.max(self.config.seed >> 1) + 1;
        self.clients = Clients { version, ids };
    }

    pub fn receive<D: Disk>(&mut self, message: &Message, node: &Node<D>, out: &mut Outbox<D>, now: Uptime) {
        if message.r#type() == MessageType::MsgTimeoutNow {
            self.pauses.asked_at = Some(now);
        }
        let is_report = message.r#type == MSG_REPORT && node.progress().any(|(id, _)| id == message.from);
        let Some(Ok(report)) = is_report.then(|| Report::decode(message.context.clone())) else {
            return;
        };

        self.figures.observe_commit(report.committed);
        self.pauses.learn(report.handovers, now);
        let (requested_at, is_response) = (report.requested_at, node.id() < message.from);
        let peer = self.peers.entry(message.from).or_default();
        peer.receive(report, is_response, self.config.report_period, now);
        if !is_response {
            out.messages.push(self.report(message.from, requested_at, node, now));
        }
    }

    fn report<D: Disk>(&self, to: u64, requested_at: u64, node: &Node<D>, now: Uptime) -> Message {
        let peer = self.peers.get(&to);
        let lacks_clients = peer.is_some_and(|peer| peer.known_clients != self.clients.version);
        let report = Report {
            requested_at,
            start: self.config.seed,
            row: self.row.clone(),
            committed: node.committed(),
            handovers: self.pauses.report(now),
            clients: lacks_clients.then(|| self.clients.clone()),
            known_clients: peer.map_or(0, |peer| peer.clients.version),
        };
        extensions::message(MSG_REPORT, node.id(), to, &report)
    }

    /// `is_unfit` if this member must not become the leader.
    pub fn tick<D: Disk>(
        &mut self,
        progress: Progress,
        is_unfit: bool,
        node: &mut Node<D>,
        out: &mut Outbox<D>,
        now: Uptime,
    ) -> Result<(), Fatal> {
        let period = self.config.report_period;
        self.figures.tick(progress, self.config.tick, period, now);
        // Half a tick of tolerance keeps a period from taking one tick more.
        let ends_period = now + self.config.tick / 2 >= self.next_period;
        if ends_period {
            self.next_period = now + period;
            self.measure(is_unfit, node, now);
            self.decide(node, now)?;
        }

        for (id, _) in node.progress().filter(|(id, _)| *id > node.id()) {
            if ends_period || self.peers.get(&id).is_some_and(|peer| peer.is_suspect(period, now)) {
                out.messages.push(self.report(id, now.as_micros() as u64, node, now));
                self.peers.entry(id).and_modify(|peer| peer.note_request(now));
            }
        }
        Ok(())
    }

    fn measure<D: Disk>(&mut self, is_unfit: bool, node: &Node<D>, now: Uptime) {
        self.peers.retain(|peer, _| node.progress().any(|(id, _)| id == *peer));
        self.row = self.figures.row(node.leader());
        self.row.is_unfit = is_unfit || self.is_leaving;
        self.row.is_sick = self.condition.sickness.is_some();
        for (id, peer) in &mut self.peers {
            let link = peer.link(node.id(), node.id() < *id, self.config.report_period, now);
            self.row.links.extend(link.map(|link| (*id, link)));
        }
    }

    fn decide<D: Disk>(&mut self, node: &mut Node<D>, now: Uptime) -> Result<(), Fatal> {
        let period = self.config.report_period;
        let heard = self.peers.iter().filter(|(_, peer)| peer.is_heard(period, now));
        let rows = heard.map(|(id, peer)| (*id, &peer.row)).chain([(node.id(), &self.row)]);
        let voters = node.progress().filter(|(_, progress)| !progress.is_learner);
        let table = Table {
            voters: voters.map(|(id, _)| id).collect(),
            rows: rows.collect(),
            period,
        };
        let diagnosis = table.diagnose(node.leader());

        // A sickness needs a second period, and outlasts a fault that comes and goes every few seconds. A fault of most
        // members ends at once, because each would send its clients to the others.
        match diagnosis.sick.get(&node.id()) {
            Some(sickness) if self.doubt > 0 => {
                (self.condition.sickness, self.doubt) = (Some(*sickness), 2 * CONFIRMATIONS)
            }
            Some(_) => self.doubt = 1,
            None if table.has_no_majority_without(node.id()) => self.doubt = 0,
            None => self.doubt = self.doubt.saturating_sub(1),
        }
        self.condition.sickness.take_if(|_| self.doubt == 0);
        let far = (CONFIRMATIONS * period).as_micros() as u64;
        self.condition.is_far_behind = self.condition.sickness.is_some() && self.row.lag >= Some(far);
        // A peer that is not heard any more counts with its last report if it leads, which its heartbeats show. Without
        // a leader, all do, because this member can serve nobody.
        let is_useful = self.condition.sickness.is_some() && self.config.avoids_sick_members;
        let is_well = |id: &u64| {
            let is_known = table.rows.contains_key(id) || [*id, raft::NONE].contains(&node.leader());
            is_known && table.voters.contains(id) && !diagnosis.sick.contains_key(id)
        };
        let well = self.peers.iter().filter(|(id, _)| is_useful && is_well(id));
        self.condition.clients_elsewhere = peers::clients_of(well.map(|(_, peer)| peer));

        let is_receiving = |to: u64| {
            node.followers()
                .any(|(id, progress)| id == to && progress.state == ProgressState::Replicate)
        };
        let better = diagnosis.better_leader.filter(|(to, _)| is_receiving(*to));
        // A transfer that is in progress was requested, and so was a change of members.
        let is_free = node.is_leader() && !node.is_transferring() && !node.has_pending_conf_change();
        if is_free
            && self.config.avoids_sick_members
            && self
                .pauses
                .allows(better.map(|(_, advantage)| advantage), node.term(), period, now)
            && let Some((to, advantage)) = better
        {
            self.condition.handover = Some((node.term(), to, advantage));
            node.transfer_leader(to)?;
        }
        Ok(())
    }

    /// Whether nothing suggests that requests fail to reach this member.
    pub fn is_beyond_doubt(&self) -> bool {
        self.doubt == 0
            && !self
                .row
                .links
                .values()
                .any(|link| link.is_bad(self.config.report_period))
    }
}
