//! All commands of `kubectl quorate`, on one cluster of the local backend.

use serde_json::Value;
use std::process::Command;
use std::time::Instant;
use test_support::wait_for;

crate::local_cluster::define!();

impl LocalCluster {
    /// Writes a manifest with a cluster and a backup schedule; `options` are further lines of the cluster's spec.
    fn write_options(&self, options: &str) {
        let text = format!(
            "apiVersion: quorate.dev/v1alpha1\nkind: EtcdCluster\nmetadata: {{name: db}}\nspec:\n  replicas: 3\n  \
             updateStrategy: {{minReadySeconds: 1}}\n  maintenance: {{defrag: {{settle: 1s}}}}\n{options}---\n\
             apiVersion: quorate.dev/v1alpha1\nkind: EtcdBackup\nmetadata: {{name: daily}}\nspec:\n  clusterRef: {{name: db}}\n  \
             schedule: '0 3 * * *'\n  destination: {{directory: {{path: backups}}}}\n"
        );
        self.write_manifest(&text);
    }

    /// Runs the plugin by the name that kubectl uses. Returns whether it succeeded, stdout and stderr.
    fn run_plugin(&self, arguments: &[&str]) -> (bool, String, String) {
        let link = self.directory.path().join("kubectl-quorate");
        if !link.exists() {
            std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_quorate"), &link).expect("links");
        }
        let output = Command::new(link)
            .args(arguments)
            .arg("--dir")
            .arg(self.root())
            .output()
            .expect("runs");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (output.status.success(), text(output.stdout), text(output.stderr))
    }

    /// Output of a successful command.
    fn plugin(&self, arguments: &[&str]) -> String {
        let start = Instant::now();
        let (succeeded, stdout, stderr) = self.run_plugin(arguments);
        assert!(succeeded, "{arguments:?}: {stdout}{stderr}\noperator:\n{}", self.log());
        println!("{arguments:?} took {:.1} s", start.elapsed().as_secs_f64());
        stdout
    }

    fn plugin_json(&self, arguments: &[&str]) -> Value {
        let arguments: Vec<&str> = arguments.iter().copied().chain(["-o", "json"]).collect();
        let stdout = self.plugin(&arguments);
        serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{error}: {stdout}"))
    }

    fn wait_until(&self, step: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_for("the first status", || self.cluster().join("status.yaml").exists());
        wait_for(step, || {
            Some(self.plugin_json(&["status"])[0]["status"].take()).filter(&condition)
        })
    }
}

fn settled(status: &Value) -> bool {
    status["readyReplicas"] == 3 && status["plan"]["nextAction"] == "Settled"
}

fn names(status: &Value) -> Vec<String> {
    let members = status["members"].as_array().expect("members");
    members
        .iter()
        .map(|member| member["name"].as_str().expect("a name").to_owned())
        .collect()
}

#[test]
fn commands_show_and_change_cluster() {
    let mut cluster = LocalCluster::new();
    cluster.write_options("");
    let (succeeded, _, output) = cluster.run_plugin(&["status"]);
    assert!(!succeeded && output.contains("no such directory"), "{output}");
    cluster.start_operator();
    let status = cluster.wait_until("bootstrap", settled);
    let members = names(&status);
    for number in 0..150 {
        let (succeeded, output) = cluster.etcdctl(&["put", &format!("/registry/pods/default/p{number}"), "x"]);
        assert!(succeeded, "{output}");
    }
    let (succeeded, output) = cluster.etcdctl(&["put", "/registry/events/default/e", &"y".repeat(100_000)]);
    assert!(succeeded, "{output}");

    // Read-only commands.
    let text = cluster.plugin(&["status"]);
    for part in [
        "db: Running",
        "3 of 3 voters",
        "CERT DAYS",
        "(leader)",
        "daily (0 3 * * *)",
        members[0].as_str(),
    ] {
        assert!(text.contains(part), "{part} is not in\n{text}");
    }
    assert!(!text.contains('\x1b'), "colors in a pipe");
    let text = cluster.plugin(&["explain", "db"]);
    assert!(
        text.contains("next: up to date") && text.contains("last events"),
        "{text}"
    );
    let top = cluster.plugin_json(&["top"]);
    assert_eq!(top["keys"], 151);
    assert_eq!(top["prefixes"][0]["prefix"], "/registry/events/");
    assert_eq!(top["prefixes"][1]["keys"], 150);
    let (succeeded, _, output) = cluster.run_plugin(&["explain", "other"]);
    assert!(
        !succeeded && output.contains("cluster other does not exist"),
        "{output}"
    );
    let (succeeded, _, output) = cluster.run_plugin(&["status", "--endpoints", "http://127.0.0.1:1"]);
    assert!(!succeeded && output.contains("cannot be used with"), "{output}");

    // A backup, and the plan of a restore.
    let (succeeded, _, output) = cluster.run_plugin(&["restore", "--manifest"]);
    assert!(!succeeded && output.contains("no usable verified backup"), "{output}");
    let backup = cluster.plugin_json(&["backup"]);
    assert_eq!(backup["status"]["phase"], "Completed");
    assert_eq!(backup["status"]["verified"]["keys"], 151);
    let plan = cluster.plugin_json(&["restore", "--manifest", "--into", "again"]);
    assert_eq!(plan["backup"], backup["name"]);
    assert_eq!(plan["manifest"]["metadata"]["name"], "again");
    assert_eq!(
        plan["manifest"]["spec"]["bootstrap"]["restore"]["backupRef"]["name"],
        backup["name"]
    );
    let text = cluster.plugin(&["restore", "--manifest"]);
    assert!(
        text.contains("# warning: db is running") && text.contains("kind: EtcdCluster"),
        "{text}"
    );

    check_doctor(&cluster);

    // Commands that change the cluster wait until the operator is done.
    let from = status["leader"].as_str().expect("a leader");
    let to = members.iter().find(|name| *name != from).expect("a follower");
    let moved = cluster.plugin_json(&["move-leader", "--member", to]);
    assert_eq!(
        (&moved["leader"], &moved["done"]),
        (&Value::from(to.as_str()), &Value::from(true))
    );
    let (succeeded, _, output) = cluster.run_plugin(&["move-leader", "--member", "nobody"]);
    assert!(!succeeded && output.contains("not a voter of db"), "{output}");
    let before = std::fs::read_to_string(cluster.cluster().join("events.log")).expect("events");
    cluster.plugin(&["defrag"]);
    let after = std::fs::read_to_string(cluster.cluster().join("events.log")).expect("events");
    let defragmented = after[before.len()..].matches("Defragment ").count();
    assert_eq!(defragmented, 3, "{}", &after[before.len()..]);
    assert!(!after.contains("Compact "), "{after}");
    let (succeeded, _, output) = cluster.run_plugin(&["defrag", "--compact"]);
    assert!(!succeeded && output.contains("confirm with --yes"), "{output}");
    let compactions = || {
        let events = std::fs::read_to_string(cluster.cluster().join("events.log")).expect("events");
        events[after.len()..].matches("Compact ").count()
    };
    // The status has the time of the last defragmentation in whole seconds.
    std::thread::sleep(std::time::Duration::from_secs(1));
    cluster.plugin(&["defrag", "--compact", "--yes"]);
    assert_eq!(compactions(), 1);
    let replaced = cluster.plugin_json(&["replace", "--member", &members[0]]);
    assert!(
        !replaced["members"]
            .as_array()
            .expect("members")
            .contains(&members[0].as_str().into())
    );
    assert_eq!(cluster.plugin_json(&["top"])["keys"], 151);

    check_exceeded_quota(&cluster);
    check_history_in_top(&cluster);
    check_doctor_at_a_compaction(&cluster);
}

/// A member that has restarted no longer has the stored hash of a compaction, which the others return for its revision.
fn check_doctor_at_a_compaction(cluster: &LocalCluster) {
    let revision = cluster.plugin_json(&["top"])["revision"].to_string();
    let (succeeded, output) = cluster.etcdctl(&["compact", "--physical", &revision]);
    assert!(succeeded, "{output}");
    let wait_for_comparison = || {
        wait_for("doctor compares three members", || {
            let (_, report, _) = cluster.run_plugin(&["doctor", "-o", "json"]);
            let expected = format!("at revision {revision} on 3 members");
            report.contains(&expected).then_some(()).ok_or(report)
        });
    };
    wait_for_comparison();
    let status = cluster.plugin_json(&["status"]);
    let processes = status[0]["processes"]["members"].as_object().expect("processes");
    let pid = processes.values().next().and_then(Value::as_i64).expect("a process");
    let pid = nix::unistd::Pid::from_raw(i32::try_from(pid).expect("a process id"));
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).expect("kills");
    wait_for_comparison();
}

/// Old versions and deleted keys count, but only those since the last compaction.
fn check_history_in_top(cluster: &LocalCluster) {
    let run = |arguments: &[&str]| {
        let (succeeded, output) = cluster.etcdctl(arguments);
        assert!(succeeded, "{output}");
    };
    let value = "h".repeat(100_000);
    (0..3).for_each(|_| run(&["put", "/flood/hot/key", &value]));
    run(&["compact", &cluster.plugin_json(&["top"])["revision"].to_string()]);
    (0..8).for_each(|_| run(&["put", "/flood/hot/key", &value]));
    (0..6).for_each(|number| run(&["put", &format!("/flood/queue/{number}"), &value]));
    run(&["del", "--prefix", "/flood/queue/"]);
    (0..2).for_each(|number| run(&["put", &format!("/flood/innocent/{number}"), &value]));
    // The member reports its size in use only after its next commit.
    let top = wait_for("top counts the history", || {
        let top = cluster.plugin_json(&["top", "--prefix", "/flood/"]);
        if top["historyBytes"].as_u64() > Some(1_400_000) {
            Ok(top)
        } else {
            Err(top)
        }
    });
    let rows = top["prefixes"].as_array().expect("prefixes").iter();
    let rows = rows.map(|row| {
        (
            row["prefix"].as_str(),
            row["historyBytes"].as_u64().map(|bytes| bytes / 100_000),
        )
    });
    let expected = [("/flood/hot/", 8), ("/flood/queue/", 6), ("/flood/innocent/", 0)];
    assert!(
        rows.eq(expected.map(|(prefix, values)| (Some(prefix), Some(values)))),
        "{top}"
    );
    assert_eq!(top["hotKeys"][0]["key"], "/flood/hot/key");
    assert_eq!(top["hotKeys"][0]["oldVersions"], 8);
}

/// All checks pass that do not depend on the speed of this machine.
fn check_doctor(cluster: &LocalCluster) {
    let (_, stdout, stderr) = cluster.run_plugin(&["doctor", "-o", "json"]);
    let report: Value = serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{error}: {stdout}{stderr}"));
    let mut findings = report["findings"].as_array().expect("findings").clone();
    findings.retain(|finding| finding["check"] != "no member is sick");
    assert_eq!(findings.len(), 30 + usize::from(cfg!(debug_assertions)), "{stdout}");
    for finding in findings {
        let (check, verdict) = (
            finding["check"].as_str().expect("a check"),
            finding["verdict"].as_str().expect("a verdict"),
        );
        // A leader yields when its disk stalls.
        let timing = ["duration_seconds", "round_trip", "--heartbeat", "leader_changes"]
            .iter()
            .any(|part| check.contains(part));
        let unseen = check.contains("alerts on");
        println!("doctor: {verdict} {check}: {}", finding["seen"]);
        match verdict {
            // The policy only hashes its backups.
            _ if check.contains("tested by restoring") => assert_eq!(verdict, "warn", "{finding}"),
            _ if check.contains("optimized build") => assert_eq!(verdict, "warn", "{finding}"),
            "pass" => {}
            "unseen" => assert!(unseen || timing, "{finding}"),
            _ => assert!(timing, "{finding}"),
        }
    }
}

/// When a small quota is exceeded, the operator reports the largest prefixes and makes the cluster writable again.
fn check_exceeded_quota(cluster: &LocalCluster) {
    cluster.write_options("  options: {quotaBackendBytes: 16Mi, autoCompactionMode: 'off'}\n");
    cluster.wait_until("the new quota", |status| {
        settled(status) && status["observedGeneration"] == 2
    });
    let value = "z".repeat(120_000);
    let mut exceeded = false;
    for _ in 0..300 {
        let (succeeded, output) = cluster.etcdctl(&["put", "/registry/secrets/default/big", &value]);
        if !succeeded {
            assert!(output.contains("database space exceeded"), "{output}");
            exceeded = true;
            break;
        }
    }
    assert!(exceeded, "the quota was never exceeded");
    let path = cluster.cluster().join("events.log");
    let event = wait_for("an event reports what uses the space", || {
        let events = std::fs::read_to_string(&path).expect("events");
        events
            .lines()
            .find(|line| line.contains("SpaceUsed"))
            .map(str::to_owned)
            .ok_or(events)
    });
    println!("{event}");
    assert!(event.contains("largest prefixes: /registry/secrets/"), "{event}");
    // A loaded machine may compact before the history is counted. Then the event must say so.
    let is_named = event.contains("most history: /registry/secrets/default/big");
    assert!(
        is_named || event.contains("could not be counted") || event.contains("about 0.0 MiB"),
        "{event}"
    );
    cluster.wait_until("the alarm is disarmed", |status| {
        let conditions = status["conditions"].as_array().expect("conditions");
        let clear = conditions.iter().find(|condition| condition["type"] == "AlarmsClear");
        settled(status) && clear.is_some_and(|condition| condition["status"] == "True")
    });
    let (succeeded, output) = cluster.etcdctl(&["put", "after", "x"]);
    assert!(succeeded, "{output}");
}
