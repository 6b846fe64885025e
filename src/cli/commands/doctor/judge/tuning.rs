//! Checks of the tuning table in the guide for running etcd under Kubernetes.
//!
//! Published flags are the command line that a member shows at `/debug/vars`. A check without data has the verdict
//! `Unseen`.

use super::super::facts::Facts;
use super::super::{Finding, Section, Verdict};
use super::{NO_FLAGS, finding, joined, pass_if, published_flags, remedy, smallest_quota, statuses, unseen, worst};
use crate::cli::commands::table::bytes;
use crate::planner::capacity;
use std::collections::BTreeSet;

const GIB: u64 = 1 << 30;
/// etcd's default quota.
const QUOTA_DEFAULT: u64 = 2 * GIB;
/// The quota that the guide recommends.
const QUOTA_GOOD: u64 = 8_000_000_000;

const ONE_VALUE: &str = "set the same value on all members: different values cause elections";

/// The values of a flag on all members, in milliseconds. `default` replaces a missing flag.
fn milliseconds(facts: &Facts, flag: &str, default: u64) -> BTreeSet<u64> {
    published_flags(facts)
        .map(|flags| flags.get(flag).and_then(|value| value.parse().ok()).unwrap_or(default))
        .collect()
}

/// Checks that all members have the same heartbeat interval, of at least etcd's default and the round-trip time.
pub(super) fn heartbeat(facts: &Facts) -> Finding {
    let check = "--heartbeat-interval (default 100ms, on slow networks 250ms)";
    let default_ms = 100;
    let values = milliseconds(facts, "heartbeat-interval", default_ms);
    let Some(shortest) = values.first().copied() else {
        return unseen(Section::Tuning, check, NO_FLAGS, "check the flags of the members");
    };

    let trip = worst(facts, "etcd_network_peer_round_trip_time_seconds");
    let mut seen = format!("{}ms", joined(&values));
    if let Some((seconds, _)) = trip {
        seen.push_str(&format!(", round-trip time {:.1} ms (p99)", seconds * 1000.0));
    }

    let too_short = shortest < default_ms || trip.is_some_and(|(seconds, _)| seconds * 1000.0 > shortest as f64);
    let fix = if values.len() > 1 {
        ONE_VALUE
    } else {
        remedy(
            facts,
            "set spec.options.heartbeatInterval to 250ms and electionTimeout to 1250ms",
            "start members with --heartbeat-interval=250 and --election-timeout=1250",
        )
    };
    finding(
        Section::Tuning,
        check,
        pass_if(values.len() == 1 && !too_short),
        seen,
        fix,
    )
}

pub(super) fn election(facts: &Facts) -> Finding {
    let check = "--election-timeout (default 1000ms, on slow disks 1250ms)";
    let values = milliseconds(facts, "election-timeout", 1000);
    let Some(value) = values.first().copied() else {
        return unseen(Section::Tuning, check, NO_FLAGS, "check the flags of the members");
    };

    let beat = milliseconds(facts, "heartbeat-interval", 100)
        .last()
        .copied()
        .unwrap_or(100);
    let fix = if values.len() > 1 {
        ONE_VALUE
    } else {
        remedy(
            facts,
            "set spec.options.electionTimeout to 1250ms (at least five times heartbeatInterval)",
            "start members with --election-timeout=1250, so that short disk stalls do not cause elections",
        )
    };
    let good = values.len() == 1 && value >= 1000 && value >= 5 * beat;
    finding(
        Section::Tuning,
        check,
        pass_if(good),
        format!("{}ms", joined(&values)),
        fix,
    )
}

pub(super) fn quota(facts: &Facts) -> Finding {
    let check = "--quota-backend-bytes (default 2GB, recommended 8GB)";
    let fix = remedy(
        facts,
        "set spec.options.quotaBackendBytes to 8Gi, with a volume of at least 12Gi",
        "start members with --quota-backend-bytes=8589934592, on disks of at least 16 GiB",
    );
    let Some(quota) = smallest_quota(facts) else {
        return unseen(Section::Tuning, check, "no member reports it", fix);
    };

    let volume = facts.managed.as_ref().and_then(|managed| managed.volume_bytes);
    let needed = capacity::needed_for(quota);
    if let Some(volume) = volume.filter(|volume| *volume < needed) {
        let seen = format!(
            "{}, but a volume of {} is too small for the recovery of a full database",
            bytes(quota),
            bytes(volume)
        );
        let fix = format!(
            "set spec.storage.size to at least {}Mi and spec.options.quotaBackendBytes to {}Mi",
            needed.div_ceil(1 << 20),
            quota >> 20
        );
        return finding(Section::Tuning, check, Verdict::Warn, seen, &fix);
    }

    // A value of 0 selects the default quota.
    let is_set = published_flags(facts).any(|flags| flags.get("quota-backend-bytes").is_some_and(|value| value != "0"));
    let verdict = match quota {
        QUOTA_GOOD.. => Verdict::Pass,
        QUOTA_DEFAULT if !is_set => Verdict::Fail,
        // A quota below the recommendation passes if the user chose it, unless it is very small.
        GIB.. => Verdict::Pass,
        _ => Verdict::Warn,
    };
    // `is_set` is also false if no member publishes its flags, so the quota itself must match the default too.
    let is_default = !is_set && quota == QUOTA_DEFAULT;
    let how = if is_default { "the default" } else { "set explicitly" };
    finding(Section::Tuning, check, verdict, format!("{}, {how}", bytes(quota)), fix)
}

/// The longest accepted interval between a client's compactions, in seconds. A kube-apiserver compacts every five
/// minutes by default.
const CLIENT_INTERVAL_MAX: i64 = 3600;

/// The time since the last compaction, in seconds.
#[derive(Clone, Copy)]
enum LastCompaction {
    Ago(i64),
    /// There was none since the members started.
    NotWithin(i64),
}

impl LastCompaction {
    fn age(self) -> i64 {
        match self {
            LastCompaction::Ago(seconds) | LastCompaction::NotWithin(seconds) => seconds,
        }
    }
}

fn last_compaction(facts: &Facts) -> Option<LastCompaction> {
    let of_member = |member: &super::MemberFacts| {
        let samples = member.samples.as_ref()?;
        Some((
            samples.sum("etcd_debugging_mvcc_db_compaction_last")? as i64,
            samples.sum("process_start_time_seconds")? as i64,
        ))
    };
    let (compacted, started): (Vec<i64>, Vec<i64>) = facts.members.iter().filter_map(of_member).unzip();
    Some(match compacted.into_iter().max()? {
        0 => LastCompaction::NotWithin(facts.now - started.into_iter().min()?),
        at => LastCompaction::Ago(facts.now - at),
    })
}

pub(super) fn compaction(facts: &Facts) -> Finding {
    let check = "--auto-compaction-retention (default off, recommended 1h)";
    let fix = remedy(
        facts,
        "set spec.options.autoCompactionMode to periodic and autoCompactionRetention to 1h",
        "start members with --auto-compaction-retention=1h: without compaction the history fills the quota",
    );

    let off = |value: Option<&String>| {
        value.is_none_or(|value| {
            value
                .trim_end_matches(['h', 'm', 's'])
                .chars()
                .all(|digit| digit == '0')
        })
    };
    let values: Vec<Option<&String>> = published_flags(facts)
        .map(|flags| flags.get("auto-compaction-retention"))
        .collect();
    let last = last_compaction(facts);
    let is_overdue = last.is_some_and(|last| last.age() > CLIENT_INTERVAL_MAX);
    let is_recent = matches!(last, Some(LastCompaction::Ago(seconds)) if seconds <= CLIENT_INTERVAL_MAX);

    let are_flags_unknown = values.is_empty();
    let is_off_on_any_member = values.iter().any(|value| off(*value));
    let (verdict, seen) = match (are_flags_unknown, is_off_on_any_member) {
        (false, false) => (Verdict::Pass, joined(values.iter().flatten().collect::<BTreeSet<_>>())),
        // `compact_rev_key` shows only that a kube-apiserver compacted at some time, not that it still does.
        _ if is_recent && facts.compacted_by_api_server => (Verdict::Pass, "kube-apiserver compacts".to_owned()),
        _ if facts.compacted_by_api_server && is_overdue => (
            Verdict::Fail,
            "a kube-apiserver has compacted this cluster before, but nobody does now".to_owned(),
        ),
        _ if facts.compacted_by_api_server => (
            Verdict::Unseen,
            "a kube-apiserver has compacted this cluster before, but no member reports a recent compaction".to_owned(),
        ),
        (true, _) => (Verdict::Unseen, NO_FLAGS.to_owned()),
        (false, true) => (Verdict::Fail, "off, and kube-apiserver does not compact".to_owned()),
    };
    finding(Section::Tuning, check, verdict, seen, fix)
}

pub(super) fn defragmentation(facts: &Facts) -> Finding {
    let check = "compact, then defragment";
    let fix = remedy(
        facts,
        "run kubectl quorate defrag, with --compact to discard the history first, or lower \
         spec.maintenance.defrag.rule.freeSpaceAbove",
        "run etcdctl defrag on one member at a time, the leader last, at low load",
    );
    let worst = statuses(facts)
        .map(|(member, status)| {
            (
                status.db_size.saturating_sub(status.db_size_in_use),
                status.db_size,
                member,
            )
        })
        .max_by_key(|(free, ..)| *free);
    let Some((free, size, member)) = worst else {
        return unseen(Section::Tuning, check, "no member reports its size", fix);
    };
    let much = free > 200 << 20 && free * 2 > size;
    let seen = format!("{} of {} are free on {}", bytes(free), bytes(size), member.name);
    let verdict = if much { Verdict::Warn } else { Verdict::Pass };
    finding(Section::Tuning, check, verdict, seen, fix)
}
