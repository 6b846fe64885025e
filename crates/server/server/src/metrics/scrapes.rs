//! `promhttp_metric_handler_*`: counts the scrapes of `GET /metrics` itself.

use std::sync::atomic::{AtomicU64, Ordering};

use super::text::{Kind, TextEncoder};

#[derive(Debug, Default)]
pub struct Scrapes {
    started: AtomicU64,
    finished: AtomicU64,
}

/// A scrape in progress; dropping it counts the scrape as finished.
#[derive(Debug)]
pub struct ScrapeGuard<'a>(&'a Scrapes);

impl Drop for ScrapeGuard<'_> {
    fn drop(&mut self) {
        self.0.finished.fetch_add(1, Ordering::Relaxed);
    }
}

impl Scrapes {
    pub fn start(&self) -> ScrapeGuard<'_> {
        self.started.fetch_add(1, Ordering::Relaxed);
        ScrapeGuard(self)
    }

    pub(super) fn write(&self, text: &mut TextEncoder) {
        let finished = self.finished.load(Ordering::Relaxed);
        let in_flight = self.started.load(Ordering::Relaxed).saturating_sub(finished);
        text.single(
            "promhttp_metric_handler_requests_in_flight",
            Kind::Gauge,
            "Current number of scrapes being served.",
            in_flight as f64,
        );
        let help = "Total number of scrapes by HTTP status code.";
        let mut family = text.family("promhttp_metric_handler_requests_total", Kind::Counter, help);
        for (code, count) in [("200", finished), ("500", 0), ("503", 0)] {
            family.sample("", &[("code", code)], count as f64);
        }
    }
}
