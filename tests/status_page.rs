//! The status page of `quorate local up` in a headless Chromium.

use serde_json::Value;
use std::path::Path;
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
    let chromium = test_support::any_tool(&["chromium", "chromium-browser", "google-chrome"]);
    let mut cluster = LocalCluster::new(env!("CARGO_BIN_EXE_quorate"));
    cluster.write_manifest(MANIFEST);
    cluster.start_operator();
    cluster.wait_for_log("the cluster is ready");
    let log = cluster.log();
    let url = log
        .lines()
        .find_map(|line| line.strip_prefix("status page: "))
        .expect("the URL of the page");
    assert!(url.starts_with("http://127.0.0.1:"), "{url}");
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
