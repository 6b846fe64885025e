//! Checks of the monitoring table in the guide for running etcd under Kubernetes.

use super::super::facts::Facts;
use super::super::{Finding, Section, Verdict};
use super::{OBSERVATIONS_MIN, finding, joined, pass_if, remedy, smallest_quota, statuses, unseen, worst};
use crate::cli::commands::table::bytes;
use crate::etcd_client::load::Row;
use crate::planner::space::remedies;

const SIZE_PERCENT_MAX: u64 = 80;
/// A client with this share of the load stands out if it also writes the whole quota within [`LOOP_SECONDS`]. The share
/// alone shows nothing, because an API server is often the only client.
const LOOP_SHARE: f64 = 0.5;
const LOOP_SECONDS: u64 = 3600;

pub(super) fn scraped(facts: &Facts) -> Finding {
    let check = "every member serves metrics";
    let without: Vec<&str> = facts
        .members
        .iter()
        .filter(|member| member.samples.is_none())
        .map(|member| member.name.as_str())
        .collect();
    let seen = if without.is_empty() {
        format!("{} members", facts.members.len())
    } else {
        format!("no metrics from {}", joined(&without))
    };
    let fix = "let Prometheus scrape /metrics of every member; --listen-metrics-urls=http://0.0.0.0:2381 serves it on \
               a separate port";
    finding(
        Section::Monitoring,
        check,
        pass_if(without.is_empty() && !facts.members.is_empty()),
        seen,
        fix,
    )
}

pub(super) fn leader_changes(facts: &Facts) -> Finding {
    let check = "etcd_server_leader_changes_seen_total stays near 0";
    let fix = "check the latency of the leader's disk and network; if both are fine, raise --election-timeout";
    let rates: Vec<(f64, f64, &str)> = facts
        .members
        .iter()
        .filter_map(|member| {
            let samples = member.samples.as_ref()?;
            let changes = samples.sum("etcd_server_leader_changes_seen_total")?;
            let since = samples.sum("process_start_time_seconds")?;
            Some((changes, (facts.now as f64 - since).max(0.0), member.name.as_str()))
        })
        .collect();
    let Some((changes, uptime, name)) = rates.into_iter().max_by(|a, b| a.0.total_cmp(&b.0)) else {
        return unseen(Section::Monitoring, check, "no member reports it", fix);
    };

    // The first election and planned leader moves are normal.
    let allowed = 5.0 + uptime / 3600.0;
    let seen = format!("{changes:.0} in {:.1} hours on {name}", uptime / 3600.0);
    finding(Section::Monitoring, check, pass_if(changes <= allowed), seen, fix)
}

fn latency(facts: &Facts, check: &'static str, histogram: &str, limit: f64, fix: &str) -> Finding {
    let Some((seconds, count)) = worst(facts, histogram) else {
        let single = histogram.contains("peer") && facts.list.len() == 1;
        let (verdict, seen) = if single {
            (Verdict::Pass, "single member".to_owned())
        } else {
            (
                Verdict::Unseen,
                format!("fewer than {OBSERVATIONS_MIN} observations yet"),
            )
        };
        return finding(Section::Monitoring, check, verdict, seen, "run the command again later");
    };
    let seen = format!("p99 {:.1} ms over {count} observations", seconds * 1000.0);
    finding(Section::Monitoring, check, pass_if(seconds < limit), seen, fix)
}

const SLOW_DISK: &str =
    "use a dedicated SSD for each member and check what else writes to the disk: docs/runbooks/slow-disk.md";

pub(super) fn wal_fsync(facts: &Facts) -> Finding {
    let check = "etcd_disk_wal_fsync_duration_seconds p99 below 10ms";
    latency(facts, check, "etcd_disk_wal_fsync_duration_seconds", 0.010, SLOW_DISK)
}

pub(super) fn backend_commit(facts: &Facts) -> Finding {
    let check = "etcd_disk_backend_commit_duration_seconds p99 below 25ms";
    latency(
        facts,
        check,
        "etcd_disk_backend_commit_duration_seconds",
        0.025,
        SLOW_DISK,
    )
}

pub(super) fn round_trip(facts: &Facts) -> Finding {
    let check = "etcd_network_peer_round_trip_time_seconds below 10ms";
    let fix = "move members closer together, or raise --heartbeat-interval and --election-timeout";
    latency(facts, check, "etcd_network_peer_round_trip_time_seconds", 0.010, fix)
}

pub(super) fn size(facts: &Facts) -> Finding {
    let check = "etcd_mvcc_db_total_size_in_bytes below 80% of the quota";
    let fix = remedy(
        facts,
        "kubectl quorate top shows what fills it; delete keys, or raise spec.options.quotaBackendBytes",
        "compact and defragment, delete what fills it (kubectl quorate top --endpoints ...), or raise \
         --quota-backend-bytes",
    );
    let largest = statuses(facts).map(|(_, status)| status.db_size).max();
    let (Some(size), Some(quota)) = (largest, smallest_quota(facts)) else {
        return unseen(Section::Monitoring, check, "no member reports it", fix);
    };
    let percent = |size: u64| size * 100 / quota.max(1);
    let is_small = |size: u64| percent(size) < SIZE_PERCENT_MAX;
    let seen = format!("{} of {}, {} %", bytes(size), bytes(quota), percent(size));
    // Without a report of the live data, all that is in use may be live.
    let live = statuses(facts).map(|(_, status)| status.space.live_bytes.unwrap_or(status.db_size_in_use));
    let live = live.max().unwrap_or(size);
    if is_small(size) || !is_small(live) {
        return finding(Section::Monitoring, check, pass_if(is_small(size)), seen, fix);
    }

    let seen = format!("{seen}; without history and free pages, {} %", percent(live));
    let (verdict, fix) = if statuses(facts).all(|(_, status)| status.frees_space) {
        let fix = "the members free this space by themselves; to keep more history, stop the client that writes most \
                   (kubectl quorate top --by client), or raise the quota";
        (Verdict::Warn, fix)
    } else {
        let fix = remedy(
            facts,
            "run kubectl quorate defrag --compact; kubectl quorate top shows the keys with the most history",
            "compact and defragment; kubectl quorate top shows the keys with the most history",
        );
        (Verdict::Fail, fix)
    };
    finding(Section::Monitoring, check, verdict, seen, fix)
}

pub(super) fn outliers(facts: &Facts) -> Finding {
    let check = "no client or key stands out";
    // Members remember these for longer than their statistics, which cover only seconds.
    let remedies = remedies(statuses(facts).map(|(_, status)| &status.space));
    if !remedies.is_empty() {
        let seen = Vec::from_iter(remedies.iter().map(ToString::to_string)).join("; ");
        let fix = "kubectl quorate top shows the largest and the busiest keys: docs/runbooks/nospace.md";
        return finding(Section::Monitoring, check, Verdict::Fail, seen, fix);
    }

    // `sampled` means that no member has statistics, so nothing is known about clients.
    let Some(load) = facts.load.as_ref().filter(|load| !load.sampled) else {
        let why = if facts.load.is_some() {
            crate::etcd_client::load::NOT_COUNTED
        } else {
            "no member reports its statistics"
        };
        return unseen(
            Section::Monitoring,
            check,
            why,
            "kubectl quorate top --by writes shows the busiest prefixes",
        );
    };

    let fix = "kubectl quorate top --by client shows what it does: docs/runbooks/noisy-client.md";
    let mut found = load.outliers();
    let fills_quota = |row: &Row| {
        let written = row.written_bytes_per_second.saturating_mul(LOOP_SECONDS);
        smallest_quota(facts).is_some_and(|quota| written >= quota)
    };
    let loops = |row: &&Row| row.share >= LOOP_SHARE && fills_quota(row);
    found.extend(load.clients.iter().filter(loops).map(|row| {
        let rate = bytes(row.written_bytes_per_second);
        format!(
            "{}, and fills the quota within an hour at {rate} a second",
            row.headline()
        )
    }));
    // `unknown` describes what is missing from the statistics. An outlier could be hidden there.
    if found.is_empty() && !load.unknown.is_empty() {
        return unseen(Section::Monitoring, check, &load.unknown.join("; "), fix);
    }
    let seen = if found.is_empty() {
        load.clients.first().map_or("no requests".to_owned(), |row| {
            let (name, rate) = (row.label(), bytes(row.written_bytes_per_second));
            format!("the busiest client is {name}, which writes {rate} a second")
        })
    } else {
        found[..found.len().min(3)].join("; ")
    };
    finding(Section::Monitoring, check, pass_if(found.is_empty()), seen, fix)
}
