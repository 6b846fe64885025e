//! Seeded damages of directories that either server has written. `QUORATE_SALVAGE_SEEDS` sets their number for each
//! server, and `--nocapture` shows the share of recovered keys.

use std::collections::BTreeMap;
use std::path::Path;

use rand::SeedableRng;
use rand::rngs::StdRng;
use test_support::{Identity, tool};

use super::directory::{Damage, Directory};
use super::run::{Member, Salvaged};
use super::workload::{History, Workload};
use crate::fixture::process::quorate;

/// Runs a member with authentication, and kills it.
async fn record(program: &Path, is_purged: bool) -> (Directory, History) {
    let dir = tempfile::tempdir().unwrap();
    let (identity, data_dir) = (Identity::new("m"), dir.path().join("data"));
    let member = Member::start(program, &identity, &data_dir, &[]).await;
    let mut workload = Workload::new(member.channel.clone(), History::default());
    workload.run(400).await;
    if is_purged {
        workload.fill_segment().await;
    }
    workload.enable_auth().await;
    workload.run(150).await;
    drop(member);
    let directory = Directory::read(&data_dir);
    assert_eq!(directory.segment_name.starts_with("0000000000000001"), is_purged);
    (directory, workload.history)
}

#[derive(Default)]
struct Tally {
    runs: usize,
    complete: usize,
    exact: usize,
    unusable: usize,
    /// Keys that have their last value, and keys that are outdated or were deleted.
    current: usize,
    outdated: usize,
}

/// `check` makes further checks on each result.
async fn salvages_damages(server: &str, program: &Path, check: impl AsyncFn(&Salvaged)) {
    let seeds = std::env::var("QUORATE_SALVAGE_SEEDS").map_or(2 * Damage::ALL.len(), |text| text.parse().unwrap());
    for is_purged in [false, true] {
        let (intact, history) = record(program, is_purged).await;
        let salvaged = Salvaged::from(&intact, &history).unwrap();
        assert!(salvaged.is_complete(), "{}", salvaged.report);
        let mut tallies: BTreeMap<Damage, Tally> = BTreeMap::new();
        for seed in (usize::from(is_purged)..seeds).step_by(2) {
            let damage = Damage::ALL[seed / 2 % Damage::ALL.len()];
            println!("{server}, seed {seed}: {damage:?}");
            let mut directory = intact.clone();
            directory.damage(damage, &mut StdRng::seed_from_u64(seed as u64));
            let tally = tallies.entry(damage).or_default();
            tally.runs += 1;
            let salvaged = Salvaged::from(&directory, &history);
            let has_whole_log = !is_purged && directory.segment == intact.segment;
            assert!(!has_whole_log || salvaged.as_ref().is_some_and(Salvaged::is_complete));
            let Some(salvaged) = salvaged else {
                assert_eq!(damage, Damage::Truncated);
                tally.unusable += 1;
                continue;
            };
            assert!(salvaged.report["authEnabled"] == true || salvaged.warns("Authentication is disabled"));
            assert!(damage != Damage::TornLog || (salvaged.warns("torn") && salvaged.report["completeRevision"] != 0));
            let current = salvaged
                .keyspace
                .values()
                .filter(|kv| history.live.get(&kv.key) == Some(kv))
                .count();
            println!("    {current} current keys: {}", salvaged.report);
            tally.current += current;
            tally.outdated += salvaged.keyspace.len() - current;
            tally.complete += usize::from(salvaged.is_complete());
            tally.exact += usize::from(salvaged.report["completeRevision"] != 0);
            check(&salvaged).await;
        }
        let log = if is_purged { "purged" } else { "whole" };
        for (damage, tally) in tallies {
            let percent = |keys| 100.0 * keys as f64 / (tally.runs * history.live.len()) as f64;
            let Tally {
                runs,
                complete,
                exact,
                unusable,
                ..
            } = tally;
            println!(
                "{server}, {log} log, {damage:?}: {runs} runs, {complete} complete, {exact} exact, {unusable} unusable; of {} keys, \
                 {:.1} % current, {:.1} % outdated",
                history.live.len(),
                percent(tally.current),
                percent(tally.outdated)
            );
        }
    }
}

#[tokio::test]
async fn salvages_directories_of_this_server() {
    salvages_damages("quorate", &quorate(), async |_| ()).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn etcd_serves_salvaged_directories_of_this_server() {
    salvages_damages("quorate", &quorate(), Salvaged::start_upstream).await;
}

#[tokio::test]
#[ignore = "needs etcd"]
async fn salvages_directories_of_etcd() {
    salvages_damages("etcd", &tool("etcd"), Salvaged::start_upstream).await;
}
