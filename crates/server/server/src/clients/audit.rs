//! The audit log: one JSON line for each change that was requested from this member, for refusals and administrative
//! calls, and for reads under configured prefixes.
//!
//! Invariants:
//! - A change is logged when it is applied, even if its client has disconnected. If the member does not learn the
//!   result, the outcome is logged as unknown.
//! - No line contains a value, a password or a token.
//! - Requests only append to a buffer. If that is full, or the output fails, lines are dropped, counted, and marked by
//!   another line.

mod lines;
mod record;

use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};
use prost::Message as _;
use proto::etcdserverpb::{InternalRaftRequest, TxnRequest};
use proto::range::prefix_end;
use replica::state_machine::{Error as Refusal, Response};

pub use self::lines::Line;
use self::lines::Outcome;
pub use self::record::{CallRecord, EndedCall};
use super::ClientName;
use super::operations::Operation;
use crate::config::Config;
use crate::error::Error;
use crate::logging::RotatingFile;
use crate::metrics::Metrics;

const BUFFER_BYTES_MAX: usize = 8 << 20;
/// Lines are collected for this long before they are written.
const WRITE_INTERVAL: Duration = Duration::from_millis(20);
/// The time for the last lines when the member stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

type Output = Box<dyn FnMut(&[u8]) -> io::Result<()> + Send>;

#[derive(Debug)]
pub struct AuditLog {
    /// Prefixes and their range ends.
    read_ranges: Vec<(Vec<u8>, Bytes)>,
    buffer: Mutex<Buffer>,
    changed: Condvar,
    metrics: Arc<Metrics>,
}

#[derive(Debug, Default)]
struct Buffer {
    lines: Vec<u8>,
    /// Lines that did not fit after these.
    dropped: u64,
    is_closing: bool,
    is_closed: bool,
}

impl AuditLog {
    pub(super) fn open(config: &Config, metrics: &Arc<Metrics>) -> io::Result<Option<Arc<AuditLog>>> {
        let plain = |mut file: File| -> Output { Box::new(move |lines| file.write_all(lines)) };
        let output: Output = match config.audit_log_output.as_str() {
            "" => return Ok(None),
            // A descriptor of its own, so that a blocked write does not hold the lock of the standard stream.
            "stdout" => plain(io::stdout().as_fd().try_clone_to_owned()?.into()),
            path => {
                let mut file = RotatingFile::open(Path::new(path), config.audit_log_rotation())?;
                Box::new(move |lines: &[u8]| file.write(lines))
            }
        };
        AuditLog::start(output, &config.audit_log_read_prefixes, metrics).map(Some)
    }

    fn start(output: Output, read_prefixes: &[Vec<u8>], metrics: &Arc<Metrics>) -> io::Result<Arc<AuditLog>> {
        let log = Arc::new(AuditLog {
            read_ranges: read_prefixes
                .iter()
                .map(|prefix| (prefix.clone(), prefix_end(prefix).into()))
                .collect(),
            buffer: Mutex::default(),
            changed: Condvar::new(),
            metrics: metrics.clone(),
        });
        // Without an earlier `Stop`, it shows that lines of the previous process may be missing.
        log.add(None, &Line::new("Start"));
        let writer = log.clone();
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || writer.write_to(output))?;
        Ok(log)
    }

    fn lock(&self) -> MutexGuard<'_, Buffer> {
        self.buffer.lock()
    }

    fn add(&self, origin: Option<&Origin>, line: &Line<'_>) {
        let mut buffer = self.lock();
        if buffer.lines.len() >= BUFFER_BYTES_MAX {
            buffer.dropped += 1;
            self.metrics.audit_dropped.inc();
            return;
        }
        if buffer.lines.is_empty() {
            self.changed.notify_all();
        }
        line.write(origin, &mut buffer.lines);
    }

    fn write_to(&self, mut output: Output) {
        let (mut lines, mut missing, mut has_failed) = (Vec::new(), 0, false);
        loop {
            let is_idle = |buffer: &mut Buffer| buffer.lines.is_empty() && !buffer.is_closing;
            self.changed.wait_while(&mut self.lock(), is_idle);
            // Lines that arrive during this pause share one write.
            std::thread::sleep(WRITE_INTERVAL);

            let mut buffer = self.lock();
            std::mem::swap(&mut lines, &mut buffer.lines);
            missing += std::mem::take(&mut buffer.dropped);
            let is_last = buffer.is_closing;
            drop(buffer);

            // This length excludes the line that marks the gap, which must not be counted as lost if the write fails.
            let buffered_bytes = lines.len();
            if missing > 0 {
                Line::dropped(missing).write(None, &mut lines);
            }
            // A failed write may have ended within a line.
            let separator = if has_failed { output(b"\n") } else { Ok(()) };
            match separator.and_then(|()| output(&lines)) {
                Ok(()) => (missing, has_failed) = (0, false),
                Err(error) => {
                    let lost = lines[..buffered_bytes].iter().filter(|byte| **byte == b'\n').count() as u64;
                    missing += lost;
                    self.metrics.audit_dropped.add(lost);
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::error!(%error, "cannot write the audit log: lines are dropped until it works again");
                    }
                }
            }

            lines.clear();
            // The buffer is reused, but does not keep the memory of a burst.
            lines.shrink_to(BUFFER_BYTES_MAX / 32);
            if is_last {
                self.lock().is_closed = true;
                self.changed.notify_all();
                return;
            }
        }
    }

    /// Writes the remaining lines. Blocks for at most [`CLOSE_TIMEOUT`].
    pub fn close(&self) {
        self.add(None, &Line::new("Stop"));
        let mut buffer = self.lock();
        buffer.is_closing = true;
        self.changed.notify_all();
        self.changed
            .wait_while_for(&mut buffer, |buffer| !buffer.is_closed, CLOSE_TIMEOUT);
    }

    /// Whether reads of this range are logged: it overlaps a configured prefix.
    fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let is_before = |key: &[u8], end: &[u8]| end == [0] || key < end;
        self.read_ranges.iter().any(|(prefix, end)| match range_end {
            [] => key.starts_with(prefix),
            _ => is_before(key, end) && is_before(prefix, range_end),
        })
    }
}

/// Who makes a request.
#[derive(Debug, Clone)]
pub struct Origin {
    pub log: Arc<AuditLog>,
    pub client: ClientName,
    pub address: Option<SocketAddr>,
    pub record: Arc<CallRecord>,
}

impl Origin {
    pub fn add(&self, line: &Line<'_>) {
        self.record.note(line);
        self.log.add(Some(self), line);
    }

    /// Logs a watcher that was rejected or cancelled while its stream continues.
    pub fn watch_rejected(&self, key: &[u8], range_end: &[u8], error: &Error) {
        self.add(&Line::of_range("Watch", key, range_end).with(&Outcome::of_error(error)));
    }

    /// Logs a read or a watch that was permitted, if its range is audited.
    pub fn read(&self, operation: &'static str, key: &[u8], range_end: &[u8]) {
        if self.log.covers(key, range_end) {
            self.add(&Line::of_range(operation, key, range_end));
        }
    }

    /// The same for all ranges and compares of a request that has not changed anything.
    pub fn reads(&self, request: Operation<'_>) {
        match request {
            Operation::Range(range) => self.read("Range", &range.key, &range.range_end),
            Operation::Txn(txn) => {
                self.compares(txn);
                let ops = txn.success.iter().chain(&txn.failure).filter_map(Operation::of);
                ops.for_each(|op| self.reads(op));
            }
            Operation::Put(_) | Operation::Delete(_) => {}
        }
    }

    /// A compare is a read, because its result can reveal a value.
    fn compares(&self, txn: &TxnRequest) {
        for compare in &txn.compare {
            self.read("Compare", &compare.key, &compare.range_end);
        }
    }

    /// Logs a change that is no normal entry, such as one of the membership.
    pub async fn change<T>(self, line: Line<'_>, change: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        struct Pending<'a>(Origin, Line<'a>);
        impl Drop for Pending<'_> {
            fn drop(&mut self) {
                self.0.add(&self.1);
            }
        }
        let mut pending = Pending(self, line.with(&Outcome::Unknown));
        let result = change.await;
        let outcome = match &result {
            Ok(_) => Outcome::Applied,
            Err(error) => Outcome::of_error(error),
        };
        pending.1 = std::mem::take(&mut pending.1).with(&outcome);
        result
    }

    /// For an encoded `InternalRaftRequest` that is proposed.
    pub fn ticket(self, entry: Bytes) -> Ticket {
        Ticket {
            origin: self,
            entry: Some(entry),
        }
    }
}

/// A proposal that will be logged. Dropping it logs that its result is unknown.
#[derive(Debug)]
pub struct Ticket {
    origin: Origin,
    entry: Option<Bytes>,
}

impl Ticket {
    pub fn applied(mut self, result: &Result<Response, Refusal>) {
        match result {
            Ok(Response::Deferred(deferred)) => self.log(Some(&deferred.partial()), &Outcome::Applied),
            Ok(response) => self.log(Some(response), &Outcome::Applied),
            Err(error) => self.log(None, &Outcome::Rejected(error.to_string())),
        }
    }

    /// The request was not proposed after all.
    pub fn withdraw(mut self) {
        self.entry = None;
    }

    fn log(&mut self, response: Option<&Response>, outcome: &Outcome) {
        if let Some(Ok(request)) = self.entry.take().map(InternalRaftRequest::decode) {
            lines::log_entry(&self.origin, &request, response, outcome);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.log(None, &Outcome::Unknown);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use proto::etcdserverpb::{Compare, TxnResponse};

    use super::*;

    #[test]
    fn logs_compares_of_audited_keys() {
        let (written, received) = mpsc::channel();
        let output = move |lines: &[u8]| written.send(lines.to_vec()).map_err(io::Error::other);
        let metrics = Arc::new(Metrics::new(false));
        let log = AuditLog::start(Box::new(output), &["/secret/".into()], &metrics).unwrap();
        let origin = Origin {
            log: log.clone(),
            client: ClientName("app".into()),
            address: None,
            record: Arc::default(),
        };
        let compare = |key: &'static str| Compare {
            key: key.into(),
            ..Compare::default()
        };
        let txn = TxnRequest {
            compare: vec![compare("/secret/a"), compare("/public/a")],
            ..TxnRequest::default()
        };
        origin.reads(Operation::Txn(&txn));
        let entry = InternalRaftRequest {
            txn: Some(txn),
            ..InternalRaftRequest::default()
        };
        let ticket = origin.ticket(entry.encode_to_vec().into());
        ticket.applied(&Ok(Response::Txn(TxnResponse::default())));
        log.close();
        let text = String::from_utf8(received.iter().flatten().collect()).unwrap();
        assert_eq!(text.matches(r#""Compare","key":"/secret/a""#).count(), 2, "{text}");
        assert!(!text.contains("/public/"), "{text}");
    }

    #[test]
    fn counts_and_marks_the_lines_that_a_blocked_or_failing_output_loses() {
        let (results, next_result) = mpsc::sync_channel::<io::Result<()>>(0);
        let (written, received) = mpsc::channel();
        let output = move |lines: &[u8]| {
            next_result.recv().unwrap_or(Ok(()))?;
            written.send(lines.to_vec()).map_err(io::Error::other)
        };
        let metrics = Arc::new(Metrics::new(false));
        let log = AuditLog::start(Box::new(output), &[], &metrics).unwrap();
        results.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        let key = [b'k'; 100_000];
        (0..300).for_each(|_| log.add(None, &Line::of_range("Put", &key, b"")));
        drop(results);
        while !log.lock().lines.is_empty() {
            std::thread::sleep(WRITE_INTERVAL);
        }
        log.close();
        let text = String::from_utf8(received.iter().flatten().collect()).unwrap();
        let lines = text.lines().filter(|line| !line.is_empty());
        let lines: Vec<serde_json::Value> = lines.map(|line| serde_json::from_str(line).unwrap()).collect();
        let marked: u64 = lines.iter().filter_map(|line| line["lines"].as_u64()).sum();
        let puts = lines.iter().filter(|line| line["operation"] == "Put").count() as u64;
        assert!(marked > 100 && marked == metrics.audit_dropped.get(), "{marked}");
        assert_eq!(puts + marked, 301, "with the first line");
    }
}
