//! The pings of the server.

use std::io;
use std::time::{Duration, Instant};

use crate::listener::HttpOptions;

/// Pings a client that sends nothing, and notices when it does not answer.
pub(super) struct Keepalive {
    /// `None` disables it.
    interval: Option<Duration>,
    timeout: Duration,
    pub last_activity: Instant,
    /// When the ping was sent that was not answered yet.
    pinged: Option<Instant>,
}

impl Keepalive {
    pub fn new(options: &HttpOptions, now: Instant) -> Keepalive {
        Keepalive {
            interval: options.keepalive_interval,
            timeout: options.keepalive_timeout,
            last_activity: now,
            pinged: None,
        }
    }

    pub fn on_activity(&mut self, now: Instant) {
        self.last_activity = now;
        self.pinged = None;
    }

    pub fn deadline(&self) -> Option<Instant> {
        match self.pinged {
            Some(pinged) => pinged.checked_add(self.timeout),
            None => self.last_activity.checked_add(self.interval?),
        }
    }

    /// Returns whether a ping is due.
    pub fn on_timer(&mut self, now: Instant) -> io::Result<bool> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return Ok(false);
        }
        if self.pinged.is_some() {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the client does not respond to pings",
            ));
        }
        self.pinged = Some(now);
        Ok(true)
    }
}
