//! Elections: campaigning, requesting and granting votes.
//!
//! Invariants:
//! - A node campaigns only if it is a voter, has no pending snapshot and has applied all committed configuration
//!   changes. Otherwise it might not know the current voters.
//! - Its configuration is then at most one change behind its log, even if its commit index is stale.
//! - A vote is recorded before its response is queued, and the response leaves only once the vote is durable.

use mutant::Bug;
use proto::raftpb::{Entry, Message, MessageType};

use super::{Raft, StateType};
use crate::entry::EntryId;
use crate::logger::{debug, error, info, warning};
use crate::message::{message, message_from};
use crate::quorum::VoteResult;
use crate::{Error, NONE, Storage};

/// Context of vote requests that ignore the leader lease, because the leader itself started the election.
pub(super) const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Campaign {
    /// Requests pre-votes without a new term.
    PreElection,
    Election,
    /// A leadership transfer: skips the pre-vote and the leader lease.
    Transfer,
}

impl<S: Storage> Raft<S> {
    pub(super) fn tick_election(&mut self) -> Result<(), Error> {
        self.election_elapsed += 1;
        if self.promotable() && self.election_elapsed >= self.randomized_election_timeout {
            self.election_elapsed = 0;
            self.step(message_from(MessageType::MsgHup, self.id))?;
        }
        Ok(())
    }

    pub(super) fn tick_heartbeat(&mut self) -> Result<(), Error> {
        self.heartbeat_elapsed += 1;
        self.election_elapsed += 1;
        if self.election_elapsed >= self.election_timeout {
            self.election_elapsed = 0;
            if self.check_quorum {
                self.step(message_from(MessageType::MsgCheckQuorum, self.id))?;
            }
            // The transfer has timed out: accept proposals again.
            if self.state == StateType::Leader {
                self.lead_transferee = NONE;
            }
        }
        if self.state == StateType::Leader && self.heartbeat_elapsed >= self.heartbeat_timeout {
            self.heartbeat_elapsed = 0;
            self.step(message_from(MessageType::MsgBeat, self.id))?;
        }
        Ok(())
    }

    pub(super) fn become_follower(&mut self, term: u64, lead: u64) {
        self.reset(term);
        self.lead = lead;
        self.state = StateType::Follower;
        info!(self.logger, "{:x} became follower at term {}", self.id, self.term);
    }

    fn become_candidate(&mut self) {
        self.reset(self.term + 1);
        self.vote = self.id;
        self.state = StateType::Candidate;
        info!(self.logger, "{:x} became candidate at term {}", self.id, self.term);
    }

    /// Changes only the role, not the term or the vote.
    fn become_pre_candidate(&mut self) {
        self.tracker.reset_votes();
        self.lead = NONE;
        self.state = StateType::PreCandidate;
        info!(self.logger, "{:x} became pre-candidate at term {}", self.id, self.term);
    }

    fn become_leader(&mut self) {
        self.reset(self.term);
        self.lead = self.id;
        self.state = StateType::Leader;
        if let Some(own) = self.tracker.progress.get_mut(&self.id) {
            own.become_replicate();
            own.recent_active = true;
        }
        // The tail may contain a configuration change, so no other one is accepted until all of it is applied.
        self.pending_conf_index = self.log.last_index();
        // An entry of the leader's own term, so that older ones can be committed. It is empty, so no size limit rejects
        // it.
        if !mutant::planted(Bug::SkipFirstEntryOfTerm) && !self.append_entries(vec![Entry::default()]) {
            error!(self.logger, "empty entry was dropped");
        }
        info!(self.logger, "{:x} became leader at term {}", self.id, self.term);
    }

    /// Whether this node may become leader: it is a voter and has no pending snapshot.
    pub(super) fn promotable(&self) -> bool {
        self.tracker.progress.get(&self.id).is_some_and(|own| !own.is_learner) && !self.log.has_unstable_snapshot()
    }

    pub(super) fn hup(&mut self, campaign: Campaign) -> Result<(), Error> {
        if self.state == StateType::Leader {
            debug!(self.logger, "{:x} ignoring MsgHup because already leader", self.id);
            return Ok(());
        }
        if !self.promotable() {
            warning!(self.logger, "{:x} is unpromotable and can not campaign", self.id);
            return Ok(());
        }
        self.commit_earlier_conf_changes()?;
        if self.has_unapplied_conf_changes()? {
            warning!(
                self.logger,
                "{:x} cannot campaign at term {} since there are still pending configuration changes to apply",
                self.id,
                self.term
            );
            return Ok(());
        }
        info!(
            self.logger,
            "{:x} is starting a new election at term {}", self.id, self.term
        );
        self.campaign(campaign)
    }

    fn has_unapplied_conf_changes(&self) -> Result<bool, Error> {
        let log = &self.log;
        Ok(log.first_conf_change(log.applied + 1, log.committed + 1)?.is_some())
    }

    /// Commits every configuration change that another one follows in the log, because a leader appends a change only
    /// after it has applied the previous one.
    ///
    /// The commit index that came with the entries says the same, but a torn write can keep the entries and lose the
    /// index. This node would then count votes two changes behind, in a quorum that need not overlap the current one.
    fn commit_earlier_conf_changes(&mut self) -> Result<(), Error> {
        if self.disable_conf_change_validation || mutant::planted(Bug::CampaignTwoChangesBehind) {
            return Ok(());
        }
        let end = self.log.last_index() + 1;
        while let Some(change) = self.log.first_conf_change(self.log.committed + 1, end)?
            && self.log.first_conf_change(change + 1, end)?.is_some()
        {
            self.log.commit_to(change)?;
        }
        Ok(())
    }

    pub(super) fn campaign(&mut self, campaign: Campaign) -> Result<(), Error> {
        let (reply_kind, term) = if campaign == Campaign::PreElection {
            self.become_pre_candidate();
            (MessageType::MsgPreVoteResp, self.term + 1)
        } else {
            self.become_candidate();
            (MessageType::MsgVoteResp, self.term)
        };
        for id in self.tracker.config.voters.ids() {
            if id == self.id {
                // The node's own vote counts once it is durable, like any other.
                let mut own = message(reply_kind, id);
                own.term = term;
                self.send(own);
            } else {
                self.request_vote(campaign, id)?;
            }
        }
        Ok(())
    }

    pub(super) fn request_vote(&mut self, campaign: Campaign, voter: u64) -> Result<(), Error> {
        let (kind, term) = match campaign {
            Campaign::PreElection => (MessageType::MsgPreVote, self.term + 1),
            Campaign::Election | Campaign::Transfer => (MessageType::MsgVote, self.term),
        };
        let last = self.log.last_entry_id()?;
        info!(
            self.logger,
            "{:x} [logterm: {}, index: {}] sent {} request to {:x} at term {}",
            self.id,
            last.term,
            last.index,
            kind.as_str_name(),
            voter,
            self.term
        );
        let mut request = message(kind, voter);
        request.term = term;
        request.index = last.index;
        request.log_term = last.term;
        if campaign == Campaign::Transfer {
            request.context = CAMPAIGN_TRANSFER.into();
        }
        self.send(request);
        Ok(())
    }

    pub(crate) fn is_vote_split(&self, absent: u64) -> bool {
        self.state == StateType::Candidate && self.tracker.is_vote_split(absent)
    }

    pub(crate) fn repeat_vote_requests(&mut self) -> Result<(), Error> {
        if self.state != StateType::Candidate {
            return Ok(());
        }
        for id in self.tracker.config.voters.ids() {
            if id != self.id && !self.tracker.has_voted(id) {
                self.request_vote(Campaign::Election, id)?;
            }
        }
        Ok(())
    }

    /// Counts a response to a vote request of this node.
    pub(super) fn count_vote(&mut self, kind: MessageType, m: &Message) -> Result<(), Error> {
        let name = kind.as_str_name();
        let rejection = if m.reject { " rejection" } else { "" };
        info!(
            self.logger,
            "{:x} received {name}{rejection} from {:x} at term {}", self.id, m.from, self.term
        );
        self.tracker
            .record_vote(m.from, !m.reject || mutant::planted(Bug::CountRejectedVotes));
        let (granted, refused, result) = self.tracker.tally_votes();
        info!(
            self.logger,
            "{:x} has received {granted} {name} votes and {refused} vote rejections", self.id
        );
        match result {
            VoteResult::Won if self.state == StateType::PreCandidate => self.campaign(Campaign::Election),
            VoteResult::Won => {
                self.become_leader();
                self.broadcast_append()
            }
            VoteResult::Lost => {
                // Responses to a pre-vote carry the future term: keep the current one.
                self.become_follower(self.term, NONE);
                Ok(())
            }
            VoteResult::Pending => Ok(()),
        }
    }

    /// Responds to a vote or pre-vote request. Learners vote too, because a member may not know yet that it was
    /// promoted.
    pub(super) fn handle_vote_request(&mut self, kind: MessageType, m: &Message) -> Result<(), Error> {
        let pre_vote = kind == MessageType::MsgPreVote;
        // Simultaneous pre-candidates would split the vote, so a lower-ranked one gets no response.
        if pre_vote && self.rank_pre_candidates && !self.yield_to_rival(m)? {
            return Ok(());
        }

        let reply_kind = if pre_vote {
            MessageType::MsgPreVoteResp
        } else {
            MessageType::MsgVoteResp
        };

        // A vote for a second candidate could elect two leaders in one term.
        let is_repeated = self.vote == m.from;
        let is_undecided = self.vote == NONE && self.lead == NONE;
        let is_future_pre_vote = pre_vote && m.term > self.term;
        let can_vote = is_repeated || is_undecided || is_future_pre_vote || mutant::planted(Bug::VoteTwiceInTerm);

        // A candidate whose log is behind this one may lack committed entries, which it would overwrite as leader.
        let candidate_last = EntryId {
            term: m.log_term,
            index: m.index,
        };
        let is_granted = can_vote && self.log.is_up_to_date(candidate_last)?;

        let mut reply = message(reply_kind, m.from);
        if is_granted {
            self.log_vote("cast", kind, m)?;
            // The response carries the request's term. For a pre-vote that is higher than this node's, and the
            // candidate would ignore a response with a lower term.
            reply.term = m.term;
            self.send(reply);
            // A pre-vote is not binding, so it is not recorded.
            if !pre_vote {
                self.election_elapsed = 0;
                self.vote = m.from;
            }
        } else {
            self.log_vote("rejected", kind, m)?;
            reply.term = self.term;
            reply.reject = true;
            self.send(reply);
        }
        Ok(())
    }

    pub(super) fn log_vote(&self, verdict: &str, kind: MessageType, m: &Message) -> Result<(), Error> {
        let last = self.log.last_entry_id()?;
        let preposition = if verdict == "cast" { "for" } else { "from" };
        info!(
            self.logger,
            "{:x} [logterm: {}, index: {}, vote: {:x}] {verdict} {} {preposition} {:x} \
             [logterm: {}, index: {}] at term {}",
            self.id,
            last.term,
            last.index,
            self.vote,
            kind.as_str_name(),
            m.from,
            m.log_term,
            m.index,
            self.term
        );
        Ok(())
    }
}
