//! Counts load by client or by key prefix. The server counts its requests with it, and the command line merges the
//! results of members.
//!
//! Invariants:
//! - A [`Table`] has at most [`ROWS_MAX`] rows with names of at most [`NAME_BYTES_MAX`], whatever it is given.
//! - Totals are exact: a row that is too small to be kept is added to the row without a name.

use std::cmp::Reverse;
use std::collections::HashMap;

use proto::quoratepb::{Counts, Majority, Row};

pub const ROWS_MAX: usize = 1024;
/// Longer names and keys are cut.
pub const NAME_BYTES_MAX: usize = 256;
/// The path segments by which load is counted: `/registry/pods/`.
pub const DEPTH: usize = 2;

/// The first `depth` parts of a path; for a key without `/`, the part before another separator; else the whole key.
pub fn prefix_of(key: &[u8], depth: usize) -> &[u8] {
    let begin = usize::from(key.first() == Some(&b'/'));
    let ends = key.iter().enumerate().skip(begin).filter(|(_, byte)| **byte == b'/');
    if let Some((at, _)) = ends.take(depth).last() {
        return &key[..=at];
    }
    match key
        .iter()
        .skip(begin)
        .position(|byte| matches!(byte, b':' | b'-' | b'_' | b'.'))
    {
        Some(at) => &key[..begin + at + 1],
        None => key,
    }
}

/// An estimate of the work, in bytes that are read. Every member stores a write, twice.
pub fn weight(counts: &Counts) -> u64 {
    let requests = counts.requests.saturating_add(counts.writes.saturating_mul(4));
    let bytes = counts.read_bytes.saturating_add(counts.written_bytes.saturating_mul(6));
    bytes.saturating_add(requests.saturating_mul(2048))
}

/// The candidate of a vote, if it certainly has at least a quarter of the weight of its row.
pub fn winner<'a>(row: &Row, vote: Option<&'a Majority>) -> Option<&'a [u8]> {
    let total = weight(&row.counts.unwrap_or_default());
    let vote = vote.filter(|vote| !vote.value.is_empty() && vote.weight >= total / 4)?;
    Some(&vote.value)
}

/// Slow watchers come first, because they cause little traffic.
fn rank(counts: &Counts) -> (bool, u64) {
    (counts.slow_watchers > 0, weight(counts))
}

/// Adds `counts` to `sum`.
pub fn add(sum: &mut Counts, counts: &Counts) {
    sum.requests = sum.requests.saturating_add(counts.requests);
    sum.writes = sum.writes.saturating_add(counts.writes);
    sum.written_bytes = sum.written_bytes.saturating_add(counts.written_bytes);
    sum.read_bytes = sum.read_bytes.saturating_add(counts.read_bytes);
    sum.microseconds = sum.microseconds.saturating_add(counts.microseconds);
    sum.large_lists = sum.large_lists.saturating_add(counts.large_lists);
    sum.limited = sum.limited.saturating_add(counts.limited);
    sum.slow_watchers = sum.slow_watchers.saturating_add(counts.slow_watchers);
}

fn cut(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_BYTES_MAX)]
}

/// Boyer and Moore's majority vote, with weights.
#[derive(Debug, Clone, Default)]
struct Vote {
    value: Vec<u8>,
    weight: u64,
}

impl Vote {
    fn add(&mut self, value: &[u8], weight: u64) {
        let value = cut(value);
        if value.is_empty() {
            return;
        }
        if self.value == value {
            self.weight = self.weight.saturating_add(weight);
        } else if self.weight >= weight {
            self.weight -= weight;
        } else {
            self.weight = weight - self.weight;
            value.clone_into(&mut self.value);
        }
    }

    fn into_message(self) -> Option<Majority> {
        (self.weight > 0).then(|| Majority {
            value: self.value.into(),
            weight: self.weight,
        })
    }
}

#[derive(Debug, Clone, Default)]
struct Entry {
    counts: Counts,
    key: Vote,
    client: Vote,
}

#[derive(Debug, Clone, Default)]
pub struct Table {
    rows: HashMap<Box<[u8]>, Entry>,
    others: Counts,
}

impl Table {
    /// Counts for the row `name`. `key` and `client` are empty if they are unknown.
    pub fn count(&mut self, name: &[u8], counts: &Counts, key: &[u8], client: &[u8]) {
        let weight = weight(counts);
        self.update(name, counts, (key, weight), (client, weight));
    }

    /// Adds a row of another table.
    pub fn merge(&mut self, row: &Row) {
        fn parts(vote: &Option<Majority>) -> (&[u8], u64) {
            vote.as_ref().map_or((&[], 0), |vote| (&vote.value, vote.weight))
        }
        self.update(
            &row.name,
            &row.counts.unwrap_or_default(),
            parts(&row.key),
            parts(&row.client),
        );
    }

    fn update(&mut self, name: &[u8], counts: &Counts, key: (&[u8], u64), client: (&[u8], u64)) {
        let name = cut(name);
        let change = |entry: &mut Entry| {
            add(&mut entry.counts, counts);
            entry.key.add(key.0, key.1);
            entry.client.add(client.0, client.1);
        };
        if name.is_empty() {
            add(&mut self.others, counts);
        } else if let Some(entry) = self.rows.get_mut(name) {
            change(entry);
        } else {
            if self.rows.len() >= ROWS_MAX {
                self.drop_smaller_half();
            }
            change(self.rows.entry(name.into()).or_default());
        }
    }

    fn drop_smaller_half(&mut self) {
        let mut ranks: Vec<_> = self.rows.values().map(|entry| rank(&entry.counts)).collect();
        let median = *ranks.select_nth_unstable(self.rows.len() / 2).1;
        for (_, entry) in self.rows.extract_if(|_, entry| rank(&entry.counts) <= median) {
            add(&mut self.others, &entry.counts);
        }
    }

    /// The largest rows, in order, followed by one without a name for all others.
    pub fn into_rows(mut self, count: usize) -> Vec<Row> {
        let mut entries: Vec<_> = self.rows.into_iter().collect();
        entries.sort_by(|a, b| (Reverse(rank(&a.1.counts)), &a.0).cmp(&(Reverse(rank(&b.1.counts)), &b.0)));
        for (_, entry) in entries.drain(count.min(entries.len())..) {
            add(&mut self.others, &entry.counts);
        }
        let named = entries.into_iter().map(|(name, entry)| Row {
            name: name.into(),
            counts: Some(entry.counts),
            key: entry.key.into_message(),
            client: entry.client.into_message(),
        });
        let others = (self.others != Counts::default()).then(|| Row {
            counts: Some(self.others),
            ..Row::default()
        });
        named.chain(others).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITE: Counts = Counts {
        requests: 1,
        writes: 1,
        written_bytes: 100,
        read_bytes: 0,
        microseconds: 0,
        large_lists: 0,
        limited: 0,
        slow_watchers: 0,
    };

    #[test]
    fn finds_a_late_hot_key_among_a_million_prefixes_in_bounded_memory() {
        let mut table = Table::default();
        for n in 0..1_000_000 {
            let key = format!("/p{n}/x/key");
            table.count(prefix_of(key.as_bytes(), DEPTH), &WRITE, key.as_bytes(), b"");
            if n >= 900_000 && n % 100 == 0 {
                table.count(b"/hot/", &WRITE, b"/hot/key", b"flood");
            }
        }
        assert!(table.rows.capacity() <= 4 * ROWS_MAX);
        let rows = table.into_rows(3);
        assert_eq!(winner(&rows[0], rows[0].key.as_ref()), Some(&b"/hot/key"[..]));
        assert_eq!(winner(&rows[0], rows[0].client.as_ref()), Some(&b"flood"[..]));
        assert_eq!(
            rows.iter().map(|row| row.counts.unwrap().writes).sum::<u64>(),
            1_001_000
        );
        assert!(rows.len() == 4 && rows[3].name.is_empty());
    }

    #[test]
    fn names_no_key_for_an_even_load_and_cuts_long_names() {
        let mut table = Table::default();
        for n in 0..1001_u32 {
            table.count(&[b'a'; 100_000], &WRITE, &(n % 10).to_be_bytes(), b"");
        }
        let mut merged = Table::default();
        table.into_rows(10).iter().for_each(|row| merged.merge(row));
        let rows = merged.into_rows(10);
        assert_eq!((rows.len(), rows[0].name.len()), (1, NAME_BYTES_MAX));
        assert_eq!(winner(&rows[0], rows[0].key.as_ref()), None);
    }
}
