//! The local backend as users run it, with members of our own server.
//!
//! One cluster goes through all steps, because its creation takes seconds: bootstrap, an invalid edit, a killed operator, a
//! killed member, a deleted directory, down and up again. All acknowledged writes must survive.

use etcd_client::{Client, GetOptions};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::api::status::EtcdClusterStatus;
use quorate::certificates::Identity;
use quorate::etcd_client::{Access, connect};
use quorate::system::process::Process;
use std::path::Path;
use test_support::{eventually, wait_for};

crate::local_cluster::define!();

impl LocalCluster {
    fn write_replicas(&self, replicas: &str) {
        let text = format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata:\n  name: db\nspec:\n  replicas: {replicas}\n"
        );
        self.write_manifest(&text);
    }

    fn status(&self) -> Option<EtcdClusterStatus> {
        serde_yaml::from_str(&std::fs::read_to_string(self.cluster().join("status.yaml")).ok()?).ok()
    }

    fn wait_until(&self, step: &str, condition: impl Fn(&EtcdClusterStatus) -> bool) -> EtcdClusterStatus {
        wait_for(step, || self.status().filter(&condition))
    }

    fn process(&self, member: &str) -> Option<Process> {
        let text = std::fs::read(self.cluster().join("members").join(member).join("pid")).ok()?;
        serde_json::from_slice::<Process>(&text).ok().filter(Process::alive)
    }

    fn endpoints(&self) -> Vec<String> {
        let env = std::fs::read_to_string(self.cluster().join("client.env")).expect("client.env");
        let line = env
            .lines()
            .find_map(|line| line.strip_prefix("export ETCDCTL_ENDPOINTS="))
            .expect("endpoints");
        line.split(',').map(str::to_owned).collect()
    }

    async fn client(&self) -> Client {
        let read = |name: &str| std::fs::read_to_string(self.cluster().join("tls").join(name)).expect("TLS file");
        let identity = Identity {
            certificate: read("client.crt"),
            key: read("client.key"),
        };
        let access = Access {
            ca_bundle: read("ca.crt"),
            identity,
        };
        let endpoints = self.endpoints();
        let list: Vec<&str> = endpoints.iter().map(String::as_str).collect();
        connect(&list, Some(&access)).await.expect("connects")
    }

    /// Writes a key for each number, and retries until it is acknowledged.
    async fn write(&self, numbers: std::ops::Range<u32>) {
        for number in numbers {
            let put = async || {
                self.client()
                    .await
                    .put(format!("key-{number}"), number.to_string(), None)
                    .await
            };
            eventually("a write is acknowledged", put).await;
        }
    }

    async fn count(&self) -> i64 {
        let options = GetOptions::new().with_prefix().with_count_only();
        self.client()
            .await
            .get("key-", Some(options))
            .await
            .expect("reads")
            .count()
    }
}

fn settled(status: &EtcdClusterStatus) -> bool {
    status.replicas == 3
        && status.ready_replicas == 3
        && status.members.len() == 3
        && status.plan.as_ref().is_some_and(|plan| plan.next_action == "Settled")
}

/// Renames the directory first, because the operator may still create files in it.
fn remove_directory(path: &Path, renamed: &Path) {
    std::fs::rename(path, renamed).expect("renames");
    std::fs::remove_dir_all(renamed).expect("removes");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_failures_and_restarts() {
    let mut cluster = LocalCluster::new();

    cluster.write_replicas("4");
    let (accepted, output) = cluster.quorate(&[
        "plan",
        "-f",
        cluster.directory.path().join("db.yaml").to_str().expect("utf-8"),
        "--dir",
    ]);
    assert!(!accepted && output.contains("spec.replicas"), "{output}");

    cluster.write_replicas("3");
    cluster.start_operator();
    cluster.wait_until("bootstrap", settled);
    cluster.write(0..20).await;

    // `plan` shows what the operator would do with another manifest.
    let larger = cluster.directory.path().join("larger");
    std::fs::create_dir(&larger).expect("creates");
    let text = std::fs::read_to_string(cluster.directory.path().join("db.yaml")).expect("reads");
    std::fs::write(larger.join("db.yml"), text.replace("replicas: 3", "replicas: 5")).expect("writes");
    for (manifest, changes, expected) in [("db.yaml", false, "up to date"), ("larger", true, "promote new-2")] {
        let path = cluster.directory.path().join(manifest);
        let (unchanged, output) =
            cluster.quorate(&["plan", "--exit-code", "-f", path.to_str().expect("UTF-8"), "--dir"]);
        assert!(
            unchanged != changes && output.contains(expected),
            "{manifest}: {output}"
        );
    }

    // A second operator is rejected, and the first one ignores an invalid edit.
    let file = cluster.directory.path().join("db.yaml");
    let second = ["local", "up", "-f", file.to_str().expect("UTF-8"), "--dir"];
    let (accepted, output) = cluster.quorate(&second);
    assert!(!accepted && output.contains("another operator"), "{output}");
    cluster.write_replicas("two");
    cluster.wait_for_log("the last valid version remains in effect");
    let operator = cluster.operator.as_mut().expect("is running");
    assert!(operator.exit_status().is_none(), "the operator exited");
    cluster.write_replicas("3");

    // Members keep running without the operator, and the next one adopts them.
    let members: Vec<String> = cluster
        .wait_until("status", settled)
        .members
        .into_iter()
        .map(|m| m.name)
        .collect();
    let pids: Vec<_> = members.iter().map(|member| cluster.process(member)).collect();
    cluster.kill_operator();
    cluster.write(20..30).await;
    std::fs::remove_file(cluster.cluster().join("status.yaml")).expect("removes");
    cluster.start_operator();
    cluster.wait_until("the next operator", settled);
    assert_eq!(
        pids,
        members.iter().map(|member| cluster.process(member)).collect::<Vec<_>>(),
        "a member was restarted"
    );

    // A killed member is restarted with its data.
    let killed = cluster.process(&members[0]).expect("is running");
    kill(Pid::from_raw(killed.pid), Signal::SIGKILL).expect("kills");
    let name = members[0].clone();
    cluster.wait_until("the killed member", |status| {
        settled(status)
            && cluster.process(&name).is_some_and(|process| process.pid != killed.pid)
            && status.members.iter().any(|member| member.name == name)
    });
    cluster.write(30..40).await;

    // A member without its directory is replaced by one with another name.
    let lost = members[1].clone();
    remove_directory(
        &cluster.cluster().join("members").join(&lost),
        &cluster.directory.path().join("deleted"),
    );
    cluster.wait_until("the replacement", |status| {
        settled(status) && status.members.iter().all(|member| member.name != lost)
    });
    assert_eq!(cluster.count().await, 40);

    // Down keeps the data, up resumes it.
    let (stopped, output) = cluster.quorate(&["local", "down", "--dir"]);
    assert!(stopped, "{output}");
    cluster.operator.take().expect("was running").wait_for_exit();
    std::fs::remove_file(cluster.cluster().join("status.yaml")).expect("removes");
    cluster.start_operator();
    cluster.wait_until("the same cluster again", settled);
    assert_eq!(cluster.count().await, 40);
    let (shown, table) = cluster.quorate(&["status", "--dir"]);
    assert!(shown && table.contains("3 of 3 voters ready"), "{table}");
}
