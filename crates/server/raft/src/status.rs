//! Status of a node.

use std::fmt;

use proto::raftpb::HardState;

use crate::SoftState;
use crate::tracker::{Config, ProgressMap};

/// The part of the status that is cheap to get.
#[derive(Debug, Clone, PartialEq)]
pub struct BasicStatus {
    pub id: u64,
    /// Term, vote and commit index, not necessarily stored yet.
    pub hard_state: HardState,
    pub soft_state: SoftState,
    /// The last index that the application has reported as applied.
    pub applied: u64,
    /// The target of a leadership transfer in progress, or 0.
    pub lead_transferee: u64,
}

#[derive(Debug, Clone)]
pub struct Status {
    pub basic: BasicStatus,
    pub config: Config,
    /// The progress of all members; empty unless the node leads.
    pub progress: ProgressMap,
}

impl fmt::Display for Status {
    /// Prints the same JSON as etcd raft.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let basic = &self.basic;
        write!(
            f,
            r#"{{"id":"{:x}","term":{},"vote":"{:x}","commit":{},"#,
            basic.id, basic.hard_state.term, basic.hard_state.vote, basic.hard_state.commit,
        )?;
        write!(
            f,
            r#""lead":"{:x}","raftState":"{}","applied":{},"progress":{{"#,
            basic.soft_state.lead, basic.soft_state.raft_state, basic.applied
        )?;
        for (i, (id, progress)) in self.progress.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            let (matched, next, state) = (progress.matched, progress.next, progress.state);
            write!(
                f,
                r#"{comma}"{id:x}":{{"match":{matched},"next":{next},"state":"{state}"}}"#
            )?;
        }
        write!(f, r#"}},"leadtransferee":"{:x}"}}"#, basic.lead_transferee)
    }
}
