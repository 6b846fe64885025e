//! Runs members and `etcdutl salvage`, and checks what must hold for every result.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use disk::RealDisk;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use replica::state_machine::{Config, StateMachine};
use serde_json::Value;
use test_support::{Identity, Process, eventually, initial_cluster, tool};
use tonic::transport::Channel;

use super::directory::Directory;
use super::workload::{History, Keyspace, log_in};
use crate::fixture::member::with_token;
use crate::fixture::process::{quorate, start_alone};

/// A cluster of one member, which is killed when this is dropped.
pub struct Member {
    pub channel: Channel,
    _process: Process,
}

impl Member {
    pub async fn start(program: &Path, identity: &Identity, data_dir: &Path, flags: &[&str]) -> Member {
        let flags = [flags, &["--bcrypt-cost=4", "--snapshot-count=100"]].concat();
        let process = start_alone(program, identity, data_dir, &flags);
        let description = format!("a member starts from {}", data_dir.display());
        let channel = eventually(&description, async || {
            let channel = Channel::from_shared(identity.client.url())
                .unwrap()
                .connect()
                .await
                .ok()?;
            // With authentication, a member that is ready rejects the request as invalid.
            let response = KvClient::new(channel.clone()).range(everything()).await;
            response
                .err()
                .is_none_or(|status| status.code() == tonic::Code::InvalidArgument)
                .then_some(channel)
        });
        Member {
            channel: channel.await,
            _process: process,
        }
    }
}

fn everything() -> RangeRequest {
    RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    }
}

pub fn our_etcdutl() -> Command {
    let mut command = Command::new(quorate());
    command.arg("etcdutl");
    command
}

pub fn salvage(data_dir: &Path, output: &Path, flags: &[&str]) -> Output {
    let mut command = our_etcdutl();
    command
        .args(["salvage", "--data-dir"])
        .arg(data_dir)
        .args(flags)
        .arg(output)
        .output()
        .unwrap()
}

pub fn names(dir: &Path) -> Vec<String> {
    disk::Disk::list(&RealDisk, dir).unwrap()
}

/// A checked result.
pub struct Salvaged {
    pub report: Value,
    pub keyspace: Keyspace,
    dir: tempfile::TempDir,
}

impl Salvaged {
    /// Salvages a directory and compares the result with the history. `None` if nothing usable was found.
    pub fn from(directory: &Directory, history: &History) -> Option<Salvaged> {
        let dir = tempfile::tempdir().unwrap();
        let (data_dir, snapshot) = (dir.path().join("data"), dir.path().join("snapshot"));
        directory.write(&data_dir);
        let output = salvage(&data_dir, &snapshot, &["-w", "json"]);
        for (path, data) in directory.files() {
            let path = data_dir.join(path);
            assert!(
                fs::read(&path).unwrap() == data && names(path.parent().unwrap()).len() == 1,
                "{path:?} has changed"
            );
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.code() == Some(1) {
            assert!(stderr.contains("nothing usable"), "{stderr}");
            assert_eq!(names(dir.path()), ["data"]);
            return None;
        }
        let report: Value = serde_json::from_slice(&output.stdout).expect(&stderr);
        let complete = report["complete"] == true;
        assert_eq!(output.status.code(), Some(if complete { 0 } else { 3 }), "{stderr}");
        assert_eq!(report["uncertain"].as_array().unwrap().is_empty(), complete);
        assert_eq!(names(dir.path()), ["data", "snapshot"]);
        let metadata = fs::metadata(&snapshot).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
        assert_eq!(report["totalSize"], metadata.len() - 32);
        ctl::snapshot::status(&snapshot, None).unwrap();

        let copy = dir.path().join("copy");
        fs::copy(&snapshot, &copy).unwrap();
        let machine = StateMachine::open(RealDisk, &copy, Config::default()).unwrap();
        let kvs = machine.reader().range(&everything()).unwrap().kvs;
        for kv in &kvs {
            assert!(
                history.contains(kv),
                "invented: {:?} at {}: {report}",
                kv.key,
                kv.mod_revision
            );
            assert!(
                kv.lease == 0 || machine.leases().contains(kv.lease),
                "{:?} cannot expire",
                kv.key
            );
        }
        let keyspace: Keyspace = kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        let revision = machine.store().current_revision();
        assert!(revision <= history.revision(), "{report}");
        assert_eq!(
            (&report["revision"], &report["totalKey"]),
            (&revision.into(), &keyspace.len().into())
        );
        assert_eq!(report["authEnabled"], machine.auth().is_enabled());
        if complete || report["completeRevision"] != 0 {
            assert_eq!(report["completeRevision"], revision);
            assert!(keyspace == history.at(revision), "not exact: {report}");
        }
        if complete {
            assert_eq!(revision, history.revision(), "{report}");
            assert!(history.leases.iter().all(|id| machine.leases().contains(*id)));
            assert_eq!(machine.leases().len(), history.leases.len());
        }
        Some(Salvaged { report, keyspace, dir })
    }

    pub fn is_complete(&self) -> bool {
        self.report["complete"] == true
    }

    /// Whether a sentence of the report contains this text.
    pub fn warns(&self, text: &str) -> bool {
        self.report["uncertain"]
            .as_array()
            .unwrap()
            .iter()
            .any(|line| line.as_str().unwrap().contains(text))
    }

    /// Restores the snapshot, and returns the new data directory.
    pub fn restore(&self, mut etcdutl: Command, identity: &Identity) -> PathBuf {
        let data_dir = self.dir.path().join("restored");
        etcdutl
            .args(["snapshot", "restore"])
            .arg(self.dir.path().join("snapshot"));
        etcdutl
            .arg("--data-dir")
            .arg(&data_dir)
            .args(["--name", &identity.name]);
        etcdutl.args(["--initial-cluster", &initial_cluster(std::slice::from_ref(identity))]);
        let output = etcdutl
            .args(["--initial-advertise-peer-urls", &identity.peer.url()])
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        data_dir
    }

    /// Restores the snapshot with upstream etcdutl, and compares what upstream etcd serves.
    pub async fn start_upstream(&self) {
        let identity = Identity::new("restored");
        let data_dir = self.restore(Command::new(tool("etcdutl")), &identity);
        let flags = ["--heartbeat-interval=10", "--election-timeout=100"];
        let member = Member::start(&tool("etcd"), &identity, &data_dir, &flags).await;
        let request = if self.report["authEnabled"] == true {
            with_token(&log_in(&member.channel).await.unwrap(), everything())
        } else {
            tonic::Request::new(everything())
        };
        let response = KvClient::new(member.channel.clone())
            .range(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(self.report["revision"], response.header.unwrap().revision);
        assert!(response.kvs.iter().eq(self.keyspace.values()), "etcd serves other keys");
    }
}
