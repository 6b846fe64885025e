//! Commands to the run loop.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use disk::RealDisk;
use proto::etcdserverpb::Member;
use proto::raftpb::{ConfChange, Message};
use replica::state_machine::{FileView, Response, Uptime};
use replica::{DatabaseReport, Fatal, Input, PersistReport, Proposal};
use tokio::sync::{Notify, oneshot};

use super::Reply;
use crate::clients::audit::Ticket;
use crate::error::Error;

pub(crate) type Done<T = ()> = oneshot::Sender<Result<T, Error>>;

/// Sent by [`Handle`](super::Handle), and by the worker threads when a job is done.
#[derive(Debug)]
pub enum Command {
    /// An input for the replica that has no reply.
    Feed(Input<RealDisk>),
    Propose(Proposal, Reply<Response>, Option<Ticket>),
    /// Nobody waits for the proposal with this id any longer.
    Cancel(u64),
    /// Replies once a write of this cost may be proposed, or cannot be within this time.
    WaitForRoom(u64, Duration, Done),
    /// Replies once a compaction at this revision is durable.
    WaitCompacted(i64, Done),
    ProposeConfChange(ConfChange, Done<Vec<Member>>),
    ReadBarrier(Reply<()>),
    WaitApplied(u64, Done),
    /// Refuses clients, and replies once their requests are finished.
    Drain(Done),
    SnapshotReceived(Box<Message>, PathBuf, Done),
    /// Replies once a quorum has confirmed that this member still led after this time.
    ConfirmLeadership(Uptime, Done),
    CheckLearnerReady(u64, Done),
    Defragment(Done),
    Snapshot(Done<FileView<RealDisk>>),
    Persisted(Result<PersistReport, Fatal>),
    Database(Result<DatabaseReport<RealDisk>, Fatal>),
    /// An attempt to commit has failed with this error for lack of space, and will be retried.
    DatabaseFull(String),
    Stop,
}

/// The queue of the run loop. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct CommandSender {
    queue: mpsc::Sender<Command>,
    /// For a run loop that does not wait on the queue.
    signal: Option<Arc<CommandSignal>>,
}

impl CommandSender {
    pub fn new(queue: mpsc::Sender<Command>, signal: Option<Arc<CommandSignal>>) -> CommandSender {
        CommandSender { queue, signal }
    }

    /// # Errors
    /// [`Error::Stopped`] if the run loop has ended.
    pub fn send(&self, command: Command) -> Result<(), Error> {
        self.queue.send(command).map_err(|_| Error::Stopped)?;
        if let Some(signal) = &self.signal {
            signal.set();
        }
        Ok(())
    }
}

/// Wakes a task once for all commands that arrive before it reads the queue.
#[derive(Debug, Default)]
pub(crate) struct CommandSignal {
    is_set: AtomicBool,
    notify: Notify,
}

impl CommandSignal {
    fn set(&self) {
        if !self.is_set.swap(true, Ordering::AcqRel) {
            self.notify.notify_one();
        }
    }

    /// Call it before reading the queue: later commands wake the task again.
    pub fn reset(&self) {
        self.is_set.swap(false, Ordering::AcqRel);
    }

    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Wakes the task without a command.
    pub fn wake(&self) {
        self.notify.notify_one();
    }

    pub async fn wait(&self) {
        self.notify.notified().await;
    }
}
