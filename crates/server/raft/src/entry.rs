//! Ids and sizes of log entries.
//!
//! Invariants:
//! - An entry's data is `Bytes`: cloning an entry never copies its payload.
//! - Message sizes count encoded entries; sizes of the uncommitted tail and of data in flight count payloads only.

use std::fmt;

use prost::Message as _;
use proto::raftpb::Entry;

/// Term and index, which identify an entry in the logs of all members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct EntryId {
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl From<&Entry> for EntryId {
    fn from(entry: &Entry) -> EntryId {
        EntryId {
            term: entry.term,
            index: entry.index,
        }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.term, self.index)
    }
}

pub(crate) fn encoded_size(entry: &Entry) -> u64 {
    entry.encoded_len() as u64
}

pub(crate) fn encoded_size_of(entries: &[Entry]) -> u64 {
    entries.iter().map(encoded_size).sum()
}

/// Payload bytes. The empty entries that new leaders append count as nothing.
pub(crate) fn payload_size_of(entries: &[Entry]) -> u64 {
    entries.iter().map(|entry| entry.data.len() as u64).sum()
}

/// The longest prefix whose encoded size does not exceed `max_size`, but at least one entry if there is any.
pub fn limit_size<'a>(entries: impl IntoIterator<Item = &'a Entry>, max_size: u64) -> Vec<Entry> {
    let mut prefix = Vec::new();
    extend_limited(&mut prefix, 0, entries, max_size);
    prefix
}

/// Appends entries to `prefix`, whose encoded size is `size`, while the total does not exceed `max_size`. The first
/// entry is always appended to an empty `prefix`.
pub(crate) fn extend_limited<'a>(
    prefix: &mut Vec<Entry>,
    mut size: u64,
    entries: impl IntoIterator<Item = &'a Entry>,
    max_size: u64,
) {
    for entry in entries {
        size = size.saturating_add(encoded_size(entry));
        if size > max_size && !prefix.is_empty() {
            return;
        }
        prefix.push(entry.clone());
    }
}

/// Checks entries that a leader of `term` sent as following `previous`: contiguous indexes, terms that never fall.
pub(crate) fn check_log_slice(term: u64, previous: EntryId, entries: &[Entry]) -> Result<(), String> {
    let mut last = previous;
    for entry in entries {
        let id = EntryId::from(entry);
        if id.term == 0 || id.term < last.term || last.index.checked_add(1) != Some(id.index) {
            return Err(format!("entry {id} cannot follow entry {last}"));
        }
        last = id;
    }
    if term < last.term {
        return Err(format!("entry {last} has a higher term than its leader ({term})"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            term,
            index,
            ..Entry::default()
        }
    }

    #[test]
    fn limits_prefix_size_to_at_least_one_entry() {
        let entries = [entry(1, 1), entry(1, 2), entry(1, 3)];
        let one = encoded_size(&entries[0]);
        assert_eq!(limit_size(&entries, 0).len(), 1);
        assert_eq!(limit_size(&entries, one).len(), 1);
        assert_eq!(limit_size(&entries, 2 * one - 1).len(), 1);
        assert_eq!(limit_size(&entries, 2 * one).len(), 2);
        assert_eq!(limit_size(&entries, u64::MAX).len(), 3);
        assert!(limit_size(&[], 10).is_empty());
    }

    #[test]
    fn rejects_inconsistent_log_slices() {
        let previous = EntryId { term: 2, index: 7 };
        assert_eq!(check_log_slice(3, previous, &[entry(2, 8), entry(3, 9)]), Ok(()));
        assert_eq!(check_log_slice(2, previous, &[]), Ok(()));
        assert!(check_log_slice(3, previous, &[entry(2, 9)]).is_err(), "gap");
        assert!(check_log_slice(3, previous, &[entry(1, 8)]).is_err(), "falling term");
        assert!(
            check_log_slice(3, previous, &[entry(4, 8)]).is_err(),
            "entry newer than the leader"
        );
        assert!(
            check_log_slice(1, previous, &[]).is_err(),
            "previous entry newer than the leader"
        );
        let last = EntryId {
            term: 2,
            index: u64::MAX,
        };
        assert!(
            check_log_slice(3, last, &[entry(2, 0)]).is_err(),
            "indexes must not wrap around"
        );
    }
}
