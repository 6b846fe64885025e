//! Translates the server's configuration into the replica's.

use std::time::Duration;

use replica::Start;
use replica::state_machine::lease::LeaseConfig;
use replica::state_machine::quota::Quota;

use crate::config::{self, Config, url_strings};
use crate::memory::Fraction;

/// The share of the memory limit for the entries that wait for a disk, and again for the changes that do.
const BACKLOG_SHARE: Fraction = Fraction(1, 16);

/// Returns the configuration of a member that resumes with its data.
pub(super) fn translate(config: &Config) -> Result<replica::Config, config::Error> {
    let defaults = replica::Config::default();
    // etcd: one and a half election timeouts.
    let lease_ttl_min_ms = config.election_ticks() * 3 / 2 * config.heartbeat_interval_ms;
    let mut state = defaults.state.clone();
    state.lease = LeaseConfig {
        ttl_seconds_min: i64::try_from(lease_ttl_min_ms.div_ceil(1000)).unwrap_or(i64::MAX),
        checkpoint: config.features.lease_checkpoint,
        retry_interval: config.request_timeout(),
        ..state.lease
    };

    if config.auth_token_ttl > 0 {
        state.token_ttl = Duration::from_secs(config.auth_token_ttl);
    }
    state.backend.file.on_damage = config.on_damage;
    state.drops_v2_keys = config.drops_v2_keys;
    state.quota = Quota::from_config(config.quota_backend_bytes);
    state.learners_max = usize::try_from(config.max_learners).unwrap_or(0);
    if let Some(limit) = positive(config.backend_batch_limit) {
        state.backend.batch_ops_max = limit;
    }

    // Entries and changes that wait for a slow disk must fit in the headroom of the account. And a start loads all
    // entries since the last snapshot, whose number says nothing about their size.
    let limit = crate::memory::cgroup::limit().unwrap_or(u64::MAX);
    let backlog_bytes = defaults.backlog_bytes.min(BACKLOG_SHARE.of(limit));
    state.backend.batch_bytes_max = state.backend.batch_bytes_max.min(backlog_bytes as usize);

    // The partitions of etcd's robustness suite only drop a follower's responses, for five seconds. It falls behind
    // only if the window fills in that time, and batched appends fill the usual one too slowly.
    let appends_in_flight = if mutant::failpoint::IS_ENABLED {
        32
    } else {
        defaults.appends_in_flight
    };
    Ok(replica::Config {
        data_dir: config.data_dir.clone(),
        // Without a trailing slash: the log is built beside its directory, under that name with a suffix.
        wal_dir: config.wal_dir.as_ref().map(|dir| dir.components().collect()),
        name: config.name.clone(),
        client_urls: url_strings(&config.advertise_client_urls),
        start: Start::Resume,
        force_new_cluster: config.force_new_cluster,
        tick: Duration::from_millis(config.heartbeat_interval_ms),
        election_ticks: config.election_ticks(),
        pre_vote: config.pre_vote,
        fast_renewals: config.features.fast_lease_keep_alive,
        avoids_sick_members: config.avoid_sick_members,
        // Longer timeouts say that longer delays are normal. Shorter ones do not make short delays matter.
        report_period: defaults
            .report_period
            .max(Duration::from_millis(config.election_timeout_ms)),
        snapshot_count: config.snapshot_count.max(1),
        catch_up_entries: config.snapshot_catchup_entries,
        backlog_bytes,
        appends_in_flight,
        snapshot_bytes: defaults.snapshot_bytes.min(limit / 8),
        commit_interval: config
            .backend_batch_interval
            .positive()
            .unwrap_or(defaults.commit_interval),
        log_segments_max: usize::try_from(config.max_wals).unwrap_or(usize::MAX),
        snapshots_max: usize::try_from(config.max_snapshots).unwrap_or(usize::MAX),
        compaction_batch: positive(config.compaction_batch_limit).unwrap_or(defaults.compaction_batch),
        compaction_pause: config
            .compaction_sleep_interval
            .positive()
            .unwrap_or(defaults.compaction_pause),
        auto_compaction: config.auto_compaction()?,
        quota_compaction: config.quota_compaction,
        auto_defrag: config.auto_defrag,
        state,
        seed: rand::random(),
        first_request_id: rand::random(),
        incarnation: rand::random(),
        ..defaults
    })
}

fn positive(number: i64) -> Option<usize> {
    usize::try_from(number).ok().filter(|number| *number > 0)
}
