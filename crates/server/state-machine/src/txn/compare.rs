//! The compares of transactions.

use std::cmp::Ordering;

use disk::Disk;
use mutant::Bug;
use proto::etcdserverpb::Compare;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::mvccpb::KeyValue;

use super::Budget;
use crate::error::Error;
use crate::mvcc::{KeyRange, Page, ReadView};

/// Only the records contain values and the leases of earlier writes; the index is sufficient for everything else.
pub(super) fn needs_records(compare: &Compare) -> bool {
    matches!(compare.target(), CompareTarget::Value | CompareTarget::Lease)
}

/// Whether a compare is true for every key in its range. Returns `None` if the budget ends first, and narrows the
/// compare to the remaining keys.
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

    let Some(page) = read_page(view, compare, budget)? else {
        return Ok(None);
    };
    if page.keys == 0 {
        return Ok(Some(holds_without_keys(compare)));
    }
    if page.has_mismatch {
        return Ok(Some(false));
    }
    let Some(next) = page.next else {
        return Ok(Some(true));
    };
    compare.key = next;
    Ok(None)
}

/// Reads as many keys of a compare as the budget allows. Returns `None` if that would wait for the disk, in which case
/// the compare is retried after a prefetch.
fn read_page<D: Disk>(view: &ReadView<D>, compare: &Compare, budget: &mut Budget) -> Result<Option<Page>, Error> {
    let page = if needs_records(compare) {
        let compare = compare.clone();
        budget.read(view, move |view, work| compare_page(view, &compare, work))?
    } else {
        Some(compare_page(view, compare, budget.left())?)
    };
    if let Some(page) = &page {
        budget.spend(page.work.max(1));
    }
    Ok(page)
}

fn compare_page<D: Disk>(view: &ReadView<D>, compare: &Compare, work: usize) -> Result<Page, Error> {
    let range = KeyRange::new(&compare.key, &compare.range_end);
    view.compare_page(range, compare.target(), work, |kv| holds_for(compare, kv))
}

/// As in etcd, a compare of values is then false, and the others see a key with zero values.
fn holds_without_keys(compare: &Compare) -> bool {
    compare.target() != CompareTarget::Value && holds_for(compare, &KeyValue::default())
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
