//! Upstream etcd and etcdctl.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use crate::{Identity, Process, initial_cluster, run, tool, try_run};

/// Upstream etcdctl for these endpoints.
pub fn etcdctl(endpoints: &str) -> Command {
    let mut command = Command::new(tool("etcdctl"));
    // etcdctl rejects flags that are also set in the environment.
    command
        .env_clear()
        .args(["--endpoints", endpoints, "--dial-timeout=30s", "--command-timeout=30s"]);
    command
}

/// A running single-member cluster of upstream etcd. It is killed when it is dropped.
pub struct Etcd {
    process: Process,
    pub identity: Identity,
    pub data_dir: PathBuf,
}

impl Etcd {
    /// Starts the member `m0` on new ports, and waits until it serves reads. The data directory may have data already.
    pub fn start(data_dir: &Path, flags: &[&str]) -> Etcd {
        let identity = Identity::new("m0");
        let mut process = identity.start(
            &mut Command::new(tool("etcd")),
            data_dir,
            &initial_cluster([&identity]),
            flags,
        );
        let address = identity.client.address();
        process.wait_for("etcd listens", || TcpStream::connect(&address));
        process.wait_for("etcd serves reads", || {
            try_run(etcdctl(&address).args(["get", "health"]), "")
        });
        Etcd {
            process,
            identity,
            data_dir: data_dir.to_owned(),
        }
    }

    pub fn url(&self) -> String {
        self.identity.client.url()
    }

    /// Runs etcdctl, which must succeed, and returns its stdout.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        run(etcdctl(&self.url()).args(arguments))
    }

    /// Runs etcdctl, which may fail.
    pub fn ctl_output(&self, arguments: &[&str]) -> Output {
        etcdctl(&self.url()).args(arguments).output().expect("runs etcdctl")
    }

    /// Runs etcdctl and parses its JSON output.
    pub fn json(&self, arguments: &[&str]) -> serde_json::Value {
        serde_json::from_str(&self.ctl(&[arguments, &["-w", "json"]].concat())).expect("etcdctl prints JSON")
    }

    /// Runs a transaction in etcdctl's format.
    pub fn txn(&self, lines: &str) {
        try_run(etcdctl(&self.url()).arg("txn"), lines).expect(lines);
    }

    /// The hash at the latest revision, and that revision.
    pub fn hash_kv(&self) -> (u64, i64) {
        let hash = &self.json(&["endpoint", "hashkv"])[0]["HashKV"];
        hash["hash"]
            .as_u64()
            .zip(hash["hash_revision"].as_i64())
            .expect("a hash and its revision")
    }

    /// Stops etcd gracefully, so that its database is complete. Returns the data directory.
    pub fn stop(self) -> PathBuf {
        self.process.stop();
        self.data_dir
    }
}
