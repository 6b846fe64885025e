//! Everything that happens in a world, as a hash to compare runs and as log lines for people.

use std::fmt::{self, Write as _};

use disk::MemoryDisk;
use proto::raftpb::Message;
use replica::Output;

use crate::world::Time;

#[derive(Debug)]
pub struct Trace {
    hash: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// Keeps log lines only if `verbose`.
    pub fn new(verbose: bool) -> Trace {
        Trace {
            hash: 0xcbf2_9ce4_8422_2325,
            lines: verbose.then(Vec::new),
        }
    }

    /// Adds an event to the hash.
    pub fn record(&mut self, numbers: &[u64]) {
        for number in numbers {
            self.hash = (self.hash ^ number).wrapping_mul(0x0100_0000_01b3).rotate_left(29);
        }
    }

    /// Adds a replica's output to the hash. Values and files are left out, because they take long to hash.
    pub fn record_output(&mut self, now: Time, member: u64, output: &Output<MemoryDisk>) {
        self.record(&[now, member]);
        match output {
            Output::Persist(job) => self.record(&[job.size() as u64, job.own_snapshot().unwrap_or(0)]),
            Output::Send(messages) => messages.iter().for_each(|message| self.record_message(message)),
            Output::SendSnapshot { message, .. } => self.record_message(message),
            Output::SnapshotTaken(view) => self.record(&[view.size()]),
            Output::Prefetch(_) => {}
            Output::Applied(results) => {
                for (id, result) in results {
                    self.record(&[*id, result.is_ok().into()]);
                }
            }
            other => write!(self, "{other:?}").unwrap_or_default(),
        }
    }

    fn record_message(&mut self, message: &Message) {
        self.record(&[message.r#type as u64, message.to, message.term, message.vote]);
        self.record(&[message.index, message.log_term, message.commit, message.reject_hint]);
        self.record(&[message.reject.into(), message.entries.len() as u64]);
    }

    pub fn log(&mut self, now: Time, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:>9.3} s  {}", now as f64 / 1e6, line()));
        }
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn into_lines(self) -> Vec<String> {
        self.lines.unwrap_or_default()
    }
}

impl fmt::Write for Trace {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.bytes().for_each(|byte| self.record(&[byte.into()]));
        Ok(())
    }
}
