//! A cluster is lost, and its data comes back from the same manifests or from the volumes that it has left.

use super::cluster::{Cluster, find_condition};
use super::continuous::wait_for_archive;
use super::install;
use super::kubernetes::Kubernetes;
use super::node_loss;
use super::plugin::Plugin;
use super::s3::{BUCKET, S3Server, create_secrets};
use crate::harness::wait::until;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(300);
const NAMESPACE: &str = "e2e-rebuild";

/// The cluster and the policy of the production guide, with this suite's store and smaller requests.
pub(super) fn guide_manifests(s3: &S3Server, secret: &str) -> anyhow::Result<[Value; 2]> {
    let guide = include_str!("../../../docs/production.md").replace("db-continuous", "log");
    let block = guide
        .split("```yaml\n")
        .nth(1)
        .and_then(|rest| rest.split("```").next());
    let (cluster, policy) = block
        .and_then(|text| text.split_once("---\n"))
        .context("no manifests")?;
    let (mut cluster, mut policy): (Value, Value) = (serde_yaml::from_str(cluster)?, serde_yaml::from_str(policy)?);
    cluster["spec"]["resources"]["requests"] = json!({"cpu": "50m", "memory": "64Mi"});
    policy["spec"]["destination"] = serde_yaml::from_str(&s3.destination(BUCKET, secret, ""))?;
    Ok([cluster, policy])
}

pub(super) fn stream(objects: &[Value]) -> String {
    objects.iter().map(|object| format!("---\n{object}\n")).collect()
}

/// Waits until an earlier namespace is gone, installs the operator again, and applies the objects.
async fn apply_anew(k8s: &Kubernetes, objects: &[Value]) -> anyhow::Result<Cluster> {
    k8s.create_restricted_namespace(NAMESPACE).await?;
    install::reinstall(k8s).await?;
    create_secrets(k8s, NAMESPACE).await?;
    k8s.apply(NAMESPACE, &stream(objects)).await?;
    let cluster = Cluster::new(k8s, NAMESPACE, "db");
    cluster.wait_available(TIMEOUT).await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    Ok(cluster)
}

async fn keys(cluster: &Cluster) -> anyhow::Result<BTreeSet<String>> {
    let read = || async {
        let options = etcd_client::GetOptions::new().with_all_keys().with_keys_only();
        let response = cluster.access().await?.client().await?.get("", Some(options)).await?;
        response.kvs().iter().map(|kv| Ok(kv.key_str()?.to_owned())).collect()
    };
    until(TIMEOUT, "the keys are read", read).await
}

pub(super) async fn put(cluster: &Cluster, key: &str) -> anyhow::Result<i64> {
    cluster.access().await?.put(key, "").await
}

/// Writes new keys until the cluster stops, which `stop` causes. Returns the acknowledged keys with their times.
async fn write_until_stopped(
    cluster: &Cluster,
    prefix: &str,
    stop: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Vec<(String, Instant)>> {
    let access = cluster.access().await?;
    let (mut client, mut written, mut last) = (access.client().await?, Vec::new(), Instant::now());
    let writes = async {
        // A connection to a member that has stopped fails, and the others may still serve.
        while last.elapsed() < Duration::from_secs(8) {
            let key = format!("{prefix}/{}", written.len());
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(1), client.put(&*key, "", None)).await {
                last = Instant::now();
                written.push((key, last));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let stop = async {
        tokio::time::sleep(Duration::from_secs(8)).await;
        stop.await
    };
    let both = tokio::time::timeout(TIMEOUT, async { tokio::join!(writes, stop) });
    both.await.context("the cluster did not stop")?.1?;
    Ok(written)
}

async fn roll_back(cluster: &Cluster, revision: i64) -> anyhow::Result<()> {
    wait_for_archive(cluster, put(cluster, "discarded").await?).await?;
    let (plugin, at) = (Plugin::new(cluster)?, revision.to_string());
    let restore = ["restore", "db", "--in-place", "--yes", "--no-wait", "--at", &at];
    plugin.run(&restore).await?.success()?;
    let is_restored = || async {
        ensure!(!keys(cluster).await?.contains("discarded"), "it has the later key");
        Ok(())
    };
    until(TIMEOUT, "the rollback ends", is_restored).await?;
    cluster.wait_settled(3, TIMEOUT).await.map(drop)
}

/// Moves the credentials to another Secret. Returns the objects that a new namespace needs from now on.
async fn rename_credentials(k8s: &Kubernetes, s3: &S3Server) -> anyhow::Result<Vec<Value>> {
    let data = k8s.get(&["-n", NAMESPACE, "secret", "s3"]).await?["data"].take();
    let mut objects =
        vec![json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "renamed"}, "data": data})];
    objects.extend(guide_manifests(s3, "renamed")?);
    k8s.apply(NAMESPACE, &stream(&objects)).await?;
    k8s.kubectl(&["-n", NAMESPACE, "delete", "secret", "s3"]).await?;
    Ok(objects)
}

async fn wait_for_condition(cluster: &Cluster, kind: &str) -> anyhow::Result<String> {
    let message = || async {
        let object = cluster.object().await?;
        let message = find_condition(&object, kind).and_then(|condition| condition["message"].as_str());
        message.map(str::to_owned).context("it has no such condition")
    };
    until(TIMEOUT, kind, message).await
}

pub async fn same_manifests(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let mut objects = guide_manifests(&s3, "s3")?.to_vec();
    let mut cluster = apply_anew(k8s, &objects).await?;
    let (mut expected, mut losses) = (BTreeSet::new(), Vec::new());
    for round in 0..3 {
        let revision = put(&cluster, &format!("before/{round}")).await?;
        wait_for_archive(&cluster, revision).await?;
        match round {
            1 => roll_back(&cluster, revision).await?,
            2 => objects = rename_credentials(k8s, &s3).await?,
            _ => {}
        }
        wait_for_archive(&cluster, put(&cluster, &format!("after/{round}")).await?).await?;
        expected.extend([format!("before/{round}"), format!("after/{round}")]);
        let written = write_until_stopped(&cluster, &format!("load/{round}"), k8s.delete_namespace(NAMESPACE)).await?;

        cluster = apply_anew(k8s, &objects).await?;
        let found = keys(&cluster).await?;
        let kept = written.iter().take_while(|(key, _)| found.contains(key)).count();
        ensure!(kept > 0, "no write of the last seconds was restored");
        expected.extend(written[..kept].iter().map(|(key, _)| key.clone()));
        // The last write may have succeeded without a response.
        let unacknowledged = format!("load/{round}/{}", written.len());
        expected.extend(found.get(&unacknowledged).cloned());
        let wrong: Vec<_> = found.symmetric_difference(&expected).collect();
        ensure!(wrong.is_empty(), "missing or unexpected keys: {wrong:?}");
        losses.push(written[written.len() - 1].1 - written[kept - 1].1);
    }
    let object = cluster.object().await?;
    ensure!(find_condition(&object, "BackupsLeft").is_none(), "{}", object["status"]);

    k8s.delete_namespace(NAMESPACE).await?;
    objects[1]["spec"] = json!({"replicas": 3, "bootstrap": {"new": {}}});
    let cluster = apply_anew(k8s, &objects).await?;
    let message = wait_for_condition(&cluster, "BackupsLeft").await?;
    // Until the recorder has reported the first snapshot, `doctor` shows that problem instead.
    let plugin = Plugin::new(&cluster)?;
    let is_reported = || async {
        let doctor = plugin.run(&["-o", "json", "doctor", "db"]).await?;
        ensure!(doctor.stdout.contains(&message), "{doctor:?}");
        Ok(())
    };
    until(TIMEOUT, "doctor reports the backups", is_reported).await?;
    k8s.delete_namespace(NAMESPACE).await?;
    s3.stop().await?;
    Ok(format!(
        "three rebuilds lost the writes of the last {losses:.1?}; with bootstrap.new: {message}"
    ))
}

/// The recorder's node is powered off, and Kubernetes does not evict its pod.
pub async fn recorder_node(k8s: &Kubernetes) -> anyhow::Result<String> {
    const LIMIT: Duration = Duration::from_secs(120);
    let s3 = S3Server::start(k8s).await?;
    let mut objects = guide_manifests(&s3, "s3")?;
    // The suite itself runs in the network of the first node.
    let elsewhere =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["n1"]}]});
    objects[1]["spec"]["podTemplate"] = json!({"spec": {
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [elsewhere]}}},
        "tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute"}],
    }});
    let cluster = apply_anew(k8s, &objects).await?;
    wait_for_archive(&cluster, put(&cluster, "before").await?).await?;

    let recorder = k8s.get(&["-n", NAMESPACE, "pod", "log-recorder"]).await?;
    let number = recorder["spec"]["nodeName"]
        .as_str()
        .context("the recorder has no node")?
        .trim_start_matches('n');
    k8s.script(&["kill", number], TIMEOUT).await?;
    let start = Instant::now();
    let archived = async {
        let write = || async { tokio::time::timeout(Duration::from_secs(5), put(&cluster, "during")).await? };
        let revision = until(TIMEOUT, "a write succeeds", write).await?;
        wait_for_archive(&cluster, revision).await
    };
    let (archived, pause) = (archived.await, start.elapsed());
    node_loss::start_node(k8s, number).await?;
    archived?;
    ensure!(pause < LIMIT, "nothing was archived for {pause:.0?}");

    k8s.delete_namespace(NAMESPACE).await?;
    let found = keys(&apply_anew(k8s, &objects).await?).await?;
    ensure!(found.iter().eq(["before", "during"]), "{found:?}");
    k8s.delete_namespace(NAMESPACE).await?;
    s3.stop().await?;
    Ok(format!(
        "writes were archived again after {pause:.0?}, and a restore has them"
    ))
}

/// The fence: a cluster is deleted under a writer, first with an archive, and then with only a final backup.
pub async fn last_writes(k8s: &Kubernetes) -> anyhow::Result<String> {
    let s3 = S3Server::start(k8s).await?;
    let with_archive = guide_manifests(&s3, "s3")?;
    let mut with_final_backup = with_archive.clone();
    with_final_backup[0]["spec"]["deletionPolicy"] = json!("SnapshotThenDelete");
    let policy = with_final_backup[1]["spec"].as_object_mut();
    policy.context("the policy has no spec")?.remove("continuous");

    let mut cluster = apply_anew(k8s, &with_archive).await?;
    wait_for_archive(&cluster, put(&cluster, "first").await?).await?;
    let mut results = Vec::new();
    for (name, next) in [("archive", &with_final_backup), ("final backup", &with_archive)] {
        let mut duration = Duration::ZERO;
        let delete = async {
            let start = Instant::now();
            let arguments = [
                "-n",
                NAMESPACE,
                "delete",
                "etcdcluster.quorate.dev/db",
                "etcdbackup/log",
            ];
            k8s.run_tool("kubectl", &arguments, TIMEOUT).await?.success()?;
            duration = start.elapsed();
            Ok(())
        };
        let written = write_until_stopped(&cluster, name, delete).await?;
        let warnings = ["-n", NAMESPACE, "events", "--field-selector=reason=LastWritesUnsaved"];
        let warnings = k8s.list(&warnings).await?;
        ensure!(warnings.is_empty(), "{name}: {warnings:?}");

        k8s.apply(NAMESPACE, &stream(next)).await?;
        cluster = Cluster::new(k8s, NAMESPACE, "db");
        cluster.wait_available(TIMEOUT).await?;
        cluster.wait_settled(3, TIMEOUT).await?;
        let found = keys(&cluster).await?;
        let (count, missing) = (
            written.len(),
            written.iter().filter(|(key, _)| !found.contains(key)).count(),
        );
        ensure!(
            count > 0 && missing == 0,
            "{name}: {missing} of {count} writes are missing"
        );
        results.push(format!(
            "the {name} has all {count} writes, after a deletion of {duration:.0?}"
        ));
    }

    k8s.delete_namespace(NAMESPACE).await?;
    s3.stop().await?;
    Ok(results.join("; "))
}

/// Applies the README's cluster beside earlier data, and follows the printed choice that contains `keyword`.
async fn choose(cluster: &Cluster, others: &str, keyword: &str) -> anyhow::Result<BTreeSet<String>> {
    let k8s = &cluster.k8s;
    let manifest = std::fs::read_to_string(k8s.file("config/samples/quick-start.yaml"))?;
    k8s.apply(&cluster.namespace, &format!("{manifest}{others}")).await?;

    let bootstrap = offered_bootstrap(cluster, keyword).await?;
    ensure!(cluster.pods().await?.is_empty(), "members have started");

    let patch = json!({"spec": {"bootstrap": bootstrap}});
    cluster.patch(&patch.to_string()).await?;
    cluster.wait_available(TIMEOUT).await?;
    cluster.wait_settled(3, TIMEOUT).await?;
    keys(cluster).await
}

pub async fn retained_volumes(k8s: &Kubernetes) -> anyhow::Result<String> {
    const NAMESPACE: &str = "e2e-retained";
    let delete = |objects: &'static [&'static str]| async move {
        let arguments = [&["-n", NAMESPACE, "delete"], objects].concat();
        k8s.run_tool("kubectl", &arguments, TIMEOUT).await?.success().map(drop)
    };
    let cluster = Cluster::quick_start(k8s, NAMESPACE).await?;
    let written = write_until_stopped(&cluster, "load", delete(&["etcd/db"])).await?;

    let found = choose(&cluster, "", "pvc:").await?;
    let missing = written.iter().filter(|(key, _)| !found.contains(key)).count();
    ensure!(missing == 0, "{missing} of {} writes are missing", written.len());

    // Only the store is left of this cluster.
    let s3 = S3Server::start(k8s).await?;
    create_secrets(k8s, NAMESPACE).await?;
    let policy = stream(&guide_manifests(&s3, "s3")?[1..]);
    k8s.apply(NAMESPACE, &policy).await?;
    wait_for_archive(&cluster, put(&cluster, "stored").await?).await?;
    k8s.delete_namespace(NAMESPACE).await?;
    k8s.create_restricted_namespace(NAMESPACE).await?;
    create_secrets(k8s, NAMESPACE).await?;
    let restored = choose(&cluster, &policy, "backupRef:").await?;
    ensure!(restored.len() == found.len() + 1, "the store has {restored:?}");

    delete(&["etcd/db"]).await?;
    let left = choose(&cluster, "", "{new:").await?;
    ensure!(left.is_empty(), "the new cluster has {left:?}");
    wait_for_condition(&cluster, "VolumesLeft").await?;

    k8s.delete_namespace(NAMESPACE).await?;
    s3.stop().await?;
    Ok(format!(
        "the offered volume and the offered backups have all {} acknowledged writes, and a new cluster has none",
        written.len()
    ))
}

/// The value for `bootstrap` that a stalled cluster offers, and that contains the keyword.
pub(super) async fn offered_bootstrap(cluster: &Cluster, keyword: &str) -> anyhow::Result<Value> {
    let offer = || async {
        let object = cluster.object().await?;
        let stalled = find_condition(&object, "Stalled").filter(|condition| condition["status"] == "True");
        let message = stalled.and_then(|condition| condition["message"].as_str());
        let mut choices = message.context("it is not stalled")?.split("set bootstrap: ").skip(1);
        let choice = choices
            .find(|choice| choice.contains(keyword))
            .context("no such choice")?;
        let end = choice.find("}. ").map_or(choice.len(), |brace| brace + 1);
        Ok(serde_yaml::from_str::<Value>(&choice[..end])?)
    };
    until(TIMEOUT, "the cluster offers its choices", offer).await
}
