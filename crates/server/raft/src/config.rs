//! Configuration of a raft node.

use std::fmt;
use std::sync::Arc;

use crate::logger::{DiscardLogger, Logger};
use crate::{Error, NO_LIMIT, NONE, is_local_target};

/// How a leader confirms that it still leads before it answers a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReadOnlyOption {
    /// A round of heartbeats acknowledged by a quorum. Does not depend on clocks.
    #[default]
    Safe,
    /// The leader lease. Requires check-quorum and clocks that do not jump; without them reads can be stale.
    LeaseBased,
}

#[derive(Clone)]
pub struct Config {
    /// Must not be 0 or one of the two reserved ids.
    pub id: u64,
    /// Ticks without a message from the leader before an election starts. The actual timeout is drawn from
    /// `[election_tick, 2 * election_tick - 1]`. Must be greater than `heartbeat_tick`.
    pub election_tick: u64,
    /// Ticks between heartbeats of a leader. At least 1.
    pub heartbeat_tick: u64,
    /// The last index that the application has applied, or 0. Entries up to this index are not returned again.
    pub applied: u64,
    /// Hands out storage work as messages to [`crate::LOCAL_APPEND_THREAD`] and [`crate::LOCAL_APPLY_THREAD`] in
    /// [`crate::Ready::messages`]; their responses replace [`crate::RawNode::advance`]. Committed entries are then
    /// handed out only once they are in the local storage.
    pub async_storage_writes: bool,
    /// With async storage writes, hand out committed entries before they are stored locally. The application must not
    /// make their effects durable until [`crate::RawNode::stable_index`] has reached them.
    pub applies_unstable: bool,
    /// Limit of encoded entries per append message, in bytes; at least one entry is always sent. 0: one entry per
    /// message.
    pub max_size_per_msg: u64,
    /// Limit of committed entries handed out but not yet applied, in encoded bytes. 0: `max_size_per_msg`.
    pub max_committed_size_per_ready: u64,
    /// Limit of a leader's uncommitted tail, in payload bytes, above which it drops proposals. 0: no limit.
    pub max_uncommitted_entries_size: u64,
    /// Append messages in flight to one follower. At least 1.
    pub max_inflight_msgs: usize,
    /// Payload bytes in flight to one follower, at least `max_size_per_msg`. 0: no limit.
    pub max_inflight_bytes: u64,
    /// A leader steps down if it has no contact with a quorum for an election timeout, and followers reject votes while
    /// they have a leader.
    pub check_quorum: bool,
    /// Runs a pre-vote before an election, so that a returning node does not disturb the leader.
    pub pre_vote: bool,
    pub read_only_option: ReadOnlyOption,
    /// A leader answers the read of a follower without heartbeats if the two are a quorum. The server sets this.
    pub reader_confirms_leader: bool,
    /// Of several simultaneous pre-candidates, all but one withdraw. The server sets this.
    pub rank_pre_candidates: bool,
    /// Followers drop proposals instead of forwarding them to the leader.
    pub disable_proposal_forwarding: bool,
    /// The leader accepts a configuration change even if another one is pending. Only for etcd's test scripts.
    pub disable_conf_change_validation: bool,
    /// A leader that is removed or demoted becomes a follower as soon as the change is applied. The server sets this.
    pub step_down_on_removal: bool,
    /// Seed of the election timeouts. Members of a cluster must use different seeds.
    pub seed: u64,
    pub logger: Arc<dyn Logger>,
}

impl Default for Config {
    /// etcd's defaults: an election timeout of 10 heartbeats, pre-vote and check-quorum, 1 MiB messages, 512 of them in
    /// flight. `id` must be set. The options that only the server sets are off.
    fn default() -> Config {
        Config {
            id: NONE,
            election_tick: 10,
            heartbeat_tick: 1,
            applied: 0,
            async_storage_writes: false,
            applies_unstable: false,
            max_size_per_msg: 1024 * 1024,
            max_committed_size_per_ready: 0,
            max_uncommitted_entries_size: 0,
            max_inflight_msgs: 512,
            max_inflight_bytes: 0,
            check_quorum: true,
            pre_vote: true,
            read_only_option: ReadOnlyOption::Safe,
            reader_confirms_leader: false,
            rank_pre_candidates: false,
            disable_proposal_forwarding: false,
            disable_conf_change_validation: false,
            step_down_on_removal: false,
            seed: 0,
            logger: Arc::new(DiscardLogger),
        }
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("id", &self.id)
            .field("election_tick", &self.election_tick)
            .field("heartbeat_tick", &self.heartbeat_tick)
            .field("applied", &self.applied)
            .field("async_storage_writes", &self.async_storage_writes)
            .field("check_quorum", &self.check_quorum)
            .field("pre_vote", &self.pre_vote)
            .field("seed", &self.seed)
            .finish_non_exhaustive()
    }
}

impl Config {
    /// Checks the values and fills in defaults.
    pub(crate) fn validated(mut self) -> Result<Config, Error> {
        let invalid = |field, reason| Err(Error::InvalidConfig { field, reason });
        if self.id == NONE {
            return invalid("id", "must not be 0");
        }
        if is_local_target(self.id) {
            return invalid(
                "id",
                "must not be one of the two highest numbers, which are reserved for the storage threads",
            );
        }

        if self.heartbeat_tick == 0 {
            return invalid("heartbeat_tick", "must be greater than 0");
        }
        if self.election_tick <= self.heartbeat_tick {
            return invalid("election_tick", "must be greater than heartbeat_tick");
        }

        if self.max_uncommitted_entries_size == 0 {
            self.max_uncommitted_entries_size = NO_LIMIT;
        }
        if self.max_committed_size_per_ready == 0 {
            self.max_committed_size_per_ready = self.max_size_per_msg;
        }
        // `max_size_per_msg` may be 0 too, and a limit of 0 would leave no room to apply entries.
        if self.max_committed_size_per_ready == 0 {
            self.max_committed_size_per_ready = NO_LIMIT;
        }

        if self.max_inflight_msgs == 0 {
            return invalid("max_inflight_msgs", "must be greater than 0");
        }
        if self.max_inflight_bytes == 0 {
            self.max_inflight_bytes = NO_LIMIT;
        } else if self.max_inflight_bytes < self.max_size_per_msg {
            return invalid("max_inflight_bytes", "must be at least max_size_per_msg");
        }

        // Without check-quorum, a partitioned leader would never step down and would serve stale reads.
        if self.read_only_option == ReadOnlyOption::LeaseBased && !self.check_quorum {
            return invalid("check_quorum", "must be on when read_only_option is LeaseBased");
        }
        Ok(self)
    }
}
