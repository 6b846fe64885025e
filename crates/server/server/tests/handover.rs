//! This server and real etcd use the same data directory in turns, also after a kill, and form a cluster together.

use std::process::Command;

use crate::fixture::process::{quorate, start_member};
use test_support::{Identity, etcdctl, initial_cluster, tool, try_run, wait_for};

/// Frequent snapshots.
const FLAGS: &[&str] = &["--snapshot-count=10", "--snapshot-catchup-entries=3"];

/// Runs etcdctl until it succeeds, because members may still be starting or electing a leader.
fn retry_etcdctl(endpoints: &str, arguments: &[&str], stdin: &str) -> String {
    let attempt = || try_run(etcdctl(endpoints).arg("--command-timeout=5s").args(arguments), stdin);
    wait_for(&format!("etcdctl {arguments:?}"), attempt)
}

/// Writes `key{from}` to `key{to}` in transactions of 20 keys.
fn write_keys(endpoints: &str, from: usize, to: usize) {
    for first in (from..to).step_by(20) {
        let puts: Vec<String> = (first..to.min(first + 20))
            .map(|n| format!("put key{n} value{n}"))
            .collect();
        let txn = format!("\n{}\n\n\n", puts.join("\n"));
        let output = retry_etcdctl(endpoints, &["txn"], &txn);
        assert!(output.starts_with("SUCCESS"), "{output}");
    }
}

fn count_keys(endpoints: &str) -> usize {
    let keys = retry_etcdctl(endpoints, &["get", "key", "--prefix", "--keys-only"], "");
    keys.lines().filter(|line| line.starts_with("key")).count()
}

#[test]
#[ignore = "needs etcd"]
fn both_servers_use_the_same_data_directory() {
    let temp = tempfile::tempdir().unwrap();
    let data_dir = temp.path().join("data");
    let members = [Identity::new("m")];
    let endpoint = members[0].client.address();
    let (quorate, etcd) = (quorate(), tool("etcd"));
    let mut written = 0;
    for (turn, program) in [&quorate, &etcd, &quorate, &etcd, &quorate].into_iter().enumerate() {
        let process = start_member(program, &members[0], &data_dir, &initial_cluster(&members), FLAGS);
        assert_eq!(count_keys(&endpoint), written, "lost keys in turn {turn}");
        write_keys(&endpoint, written, written + 1200);
        written += 1200;
        if turn % 2 == 0 {
            // Kills the member.
            drop(process);
        } else {
            process.stop();
        }
    }
    let snap_dir = data_dir.join("member/snap");
    let files = std::fs::read_dir(&snap_dir).unwrap().map(|entry| entry.unwrap().path());
    let snapshots = files.filter(|path| path.extension().is_some_and(|extension| extension == "snap"));
    assert!(snapshots.count() >= 2, "no snapshots");
    let hash = Command::new(tool("etcdutl"))
        .arg("hashkv")
        .arg(snap_dir.join("db"))
        .output()
        .unwrap();
    assert!(hash.status.success(), "{hash:?}");
}

#[test]
#[ignore = "needs etcd"]
fn mixed_cluster_has_equal_data_after_kills() {
    let temp = tempfile::tempdir().unwrap();
    let members = ["a", "b", "c"].map(Identity::new);
    let cluster = initial_cluster(&members);
    let programs = [quorate(), tool("etcd"), quorate()];
    let start = |n: usize| {
        let data_dir = temp.path().join(&members[n].name);
        start_member(&programs[n], &members[n], &data_dir, &cluster, FLAGS)
    };
    let endpoints = |running: &[usize]| {
        let addresses = running.iter().map(|n| members[*n].client.address());
        addresses.collect::<Vec<_>>().join(",")
    };
    let all = endpoints(&[0, 1, 2]);
    let mut processes = [0, 1, 2].map(|n| Some(start(n)));
    write_keys(&all, 0, 300);
    for (n, process) in processes.iter_mut().enumerate() {
        // Killed, so that the member has to catch up after its restart.
        drop(process.take());
        let others = endpoints(&[(n + 1) % 3, (n + 2) % 3]);
        write_keys(&others, 300 + n * 300, 600 + n * 300);
        *process = Some(start(n));
        retry_etcdctl(&endpoints(&[n]), &["endpoint", "health"], "");
    }
    wait_for("the hashes are equal", || {
        let json = retry_etcdctl(&all, &["endpoint", "hashkv", "-w", "json"], "");
        let statuses: serde_json::Value = serde_json::from_str(&json).unwrap();
        let hashes: Vec<_> = statuses
            .as_array()
            .unwrap()
            .iter()
            .map(|status| &status["HashKV"]["hash"])
            .collect();
        assert!(hashes.iter().all(|hash| hash.is_u64()), "{json}");
        let are_equal = hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0]);
        are_equal.then_some(()).ok_or(json)
    });
    for n in 0..3 {
        assert_eq!(count_keys(&endpoints(&[n])), 1200);
    }
}
