//! Particular damages, and directories that only look damaged.

use std::path::PathBuf;

use proto::etcdserverpb::DefragmentRequest;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use test_support::{eventually, tool};

use super::group::{Group, read_used};
use super::pages::{PAGE, overwrite};
use super::{Outcome, SCRUB};
use crate::fixture::member::http;
use crate::fixture::process::quorate;

/// Flips a bit in the last value of `key/14`, and in its copies in free pages.
fn flip_value(group: &Group) {
    let file = read_used(&group.database());
    let starts =
        (1..file.len()).filter(|at| file[*at] == b'<' && file[at - 1] != b'>' && file[*at..].starts_with(b"<2/14>"));
    assert!(starts.inspect(|at| overwrite(&group.database(), at + 1, b"3")).count() > 0);
}

async fn metric(group: &Group, name: &str) -> f64 {
    let text = http(&group.members[0].client.address(), "GET", "/metrics", "", "")
        .await
        .body;
    let mut values = text
        .lines()
        .filter_map(|line| line.strip_prefix("quorate_server_")?.strip_prefix(name));
    values.next().unwrap().trim().parse().unwrap()
}

#[tokio::test]
async fn scrub_stops_a_leader_which_hands_over_and_does_not_start_again() {
    let mut group = Group::record(&quorate(), 3).await;
    // On a busy machine, the member can lose its leadership before it finds the damage.
    eventually("the leader hands over", async || {
        group.kill();
        group.reset();
        group.start(SCRUB).await;
        group.move_leader(0).await;
        flip_value(&group);
        assert_eq!(group.damaged_part(), "database");
        group.processes[0].log().contains("handing over leadership")
    })
    .await;
    group.write(1).await;
    group.kill();
    group.start(&[]).await;
    assert_eq!(group.damaged_part(), "database");
}

#[tokio::test]
async fn report_mode_keeps_serving_and_exports_the_damage() {
    let mut group = Group::record(&quorate(), 1).await;
    group.start(&[SCRUB, &["--on-damage=report"]].concat()).await;
    group.wait_for_scrub().await;
    assert!(metric(&group, "database_verified_timestamp_seconds").await > 1e9);
    assert!(metric(&group, "scrubbed_bytes_total").await > 100_000.0);
    assert_eq!(metric(&group, "database_damaged").await, 0.0);
    flip_value(&group);
    for name in ["database_damaged", "scrub_failures_total"] {
        eventually(name, async || metric(&group, name).await > 0.0).await;
    }
    group.write(0).await;
    // This also shows that the campaign recognizes a wrong response.
    assert_eq!(group.compare(0).await, Outcome::WrongResponse);
}

#[tokio::test]
async fn zeroed_page_in_the_log_is_reported_and_the_log_is_kept() {
    let mut group = Group::record(&quorate(), 1).await;
    let log = group
        .data_dir(0)
        .join("member/wal/0000000000000000-0000000000000000.wal");
    overwrite(&log, 5 * PAGE, &[0; PAGE]);
    let before = read_used(&log);
    group.start(&[]).await;
    assert_eq!(group.damaged_part(), "log");
    assert!(read_used(&log) == before, "the rejected start has changed the log");
}

/// `QUORATE_PREVIOUS_SERVER` adds the binary of an earlier release to the turns.
#[tokio::test]
#[ignore = "needs etcd"]
async fn turns_of_other_servers_cause_no_false_alarm() {
    let previous = std::env::var_os("QUORATE_PREVIOUS_SERVER").map(PathBuf::from);
    let others: Vec<PathBuf> = previous.into_iter().chain([tool("etcd")]).collect();
    let mut group = Group::record(&quorate(), 1).await;
    let mut rounds = 3..;
    for (writes, defragments) in [(false, false), (true, false), (true, true)] {
        for program in others.iter().flat_map(|other| [other.clone(), quorate()]) {
            let is_ours = program == quorate();
            group.program = program;
            group.start(if is_ours { SCRUB } else { &[] }).await;
            let has_responded = |outcome: &Outcome| *outcome != Outcome::Failing;
            let outcome = eventually("the member responds", async || {
                Some(group.compare(0).await).filter(has_responded)
            });
            assert_eq!(outcome.await, Outcome::Harmless);
            if writes {
                group.fill(rounds.next().unwrap()).await;
            }
            if defragments {
                MaintenanceClient::new(group.channel(0))
                    .defragment(DefragmentRequest {})
                    .await
                    .unwrap();
            }
            if is_ours {
                group.wait_for_scrub().await;
            }
            assert!(!group.has_exited(0));
            group.kill();
        }
    }
}
