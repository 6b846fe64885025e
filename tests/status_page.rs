//! The status page of `quorate local up` in a headless Chromium.

use quorate::planner::space::Remedy;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use test_support::LocalCluster;
use test_support::wait_for;

const MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec: {replicas: 1}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {name: nightly}
spec: {clusterRef: {name: db}, schedule: '0 3 * * *', continuous: {interval: 1s}, destination: {directory: {path: backups}}}
";
/// A key prefix that would load an image if it were inserted as HTML.
const HTML_PREFIX: &str = "/<img src=x>/";

/// The client `full` has a limit, the password of `locked` is missing, and the store of the recorder is below a file.
const TROUBLED_MANIFEST: &str = "apiVersion: quorate.dev/v1alpha1
kind: EtcdCluster
metadata: {name: db}
spec:
  replicas: 1
  bootstrap: {new: {}}
  auth: {enabled: true}
  clients:
  - {name: full, permissions: [{prefix: /full/}], limits: {storage: 12Ki}}
  - {name: locked, permissions: [{prefix: /locked/}], password: {secretRef: {name: absent, key: password}}}
---
apiVersion: quorate.dev/v1alpha1
kind: EtcdBackup
metadata: {name: log}
spec: {clusterRef: {name: db}, schedule: '0 3 29 2 *', continuous: {interval: 1s}, destination: {directory: {path: db.yaml/backups}}}
";

fn chromium() -> PathBuf {
    test_support::any_tool(&["chromium", "chromium-browser", "google-chrome"])
}

fn page_url(cluster: &LocalCluster) -> String {
    let url = wait_for("the URL of the page", || {
        let log = cluster.log();
        let mut lines = log.split_inclusive('\n');
        lines.find_map(|line| Some(line.strip_prefix("status page: ")?.strip_suffix('\n')?.to_owned()))
    });
    assert!(url.starts_with("http://127.0.0.1:"), "{url}");
    url
}

/// The DOM of a page after its script has run, and Chromium's log of network events.
fn open_page(chromium: &Path, url: &str, directory: &Path) -> (String, Value) {
    let log = directory.join("network.json");
    let mut command = Command::new(chromium);
    command.args([
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
        "--disable-component-update",
        "--disable-sync",
        // Whatever the page or the browser requested from elsewhere would not leave this machine.
        "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
        "--virtual-time-budget=4000",
        "--dump-dom",
    ]);
    command.arg(format!("--log-net-log={}", log.display()));
    command.arg(format!("--user-data-dir={}", directory.join("profile").display()));
    if nix::unistd::geteuid().is_root() {
        // Chromium's sandbox does not start as root.
        command.arg("--no-sandbox");
    }
    let output = command.arg(url).output().expect("runs Chromium");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    let log = std::fs::read_to_string(&log).expect("a network log");
    // Chromium ends the list of events only when it exits normally.
    let log = serde_json::from_str(&log).unwrap_or_else(|_| {
        let complete = format!("{}]}}", log.trim_end().trim_end_matches(','));
        serde_json::from_str(&complete).expect("JSON")
    });
    (String::from_utf8_lossy(&output.stdout).into_owned(), log)
}

/// URLs that the page itself requested.
fn requested(log: &Value, origin: &str) -> Vec<String> {
    let events = log["events"].as_array().expect("events");
    let by_page = events.iter().filter(|event| {
        let initiator = event["params"]["initiator"].as_str().unwrap_or_default();
        initiator.trim_end_matches('/') == origin
    });
    let urls = by_page.filter_map(|event| event["params"]["url"].as_str());
    urls.map(str::to_owned).collect()
}

#[test]
#[ignore = "needs Chromium"]
fn shows_a_cluster_and_requests_nothing_from_elsewhere() {
    let chromium = chromium();
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    cluster.write_manifest(MANIFEST);
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    let url = &page_url(&cluster);
    let (written, output) = cluster.etcdctl(&["put", &format!("{HTML_PREFIX}a"), "secret-value"]);
    assert!(written, "{output}");

    wait_for("a write is archived", || {
        cluster.quorate(&["status", "--dir"]).1.contains("restorable: ")
    });
    for number in 0..20 {
        cluster.etcdctl(&["put", &format!("{HTML_PREFIX}it's/{number}"), ""]);
    }
    let (deleted, output) = cluster.etcdctl(&["del", "--prefix", &format!("{HTML_PREFIX}it's/")]);
    assert!(deleted, "{output}");

    // The keys are counted in the background, so their prefixes appear later than the rest.
    let (dom, log) = wait_for("the page shows prefixes", || {
        let (dom, log) = open_page(&chromium, url, cluster.directory.path());
        let texts = ["<code>/&lt;img src=x", "To undo it", "1 of 1 voting", "Requests/s"];
        if texts.iter().all(|text| dom.contains(text)) {
            Ok((dom, log))
        } else {
            Err(dom)
        }
    });
    for text in [
        "Healthy",
        "1 of 1 voting members are healthy",
        "Nothing: it is up to date",
        "Leader",
        "nightly (0 3 * * *)",
        "/&lt;img src=x&gt;/",
        "the cluster is ready",
        "Timeline of nightly",
        "<rect class=\"window\"",
        "<rect class=\"deletions\"",
        "<rect class=\"snapshot\"",
        r"--prefix='/&lt;img src=x&gt;/it'\''s/' --at ",
    ] {
        assert!(dom.contains(text), "{text} is not in\n{dom}");
    }
    assert!(!dom.contains("secret-value"), "a value of a key is on the page");
    let origin = url.trim_end_matches('/');
    let urls = requested(&log, origin);
    assert!(urls.iter().any(|url| url.ends_with("/status.json")), "{urls:?}");
    assert!(urls.iter().all(|url| url.starts_with(origin)), "{urls:?}");
}

/// Succeeds if the text has all parts, in whatever case.
fn has_all(text: &str, parts: &[&str]) -> Result<(), String> {
    let lowercase = text.to_lowercase();
    match parts.iter().find(|part| !lowercase.contains(&part.to_lowercase())) {
        Some(part) => Err(format!("{part} is not in\n{text}")),
        None => Ok(()),
    }
}

/// The page's answer to "What do I have to do?" for a cluster.
fn tasks_on_page<'a>(dom: &'a str, cluster: &str) -> Option<&'a str> {
    let (_, rest) = dom.split_once(&format!("<h2>{cluster}</h2>"))?;
    let (_, rest) = rest.split_once("What do I have to do?")?;
    Some(rest.split_once("</dd>")?.0)
}

/// Stores the status of a cluster that has a sick member and refuses a prefix. Real members would need a slow disk and
/// a well-timed flood. The planner's scripts `sick-member` and `space-reports` check that it reports these conditions.
fn store_flooded_status(directory: &Path) {
    let condition = |kind: &str, reason: &str, message: &str| {
        json!({
            "type": kind, "status": "False", "reason": reason, "message": message, "lastTransitionTime": ""
        })
    };
    let prefix = "/registry/events/";
    let status = json!({
        "phase": "Running", "replicas": 3, "readyReplicas": 3, "plan": {"nextAction": "Settled"},
        "conditions": [
            condition("StorageReady", "ResourceRefused", &Remedy::Refusal { prefix }.to_string()),
            condition("MembersWell", "MemberSick", "flooded-b is sick: its syncs take 300 ms"),
        ],
    });
    std::fs::create_dir_all(directory).expect("creates the directory");
    std::fs::write(directory.join("status.yaml"), status.to_string()).expect("writes the status");
}

#[test]
#[ignore = "needs Chromium"]
fn page_and_commands_show_what_the_user_has_to_do() {
    const STORE_ERROR: &str = "Not a directory";
    const REAL: &[&str] = &[
        "of limits.storage",
        "spec.clients locked: password.secretRef",
        "continuous backup log: ",
        STORE_ERROR,
    ];
    const STORED: &[&str] = &["new keys under /registry/events/ are refused", "flooded-b is sick"];

    let chromium = chromium();
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    cluster.write_manifest(TROUBLED_MANIFEST);
    store_flooded_status(&cluster.root().join("flooded"));
    cluster.start_operator();
    // Root has no limit, but its keys count as the storage of the client that owns their prefix.
    let value = "x".repeat(13 << 10);
    wait_for("a write", || {
        cluster.client_env().exists() && cluster.etcdctl(&["put", "/full/key", &value]).0
    });

    for (name, tasks, commands) in [
        ("db", REAL, &["status", "explain", "doctor"][..]),
        // `doctor` needs members.
        ("flooded", STORED, &["status", "explain"][..]),
    ] {
        for command in commands {
            let output = wait_for(&format!("{command} shows the tasks of {name}"), || {
                let (_, output) = cluster.quorate(&[command, name, "--dir"]);
                let problems = Vec::from_iter(output.lines().filter(|line| line.contains(" problem: ")));
                has_all(&problems.join("\n"), tasks).map(|()| output)
            });
            if name == "db" && *command != "doctor" {
                let summary = output.lines().find(|line| line.contains("log (continuous): "));
                assert!(summary.is_some_and(|line| !line.contains(STORE_ERROR)), "{output}");
            }
        }
    }

    let url = page_url(&cluster);
    wait_for("the page shows the tasks", || {
        let (dom, _) = open_page(&chromium, &url, cluster.directory.path());
        let shown = |name| tasks_on_page(&dom, name).ok_or_else(|| dom.clone());
        has_all(shown("db")?, REAL)?;
        has_all(shown("flooded")?, STORED)
    });
}
