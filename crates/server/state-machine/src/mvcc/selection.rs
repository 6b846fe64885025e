//! Finds the keys that a range returns: its filters, its order and its limit.
//!
//! Invariants:
//! - Only an order by value and the leases of earlier writes need records. Everything else is in the index.
//! - With a limit, the memory depends on that limit, and not on the number of keys in the range.

use std::cmp::Ordering;

use bytes::Bytes;
use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::{RangeRequest, RangeResponse, ResponseHeader};

use super::index::{IndexEntry, KeyRange, Modification};
use super::read::ReadView;
use super::records::{Record, Rows, decode_each};
use crate::error::Error;

/// An order by value reads so many records together, in file order, because the pages of neighbouring keys are scattered.
const VALUE_BATCH_KEYS: usize = 16_384;

/// A key that may be returned.
struct Candidate<R, T> {
    rank: R,
    /// The position in key order, which decides between equal ranks.
    position: usize,
    row: T,
}

/// The first rows in a sort order, of those that were added.
struct Ranking<R, T> {
    candidates: Vec<Candidate<R, T>>,
    limit: usize,
    is_descending: bool,
}

impl<R: Ord, T> Ranking<R, T> {
    fn add(&mut self, rank: R, position: usize, row: T) {
        // At twice the limit, the worse half is dropped. This bounds the memory at a constant average cost per key.
        if self.candidates.len() / 2 >= self.limit {
            let order = Self::order(self.is_descending);
            self.candidates.select_nth_unstable_by(self.limit, order);
            self.candidates.truncate(self.limit);
        }
        self.candidates.push(Candidate { rank, position, row });
    }

    fn into_rows(mut self) -> Vec<T> {
        self.candidates.sort_unstable_by(Self::order(self.is_descending));
        let first = self.candidates.into_iter().take(self.limit);
        let mut rows: Vec<T> = first.map(|candidate| candidate.row).collect();
        rows.shrink_to_fit();
        rows
    }

    fn order(is_descending: bool) -> impl Fn(&Candidate<R, T>, &Candidate<R, T>) -> Ordering {
        move |a, b| {
            let by_rank = a.rank.cmp(&b.rank);
            let by_rank = if is_descending { by_rank.reverse() } else { by_rank };
            by_rank.then(a.position.cmp(&b.position))
        }
    }
}

/// The memory that a selection needs for each key that it keeps, without a value by which it is sorted.
pub(super) fn bytes_per_key(request: &RangeRequest) -> u64 {
    let row = if request.keys_only {
        size_of::<IndexEntry>()
    } else {
        size_of::<Record>()
    };
    let rank = match request.sort_target() {
        SortTarget::Value => size_of::<Candidate<Box<[u8]>, ()>>(),
        _ if is_in_key_order(request) => 0,
        _ => size_of::<Candidate<i64, ()>>(),
    };
    // A list that grows is copied, and the allocator may keep its earlier memory.
    2 * (row + rank) as u64
}

/// The memory for the keys whose values an order by value reads together.
pub(super) fn batch_bytes(request: &RangeRequest, keys: usize) -> u64 {
    match request.sort_target() {
        SortTarget::Value => keys.min(VALUE_BATCH_KEYS) as u64 * bytes_per_key(request),
        _ => 0,
    }
}

impl<D: Disk> ReadView<D> {
    /// Returns the response without its keys, and those keys. `count` covers keys beyond the limit only with `total`.
    pub(super) fn select(&self, request: &RangeRequest, total: bool) -> Result<(RangeResponse, Rows), Error> {
        let mut selection = Selection {
            view: self,
            request,
            revision: self.resolve(request.revision)?,
            total,
            response: RangeResponse {
                header: Some(ResponseHeader {
                    revision: self.current,
                    ..ResponseHeader::default()
                }),
                ..RangeResponse::default()
            },
        };

        let rows = if request.count_only {
            let range = KeyRange::new(&request.key, &request.range_end);
            selection.response.count = self.index.count(range, selection.revision) as i64;
            Rows::Records(Vec::new())
        } else if request.keys_only {
            let mut keys = selection.rows(|key, modification| IndexEntry {
                key: key.clone(),
                modification,
            })?;
            self.load_leases(&mut keys)?;
            Rows::Keys(keys)
        } else {
            Rows::Records(selection.rows(|_, modification| Record::from(modification))?)
        };
        Ok((selection.response, rows))
    }

    /// The index forgets the lease of a write once its key is written again.
    fn load_leases(&self, keys: &mut [IndexEntry]) -> Result<(), Error> {
        let writes = keys.iter_mut().map(|entry| &mut entry.modification);
        let mut unknown: Vec<_> = writes.filter(|write| !write.knows_lease()).collect();
        let records: Vec<Record> = unknown.iter().map(|write| Record::from(**write)).collect();
        decode_each(&self.records, &records, |position, kv| {
            unknown[position].lease = kv.lease
        })
    }
}

struct Selection<'a, D: Disk> {
    view: &'a ReadView<D>,
    request: &'a RangeRequest,
    revision: i64,
    total: bool,
    response: RangeResponse,
}

impl<D: Disk> Selection<'_, D> {
    fn rows<T: Clone>(&mut self, row: impl Fn(&Bytes, Modification) -> T) -> Result<Vec<T>, Error> {
        let rank: fn(usize, &Modification) -> i64 = match self.request.sort_target() {
            _ if is_in_key_order(self.request) => return Ok(self.in_key_order(row)),
            SortTarget::Value => return self.in_value_order(row),
            SortTarget::Key => |position, _| position as i64,
            SortTarget::Version => |_, change| change.version,
            SortTarget::Create => |_, change| change.created,
            SortTarget::Mod => |_, change| change.revision.main,
        };
        let mut ranking = self.ranking();
        self.visit_matches(|position, key, change| ranking.add(rank(position, &change), position, row(key, change)));
        Ok(ranking.into_rows())
    }

    fn in_key_order<T>(&mut self, row: impl Fn(&Bytes, Modification) -> T) -> Vec<T> {
        let (mut rows, limit) = (Vec::new(), self.limit());
        self.visit_matches(|position, key, modification| {
            if position < limit {
                rows.push(row(key, modification));
            }
        });
        rows
    }

    fn in_value_order<T: Clone>(&mut self, row: impl Fn(&Bytes, Modification) -> T) -> Result<Vec<T>, Error> {
        let (view, mut ranking) = (self.view, self.ranking());
        let mut rank_batch = |records: &[Record], rows: &[(usize, T)]| {
            decode_each(&view.records, records, |in_batch, kv| {
                let (position, row) = rows[in_batch].clone();
                // The value is copied, because it would keep its whole page in memory.
                ranking.add(Box::<[u8]>::from(kv.value.as_ref()), position, row);
            })
        };

        let (mut records, mut rows, mut result) = (Vec::new(), Vec::new(), Ok(()));
        self.visit_matches(|position, key, change| {
            records.push(Record::from(change));
            rows.push((position, row(key, change)));
            if records.len() == VALUE_BATCH_KEYS {
                if result.is_ok() {
                    result = rank_batch(&records, &rows);
                }
                records.clear();
                rows.clear();
            }
        });
        result?;
        rank_batch(&records, &rows)?;
        Ok(ranking.into_rows())
    }

    fn ranking<R, T>(&self) -> Ranking<R, T> {
        Ranking {
            candidates: Vec::new(),
            limit: self.limit(),
            is_descending: self.request.sort_order() == SortOrder::Descend,
        }
    }

    /// Visits the keys that pass the filters, in key order, and sets `count` and `more`.
    fn visit_matches(&mut self, mut visit: impl FnMut(usize, &Bytes, Modification)) {
        let (request, index, mut matches) = (self.request, &self.view.index, 0);
        let mut filter = |key: &Bytes, modification| {
            if passes_filters(request, &modification) {
                visit(matches, key, modification);
                matches += 1;
            }
        };

        let count = match KeyRange::new(&request.key, &request.range_end) {
            // Most reads are of one key, which need not be copied.
            KeyRange::Key(key) => index.get(key, self.revision).map_or(0, |modification| {
                filter(&request.key, modification);
                1
            }),
            range => index.for_each(range, self.revision, fetch_limit(request), self.total, filter),
        };
        self.response.count = count as i64;
        self.response.more = request.limit > 0 && matches as i64 > request.limit;
    }

    fn limit(&self) -> usize {
        match usize::try_from(self.request.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit + usize::from(mutant::planted(Bug::ExceedRangeLimit)),
        }
    }
}

/// A sort target without an order is sorted in ascending order.
pub(crate) fn is_in_key_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

fn passes_filters(request: &RangeRequest, change: &Modification) -> bool {
    let within = |value: i64, min: i64, max: i64| (max == 0 || value <= max) && (min == 0 || value >= min);
    within(change.revision.main, request.min_mod_revision, request.max_mod_revision)
        && within(change.created, request.min_create_revision, request.max_create_revision)
}

/// The number of keys to select; 0 means all. One more than requested shows whether there are more.
pub(super) fn fetch_limit(request: &RangeRequest) -> usize {
    match request.limit {
        limit if limit <= 0 || !stops_at_limit(request) => 0,
        limit => usize::try_from(limit).unwrap_or(usize::MAX).saturating_add(1),
    }
}

/// Whether a range can end at its limit. A sort or a revision filter must visit every key.
pub fn stops_at_limit(request: &RangeRequest) -> bool {
    is_in_key_order(request) && !has_revision_filter(request)
}

pub(crate) fn has_revision_filter(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds.into_iter().any(|bound| bound != 0)
}
