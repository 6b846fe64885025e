//! Events of a simulated world.

use disk::MemoryDisk;
use proto::raftpb::Message;
use replica::state_machine::FileView;
use replica::{DatabaseReport, Fatal, Input, PersistReport};

use super::Time;
use super::faults::Recovery;
use super::lease_handovers::LeaseStep;
use super::snapshots::SnapshotTransfer;
use crate::client::{Reply, Request};
use crate::impatience::Withdrawal;
use crate::keeper::{KeptLease, PendingRenewal};

/// Clients are named by their number, and their requests by the client's turn.
pub enum Event {
    Tick(ProcessId),
    /// The replica runs a round.
    Round(ProcessId),
    /// A message arrives at its receiver.
    Message(Box<Message>),
    Input(ProcessId, Box<Input<MemoryDisk>>),
    WriteLog(ProcessId),
    LogWritten(ProcessId, Box<Result<PersistReport, Fatal>>),
    RunDatabaseJob(ProcessId),
    DatabaseJobDone(ProcessId, Box<Result<DatabaseReport<MemoryDisk>, Fatal>>),
    /// The watch thread continues with watchers that are behind.
    UpdateWatchers(ProcessId),
    SnapshotArrives(Box<SnapshotTransfer>),
    /// A member starts.
    Start(u64),
    /// A member is paused, if that happens periodically.
    Pause(u64),
    Fault,
    Recover(Recovery),
    /// A client sends its next request.
    Client(usize),
    /// A request arrives at a member.
    RequestArrives(usize, u64, u64, Box<Request>),
    ReplyArrives(usize, u64, Box<Reply>),
    RequestTimeout(usize, u64),
    /// A member learns that the client of the proposal with this id has given up.
    Withdraw(ProcessId, u64, Withdrawal),
    Lease(i64, LeaseStep),
    /// A client sends the next renewal of a lease.
    KeepLease(KeptLease),
    /// A member tries to renew a lease.
    Renew(ProcessId, Box<PendingRenewal>),
    WatchClient(usize),
    Maintenance,
    /// A removed member stops.
    Leave(ProcessId),
    /// A new leader loses its connections.
    IsolateLeader(ProcessId),
    /// A client has read a backup completely.
    CheckBackup(ProcessId, FileView<MemoryDisk>),
    /// A member serves a read that is confirmed.
    Read(ProcessId, usize, u64, Box<Request>),
}

impl Event {
    /// The process that handles the event; a pause of the process delays it.
    pub fn process(&self) -> Option<ProcessId> {
        match self {
            Event::Tick(pid)
            | Event::Round(pid)
            | Event::Input(pid, _)
            | Event::WriteLog(pid)
            | Event::LogWritten(pid, _)
            | Event::RunDatabaseJob(pid)
            | Event::DatabaseJobDone(pid, _)
            | Event::UpdateWatchers(pid)
            | Event::Leave(pid)
            | Event::IsolateLeader(pid)
            | Event::CheckBackup(pid, _)
            | Event::Withdraw(pid, ..)
            | Event::Renew(pid, _)
            | Event::Read(pid, ..) => Some(*pid),
            Event::Message(_)
            | Event::SnapshotArrives(_)
            | Event::Start(_)
            | Event::Pause(_)
            | Event::Fault
            | Event::Recover(_)
            | Event::Client(_)
            | Event::RequestArrives(..)
            | Event::ReplyArrives(..)
            | Event::RequestTimeout(..)
            | Event::KeepLease(_)
            | Event::WatchClient(_)
            | Event::Lease(..)
            | Event::Maintenance => None,
        }
    }
}

/// One process of a member: events for an earlier one are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessId {
    pub member: u64,
    pub generation: u64,
}

/// An event in the queue, ordered by time and number.
pub(super) struct ScheduledEvent {
    pub at: Time,
    pub number: u64,
    pub event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}
