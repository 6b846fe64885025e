//! Validation and conversion of `EtcdCluster`.

use crate::continuous::RestoreTarget;
pub use crate::keys::{
    DEFRAG_ANNOTATION, HANDOVER_ANNOTATION, MOVE_LEADER_ANNOTATION, PAUSE_ANNOTATION, RECOVER_ANNOTATION,
    REPLACE_ANNOTATION, RESTART_ANNOTATION, RESTORE_ANNOTATION,
};
use crate::keys::{REVOKE_ANNOTATION, TRUST_ANNOTATION};
use kube::ResourceExt;
use planner::continuous::Target;

use super::backup::policy;
use super::clients::{audit_log, clients, external_addresses, passwords};
use super::external::{adopt, external, handover};
use super::network_policy::egress;
use super::options::{extra_args, options};
use super::store::store;
use super::tls::tls;
use super::update::{update_stage, window};
use super::{Checker, FieldError, Invalid, canonical, pod_template, reject_reserved_keys};
use crate::etcd_backup::EtcdBackup;
use crate::etcd_cluster::{self as spec, EtcdCluster, EtcdClusterSpec, IpFamilyPolicy, ServiceKind};
use crate::schedule::{Schedule, parse_rfc3339};
use planner::Timestamp;
use planner::spec as plan;

/// Converts a cluster and its backup policies for the planner, or returns all errors.
///
/// The cluster needs a uid and the backups a creation time, which the API server or the local runtime sets.
pub fn cluster_spec<'a>(
    cluster: &EtcdCluster,
    backups: impl IntoIterator<Item = &'a EtcdBackup>,
    now: Timestamp,
) -> Result<plan::ClusterSpec, Invalid> {
    let mut check = Checker::of(cluster);
    let name = cluster.name_any();
    cluster_name(&mut check, &name);
    let mut result = convert_spec(&mut check, &cluster.spec);

    result.namespace = cluster.namespace().unwrap_or_else(|| "default".into());
    result.uid = cluster.uid().unwrap_or_default();
    result.generation = cluster.metadata.generation.unwrap_or(1);

    let annotation = |key: &str| cluster.annotations().get(key).cloned();
    result.restart_token = annotation(RESTART_ANNOTATION).unwrap_or_default();
    result.defrag_token = annotation(DEFRAG_ANNOTATION).unwrap_or_default();
    result.revoke_token = annotation(REVOKE_ANNOTATION).unwrap_or_default();
    result.replace_member = annotation(REPLACE_ANNOTATION);
    result.move_leader = annotation(MOVE_LEADER_ANNOTATION);
    result.trust = annotation(TRUST_ANNOTATION);
    result.restore = annotation(RESTORE_ANNOTATION)
        .filter(|text| !text.is_empty())
        .map(plan::RestoreRequest);

    result.update.window = window(&mut check, &cluster.spec.update_strategy, now);
    // A cluster without a valid stage label is updated last. The API server cannot check the label, so an invalid one
    // does not invalidate the spec: the Kubernetes runtime reports it.
    result.update.stage = update_stage(cluster).ok().flatten().unwrap_or(u32::MAX);
    result.created = lineage_start(cluster);
    result.recovery.acknowledged.extend(annotation(RECOVER_ANNOTATION));
    if let Some(goal) = annotation(HANDOVER_ANNOTATION).filter(|goal| !goal.is_empty()) {
        handover(&mut check, &goal, &mut result);
    }
    result.paused |= annotation(PAUSE_ANNOTATION).as_deref() == Some("true");

    result.deleting = cluster
        .metadata
        .deletion_timestamp
        .as_ref()
        .and_then(|t| parse_rfc3339(&t.0.to_string()));
    result.backups = backups
        .into_iter()
        .filter(|b| b.is_of(&name))
        .filter_map(|b| policy(b, now))
        .collect();
    result.name = name;

    check.finish(format!("EtcdCluster {}", result.name), result)
}

/// See [`plan::ClusterSpec::created`].
pub fn lineage_start(cluster: &EtcdCluster) -> Option<Timestamp> {
    if cluster.spec.external.is_some() {
        return None;
    }
    let created = cluster.metadata.creation_timestamp.as_ref()?;
    parse_rfc3339(&created.0.to_string())
}

/// All errors in a cluster, including its defragmentation schedule.
pub fn check_cluster(cluster: &EtcdCluster) -> Vec<FieldError> {
    let invalid = cluster_spec(cluster, &[], Timestamp::default()).err();
    let mut errors = invalid.map(|invalid| invalid.errors).unwrap_or_default();
    errors.extend(schedule_problem(&cluster.spec));
    errors
}

/// The error in `maintenance.defrag.schedule`. The API server cannot check it, so an invalid schedule only disables
/// scheduled defragmentation.
pub fn schedule_problem(spec: &EtcdClusterSpec) -> Option<FieldError> {
    let defrag = &spec.maintenance.defrag;
    let error = Schedule::parse(defrag.schedule.as_deref()?, defrag.time_zone.as_deref()).err()?;
    Some(FieldError {
        path: "spec.maintenance.defrag.schedule".into(),
        problem: error.to_string(),
    })
}

/// The latest past tick of `maintenance.defrag.schedule`, for `ClusterState::defrag_tick`.
pub fn defrag_tick(spec: &EtcdClusterSpec, now: Timestamp) -> Option<Timestamp> {
    let defrag = &spec.maintenance.defrag;
    let tick = Schedule::parse(defrag.schedule.as_deref()?, defrag.time_zone.as_deref())
        .ok()?
        .last(now)?;
    let window = defrag.window.as_ref().and_then(|window| window.get().ok());
    window.is_none_or(|window| now.since(tick) < window).then_some(tick)
}

fn cluster_name(check: &mut Checker, name: &str) {
    let path = "metadata.name";
    check.require(
        name.len() <= 40,
        path,
        "may have at most 40 characters: member names, Services and certificates are derived from it",
    );
    let letter = name.starts_with(|c: char| c.is_ascii_lowercase());
    let plain = name
        .chars()
        .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-');
    check.require(
        letter && plain && !name.ends_with('-'),
        path,
        "must start with a letter and contain only a-z, 0-9 and -: it becomes the name of a Service",
    );
}

fn convert_spec(check: &mut Checker, spec: &EtcdClusterSpec) -> plan::ClusterSpec {
    replicas(check, spec.replicas);
    version(check, spec);
    let options = options(check, spec);
    let storage = storage(check, &spec.storage);
    if options.quota_bytes > spec.largest_quota() {
        let (times, quota) = (spec.engine.volume_per_quota(), spec.quota());
        let problem = format!(
            "storage.size must be at least {times} times options.quotaBackendBytes ({quota}): raise storage.size or \
             lower the quota"
        );
        check.reject("spec.storage.size", problem);
    }

    extra_args(check, &spec.extra_args);
    pod_template(check, spec.pod_template.as_ref());
    limits(check, spec);
    egress(check, &spec.network_policy);
    if let Some(domain) = &spec.cluster_domain {
        check.require(
            is_domain(domain),
            "spec.clusterDomain",
            "clusterDomain must be a DNS name without a trailing dot: use a value such as cluster.local",
        );
    }

    let repair_manual = spec.repair.mode == spec::RepairMode::Manual;
    check.require(
        !repair_manual || spec.recovery.mode == spec::RecoveryMode::Manual,
        "spec.recovery.mode",
        "repair.mode: Manual requires recovery.mode: Manual: a cluster that must not replace one member automatically \
         must not replace most of them",
    );
    let progress: u64 = check.count("spec.progressDeadlineSeconds", spec.progress_deadline_seconds);
    check.require(progress >= 60, "spec.progressDeadlineSeconds", "must be at least 60");

    // `cluster_spec` fills in the fields that depend on the metadata, the time or the backups.
    let mut converted = plan::ClusterSpec {
        namespace: String::new(),
        name: String::new(),
        uid: String::new(),
        created: None,
        rejected: None,
        restore: None,
        generation: 0,
        replicas: u32::try_from(spec.replicas).unwrap_or(0),
        engine: spec.engine.into(),
        version: spec.version.clone(),
        image: spec.image.clone(),
        storage,
        tls: tls(check, &spec.tls),
        auth: spec.auth.as_ref().map(|auth| auth.enabled),
        passwords: passwords(check, spec),
        clients: clients(check, spec),
        audit_log: audit_log(check, spec),
        options,
        extra_args: spec.extra_args.clone(),
        pod: pod_settings(spec),
        has_revocation_list: None,
        unhashed_quota_compaction: true,
        stored_settings: None,
        client_service: client_service(check, &spec.service.client),
        disruption_budget: spec.pod_disruption_budget.enabled,
        network_policy: spec.network_policy.enabled,
        bootstrap: bootstrap(check, spec.bootstrap.as_ref()),
        repair: repair(check, &spec.repair),
        recovery: recovery(check, &spec.recovery),
        maintenance: maintenance(check, &spec.maintenance),
        update: plan::Update {
            window: None,
            stage: u32::MAX,
            rolling: spec.update_strategy.kind == spec::UpdateKind::Rolling,
            min_ready: std::time::Duration::from_secs(check.count(
                "spec.updateStrategy.minReadySeconds",
                spec.update_strategy.min_ready_seconds,
            )),
        },
        paused: spec.paused,
        deleting: None,
        deletion_policy: match spec.deletion_policy {
            spec::DeletionPolicy::Retain => plan::DeletionPolicy::Retain,
            spec::DeletionPolicy::Delete => plan::DeletionPolicy::Delete,
            spec::DeletionPolicy::SnapshotThenDelete => plan::DeletionPolicy::SnapshotThenDelete,
        },
        restart_token: String::new(),
        defrag_token: String::new(),
        revoke_token: String::new(),
        restored_claim: restored_claim(spec),
        replace_member: None,
        move_leader: None,
        trust: None,
        progress_deadline: std::time::Duration::from_secs(progress),
        backups: Vec::new(),

        mode: plan::Mode::Managed,
    };

    external(check, spec, &mut converted);
    adopt(check, spec, &mut converted);
    converted
}

impl From<spec::Engine> for plan::Engine {
    fn from(engine: spec::Engine) -> Self {
        match engine {
            spec::Engine::Quorate => plan::Engine::Quorate,
            spec::Engine::Etcd => plan::Engine::Etcd,
        }
    }
}

impl From<plan::Engine> for spec::Engine {
    fn from(engine: plan::Engine) -> Self {
        match engine {
            plan::Engine::Quorate => spec::Engine::Quorate,
            plan::Engine::Etcd => spec::Engine::Etcd,
        }
    }
}

/// Kubernetes accepts `512m`, which is half a byte. No container starts with it.
fn limits(check: &mut Checker, spec: &EtcdClusterSpec) {
    const BYTES_MIN: u64 = 4 << 20;
    let limits = spec.resources.iter().flat_map(|resources| &resources.limits).flatten();
    for (name, limit) in limits.filter(|(name, _)| ["memory", "ephemeral-storage"].contains(&name.as_str())) {
        let thousandths = crate::quantity::Quantity(limit.0.clone()).thousandths();
        check.require(
            thousandths.is_none_or(|amount| amount / 1000 >= BYTES_MIN),
            &format!("spec.resources.limits.{name}"),
            "is below 4Mi, so no member could start: check the unit, as in 512Mi (the suffix m means thousandths \
             of a byte)",
        );
    }
}

fn replicas(check: &mut Checker, replicas: i32) {
    let path = "spec.replicas";
    if !(0..=9).contains(&replicas) {
        check.reject(
            path,
            format!("{replicas} is out of range: use 1, 3, 5, 7 or 9, or 0 to hibernate"),
        );
    } else if replicas != 0 && replicas % 2 == 0 {
        check.reject(
            path,
            format!(
                "{replicas} is even: {replicas} members tolerate the loss of {}, as {} members do, but every write \
                 needs one more; use {} or {} (or 0 to hibernate)",
                (replicas - 1) / 2,
                replicas - 1,
                replicas - 1,
                replicas + 1
            ),
        );
    }
}

fn version(check: &mut Checker, spec: &EtcdClusterSpec) {
    check.require(
        spec.engine != spec::Engine::Etcd || spec.version.is_some(),
        "spec.version",
        "engine etcd requires version: set the etcd version to run, e.g. version: 3.7.3",
    );
    check.require(
        spec.engine != spec::Engine::Quorate || spec.version.is_none(),
        "spec.version",
        "version is valid only for engine etcd: members of engine quorate run the operator's server image, or the one \
         that image names",
    );
    if let Some(version) = spec.version.as_ref().filter(|v| !is_version(v)) {
        check.reject(
            "spec.version",
            format!("{version:?} is not a version: use a value such as 3.7.3"),
        );
    }
}

fn is_domain(text: &str) -> bool {
    let edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.starts_with(edge) && text.ends_with(edge) && text.chars().all(|c| edge(c) || c == '-' || c == '.')
}

pub(super) fn is_version(text: &str) -> bool {
    let (numbers, _) = text.split_once('-').unwrap_or((text, ""));
    let parts: Vec<&str> = numbers.split('.').collect();
    parts.len() == 3
        && parts
            .iter()
            .all(|p| !p.is_empty() && p.chars().all(|c| c.is_ascii_digit()))
}

fn storage(check: &mut Checker, storage: &spec::Storage) -> plan::Storage {
    check.require(
        storage.medium != Some(spec::Medium::Memory),
        "spec.storage.medium",
        "storage.medium: Memory is not supported: a member that restarts would lose its data and its identity; set it \
         to Volume or omit it",
    );
    plan::Storage {
        size_bytes: check.bytes("spec.storage.size", &storage.size),
        expands_in_place: storage.expansion == spec::Expansion::InPlace,
        class: storage.storage_class_name.clone(),
        reclaim: match storage.reclaim_policy {
            spec::ReclaimPolicy::Retain => plan::Reclaim::Retain,
            spec::ReclaimPolicy::Delete => plan::Reclaim::Delete,
        },
        retain_for: check.duration("spec.storage.retainFor", &storage.retain_for),
    }
}

fn client_service(check: &mut Checker, service: &spec::ServiceSettings) -> plan::ClientService {
    reject_reserved_keys(check, "spec.service.client.labels", &service.labels);
    reject_reserved_keys(check, "spec.service.client.annotations", &service.annotations);
    check.require(
        service
            .traffic_distribution
            .as_deref()
            .is_none_or(|t| ["PreferSameZone", "PreferSameNode", "PreferClose"].contains(&t)),
        "spec.service.client.trafficDistribution",
        "trafficDistribution must be PreferSameZone, PreferSameNode or PreferClose: use one of them, or remove it",
    );

    plan::ClientService {
        kind: match service.kind {
            ServiceKind::ClusterIP => "ClusterIP",
            ServiceKind::NodePort => "NodePort",
            ServiceKind::LoadBalancer => "LoadBalancer",
        }
        .into(),
        annotations: service.annotations.clone(),
        labels: service.labels.clone(),
        ordinal_names: service.ordinal_names,
        traffic_distribution: service.traffic_distribution.clone(),
        ip_family_policy: service.ip_family_policy.map(|policy| {
            match policy {
                IpFamilyPolicy::SingleStack => "SingleStack",
                IpFamilyPolicy::PreferDualStack => "PreferDualStack",
                IpFamilyPolicy::RequireDualStack => "RequireDualStack",
            }
            .into()
        }),
        external_addresses: external_addresses(check, &service.external_addresses),
        // `adopt` fills this in from `spec.bootstrap.adopt.services`.
        adopted: Vec::new(),
    }
}

/// An unset field adds no text, so that the hash of a cluster without it does not depend on it.
pub fn pod_settings(spec: &EtcdClusterSpec) -> plan::PodSettings {
    let secrets = Some(&spec.image_pull_secrets).filter(|secrets| !secrets.is_empty());
    plan::PodSettings {
        resources: canonical(&spec.resources),
        template: canonical(&spec.pod_template),
        pull_policy: canonical(&spec.image_pull_policy),
        pull_secrets: canonical(&secrets),
    }
}

fn bootstrap(check: &mut Checker, bootstrap: Option<&spec::Bootstrap>) -> plan::Bootstrap {
    let path = "spec.bootstrap";
    match bootstrap.map(|b| (&b.new, &b.restore, &b.adopt)) {
        None => plan::Bootstrap::Unspecified,
        Some((Some(spec::EmptyStart { discard: None }), None, None)) => plan::Bootstrap::New,
        Some((Some(spec::EmptyStart { discard: Some(id) }), None, None)) => {
            let is_hash = id.len() == 16 && id.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            check.require(is_hash, "spec.bootstrap.new.discard", spec::DISCARD_MESSAGE);
            plan::Bootstrap::Discard(id.clone())
        }
        Some((None, None, Some(_))) => plan::Bootstrap::Adopt,
        Some((None, Some(restore), None)) => {
            let from = match (&restore.backup_ref, &restore.source) {
                (Some(backup), None) => plan::BackupSource::Backup(backup.name.clone()),
                (None, Some(source)) => {
                    store(check, "spec.bootstrap.restore.source", source);
                    if let Some(names) = source.object_names() {
                        check.require(
                            names.key.is_some() || names.prefix.is_some(),
                            &format!("spec.bootstrap.restore.source.{}", names.field),
                            "set key (the object to restore) or prefix (the newest verified backup below it)",
                        );
                    }
                    plan::BackupSource::Location
                }
                _ => {
                    check.reject(
                        "spec.bootstrap.restore",
                        "set exactly one of backupRef (an EtcdBackup of this namespace) and source (the location of \
                         the object)",
                    );
                    return plan::Bootstrap::New;
                }
            };

            let cluster_id = restore.cluster_id.as_deref().map(planner::ClusterId::parse);
            check.require(
                cluster_id != Some(None),
                "spec.bootstrap.restore.clusterID",
                "is not hexadecimal: use an id from the status, or from `quorate backups`",
            );
            plan::Bootstrap::Restore(plan::RestoreSource {
                from,
                target: target(check, "spec.bootstrap.restore.target", restore.target.as_ref()),
                cluster_id: cluster_id.flatten(),
                is_optional: restore.optional,
                revision_bump: restore
                    .revision_bump
                    .map(|n| check.count("spec.bootstrap.restore.revisionBump", n)),
                skip_hash_check: restore.skip_hash_check,
            })
        }
        Some(_) => {
            check.reject(
                path,
                "set exactly one of bootstrap.new, bootstrap.restore and bootstrap.adopt",
            );
            plan::Bootstrap::New
        }
    }
}

fn target(check: &mut Checker, path: &str, target: Option<&RestoreTarget>) -> Option<Target> {
    super::restore_target(target?)
        .map_err(|why| check.reject(path, why))
        .ok()
}

fn repair(check: &mut Checker, repair: &spec::Repair) -> plan::Repair {
    let after = check.duration("spec.repair.after", &repair.after);
    check.require(
        after.as_secs() >= 30,
        "spec.repair.after",
        "must be at least 30s: shorter outages usually resolve on their own",
    );
    plan::Repair {
        automatic: repair.mode == spec::RepairMode::Automatic,
        after,
        corrupt: check.duration("spec.repair.corrupt", &repair.corrupt),
        leaves_cordoned_nodes: repair.on_cordon == spec::OnCordon::Replace,
    }
}

fn recovery(check: &mut Checker, recovery: &spec::Recovery) -> plan::Recovery {
    let from_backup = recovery.from == spec::RecoverySource::Backup;
    check.require(
        recovery.backup_ref.is_none() || from_backup,
        "spec.recovery.backupRef",
        "is valid only with recovery.from: Backup",
    );
    check.require(
        recovery.target.is_none() || from_backup,
        "spec.recovery.target",
        "is valid only with recovery.from: Backup",
    );
    if let Some(hash) = &recovery.acknowledge {
        let hex = hash.len() == 16 && hash.chars().all(|c| c.is_ascii_digit() || ('a'..='f').contains(&c));
        check.require(
            hex,
            "spec.recovery.acknowledge",
            "use the hash from status.recovery.hash: 16 hexadecimal digits",
        );
    }

    plan::Recovery {
        automatic: recovery.mode == spec::RecoveryMode::Automatic,
        acknowledged: recovery.acknowledge.iter().cloned().collect(),
        from: match recovery.from {
            spec::RecoverySource::Survivor => plan::RecoveryPreference::Survivor,
            spec::RecoverySource::Salvage => plan::RecoveryPreference::Salvage,
            spec::RecoverySource::Backup => plan::RecoveryPreference::Backup {
                name: recovery.backup_ref.as_ref().map(|r| r.name.clone()),
                target: target(check, "spec.recovery.target", recovery.target.as_ref()),
            },
        },
        from_backup_automatic: recovery.from_backup == spec::FromBackup::Automatic,
    }
}

/// Leaves the defragmentation schedule to [`schedule_problem`], which validates it, and to [`defrag_tick`], which
/// evaluates it with its window.
fn maintenance(check: &mut Checker, maintenance: &spec::Maintenance) -> plan::Maintenance {
    let defrag = &maintenance.defrag;
    let path = "spec.maintenance.defrag";
    check.require(
        defrag.time_zone.is_none() || defrag.schedule.is_some(),
        &format!("{path}.timeZone"),
        "is valid only with defrag.schedule",
    );
    if let Some(window) = &defrag.window {
        let path = format!("{path}.window");
        let window = check.duration(&path, window);
        check.require(window.as_secs() >= 60, &path, spec::WINDOW_MESSAGE);
        check.require(defrag.schedule.is_some(), &path, "is valid only with defrag.schedule");
    }

    let percent = defrag
        .rule
        .quota_usage_above
        .strip_suffix('%')
        .and_then(|n| n.parse().ok())
        .filter(|n| *n <= 100);
    if percent.is_none() {
        check.reject(
            &format!("{path}.rule.quotaUsageAbove"),
            "use a percentage, e.g. \"80%\"",
        );
    }

    let compare_interval = match &maintenance.compare_interval {
        Some(interval) => check.duration("spec.maintenance.compareInterval", interval),
        None => std::time::Duration::from_secs(3600),
    };

    plan::Maintenance {
        defrag: plan::Defrag {
            free_above_bytes: check.bytes(&format!("{path}.rule.freeSpaceAbove"), &defrag.rule.free_space_above),
            quota_above_percent: percent.unwrap_or(100),
            min_reclaim_bytes: check.bytes(&format!("{path}.rule.minReclaim"), &defrag.rule.min_reclaim),
            all: defrag.rule.all,
            scheduled: defrag.schedule.is_some(),
            move_leader: defrag.move_leader,
            settle: check.duration(&format!("{path}.settle"), &defrag.settle),
        },
        nospace_auto: maintenance.alarms.nospace == spec::NoSpacePolicy::Automatic,
        is_adopting: false,
        corrupt_replace: maintenance.alarms.corrupt == spec::CorruptPolicy::Replace,
        // An interval of `0s` disables the comparisons.
        compare_interval: Some(compare_interval).filter(|interval| !interval.is_zero()),
    }
}

fn restored_claim(spec: &spec::EtcdClusterSpec) -> Option<String> {
    let source = spec.bootstrap.as_ref()?.restore.as_ref()?.source.as_ref()?;
    Some(source.pvc.as_ref()?.claim_name.clone())
}
