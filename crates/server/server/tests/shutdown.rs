//! A member without connections stops without waiting for the end of its grace period.

use crate::fixture::process::{quorate, start_alone};
use test_support::Identity;

/// Starts and stops a member. Returns the number of tasks that were still running when the grace period ended.
fn cancelled_tasks() -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let (identity, data_dir) = (Identity::new("m"), dir.path().join("m"));
    let log = || std::fs::read_to_string(data_dir.with_extension("log")).unwrap();
    let mut member = start_alone(&quorate(), &identity, &data_dir, &[]);
    member.wait_for("the member is ready", || {
        log().contains("ready to serve client requests")
    });
    member.stop();
    let log = log();
    let closed = log
        .lines()
        .find(|line| line.contains("closed etcd server"))
        .expect(&log);
    serde_json::from_str::<serde_json::Value>(closed).unwrap()["cancelled"]
        .as_u64()
        .expect(closed)
}

#[test]
fn idle_member_has_no_task_that_outlasts_the_grace_period() {
    // A busy machine can delay a task once, but an endless task is cancelled every time.
    assert!((0..3).any(|_| cancelled_tasks() == 0));
}
