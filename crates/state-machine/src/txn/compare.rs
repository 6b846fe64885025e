//! The compares of transactions.

use std::cmp::Ordering;

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::Compare;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::mvccpb::KeyValue;

use super::Budget;
use crate::error::Error;
use crate::mvcc::{KeyRange, ReadView};

/// Only the records contain leases and values; the index is sufficient for everything else.
pub(super) fn needs_records(compare: &Compare) -> bool {
    matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease)
}

/// Whether a compare is true for every key in its range. If there are none, value compares are false and others see a
/// key with zero values. Returns `None` if the budget ends first, and narrows the compare to the remaining keys.
pub(super) fn evaluate<D: Disk>(
    view: &ReadView<D>,
    compare: &mut Compare,
    budget: &mut Budget,
) -> Result<Option<bool>, Error> {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    // Kubernetes guards every write with a compare of one key's revision. The index answers it without allocating.
    if let KeyRange::Key(key) = range
        && !needs_records(compare)
    {
        budget.spend(1);
        return Ok(Some(holds_for(compare, &view.revisions_of(key).unwrap_or_default())));
    }

    let page = if needs_records(compare) {
        let (key, end) = (compare.key.clone(), compare.range_end.clone());
        match budget.read(view, move |view, work| view.page(KeyRange::new(&key, &end), true, work))? {
            Some(page) => page,
            // The read would wait for the disk. The compare is retried after a prefetch.
            None => return Ok(None),
        }
    } else {
        view.page(range, false, budget.left())?
    };
    budget.spend(page.work.max(1));

    if page.kvs.is_empty() {
        return Ok(Some(
            compare.target() != CompareTarget::Value && holds_for(compare, &KeyValue::default()),
        ));
    }
    let holds = page.kvs.iter().all(|kv| holds_for(compare, kv));
    match page.next.filter(|_| holds) {
        Some(next) => {
            compare.key = next;
            Ok(None)
        }
        None => Ok(Some(holds)),
    }
}

fn holds_for(compare: &Compare, kv: &KeyValue) -> bool {
    let union = compare.target_union.as_ref();
    // Like etcd, this accepts malformed compares: an operand that is missing or does not match the target counts as
    // zero, an unknown target as equal, and an unknown operator as true.
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => {
            let wanted = match union {
                Some(TargetUnion::Value(value)) => value.as_ref(),
                _ => b"",
            };
            kv.value.as_ref().cmp(wanted)
        }
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&match union {
            Some(TargetUnion::CreateRevision(wanted)) => *wanted,
            _ => 0,
        }),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&match union {
            Some(TargetUnion::ModRevision(wanted)) => *wanted,
            _ => 0,
        }),
        Ok(CompareTarget::Version) => kv.version.cmp(&match union {
            Some(TargetUnion::Version(wanted)) => *wanted,
            _ => 0,
        }),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&match union {
            Some(TargetUnion::Lease(wanted)) => *wanted,
            _ => 0,
        }),
        Err(_) => Ordering::Equal,
    };

    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) if mutant::planted(Bug::MatchEqualAsGreater) => order.is_ge(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
