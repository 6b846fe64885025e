//! A member starts from the data directory of a released server, with its log, users, limits and page checksums.

use super::release::{QUORATE, Release, list};
use std::path::{Path, PathBuf};
use std::process::Command;
use test_support::{Identity, Process, initial_cluster, try_run};

fn data_dir(directory: &Path) -> PathBuf {
    list(&directory.join("db/members"), "")[0].join("data")
}

fn start(member: &Identity, directory: &Path) -> Process {
    member.start(
        Command::new(QUORATE).arg("server"),
        &data_dir(directory),
        &initial_cluster([member]),
        &[],
    )
}

#[test]
fn member_serves_its_keys_and_enforces_its_limits() {
    for release in Release::all() {
        let (directory, member) = (release.unpack("local"), Identity::new("member"));
        let password = std::fs::read_to_string(directory.path().join("db/clients/app/password")).unwrap();
        let etcdctl = |line: &str| {
            let mut command = Command::new(QUORATE);
            command.args(["etcdctl", "--dial-timeout=60s", "--command-timeout=60s"]);
            command.args([
                "--endpoints",
                &member.client.url(),
                "--user",
                &format!("app:{password}"),
            ]);
            try_run(command.args(line.split(' ')), "")
        };
        let incarnation = || std::fs::read(data_dir(directory.path()).join("member/incarnation")).unwrap();
        let released = incarnation();
        // The only member of a cluster has no such file. One that cannot be parsed fails the start.
        let peers = data_dir(directory.path()).join("member/peer-incarnations");
        std::fs::write(peers, "a1 000000000000000000000000000000b2\n").unwrap();

        let mut process = start(&member, directory.path());
        process.wait_for("the member listens", || {
            std::net::TcpStream::connect(member.client.address())
        });

        assert_eq!(
            process.wait_for("a read", || etcdctl("get --prefix /app/")),
            "/app/a\nsecond\n/app/b\nafter-the-restore\n/app/c\nonly-in-the-log\n/app/leased\nsecond\n"
        );
        let error = etcdctl(&format!("put /app/large {}", "x".repeat(2000))).unwrap_err();
        assert!(error.contains("space exceeded"), "{error}");
        assert_eq!(incarnation(), released);
    }
}

/// A database with unrecognized checksums would count as one without any, and be served.
#[test]
fn page_checksums_detect_a_changed_value() {
    for release in Release::all() {
        let (directory, member) = (release.unpack("local"), Identity::new("member"));
        let file = data_dir(directory.path()).join("member/snap/db");
        let mut content = std::fs::read(&file).unwrap();
        for offset in 0..content.len() {
            if content[offset..].starts_with(b"after-the-restore") {
                content[offset] = b'A';
            }
        }
        std::fs::write(&file, content).unwrap();

        let mut process = start(&member, directory.path());
        assert!(!process.wait_for_exit().success());
        assert!(process.log().contains("checksum"));
    }
}
