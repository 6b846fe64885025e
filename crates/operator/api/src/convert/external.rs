//! Validation and conversion of external clusters: `spec.external` and `spec.bootstrap.adopt`.

use serde_json::Value;

use super::Checker;
use super::cluster::is_version;
use crate::etcd_cluster::EtcdClusterSpec;
use crate::external::{
    ADOPT_ENDPOINTS_MESSAGE, Adopt, AdoptGoal, AdoptedCa, ENDPOINTS_MESSAGE, RETENTION_MESSAGE, USER_MESSAGE,
};
use planner::access::ROOT;
use planner::spec as plan;

/// The fields that apply to an external cluster.
const APPLICABLE: [&str; 5] = [
    "external",
    "imagePullSecrets",
    "maintenance",
    "paused",
    "progressDeadlineSeconds",
];
/// etcd's default quota (server/storage/quota.go, `DefaultQuotaBytes`).
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// The default of `adopt.via`. Late releases of 3.5 repair the stale member records of earlier ones, with which 3.6
/// does not start.
const DEFAULT_VIA: [&str; 2] = ["3.5.37", "3.6.8"];

/// Adapts the converted spec to an external cluster, if it is one.
pub(super) fn external(check: &mut Checker, spec: &EtcdClusterSpec, converted: &mut plan::ClusterSpec) {
    let Some(external) = &spec.external else { return };
    for field in inapplicable_fields(spec) {
        let problem = "has no effect with external, because the operator does not run the members: remove it";
        check.reject(&format!("spec.{field}"), problem);
    }
    endpoints(
        check,
        &external.endpoints,
        external.client_tls_secret_ref.is_some(),
        "spec.external.endpoints",
        ENDPOINTS_MESSAGE,
    );

    let retention = external.compaction_retention.as_ref().map(|retention| {
        let keep = check.duration("spec.external.compactionRetention", retention);
        check.require(
            keep.as_secs() >= 60,
            "spec.external.compactionRetention",
            RETENTION_MESSAGE,
        );
        keep
    });
    let quota = external.quota_backend_bytes.as_ref();
    converted.options.quota_bytes = quota.map_or(DEFAULT_QUOTA_BYTES, |quota| {
        check.bytes("spec.external.quotaBackendBytes", quota)
    });
    converted.options.auto_compaction = retention.map_or(plan::AutoCompaction::Off, plan::AutoCompaction::Periodic);

    // Any etcd may run there, so the leadership is transferred before its leader is defragmented.
    converted.engine = plan::Engine::Etcd;

    // The operator does not run the members, so it neither replaces them nor issues their certificates.
    converted.maintenance.corrupt_replace = false;
    converted.tls = plan::Tls {
        client: None,
        peer: None,
        client_cert_auth: false,
    };

    let password = external.password_secret_ref.as_ref();
    check.require(
        external.user.is_none() || password.is_some(),
        "spec.external.user",
        USER_MESSAGE,
    );
    converted.mode = plan::Mode::External(plan::External {
        login: password.map(|password| (external.user.as_deref().unwrap_or(ROOT).to_owned(), password.into())),
        endpoints: without_slash(&external.endpoints),
        secret: external
            .client_tls_secret_ref
            .as_ref()
            .map(|secret| secret.name.clone()),
    });
}

/// Converts `spec.bootstrap.adopt`, if there is one.
pub(super) fn adopt(check: &mut Checker, spec: &EtcdClusterSpec, converted: &mut plan::ClusterSpec) {
    let Some(adopt) = spec.bootstrap.as_ref().and_then(|bootstrap| bootstrap.adopt.as_ref()) else {
        return;
    };

    let path = "spec.bootstrap.adopt";
    endpoints(
        check,
        &adopt.endpoints,
        adopt.client_tls_secret_ref.is_some(),
        &format!("{path}.endpoints"),
        ADOPT_ENDPOINTS_MESSAGE,
    );
    ca_bundle(check, adopt, &mut converted.tls);

    converted.client_service.adopted.clone_from(&adopt.services);
    let is_name = |name: &String| {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        !name.is_empty() && name.chars().all(is_allowed)
    };
    check.require(
        adopt.services.iter().all(is_name),
        &format!("{path}.services"),
        "must be names of Services in this namespace: list them without a domain or port, e.g. app-etcd",
    );

    converted.mode = plan::Mode::Migrating(plan::Migration {
        goal: match adopt.goal {
            AdoptGoal::Join => plan::Goal::Join,
            AdoptGoal::Replace => plan::Goal::Replace,
            AdoptGoal::Leave => plan::Goal::Leave,
        },
        via: via(check, adopt),
        attempt: check.count(&format!("{path}.attempt"), adopt.attempt.unwrap_or(0)),
        voters: adopt
            .voters
            .map(|voters| check.count(&format!("{path}.voters"), voters)),
        from: Some(plan::External {
            login: None,
            endpoints: without_slash(&adopt.endpoints),
            secret: adopt.client_tls_secret_ref.as_ref().map(|secret| secret.name.clone()),
        }),
    });
}

/// Lets each side start with the CA that the old cluster has for it.
fn ca_bundle(check: &mut Checker, adopt: &Adopt, tls: &mut plan::Tls) {
    let path = |field: &str| format!("spec.bootstrap.adopt.{field}");
    let (client, peer) = (adopt.ca_secret_ref.as_ref(), adopt.peer_ca_secret_ref.as_ref());

    // New members can join only if the old ones accept their peer certificates. To issue those, the operator needs the
    // old peer CA, which is in `caSecretRef` unless `peerCASecretRef` names another one.
    let issues_peer_certificates = (tls.peer.as_ref()).is_some_and(|side| side.issuer == plan::Issuer::SelfSigned);
    check.require(
        client.is_some() || peer.is_some() || !issues_peer_certificates,
        &path("caSecretRef"),
        "the old members accept only certificates from their own CA: name a Secret with its certificate and key, or \
         set tls.peer.secretRef, or tls.insecure: true if the old cluster has no TLS",
    );
    for (field, is_valid) in [
        ("caSecretRef", client.is_none() || tls.client.is_some()),
        ("peerCASecretRef", peer.is_none() || tls.peer.is_some()),
    ] {
        check.require(
            is_valid,
            &path(field),
            "has no effect with tls.insecure: remove one of them",
        );
    }

    for (kind, side, secret) in [
        (AdoptedCa::Client, &mut tls.client, client),
        (AdoptedCa::Peer, &mut tls.peer, peer.or(client)),
    ] {
        let rotates = adopt.rotate_cas.contains(&kind);
        // Only with `SelfSigned` does the operator sign certificates itself, so no other issuer can adopt a CA.
        let side = side.as_mut().filter(|side| side.issuer == plan::Issuer::SelfSigned);
        match side.zip(secret) {
            Some((side, secret)) => (side.first_ca, side.rotates_first_ca) = (Some(secret.name.clone()), rotates),
            None => check.require(
                !rotates,
                &path("rotateCAs"),
                &format!("the operator does not issue {kind:?} certificates from an adopted CA: remove {kind:?}"),
            ),
        }
    }
}

/// The versions in `adopt.via`, followed by the defaults for other minor versions.
fn via(check: &mut Checker, adopt: &Adopt) -> Vec<plan::Program> {
    let program = |version: &str, image: Option<&String>| plan::Program {
        engine: plan::Engine::Etcd,
        version: Some(version.to_owned()),
        image: image.cloned(),
    };
    let mut stages: Vec<plan::Program> = Vec::new();
    for stage in &adopt.via {
        let added = program(&stage.version, stage.image.as_ref());
        check.require(
            is_version(&stage.version)
                && stages
                    .iter()
                    .all(|other| other.minor_version() != added.minor_version()),
            "spec.bootstrap.adopt.via",
            &format!(
                "cannot use {:?}: list one version per minor version, as in 3.5.37",
                stage.version
            ),
        );
        stages.push(added);
    }
    stages.extend(DEFAULT_VIA.map(|version| program(version, None)));
    stages
}

/// Converts the annotation `quorate.dev/handover`.
pub(super) fn handover(check: &mut Checker, goal: &str, converted: &mut plan::ClusterSpec) {
    let goal = match goal {
        "Join" => plan::Goal::Join,
        "Leave" => plan::Goal::Leave,
        "Cancel" => plan::Goal::Replace,
        other => {
            let problem = format!("{other:?} is not a goal: use Join, Leave or Cancel, or remove the annotation");
            return check.reject("metadata.annotations[quorate.dev/handover]", problem);
        }
    };
    converted.mode = plan::Mode::Migrating(plan::Migration::new(goal, None));
}

fn without_slash(urls: &[String]) -> Vec<String> {
    urls.iter().map(|url| url.trim_end_matches('/').to_owned()).collect()
}

fn endpoints(check: &mut Checker, endpoints: &[String], has_tls: bool, path: &str, message: &str) {
    let scheme = if has_tls { "https://" } else { "http://" };
    let is_url = |url: &String| url.strip_prefix(scheme).is_some_and(|rest| !rest.is_empty());
    check.require(endpoints.iter().all(is_url), path, message);
}

/// Fields that differ from their defaults although they would have no effect.
fn inapplicable_fields(spec: &EtcdClusterSpec) -> Vec<String> {
    let fields = |spec: &EtcdClusterSpec| match serde_json::to_value(spec) {
        Ok(Value::Object(fields)) => fields,
        _ => serde_json::Map::new(),
    };
    let defaults = fields(&EtcdClusterSpec::default());
    // Stored objects have this field, because it had a default. It has no effect in any cluster.
    let mut spec = spec.clone();
    spec.storage.medium = None;
    let written = fields(&spec).into_iter();
    written
        .filter(|(field, value)| !APPLICABLE.contains(&field.as_str()) && defaults.get(field) != Some(value))
        .map(|(field, _)| field)
        .collect()
}

#[cfg(test)]
mod tests {
    use crate::manifest::{self, Document};
    use crate::{convert, external};
    use planner::spec::AutoCompaction;
    use planner::{ClusterSpec, Timestamp};

    fn read(spec: &str) -> Result<Document, String> {
        let text =
            format!("{{apiVersion: quorate.dev/v1alpha1, kind: EtcdCluster, metadata: {{name: plane}}, spec: {spec}}}");
        match manifest::read(&text) {
            Ok(mut documents) => Ok(documents.remove(0)),
            Err(errors) => Err(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")),
        }
    }

    fn converted(spec: &str) -> Result<ClusterSpec, String> {
        let Document::Cluster(cluster) = read(spec)? else {
            return Err("no cluster".to_owned());
        };
        convert::cluster_spec(&cluster, &[], Timestamp::default()).map_err(|errors| format!("{errors:?}"))
    }

    #[test]
    fn accepts_maintenance_only() {
        let spec = "{external: {endpoints: ['https://a:2379/'], clientTLSSecretRef: {name: s}, compactionRetention: \
            1h}, maintenance: {defrag: {schedule: '0 3 * * *', window: 2h}}, replicas: 3}";
        let converted = converted(spec).unwrap();
        let external = converted.external_source().unwrap().clone();
        assert_eq!(
            (external.endpoints, external.secret),
            (vec!["https://a:2379".into()], Some("s".into()))
        );
        let hour = std::time::Duration::from_secs(3600);
        assert_eq!(converted.options.auto_compaction, AutoCompaction::Periodic(hour));
        assert_eq!(converted.options.quota_bytes, 2 << 30);
    }

    #[test]
    fn accepts_the_defaults_of_stored_objects() {
        let spec = "{external: {endpoints: ['http://a:2379']}, storage: {medium: Volume}, repair: {mode: Auto}, \
            recovery: {from: survivor}, maintenance: {alarms: {nospace: Auto}}}";
        converted(spec).unwrap();
    }

    #[test]
    fn refuses_fields_without_effect() {
        let with = |field: &str| read(&format!("{{external: {{endpoints: ['http://a:2379']}}, {field}}}")).unwrap_err();
        for (field, path) in [
            ("replicas: 5", "spec.replicas"),
            ("options: {snapshotCount: 500}", "spec.options"),
            ("repair: {after: 10m}", "spec.repair"),
            ("resources: {}", "spec.resources"),
        ] {
            let error = with(field);
            assert!(error.contains(path) && error.contains("remove it"), "{field}: {error}");
        }
        for endpoints in ["[a]", "['https://a:2379']", "['http://']"] {
            let error = read(&format!("{{external: {{endpoints: {endpoints}}}}}")).unwrap_err();
            assert!(error.contains(external::ENDPOINTS_MESSAGE), "{endpoints}: {error}");
        }
    }

    #[test]
    fn an_adoption_needs_certificates_that_both_sides_accept() {
        let adopt = |rest: &str, more: &str| converted(&format!("{{bootstrap: {{adopt: {{{rest}}}}}{more}}}"));
        let https = "endpoints: ['https://a:2379/'], clientTLSSecretRef: {name: client}";
        let error = adopt(https, "").unwrap_err();
        assert!(
            error.contains("caSecretRef") && error.contains("tls.peer.secretRef"),
            "{error}"
        );
        let spec = adopt(&format!("{https}, caSecretRef: {{name: ca}}"), "").expect("it is complete");
        let from = spec.external_source().cloned().expect("an old cluster");
        assert_eq!(from.endpoints, ["https://a:2379"]);
        assert_eq!(spec.tls.peer.and_then(|side| side.first_ca).as_deref(), Some("ca"));
        let plain = "endpoints: ['http://a:2379']";
        adopt(plain, ", tls: {insecure: true}").expect("no TLS needs no certificates");
        let error = adopt(
            &format!("{plain}, caSecretRef: {{name: ca}}"),
            ", tls: {insecure: true}",
        )
        .unwrap_err();
        assert!(error.contains("tls.insecure"), "{error}");
    }

    #[test]
    fn clients_and_peers_can_have_separate_cas() {
        let adopt = |rest: &str| {
            let https = "endpoints: ['https://a:2379'], clientTLSSecretRef: {name: client}";
            converted(&format!("{{bootstrap: {{adopt: {{{https}, {rest}}}}}}}"))
        };
        let spec = adopt("caSecretRef: {name: a}, peerCASecretRef: {name: b}, rotateCAs: [Peer]").unwrap();
        let sides =
            [spec.tls.client, spec.tls.peer].map(|side| side.map(|side| (side.first_ca, side.rotates_first_ca)));
        assert_eq!(sides, [Some((Some("a".into()), false)), Some((Some("b".into()), true))]);
        for (rest, field) in [
            ("peerCASecretRef: {name: b}, rotateCAs: [Client]", "rotateCAs"),
            ("caSecretRef: {name: a}, via: [{version: '3.5'}]", "via"),
            (
                "caSecretRef: {name: a}, via: [{version: 3.5.1}, {version: 3.5.2}]",
                "via",
            ),
            ("caSecretRef: {name: a}, services: [etcd.default.svc]", "services"),
        ] {
            let error = adopt(rest).unwrap_err();
            assert!(error.contains(&format!("adopt.{field}")), "{rest}: {error}");
        }
    }
}
