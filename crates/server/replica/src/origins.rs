//! Keeps members apart whose logs start from different data (docs/decisions/0035).
//!
//! The entries of the first term only add the first members. They are the same whether a member was restored from one
//! file, from another one, or not at all, so raft takes all these members for equal. The data at the end of that term
//! is a member's *origin*. A member is *established* once it has applied a later entry.
//!
//! Invariants:
//! - A member that is not established neither elects a leader with another origin, nor accepts its entries. The first
//!   commit therefore shows that a majority shares the leader's origin, and nothing has to be stored.
//! - Only an established leader replaces a member's data, with a snapshot.
//! - If no origin can have a majority, members accept each other's entries, because the CORRUPT alarm needs a quorum. A
//!   member that does so asks for that alarm.
//! - A member that announces no origin makes no such check, so a commit proves nothing if it takes part. Unless a
//!   majority has announced the leader's origin, a restored member gets the entries, and the server's comparison of
//!   restored data raises the CORRUPT alarm. An empty member asks for that comparison too.

use std::collections::BTreeMap;
use std::sync::Arc;

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::AlarmType;
use proto::raftpb::{Message, MessageType};
use raft::{MemoryStorage, Storage};
use state_machine::{Error, StateMachine, Uptime};

use crate::config::Config;
use crate::io::{Outbox, Output};
use crate::node::{FIRST_TERM, Node};

/// Election timeouts for which a new leader waits for the origins of all voters.
const ANNOUNCEMENT_TIMEOUTS: u32 = 2;

/// Members announce it in the field `reject_hint`, which etcd uses only in responses to appends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The member announces no origin, as etcd does.
    Unchecked,
    /// The member was established when it started, or has its data from a leader.
    Inherited,
    Empty,
    /// The fingerprint of the data, with the highest bit set.
    Restored(u64),
}

impl Origin {
    fn decode(field: u64) -> Origin {
        match field {
            0 => Origin::Unchecked,
            1 => Origin::Inherited,
            2 => Origin::Empty,
            fingerprint => Origin::Restored(fingerprint),
        }
    }

    fn encode(self) -> u64 {
        match self {
            Origin::Unchecked => 0,
            Origin::Inherited => 1,
            Origin::Empty => 2,
            Origin::Restored(fingerprint) => fingerprint,
        }
    }

    fn is_known(self) -> bool {
        matches!(self, Origin::Empty | Origin::Restored(_))
    }

    fn differs_from(self, other: Origin) -> bool {
        self.is_known() && other.is_known() && self != other
    }
}

#[derive(Debug)]
pub(crate) struct Origins {
    config: Arc<Config>,
    own: Origin,
    /// The number of entries in the first term, if the member was not established when it started. Otherwise 0.
    first_members: u64,
    /// What each peer has last announced.
    peers: BTreeMap<u64, Origin>,
    pub leader_changed_at: Uptime,
}

impl Origins {
    /// Reads the whole database if the member is not established.
    pub fn read<D: Disk>(config: Arc<Config>, state: &StateMachine<D>, log: &MemoryStorage) -> Result<Origins, Error> {
        let indexes = log.first_index() - 1..=log.last_index();
        let first_term = indexes.take_while(|index| is_in_first_term(log, *index));
        // A member that joins has no entries, and one that starts alone has no peer to differ from.
        let first_members = first_term
            .last()
            .filter(|last| *last > 1 && state.applied().index <= *last);
        let own = match first_members {
            None => Origin::Inherited,
            Some(_) => match state.fingerprint()? {
                None => Origin::Empty,
                Some(fingerprint) => Origin::Restored(fingerprint | 1 << 63),
            },
        };
        Ok(Origins {
            config,
            own,
            first_members: first_members.unwrap_or(0),
            peers: BTreeMap::new(),
            leader_changed_at: Uptime::ZERO,
        })
    }

    /// A snapshot from the leader has replaced the data.
    pub fn inherit(&mut self) {
        self.own = Origin::Inherited;
    }

    /// Whether an origin may have a majority, if the members that have not announced theirs share it.
    fn may_have_majority(&self) -> bool {
        let known = || {
            self.peers
                .values()
                .chain([&self.own])
                .filter(|origin| origin.is_known())
        };
        let sharing = known().map(|origin| known().filter(|other| *other == origin).count());
        let unknown = self.first_members.saturating_sub(known().count() as u64);
        sharing.max().unwrap_or(0) as u64 + unknown > self.first_members / 2
    }
}

/// How a leader treats a follower that continues after the first term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Treatment {
    /// The appends name the leader's origin, so the follower accepts them only if it has the same.
    CheckedEntries,
    UncheckedEntries,
    Snapshot,
}

fn is_in_first_term(log: &impl Storage, index: u64) -> bool {
    log.term(index).is_ok_and(|term| term <= FIRST_TERM)
}

fn has_announcement(message: &Message) -> bool {
    matches!(
        message.r#type(),
        MessageType::MsgPreVote
            | MessageType::MsgVote
            | MessageType::MsgVoteResp
            | MessageType::MsgHeartbeat
            | MessageType::MsgHeartbeatResp
    )
}

impl Origins {
    /// Until then, this member's data may differ from the cluster's.
    pub fn is_established<D: Disk>(&self, state: &StateMachine<D>) -> bool {
        self.first_members == 0 || state.applied().index > self.first_members
    }

    pub fn announce<D: Disk>(&self, message: &mut Message, node: &Node<D>, state: &StateMachine<D>, now: Uptime) {
        let is_first_append = message.r#type() == MessageType::MsgApp && message.log_term <= FIRST_TERM;
        if has_announcement(message)
            || (is_first_append && self.treatment(message.to, node, state, now) != Treatment::UncheckedEntries)
        {
            message.reject_hint = self.own.encode();
        }
    }

    pub fn record<D: Disk>(&mut self, message: &Message, term: u64, state: &StateMachine<D>, out: &mut Outbox<D>) {
        let is_unchecked = matches!(message.r#type(), MessageType::MsgApp | MessageType::MsgVoteResp)
            && message.log_term <= FIRST_TERM
            && Origin::decode(message.reject_hint) == Origin::Unchecked;
        if is_unchecked && self.own == Origin::Empty && !self.is_established(state) {
            out.push(Output::UncheckedOrigin);
        }

        let origin = Origin::decode(message.reject_hint);
        let is_first_append = message.r#type() == MessageType::MsgApp && message.log_term <= FIRST_TERM;
        if is_first_append
            && message.term >= term
            && !self.is_established(state)
            && origin.differs_from(self.own)
            && !self.may_have_majority()
        {
            out.push(Output::MixedOrigins);
        }

        if !has_announcement(message) {
            return;
        }
        let is_news = self.peers.insert(message.from, origin) != Some(origin);
        if is_news && origin.differs_from(self.own) {
            out.push(Output::OtherOrigin(message.from));
        }
    }

    /// Whether a message would make this member follow a log that starts from other data.
    pub fn refuses<D: Disk>(&self, message: &Message, state: &StateMachine<D>) -> bool {
        if self.is_established(state) || message.log_term > FIRST_TERM {
            return false;
        }
        let (own, theirs) = (self.own, Origin::decode(message.reject_hint));
        let is_other = match message.r#type() {
            MessageType::MsgPreVote | MessageType::MsgVote => {
                theirs.differs_from(own) && !mutant::planted(Bug::ElectOtherOrigin)
            }
            // An inherited origin may be any.
            MessageType::MsgApp => {
                theirs != own && theirs != Origin::Unchecked && !mutant::planted(Bug::AcceptEntriesOfOtherOrigin)
            }
            _ => false,
        };
        is_other && self.may_have_majority()
    }

    /// The followers for which entries are not enough.
    pub fn followers_to_replace<D: Disk>(&self, node: &Node<D>, state: &StateMachine<D>, now: Uptime) -> Vec<u64> {
        let followers = node.receiving_followers(now).filter(|(id, last, _)| {
            is_in_first_term(node.storage(), *last) && self.treatment(*id, node, state, now) == Treatment::Snapshot
        });
        followers.map(|(id, ..)| id).collect()
    }

    fn treatment<D: Disk>(&self, follower: u64, node: &Node<D>, state: &StateMachine<D>, now: Uptime) -> Treatment {
        // A follower would ignore a snapshot that has only the first term.
        if !self.is_established(state) {
            return Treatment::CheckedEntries;
        }
        match self.peers.get(&follower) {
            None | Some(Origin::Inherited) => Treatment::CheckedEntries,
            Some(origin) if *origin == self.own => Treatment::CheckedEntries,
            // It has nothing to lose.
            Some(Origin::Empty) => Treatment::Snapshot,
            _ if state.alarms().is_active(AlarmType::Corrupt) => Treatment::UncheckedEntries,
            // It may be empty. It gets a snapshot when a leader that runs etcd would send one.
            Some(Origin::Unchecked)
                if self.config.last_old_entry(state.applied().index) >= node.storage().first_index() =>
            {
                Treatment::Snapshot
            }
            Some(Origin::Unchecked) => Treatment::CheckedEntries,
            Some(Origin::Restored(_)) => self.treatment_of_restored_data(node, now),
        }
    }

    fn treatment_of_restored_data<D: Disk>(&self, node: &Node<D>, now: Uptime) -> Treatment {
        let own = self.own;
        let (mut voters, mut sharing, mut has_silent, mut has_unchecked) = (0, 0, false, false);
        for (id, progress) in node.progress().filter(|(_, progress)| !progress.is_learner) {
            let has_entries = progress.matched > 0 && !is_in_first_term(node.storage(), progress.matched);
            voters += 1;
            match self.peers.get(&id) {
                _ if id == node.id() => sharing += 1,
                None => has_silent = true,
                Some(Origin::Unchecked) => has_unchecked = true,
                Some(origin) if origin.differs_from(own) => has_unchecked |= has_entries,
                Some(origin) => sharing += usize::from(has_entries || (own.is_known() && *origin == own)),
            }
        }

        let waits_until = self.leader_changed_at + ANNOUNCEMENT_TIMEOUTS * self.config.election_timeout();
        if sharing > voters / 2 {
            Treatment::Snapshot
        } else if (has_silent || has_unchecked) && now < waits_until {
            Treatment::CheckedEntries
        } else if has_unchecked {
            Treatment::UncheckedEntries
        } else if has_silent {
            // That voter may run etcd, and have elected a member with other data.
            Treatment::CheckedEntries
        } else {
            // All voters check origins, so the majority of the first commit shares this one.
            Treatment::Snapshot
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_stay_apart_while_an_origin_may_have_a_majority() {
        use Origin::{Empty, Restored, Unchecked};
        for (first_members, peers, stays_apart) in [
            (3, vec![], true),
            (3, vec![Empty], true),
            (3, vec![Empty, Empty], true),
            (3, vec![Empty, Unchecked], true),
            (3, vec![Empty, Restored(4)], false),
            (2, vec![Empty], false),
            (5, vec![Empty, Empty, Restored(3), Restored(4)], false),
        ] {
            let origins = Origins {
                config: Arc::default(),
                own: Restored(3),
                first_members,
                peers: (2..).zip(peers.clone()).collect(),
                leader_changed_at: Uptime::ZERO,
            };
            assert_eq!(origins.may_have_majority(), stays_apart, "{peers:?} of {first_members}");
        }
    }
}
