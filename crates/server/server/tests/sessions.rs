//! Sessions of etcdctl end when their lease may have expired, so that a lock never has two holders.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use crate::fixture::process::{quorate, start_alone};
use test_support::Identity;

fn etcdctl(member: &Identity, arguments: &[&str]) -> Child {
    Command::new(quorate())
        .arg0("etcdctl")
        .arg(format!("--endpoints={}", member.client.url()))
        .arg("--dial-timeout=60s")
        .args(arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap()
}

#[test]
fn lock_is_given_up_when_the_member_stops_answering() {
    let dir = tempfile::tempdir().unwrap();
    let identity = Identity::new("m");
    let member = start_alone(&quorate(), &identity, &dir.path().join("m"), &[]);

    let holder = etcdctl(&identity, &["lock", "--ttl=8", "alone"]);
    let guard = etcdctl(
        &identity,
        &[
            "lock",
            "--ttl=8",
            "program",
            "--",
            "sh",
            "-c",
            "echo held; exec sleep 600",
        ],
    );
    let holders = [holder, guard].map(|mut holder| {
        let mut output = BufReader::new(holder.stdout.take().unwrap());
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "the lock was not acquired");
        holder
    });
    member.freeze();
    for holder in holders {
        let output = holder.wait_with_output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{errors}");
        assert!(errors.contains("session expired"), "{errors}");
    }
}
