//! Alert rules and dashboard: all metrics that they use are exposed by real members or by the operator, and promtool
//! tests the rules.
//!
//! Invariant: an outage gives one page, and an ordinary operation none.

use prometheus_client::encoding::text::encode;
use quorate::api::{EtcdBackup, EtcdCluster};
use quorate::operator::controller::metrics::{Metrics, Objects};
use quorate::operator::runtime::kubernetes::api_client::cache::{Cache, Key};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use test_support::{Identity, initial_cluster, tool, wait_for};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).to_path_buf()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).expect("a file of the project")
}

/// Wraps the chart's rules, without their leading comment, in a PrometheusRule.
fn prometheus_rule() -> String {
    const HEADER: &str = "\
# The rules of charts/quorate/monitoring/rules.yaml; a test compares.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: quorate
  namespace: quorate-system
spec:
";
    let rules = read("charts/quorate/monitoring/rules.yaml");
    let lines = rules.lines().skip_while(|line| line.starts_with('#'));
    lines.fold(HEADER.to_owned(), |text, line| {
        text + format!("  {line}").trim_end() + "\n"
    })
}

/// With `UPDATE=1` in the environment the files are updated first.
#[test]
fn chart_and_kustomize_have_equal_rules_and_dashboards() {
    let dashboard = read("charts/quorate/monitoring/dashboard.json");
    for (path, generated) in [
        ("config/prometheus/prometheusrule.yaml", &prometheus_rule()),
        ("config/prometheus/dashboard.json", &dashboard),
    ] {
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(root().join(path), generated).expect("a writable file");
        }
        assert!(
            read(path) == *generated,
            "{path} is stale: run UPDATE=1 cargo test --test integration monitoring::"
        );
    }

    let rules: serde_yaml::Value = serde_yaml::from_str(&read("charts/quorate/monitoring/rules.yaml")).expect("rules");
    let object: serde_yaml::Value =
        serde_yaml::from_str(&read("config/prometheus/prometheusrule.yaml")).expect("a PrometheusRule");
    assert_eq!(rules["groups"], object["spec"]["groups"]);
    serde_json::from_str::<serde_json::Value>(&dashboard).expect("JSON");
}

fn rules_in(spec: &serde_yaml::Value) -> Vec<serde_yaml::Value> {
    let groups = spec["groups"].as_sequence().expect("groups").iter();
    groups
        .flat_map(|group| group["rules"].as_sequence().expect("rules").clone())
        .collect()
}

fn rules() -> Vec<serde_yaml::Value> {
    rules_in(&serde_yaml::from_str(&read("charts/quorate/monitoring/rules.yaml")).expect("rules"))
}

/// All expressions of the rules and the dashboard.
fn expressions() -> Vec<String> {
    let mut expressions: Vec<String> = rules()
        .iter()
        .map(|rule| rule["expr"].as_str().expect("an expression").to_owned())
        .collect();
    let dashboard: serde_json::Value =
        serde_json::from_str(&read("charts/quorate/monitoring/dashboard.json")).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    expressions.extend(targets.map(|target| target["expr"].as_str().expect("an expression").to_owned()));
    let variables = dashboard["templating"]["list"].as_array().expect("variables");
    expressions.extend(
        variables
            .iter()
            .filter_map(|variable| variable["query"]["query"].as_str().map(str::to_owned)),
    );
    expressions
}

/// Names of metrics in an expression: words outside of quotes with a known prefix, except for two labels.
fn metrics_in(expression: &str) -> BTreeSet<String> {
    let unquoted: String = expression.split('"').step_by(2).collect::<Vec<_>>().join(" ");
    unquoted
        .split(|c: char| !(c.is_ascii_alphanumeric() || c == '_' || c == ':'))
        .filter(|word| {
            ["etcd_", "quorate_", "grpc_", "process_"]
                .iter()
                .any(|prefix| word.starts_with(prefix))
        })
        .filter(|word| !["etcd_cluster", "grpc_code"].contains(word))
        .map(str::to_owned)
        .collect()
}

/// Names of the series in a text exposition.
fn series(text: &str) -> BTreeSet<String> {
    text.lines()
        .filter(|line| !line.starts_with('#'))
        .filter_map(|line| line.split(['{', ' ']).next().map(str::to_owned))
        .collect()
}

/// Metrics of a member, in a cluster of two.
fn member_metrics(directory: &Path) -> BTreeSet<String> {
    let members = ["a", "b"].map(Identity::new);
    let _processes = members.each_ref().map(|member| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        member.start(
            command.arg("server"),
            &directory.join(&member.name),
            &initial_cluster(&members),
            &[],
        )
    });
    // Round trips to peers are measured some seconds after the start.
    wait_for("the member has a leader and a round-trip time", || {
        let text = get(members[0].client.number(), "/metrics")?;
        let expected = [
            "etcd_server_has_leader 1",
            "etcd_network_peer_round_trip_time_seconds_bucket",
        ];
        expected.iter().all(|line| text.contains(line)).then(|| series(&text))
    })
}

fn get(port: u16, path: &str) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    Some(text)
}

/// Metrics of the operator, for a cluster, a backup and a backup schedule.
fn operator_metrics() -> BTreeSet<String> {
    let cluster: EtcdCluster = serde_yaml::from_str(
        "{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {name: db, namespace: n}, spec: {}, status: \
         {limits: [{client: c, limit: storage, used: 1, percent: 1}], \
         readyReplicas: 2, quotaPercent: 1, revision: 5, clients: [{name: c, certNotAfter: '2026-01-01T00:00:00Z', \
         copiesNotAfter: '2026-01-01T00:00:00Z'}], plan: {nextAction: nothing, blockedBy: why}, conditions: \
         [{type: Available, status: 'False', reason: x, lastTransitionTime: '2026-01-01T00:00:00Z'}], members: \
         [{name: a, role: Voter, health: Healthy, healthSince: x, observedAt: x, certNotAfter: '2026-01-01T00:00:00Z'}]}}",
    )
    .expect("a cluster");
    let backup: EtcdBackup = serde_yaml::from_str(
        "{apiVersion: quorate.dev/v1alpha1, kind: EtcdBackup, metadata: {name: b, namespace: n}, spec: {clusterRef: {name: \
         db}, destination: {directory: {path: x}}}, status: {phase: Completed, nextScheduleTime: '2026-01-01T00:00:00Z', \
         verified: {time: '2026-01-01T00:00:00Z', hash: x, revision: 1, keys: 1}}}",
    )
    .expect("a backup");
    let schedule: EtcdBackup = serde_yaml::from_str(
        "{apiVersion: quorate.dev/v1alpha1, kind: EtcdBackup, metadata: {name: p, namespace: n}, spec: {clusterRef: {name: \
         db}, continuous: {}, schedule: '0 3 * * *', destination: {directory: {path: x}}}, status: {archive: {time: '2026-01-01T00:00:00Z', \
         gaps: [{from: x, to: '2026-01-01T00:00:00Z', reason: x}]}, \
         conditions: [{type: Restorable, status: 'False', reason: WriteFailed, lastTransitionTime: x}], lastScheduleTime: \
         '2026-01-01T00:00:00Z'}}",
    )
    .expect("a schedule");
    let (clusters, backups) = (Cache::default(), Cache::default());
    clusters.put(cluster);
    for object in [backup, schedule] {
        backups.insert(Key::of(&object), String::new(), std::sync::Arc::new(object.into()));
    }
    let metrics = Metrics::default();
    metrics.reconcile("settled", Duration::from_millis(1));
    metrics.step("Promote", true);
    metrics.api_request("get".to_owned(), "pods".to_owned(), "200".to_owned());
    metrics.relisted("Pod");
    metrics.watch_failed("Pod");
    metrics.watches_failing("Pod").inc();
    metrics.backup("completed");
    metrics.set_leader(true);
    let mut text = String::new();
    encode(&mut text, &metrics.registry(Objects { clusters, backups })).expect("encodes");
    series(&text)
}

#[test]
fn rules_and_dashboard_use_exposed_metrics() {
    let directory = tempfile::tempdir().expect("temp dir");
    let mut exposed = member_metrics(directory.path());
    exposed.extend(operator_metrics());
    // It has a series only after a refusal, which the server's tests of space cause and check.
    exposed.insert("quorate_server_resource_refused".to_owned());
    let mut absent = Vec::new();
    let mut used = BTreeSet::new();
    for expression in expressions() {
        for metric in metrics_in(&expression) {
            if !exposed.contains(&metric) {
                absent.push(format!("{metric} in {expression}"));
            }
            used.insert(metric);
        }
    }
    assert!(absent.is_empty(), "not exposed:\n{}", absent.join("\n"));
    // The five metrics that etcd's guide recommends to watch, and two of the operator.
    for metric in [
        "etcd_server_leader_changes_seen_total",
        "etcd_disk_wal_fsync_duration_seconds_bucket",
        "etcd_disk_backend_commit_duration_seconds_bucket",
        "etcd_network_peer_round_trip_time_seconds_bucket",
        "etcd_mvcc_db_total_size_in_bytes",
        "quorate_cluster_backup_verified_timestamp_seconds",
        "quorate_cluster_certificate_expiry_timestamp_seconds",
    ] {
        assert!(used.contains(metric), "no rule or panel uses {metric}");
    }
    println!("{} metrics used, {} exposed", used.len(), exposed.len());
}

/// Prometheus usually scrapes the etcd of the control plane too.
#[test]
fn rules_select_only_members_of_the_operator() {
    for rule in rules() {
        let expression = rule["expr"].as_str().expect("an expression");
        for metric in metrics_in(expression)
            .iter()
            .filter(|metric| !metric.starts_with("quorate_"))
        {
            let selected = expression.matches(&format!("{metric}{{etcd_cluster!=\"\"")).count();
            assert_eq!(selected, expression.matches(metric).count(), "{metric} in {expression}");
        }
    }
}

#[test]
fn every_rule_has_a_runbook_and_a_command() {
    for rule in rules() {
        let annotation = |name: &str| rule["annotations"][name].as_str().expect(name);
        assert!(root().join(annotation("runbook")).exists(), "{rule:?}");
        let command = annotation("description")
            .split_once("Run: kubectl ")
            .expect("a command")
            .1;
        assert!(
            command.contains("-n {{ $labels.namespace }}") || command.contains(" -A "),
            "{command}"
        );
    }
}

#[test]
#[ignore = "needs helm"]
fn chart_values_disable_and_tune_each_rule() {
    let render = |values: serde_json::Value| {
        let mut helm = Command::new(tool("helm"));
        helm.current_dir(root()).args([
            "template",
            "charts/quorate",
            "--kube-version=1.34.0",
            "-s=templates/prometheusrule.yaml",
        ]);
        let output = helm
            .arg(format!(
                r#"--set-json=prometheusRule={{"enabled":true,"rules":{values}}}"#
            ))
            .output()
            .expect("helm runs");
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(rules_in(
            &serde_yaml::from_slice::<serde_yaml::Value>(&output.stdout).expect("YAML")["spec"],
        ))
    };
    let mut values = serde_json::json!({"EtcdNoLeader": {"enabled": false}});
    let has_threshold = |rule: &serde_yaml::Value| rule["annotations"]["threshold"].is_string();
    for rule in rules().into_iter().filter(has_threshold) {
        values[rule["alert"].as_str().expect("a name")] =
            serde_json::json!({"threshold": 0.123, "for": "7m", "severity": "info"});
    }
    let tuned = render(values).expect("renders");
    assert_eq!(tuned.len(), rules().len() - 1);
    for rule in tuned.into_iter().filter(has_threshold) {
        assert!(
            rule["expr"].as_str().expect("an expression").contains(" 0.123"),
            "{rule:?}"
        );
        assert!(rule["for"] == "7m" && rule["labels"]["severity"] == "info", "{rule:?}");
    }
    let error = render(serde_json::json!({"EtcdNoLeeder": {"enabled": false}})).expect_err("no such rule");
    assert!(error.contains("prometheusRule.rules.EtcdNoLeeder"), "{error}");
}

#[test]
fn guide_lists_every_metric_and_alert() {
    let guide = [read("docs/monitoring.md"), read("docs/metrics.md")].concat();
    let rules = read("charts/quorate/monitoring/rules.yaml");
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    let metrics = operator_metrics();
    let names = metrics.iter().map(String::as_str).chain(alerts).map(|name| {
        let suffixes = ["_bucket", "_sum", "_count"];
        suffixes
            .iter()
            .find_map(|suffix| name.strip_suffix(suffix))
            .unwrap_or(name)
    });
    let missing: Vec<&str> = names.filter(|name| !guide.contains(&format!("`{name}"))).collect();
    assert!(missing.is_empty(), "not in monitoring.md or metrics.md: {missing:?}");
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_fire() {
    for arguments in [
        ["check", "rules", "charts/quorate/monitoring/rules.yaml"],
        ["test", "rules", "e2e/monitoring/rules_test.yaml"],
    ] {
        test_support::run(Command::new(tool("promtool")).args(arguments).current_dir(root()));
    }
}
