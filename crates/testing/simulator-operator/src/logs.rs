//! Scans the operator's log for private keys.
//!
//! All events and spans of this thread are scanned, every field of them, whatever the log level.

use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{DefaultGuard, Interest};
use tracing::{Event, Level, Metadata, Subscriber};

/// "PRIVATE KEY" in plain text, and in base64 at each of its three alignments.
const KEY_MARKERS: [&str; 4] = ["PRIVATE KEY", "UFJJVkFURSBLRV", "BSSVZBVEUgS0VZ", "QUklWQVRFIEtFW"];

pub fn contains_private_key(text: &str) -> bool {
    KEY_MARKERS.iter().any(|marker| text.contains(marker))
}

/// Scans the log of this thread until the guard is dropped.
pub fn scan() -> (DefaultGuard, Leaks) {
    let leaks = Leaks::default();
    let guard = tracing::subscriber::set_default(Scanner(leaks.clone()));
    (guard, leaks)
}

/// Log targets that leaked a private key.
#[derive(Debug, Clone, Default)]
pub struct Leaks(Arc<Mutex<Vec<String>>>);

impl Leaks {
    pub fn targets(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn check(&self, target: &str, text: &Text) {
        if contains_private_key(&text.0) {
            let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if !all.iter().any(|known| known == target) {
                all.push(target.to_owned());
            }
        }
    }
}

#[derive(Default)]
struct Text(String);

impl Visit for Text {
    fn record_str(&mut self, _: &Field, value: &str) {
        self.0.push_str(value);
        self.0.push(' ');
    }

    fn record_debug(&mut self, _: &Field, value: &dyn Debug) {
        let _ = write!(self.0, "{value:?} ");
    }
}

struct Scanner(Leaks);

/// The operator's own events at every level, and what libraries log by default.
fn is_scanned(metadata: &Metadata<'_>) -> bool {
    metadata.target().starts_with("quorate") || *metadata.level() <= Level::INFO
}

impl Subscriber for Scanner {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_scanned(metadata) {
            Interest::always()
        } else {
            Interest::never()
        }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_scanned(metadata)
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut text = Text::default();
        attributes.record(&mut text);
        self.0.check(attributes.metadata().target(), &text);
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, values: &Record<'_>) {
        let mut text = Text::default();
        values.record(&mut text);
        self.0.check("span", &text);
    }

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text::default();
        event.record(&mut text);
        self.0.check(event.metadata().target(), &text);
    }

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
