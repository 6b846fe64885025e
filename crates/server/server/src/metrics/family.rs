//! Metrics with labels.

use std::sync::{Arc, OnceLock};

use super::instruments::Instrument;
use super::text::TextEncoder;

/// The most combinations of label values in a family. Some values come from clients, which must not be able to exhaust
/// memory or slow down lookups by inventing new ones.
const COMBINATIONS_MAX: usize = 256;

/// One instrument per combination of label values, created on first use.
#[derive(Debug)]
pub struct Family<T> {
    labels: &'static [&'static str],
    create: fn() -> T,
    first: Link<T>,
}

/// A list that only grows, so that it is read without a lock. Frequent combinations are used early and are found first.
type Link<T> = OnceLock<Box<Entry<T>>>;

#[derive(Debug)]
struct Entry<T> {
    values: Vec<String>,
    instrument: Arc<T>,
    next: Link<T>,
}

impl<T> Family<T> {
    pub fn new(labels: &'static [&'static str], create: fn() -> T) -> Family<T> {
        Family {
            labels,
            create,
            first: Link::new(),
        }
    }

    /// The instrument for these label values, given in the order of the labels. Past the limit of combinations, new
    /// values are counted as `other`.
    pub fn with(&self, values: &[&str]) -> &Arc<T> {
        debug_assert_eq!(values.len(), self.labels.len());
        let mut link = &self.first;
        for _ in 0..COMBINATIONS_MAX {
            let entry = link.get_or_init(|| self.entry(values));
            if entry.values.iter().map(String::as_str).eq(values.iter().copied()) {
                return &entry.instrument;
            }
            link = &entry.next;
        }
        &link.get_or_init(|| self.entry(&vec!["other"; values.len()])).instrument
    }

    fn entry(&self, values: &[&str]) -> Box<Entry<T>> {
        Box::new(Entry {
            values: values.iter().map(|value| (*value).to_owned()).collect(),
            instrument: Arc::new((self.create)()),
            next: Link::new(),
        })
    }
}

impl<T: Instrument> Family<T> {
    pub(super) fn write(&self, text: &mut TextEncoder, name: &'static str, help: &'static str) {
        let mut family = text.family(name, T::KIND, help);
        let mut entries: Vec<_> = std::iter::successors(self.first.get(), |entry| entry.next.get()).collect();
        entries.sort_by(|a, b| a.values.cmp(&b.values));
        for entry in entries {
            let values = entry.values.iter().map(String::as_str);
            let labels: Vec<(&str, &str)> = self.labels.iter().copied().zip(values).collect();
            entry.instrument.write_samples(&mut family, &labels);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Counter;

    #[test]
    fn limits_label_combinations() {
        let family = Family::new(&["type", "client_api_version"], Counter::default);
        for version in 0..1000 {
            family.with(&["unary", &version.to_string()]).inc();
        }
        assert!(family.with(&["unary", "1000"]).get() > 700, "counted as other");
        let mut text = TextEncoder::default();
        family.write(&mut text, "a", "b");
        assert!(text.finish().lines().count() < 300);
    }
}
