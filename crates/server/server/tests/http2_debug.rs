//! The log of Go's HTTP/2 server for `GODEBUG=http2debug=2`, as far as etcd's own tests read it.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::fixture::process::quorate;
use test_support::{Identity, initial_cluster};

#[test]
fn logs_the_authority_of_every_call() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, members) = (dir.path().join("m"), [Identity::new("m")]);
    let mut command = Command::new(quorate());
    command.env("GODEBUG", "http2debug=2");
    let _member = members[0].start(&mut command, &data_dir, &initial_cluster(&members), &[]);
    let put = Command::new(quorate())
        .arg0("etcdctl")
        .arg(format!("--endpoints={}", members[0].client.url()))
        .args(["--dial-timeout=60s", "--command-timeout=60s", "put", "k", "v"])
        .output()
        .unwrap();
    assert!(put.status.success(), "{put:?}");
    let log = std::fs::read_to_string(data_dir.with_extension("log")).unwrap();
    let line = format!("\":authority\" = {:?}", members[0].client.address());
    assert!(log.contains(&line), "{log}");
}
