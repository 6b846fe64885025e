//! What the tools around an etcd member expect of its process and its ports.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_support::{Identity, Process, ReservedPort, initial_cluster};

use crate::fixture::process::quorate;

fn start(command: &mut Command, identity: &Identity, dir: &Path, flags: &[&str]) -> Process {
    let mut member = identity.start(command, &dir.join("m"), &initial_cluster([identity]), flags);
    let log = || std::fs::read_to_string(dir.join("m.log")).unwrap();
    member.wait_for("the member is ready", || {
        log().contains("ready to serve client requests")
    });
    member
}

fn get(port: &ReservedPort, path: &str) -> String {
    let mut stream = TcpStream::connect(port.address()).unwrap();
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn process_is_named_after_its_link_and_survives_what_etcd_ignores() {
    let (dir, identity) = (tempfile::tempdir().unwrap(), Identity::new("m"));
    std::os::unix::fs::symlink(quorate(), dir.path().join("etcd")).unwrap();
    let mut command = Command::new("etcd");
    command
        .env("PATH", dir.path())
        .env("LATIN_1", OsStr::from_bytes(b"\xe4"));
    command.env_remove("MALLOC_ARENA_MAX").env_remove("GLIBC_TUNABLES");
    let member = start(&mut command, &identity, dir.path(), &[]);
    let name = std::fs::read_to_string(format!("/proc/{}/comm", member.pid())).unwrap();
    assert_eq!(name, "etcd\n");

    for signal in [Signal::SIGUSR1, Signal::SIGUSR2, Signal::SIGALRM] {
        kill(Pid::from_raw(member.pid() as i32), signal).unwrap();
    }
    assert!(get(&identity.client, "/version").contains("etcdserver"));
    assert!(member.stop().success());
}

#[test]
fn grpc_port_fails_health_checks() {
    let (dir, identity, http) = (tempfile::tempdir().unwrap(), Identity::new("m"), ReservedPort::new());
    let flag = format!("--listen-client-http-urls={}", http.url());
    let _member = start(&mut Command::new(quorate()), &identity, dir.path(), &[&flag]);
    for (port, status) in [(&identity.client, "415"), (&http, "200")] {
        let response = get(port, "/health");
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
    }
}

#[test]
fn calls_count_as_client_traffic_but_scrapes_do_not() {
    let (dir, identity) = (tempfile::tempdir().unwrap(), Identity::new("m"));
    let mut member = start(&mut Command::new(quorate()), &identity, dir.path(), &[]);
    let traffic = || {
        let metrics = get(&identity.client, "/metrics");
        ["received", "sent"].map(|direction| {
            let name = format!("etcd_network_client_grpc_{direction}_bytes_total ");
            let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
            value.unwrap().parse::<f64>().unwrap()
        })
    };
    assert_eq!([traffic(), traffic()], [[0.0; 2]; 2]);

    let mut put = Command::new(quorate());
    put.args([
        "etcdctl",
        "--endpoints",
        &identity.client.url(),
        "put",
        "key",
        &"v".repeat(5000),
    ]);
    test_support::run(&mut put);
    member.wait_for("the call is counted", || {
        let [received, sent] = traffic();
        received > 5000.0 && sent > 0.0
    });
}
