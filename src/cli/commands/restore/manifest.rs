//! The manifest that restores a backup into a new cluster, with the settings and the backup policies of the old one.

use super::Plan;
use crate::api::etcd_cluster::{EtcdClusterSpec, RecoverySource};
use crate::api::status::ClusterPhase;
use crate::api::{EtcdBackup, EtcdCluster, convert};
use crate::cli::backend::KnownCluster;
use crate::planner::continuous::Target;
use crate::planner::resources::short_hash;
use kube::ResourceExt;
use serde_json::{Value, json};

pub(super) fn check_name(into: &str) -> anyhow::Result<()> {
    let errors = convert::check_cluster(&EtcdCluster::new(into, EtcdClusterSpec::default()));
    match errors.iter().find(|error| error.path == "metadata.name") {
        Some(error) => anyhow::bail!("--into {into}: the name {}", error.problem),
        None => Ok(()),
    }
}

/// Adds the manifests of the new cluster `into` and its backup policies to `plan`. `known` is the old cluster, `spec`
/// is its spec, and `objects` are its EtcdBackups.
pub(super) fn add(
    plan: &mut Plan,
    known: &KnownCluster,
    spec: Option<EtcdClusterSpec>,
    objects: &[EtcdBackup],
    into: &str,
) -> anyhow::Result<()> {
    // An update that waits or is halted changes the phase, although the cluster still serves clients.
    let is_running = known.status.phase() == Some(ClusterPhase::Running)
        || known.status.plan.as_ref().is_some_and(|plan| plan.update_held);
    if is_running {
        plan.warnings.push(format!(
            "{} is running: {into} will be a second cluster, and clients keep using the first until you change them",
            known.name
        ));
    }

    // The spec of an external cluster does not describe its members, because the operator does not run them.
    let mut spec = match spec.filter(|spec| spec.external.is_none()) {
        Some(mut spec) => {
            // The new cluster must not inherit a pause, or the choices for a recovery of the old one.
            (spec.recovery.acknowledge, spec.recovery.backup_ref, spec.recovery.from) =
                (None, None, RecoverySource::Survivor);
            spec.recovery.target = None;
            spec.paused = false;
            // The field has no effect.
            spec.storage.medium = None;
            if spec.auth.as_ref().is_some_and(|auth| auth.enabled) {
                plan.warnings.push(format!(
                    "generated passwords change, because {into} gets Secrets of its own. To keep one, name a copy of its \
                     Secret in auth.rootPasswordSecretRef or in the client's password.secretRef"
                ));
            }
            if !spec.clients.is_empty() || !spec.service.client.external_addresses.is_empty() {
                plan.warnings.push(
                    "two clusters cannot share the Secrets of spec.clients, or external addresses: \
                     change them, or delete the old cluster first"
                        .to_owned(),
                );
            }
            serde_json::to_value(spec)?
        }
        None => {
            plan.warnings.push(format!(
                "the settings of {} are not known: {into} has the defaults",
                known.name
            ));
            // `| 1` rounds up to an odd number of members.
            json!({ "replicas": known.status.replicas | 1 })
        }
    };

    spec["bootstrap"] = json!({ "restore": { "backupRef": { "name": plan.source() } } });
    if let Some(id) = plan.cluster_id {
        spec["bootstrap"]["restore"]["clusterID"] = id.to_string().into();
    }
    set_target(&mut spec, plan.target);

    let object = |kind: &str, name: &str, spec: Value| {
        let mut metadata = json!({ "name": name });
        if let Some(namespace) = known.object.as_ref().and_then(ResourceExt::namespace) {
            metadata["namespace"] = namespace.into();
        }
        json!({ "apiVersion": "quorate.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec })
    };
    plan.manifest = object("EtcdCluster", into, spec);

    for policy in objects.iter().filter(|object| object.spec.schedule.is_some()) {
        let mut spec = serde_json::to_value(&policy.spec)?;
        spec["clusterRef"]["name"] = into.into();
        plan.policies
            .push(object("EtcdBackup", &policy_name(into, &policy.name_any()), spec));
    }
    Ok(())
}

/// The name of a policy's copy for the cluster `into`. It has at most 40 characters.
pub(super) fn policy_name(into: &str, policy: &str) -> String {
    let name = format!("{into}-{policy}");
    if name.len() <= 40 {
        return name;
    }
    format!(
        "{}-{:.7}",
        format!("{name:.32}").trim_end_matches(['-', '.']),
        short_hash(&name)
    )
}

pub(super) fn set_target(spec: &mut Value, target: Option<Target>) {
    spec["bootstrap"]["restore"]["target"] = match target {
        Some(Target::Time(time)) => json!({ "time": time.exact() }),
        Some(Target::Revision(revision)) => json!({ "revision": revision }),
        Some(Target::Latest) | None => return,
    };
}
