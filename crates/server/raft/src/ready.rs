//! The [`Ready`] struct and the messages that carry its work to the storage threads.

use proto::raftpb::{Entry, HardState, Message, MessageType, Snapshot};

use crate::entry::EntryId;
use crate::message::message;
use crate::read_only::ReadState;
use crate::{LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, SoftState};

/// The pending work of a node. How to process it depends on [`crate::Config::async_storage_writes`], see the crate
/// documentation.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Ready {
    /// Leader and role, if changed.
    pub soft_state: Option<SoftState>,
    /// Term, vote and commit index, if changed. Must be stored before `messages` are sent.
    pub hard_state: Option<HardState>,
    /// Reads that may be served once the application has applied their index.
    pub read_states: Vec<ReadState>,
    /// Entries to store before `messages` are sent. They may replace stored ones.
    pub entries: Vec<Entry>,
    /// A snapshot to store, which also replaces the application's state.
    pub snapshot: Option<Snapshot>,
    /// Entries to apply, in order.
    pub committed_entries: Vec<Entry>,
    /// Messages to send. With async storage writes, this includes the work for the storage threads.
    pub messages: Vec<Message>,
    /// Whether the writes must be synced to disk. False if only the commit index changed.
    pub must_sync: bool,
}

/// Work for the append thread: the state to store, and the messages to deliver after that.
pub(crate) fn storage_append(id: u64, ready: &Ready, responses: Vec<Message>) -> Message {
    let mut m = message(MessageType::MsgStorageAppend, LOCAL_APPEND_THREAD);
    m.from = id;
    m.entries = ready.entries.clone();
    if let Some(hard_state) = &ready.hard_state {
        m.term = hard_state.term;
        m.vote = hard_state.vote;
        m.commit = hard_state.commit;
    }
    m.snapshot = ready.snapshot.clone();
    m.responses = responses;
    m
}

/// Response telling the node that all work handed to the append thread so far is durable.
///
/// It carries the current term and is ignored in any other. Entries that are replaced and then appear again, which can
/// happen when leaders alternate, must not become stable while a write that replaces them is still in progress. `last`
/// is the end of the whole log, not only of this write, so the next response makes up for an ignored one.
pub(crate) fn storage_append_response(
    id: u64,
    term: u64,
    last: Option<EntryId>,
    snapshot: Option<Snapshot>,
) -> Message {
    let mut m = message(MessageType::MsgStorageAppendResp, id);
    m.from = LOCAL_APPEND_THREAD;
    m.term = term;
    if let Some(last) = last {
        m.index = last.index;
        m.log_term = last.term;
    }
    m.snapshot = snapshot;
    m
}

/// Work for the apply thread.
pub(crate) fn storage_apply(id: u64, entries: &[Entry]) -> Message {
    let mut m = message(MessageType::MsgStorageApply, LOCAL_APPLY_THREAD);
    m.from = id;
    m.entries = entries.to_vec();
    m.responses = vec![storage_apply_response(id, entries)];
    m
}

/// Response telling the node that entries are applied. It has no term, because committed entries stay committed.
pub(crate) fn storage_apply_response(id: u64, entries: &[Entry]) -> Message {
    let mut m = message(MessageType::MsgStorageApplyResp, id);
    m.from = LOCAL_APPLY_THREAD;
    m.entries = entries.to_vec();
    m
}
