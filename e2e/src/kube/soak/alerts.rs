//! A real Prometheus with the chart's rules. Its alerts and the dashboard are compared with what clients have seen.

use crate::harness::process::{BackgroundProcess, run};
use crate::harness::wait::until;
use crate::kube::kubernetes::Kubernetes;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::process::Command;
use tokio::task::JoinSet;

/// In the network namespace of the suite's node.
const ADDRESS: &str = "127.0.0.1:29090";
/// The rules' delay, and the time that the operator and Prometheus need to notice an outage.
const PAGES_AFTER: Duration = Duration::from_secs(110);
/// A page needs an outage of about the rules' delay. The operator may notice its end later than a client.
const OUTAGE_MIN: Duration = Duration::from_secs(30);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(90);
/// Alerts that report past events or the speed of the machine. A lost spread may outlast its accident too.
const LASTING: &str = ".*Slow|EtcdLeaderChanges|QuorateArchiveGap|QuorateSpreadLost";

pub struct Prometheus {
    k8s: Kubernetes,
    _process: BackgroundProcess,
    _discovery: JoinSet<()>,
    _directory: tempfile::TempDir,
}

impl Prometheus {
    pub async fn start(k8s: &Kubernetes) -> anyhow::Result<Prometheus> {
        let directory = tempfile::tempdir()?;
        let targets = directory.path().join("targets.json");
        let configuration = json!({
            "global": {"scrape_interval": "5s", "evaluation_interval": "5s"},
            "rule_files": [k8s.file("charts/quorate/monitoring/rules.yaml")],
            "scrape_configs": [{"job_name": "pods", "honor_labels": true, "file_sd_configs": [{"files": [targets]}]}],
        });
        std::fs::write(directory.path().join("prometheus.yml"), configuration.to_string())?;
        let mut command = Command::new("prometheus");
        command.current_dir(directory.path());
        command.args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.listen-address",
            ADDRESS,
        ]);
        let process = BackgroundProcess::start(command, &directory.path().join("log")).context("install prometheus")?;
        let mut discovery = JoinSet::new();
        discovery.spawn(discover(k8s.clone(), targets));
        until(RESOLVE_TIMEOUT, "the operator is scraped", || async {
            query("quorate_leader == 1", SystemTime::now())
                .await?
                .pop()
                .context("no series")
        })
        .await?;
        Ok(Prometheus {
            k8s: k8s.clone(),
            _process: process,
            _discovery: discovery,
            _directory: directory,
        })
    }

    /// Checks the alerts of a namespace since `start`, after its cluster has healed. Returns whether it has paged.
    pub async fn compare(
        &self,
        namespace: &str,
        start: SystemTime,
        outages: &[Range<SystemTime>],
    ) -> anyhow::Result<bool> {
        let firing = format!(r#"alertstate="firing", namespace="{namespace}""#);
        let pages = format!(r#"ALERTS{{{firing}, severity="critical"}}"#);
        let current = format!(r#"ALERTS{{{firing}, alertname!~"{LASTING}"}}"#);
        until(RESOLVE_TIMEOUT, "the alerts end", || async {
            let alerts = query(&current, SystemTime::now()).await?;
            ensure!(alerts.is_empty(), "{alerts:?}");
            Ok(())
        })
        .await?;
        let length = |outage: &Range<SystemTime>| outage.end.duration_since(outage.start).unwrap_or_default();
        for outage in outages.iter().filter(|outage| length(outage) > PAGES_AFTER) {
            let alerts = query(&pages, outage.start + PAGES_AFTER).await?;
            ensure!(
                alerts.len() == 1,
                "an outage of {:.0?} in {namespace} gave the pages {alerts:?}",
                length(outage)
            );
            if alerts[0]["metric"]["alertname"] == "QuorateQuorumLost" {
                self.check_dashboard(namespace, outage.start + PAGES_AFTER).await?;
            }
        }
        let all = query(
            &format!("count_over_time({pages}[{}s])", start.elapsed()?.as_secs().max(1)),
            SystemTime::now(),
        )
        .await?;
        let downtime: Duration = outages.iter().map(length).sum();
        ensure!(
            all.is_empty() || downtime >= OUTAGE_MIN,
            "{namespace} was down for only {downtime:.0?}, but paged: {all:?}"
        );
        Ok(!all.is_empty())
    }

    /// The dashboard is red during a lost quorum, and green afterwards.
    async fn check_dashboard(&self, namespace: &str, during: SystemTime) -> anyhow::Result<()> {
        let dashboard: Value = serde_json::from_slice(&std::fs::read(
            self.k8s.file("charts/quorate/monitoring/dashboard.json"),
        )?)?;
        for (title, expected, at) in [
            ("Healthy voters", "red", Some(during)),
            ("Problems", "red", Some(during)),
            ("Healthy voters", "green", None),
            ("Days that certificates have left", "green", None),
            ("Time by which a backup is overdue", "green", None),
        ] {
            let mut panels = dashboard["panels"].as_array().into_iter().flatten();
            let panel = panels.find(|panel| panel["title"] == title).context(title)?;
            until(RESOLVE_TIMEOUT, title, || async {
                let color = color(panel, namespace, at.unwrap_or_else(SystemTime::now)).await?;
                ensure!(color == expected, "it is {color} instead of {expected}");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

async fn color<'a>(panel: &'a Value, namespace: &str, at: SystemTime) -> anyhow::Result<&'a Value> {
    let target = &panel["targets"][0];
    ensure!(target["instant"] == true, "the panel would keep solved problems");
    let expression = target["expr"]
        .as_str()
        .context("no query")?
        .replace("$namespace", namespace)
        .replace("$cluster", ".*");
    let series = query(&expression, at).await?.pop().context("no series")?;
    let value: f64 = series["value"][1].as_str().context("no value")?.parse()?;
    let steps = panel["fieldConfig"]["defaults"]["thresholds"]["steps"]
        .as_array()
        .context("no thresholds")?;
    let step = steps
        .iter()
        .rfind(|step| step["value"].as_f64().is_none_or(|from| value >= from));
    Ok(&step.context("no base color")?["color"])
}

async fn query(expression: &str, at: SystemTime) -> anyhow::Result<Vec<Value>> {
    let url = format!(
        "http://{ADDRESS}/api/v1/query?time={}",
        at.duration_since(UNIX_EPOCH)?.as_secs()
    );
    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "--noproxy",
        "*",
        &url,
        "--data-urlencode",
        &format!("query={expression}"),
    ]);
    let response: Value = serde_json::from_str(&run(curl, RESOLVE_TIMEOUT).await?.success()?)?;
    response["data"]["result"]
        .as_array()
        .cloned()
        .with_context(|| response.to_string())
}

/// Does the work of the chart's PodMonitors.
async fn discover(k8s: Kubernetes, file: PathBuf) {
    loop {
        if let Err(error) = write_targets(&k8s, &file).await {
            println!("      cannot update the targets of Prometheus: {error:#}");
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
    }
}

async fn write_targets(k8s: &Kubernetes, file: &Path) -> anyhow::Result<()> {
    let target = |pod: &Value| {
        let metadata = &pod["metadata"];
        let mut labels = json!({"namespace": metadata["namespace"], "pod": metadata["name"]});
        let port = if metadata["labels"]["quorate.dev/role"] == "member" {
            labels["etcd_cluster"] = metadata["labels"]["quorate.dev/cluster"].clone();
            2381
        } else if metadata["labels"]["app.kubernetes.io/name"] == "quorate" {
            8080
        } else {
            return None;
        };
        let address = SocketAddr::new(pod["status"]["podIP"].as_str()?.parse().ok()?, port);
        Some(json!({"targets": [address], "labels": labels}))
    };
    let targets: Value = k8s.list(&["pods", "-A"]).await?.iter().filter_map(target).collect();
    let new = file.with_extension("new");
    std::fs::write(&new, targets.to_string())?;
    Ok(std::fs::rename(new, file)?)
}
