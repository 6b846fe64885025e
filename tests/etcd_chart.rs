//! Renders charts/etcd, alone and as a subchart.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt};
use quorate::api::manifest;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use test_support::tool;

/// Values with the names that APISIX's chart passes to its subchart.
const GATEWAY: &str = "{enabled: true, prefix: /gateway, timeout: 20, replicaCount: 3, service: {port: 2379}, \
    image: {registry: registry.example, repository: bitnamilegacy/etcd, tag: '3'}, containerSecurityContext: {enabled: false}, \
    auth: {rbac: {create: true, rootPassword: ''}, tls: {enabled: false, existingSecret: '', verify: true, sni: ''}}, \
    autoCompactionMode: periodic, autoCompactionRetention: 2h}";
/// Values with the names that Milvus's chart passes to its subchart.
const VECTORS: &str = "{enabled: true, name: etcd, replicaCount: 3, pdb: {create: false}, \
    image: {repository: milvusdb/etcd, tag: '3', pullPolicy: Always}, service: {type: ClusterIP, port: 2379, peerPort: 2380}, \
    auth: {rbac: {enabled: false, create: false}, token: {enabled: false}}, \
    persistence: {enabled: true, storageClass: null, accessMode: ReadWriteOnce, size: 12Gi}, \
    livenessProbe: {enabled: true, timeoutSeconds: 9}, readinessProbe: {enabled: true, periodSeconds: 9}, \
    autoCompactionMode: revision, autoCompactionRetention: 2000000, extraEnvVars: [{name: ETCD_QUOTA_BACKEND_BYTES, value: 3000000000}, \
    {name: ETCD_HEARTBEAT_INTERVAL, value: '400'}, {name: ETCD_ELECTION_TIMEOUT, value: '2000'}, {name: ETCD_MAX_TXN_OPS, value: '256'}]}";
/// What parent charts compute from the values and templates of their subchart.
const PARENT: &str = r#"
{{- $etcd := .Values.etcd }}
apiVersion: v1
kind: ConfigMap
metadata: {name: computed}
data:
  secret: {{ template "common.names.fullname" .Subcharts.etcd }}
  service: {{ .Release.Name }}-etcd.{{ .Release.Namespace }}.svc.{{ $etcd.clusterDomain }}:{{ $etcd.service.port }}
"#;

struct Objects(Vec<Value>);

impl Objects {
    fn find(&self, kind: &str, name: &str) -> Option<&Value> {
        self.0
            .iter()
            .find(|object| object["kind"] == kind && object["metadata"]["name"] == name)
    }

    fn get(&self, kind: &str, name: &str) -> &Value {
        self.find(kind, name)
            .unwrap_or_else(|| panic!("no {kind} {name} in {:#?}", self.0))
    }

    fn spec(&self) -> &Value {
        &self.get("EtcdCluster", "app-etcd")["spec"]
    }
}

/// Renders the release `app` of a parent chart with these values for its subchart. The operator accepts the objects of its kinds.
fn render(values: &str) -> Result<Objects, String> {
    render_with_flags(values, &[])
}

fn render_with_flags(values: &str, flags: &[&str]) -> Result<Objects, String> {
    let parent = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| {
        quorate::system::files::write(&parent.path().join(name), text.as_bytes()).expect("writes")
    };
    write(
        "Chart.yaml",
        "{apiVersion: v2, name: parent, version: 1.0.0, dependencies: [{name: etcd, version: '*'}]}",
    );
    write("values.yaml", &format!("etcd: {values}"));
    write("templates/computed.yaml", PARENT);
    std::fs::create_dir(parent.path().join("charts")).expect("creates a directory");
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("charts/etcd");
    std::os::unix::fs::symlink(chart, parent.path().join("charts/etcd")).expect("links the chart");
    let mut command = Command::new(tool("helm"));
    command.args(["template", "app", "--namespace=team", "--kube-version=1.30.0"]);
    let output = command.args(flags).arg(parent.path()).output().expect("runs helm");
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let documents = serde_yaml::Deserializer::from_str(&text);
    let objects: Vec<Value> = documents
        .map(|document| Value::deserialize(document).expect("YAML"))
        .collect();
    for object in objects
        .iter()
        .filter(|object| object["apiVersion"] == "quorate.dev/v1alpha1")
    {
        assert!(
            manifest::read(&object.to_string()).is_ok(),
            "{:?}",
            manifest::read(&object.to_string())
        );
    }
    Ok(Objects(objects))
}

#[test]
#[ignore = "needs helm"]
fn names_match_those_that_a_parent_computes() {
    let objects = render(GATEWAY).expect("renders");
    let computed = json!({"secret": "app-etcd", "service": "app-etcd.team.svc.cluster.local:2379"});
    assert_eq!(objects.get("ConfigMap", "computed")["data"], computed);
    // A password that is generated here would change at each sync of a GitOps tool.
    let secret = objects.get("Secret", "app-etcd");
    assert!(secret["data"].is_null());
    assert_eq!(
        secret["metadata"]["annotations"]["quorate.dev/generate-password"],
        "etcd-root-password"
    );
    // The operator gives the client Service the name of the cluster.
    let spec = objects.spec();
    assert_eq!(
        spec["auth"]["rootPasswordSecretRef"],
        json!({"name": "app-etcd", "key": "etcd-root-password"})
    );
    assert_eq!(
        (&spec["tls"], &spec["replicas"]),
        (&json!({"insecure": true}), &json!(3))
    );
    assert_eq!(spec["options"]["autoCompactionRetention"], "2h");
    let headless = &objects.get("Service", "app-etcd-headless")["spec"];
    assert!(headless["clusterIP"] == "None" && headless["selector"].is_null());
    assert_eq!(spec["service"]["client"]["ordinalNames"], true);
}

#[test]
#[ignore = "needs helm"]
fn variables_become_options() {
    let objects = render(VECTORS).expect("renders");
    let spec = objects.spec();
    let options = json!({
        "autoCompactionMode": "revision", "autoCompactionRetention": "2000000", "quotaBackendBytes": "3000000000",
        "heartbeatInterval": "400ms", "electionTimeout": "2000ms", "logLevel": "info",
    });
    assert_eq!(
        (&spec["options"], &spec["extraArgs"]),
        (&options, &json!({"max-txn-ops": "256"}))
    );
    assert_eq!(spec["storage"], json!({"size": "12Gi"}));
    assert_eq!(spec["podDisruptionBudget"]["enabled"], false);
    assert!(spec["auth"].is_null() && objects.find("Secret", "app-etcd").is_none());
}

#[test]
#[ignore = "needs helm"]
fn bundled_operator_manages_only_its_namespace() {
    let objects = render("{}").expect("renders");
    let operator = &objects.get("Deployment", "app-quorate")["spec"]["template"]["spec"]["containers"][0];
    let namespaces = json!({"name": "QUORATE_NAMESPACES", "value": "team"});
    assert!(operator["env"].as_array().expect("variables").contains(&namespaces));
    assert!(
        !objects
            .get("ClusterRole", "app-quorate-team")
            .to_string()
            .contains("secrets")
    );
    let job = objects.get("Job", "app-etcd-uninstall");
    assert_eq!(
        job["spec"]["template"]["spec"]["containers"][0]["image"],
        operator["image"]
    );
    assert_eq!(objects.spec()["options"]["autoCompactionMode"], "off");

    let objects = render("{quorate: {enabled: false}}").expect("renders");
    let mut kinds: Vec<_> = objects.0.iter().filter_map(|object| object["kind"].as_str()).collect();
    kinds.sort_unstable();
    assert_eq!(kinds, ["ConfigMap", "EtcdCluster", "Secret", "Service"]);
}

#[test]
#[ignore = "needs helm"]
fn a_backup_policy_restores_a_new_installation() {
    let bootstrap = |more: &str| {
        let values =
            format!("{{backup: {{schedule: '@daily', destination: {{pvc: {{claimName: backups}}}}}}, {more}}}");
        render(&values).expect("renders").spec()["bootstrap"].clone()
    };
    assert_eq!(
        bootstrap(""),
        json!({"restore": {"backupRef": {"name": "app-etcd"}, "optional": true}})
    );
    assert_eq!(bootstrap("cluster: {bootstrap: {new: {}}}"), json!({"new": {}}));
}

#[test]
#[ignore = "needs helm"]
fn optional_values_reach_their_objects() {
    let values = "{auth: {rbac: {existingSecret: s, existingSecretPasswordKey: k}, token: {privateKey: {existingSecret: jwt}}, \
        client: {secureTransport: true}}, autoCompactionRetention: 3, podAntiAffinityPreset: hard, podSecurityContext: {fsGroup: 1001}, \
        metrics: {enabled: true, podMonitor: {enabled: true}, prometheusRule: {enabled: true, rules: [{alert: A, expr: up}]}}, \
        defrag: {enabled: true}, disasterRecovery: {enabled: false, pvc: {size: 2Gi}}, commonLabels: {team: a}, sidecars: [], \
        startFromSnapshot: {enabled: true, existingClaim: old, snapshotFilename: db}, resources: {limits: {memory: 1Gi}}, \
        extraDeploy: [{apiVersion: v1, kind: ConfigMap, metadata: {name: '{{ .Release.Name }}-extra'}}], \
        backup: {schedule: '@daily', destination: {pvc: {claimName: backups}}}, \
        cluster: {replicas: 0, networkPolicy: {clientSelectors: []}, podDisruptionBudget: {enabled: false}}}";
    let objects = render(values).expect("renders");
    let spec = objects.spec();
    let auth = json!({
        "enabled": true,
        "rootPasswordSecretRef": {"name": "s", "key": "k"},
        "token": {"type": "JWT", "ttl": "10m", "signMethod": "RS256", "keySecretRef": {"name": "jwt", "key": "jwt-token.pem"}},
    });
    assert_eq!(
        (&spec["auth"], &spec["tls"]),
        (&auth, &json!({"client": {"clientCertAuth": false}}))
    );
    assert_eq!(spec["options"]["autoCompactionRetention"], "3h");
    assert_eq!(spec["podTemplate"]["spec"]["securityContext"]["runAsUser"], 1001);
    assert_eq!(
        spec["podTemplate"]["metadata"]["annotations"]["prometheus.io/port"],
        "2381"
    );
    assert_eq!(spec["bootstrap"]["restore"]["source"]["pvc"]["claimName"], "old");
    let merged = [
        &spec["replicas"],
        &spec["networkPolicy"]["clientSelectors"],
        &spec["podDisruptionBudget"]["enabled"],
    ];
    assert_eq!(merged, [&json!(0), &json!([]), &json!(false)]);
    assert_eq!(
        objects.get("EtcdBackup", "app-etcd")["spec"]["clusterRef"]["name"],
        "app-etcd"
    );
    assert_eq!(objects.get("PodMonitor", "app-etcd")["metadata"]["labels"]["team"], "a");
    objects.get("PrometheusRule", "app-etcd");
    objects.get("ConfigMap", "app-extra");
    assert!(objects.find("Secret", "app-etcd").is_none());
}

#[test]
#[ignore = "needs helm"]
fn values_that_cannot_be_honoured_are_named() {
    let values = "{replicaCount: 2, persistence: {enabled: false}, service: {port: 80, nodePorts: {client: 30000}}, replicas: 3, \
        disasterRecovery: {enabled: true}, sidecars: [{name: a}], image: {repository: other/etcd}, networkPolicy: {allowExternal: false}, \
        auth: {peer: {secureTransport: true}, client: {existingSecret: certificates}, rbac: {password: top-secret}}, \
        fullnameOverride: 1st, global: {imageRegistry: registry.example}}";
    let error = render(values).err().expect("fails");
    for problem in [
        "replicaCount cannot be 2, only 0, 1, 3, 5, 7, 9",
        "persistence.enabled cannot be false",
        "service.port cannot be 80, only 2379",
        "service.nodePorts is not supported",
        "replicas is not supported",
        "disasterRecovery is not supported: set backup",
        "sidecars is not supported",
        "image.repository other/etcd would not be used",
        "networkPolicy.allowExternal cannot be false",
        "auth.peer.secureTransport needs auth.client.secureTransport",
        "auth.client.existingSecret is not supported: use cluster.tls.client",
        "auth.rbac.password is not supported",
        "the name 1st must start with a letter",
        "set quorate.serverImage.repository",
    ] {
        assert!(error.contains(problem), "{problem}: {error}");
    }
    assert!(!error.contains("top-secret"), "{error}");
    let error = render("{extraEnvVars: [{name: ETCD_NAME, value: a}]}")
        .err()
        .expect("fails");
    assert!(error.contains("extraEnvVars: ETCD_NAME is not supported"), "{error}");
}

#[test]
#[ignore = "needs helm"]
fn templates_are_expanded_and_scalars_become_strings() {
    let values = r#"
  commonLabels: {app: "{{ .Release.Name }}", tier: 1}
  commonAnnotations: "owner: {{ .Release.Namespace }}"
  podLabels: {critical: true}
  podAnnotations: {port: 2379}
  nodeSelector: {pool: "{{ .Release.Name }}", ssd: true}
  tolerations: "- {key: {{ .Release.Name }}, operator: Exists}"
  resources: {requests: {cpu: 0.5, memory: 1073741824}, limits: null}
  persistence: {size: 8589934592}
  service: {annotations: {internal: true}, headless: {annotations: {of: "{{ .Release.Name }}"}}}
  extraEnvVars: "[{name: ETCD_MAX_TXN_OPS, value: {{ mul 2 128 }} }]"
  metrics:
    enabled: true
    podAnnotations: {prometheus.io/port: "{{ .Values.containerPorts.client }}", team: "{{ .Release.Namespace }}"}
    podMonitor: {enabled: true, additionalLabels: {release: "{{ .Release.Name }}"}}
  topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: zone
    whenUnsatisfiable: DoNotSchedule
    labelSelector: {matchLabels: {app.kubernetes.io/component: etcd, app.kubernetes.io/instance: "{{ .Release.Name }}"}}
"#;
    let objects = render(values).expect("renders");
    for object in &objects.0 {
        assert!(!object.to_string().contains("{{"), "{object}");
    }
    let selector = json!({"app.kubernetes.io/name": "etcd", "app.kubernetes.io/instance": "app-etcd"});
    let annotations =
        json!({"port": "2379", "team": "team", "prometheus.io/port": "2381", "prometheus.io/scrape": "true"});
    for (path, expected) in [
        ("/resources/requests", json!({"cpu": "0.5", "memory": "1073741824"})),
        ("/storage/size", json!("8589934592")),
        ("/extraArgs/max-txn-ops", json!("256")),
        ("/service/client/annotations/internal", json!("true")),
        (
            "/podTemplate/metadata/labels",
            json!({"app": "app", "tier": "1", "critical": "true"}),
        ),
        ("/podTemplate/metadata/annotations", annotations),
        ("/podTemplate/spec/nodeSelector", json!({"pool": "app", "ssd": "true"})),
        ("/podTemplate/spec/tolerations/0/key", json!("app")),
        (
            "/podTemplate/spec/topologySpreadConstraints/0/labelSelector/matchLabels",
            selector,
        ),
    ] {
        assert_eq!(objects.spec().pointer(path), Some(&expected), "{path}");
    }
    let headless = objects.get("Service", "app-etcd-headless");
    assert_eq!(
        headless["metadata"]["annotations"],
        json!({"of": "app", "owner": "team"})
    );
}

#[test]
#[ignore = "needs helm"]
fn old_names_and_presets_have_the_effect_of_their_equivalents() {
    let old = "{statefulset: {replicaCount: 3, updateStrategy: OnDelete}, pdb: {enabled: false, minAvailable: 1}, \
        securityContext: {enabled: true, fsGroup: 7, runAsUser: 8}, allowNoneAuthentication: true, resourcesPreset: small}";
    let new = "{replicaCount: 3, updateStrategy: {type: OnDelete}, pdb: {create: false}, podSecurityContext: {fsGroup: 7}, \
        containerSecurityContext: {runAsUser: 8}, resourcesPreset: nano, \
        resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {cpu: 750m, memory: 768Mi}}}";
    assert_eq!(
        render(old).expect("renders").spec(),
        render(new).expect("renders").spec()
    );
}

#[test]
#[ignore = "needs helm"]
fn an_upgrade_with_the_ambiguous_auth_switch_keeps_authentication() {
    let objects = render_with_flags("{auth: {rbac: {enabled: false}}}", &["--is-upgrade"]).expect("renders");
    assert_eq!(objects.spec()["auth"]["enabled"], true);
}

#[test]
#[ignore = "needs helm"]
fn ambiguous_values_and_unknown_switches_are_rejected() {
    for (values, problem) in [
        ("{auth: {rbac: {enabled: false}}}", "also set auth.rbac.create: false"),
        (
            "{auth: {enabled: false}}",
            "auth.enabled is not supported: set auth.rbac.create",
        ),
        ("{pdb: {maxUnavailable: 2}}", "pdb.maxUnavailable is not supported"),
        (
            "{backup: {schedule: null, destination: {s3: {bucket: b}}}}",
            "backup.schedule has no value",
        ),
        ("{cluster: {auth: null}}", "cluster.auth has no value"),
        ("{cluster: {bootstrap: null}}", "cluster.bootstrap has no value"),
        ("{statefulset: {replicaCount: 2}}", "replicaCount cannot be 2"),
        (
            "{statefulset: {replicaCount: 3}, replicaCount: 5}",
            "their values differ",
        ),
        (
            "{metrics: {enabled: true, serviceMonitor: {enabled: true}}}",
            "set metrics.podMonitor",
        ),
        ("{tolerations: all}", "tolerations must be a list"),
    ] {
        let error = render(values).err().expect(values);
        assert!(error.contains(problem), "{values}: {error}");
    }
}

#[test]
#[ignore = "needs helm"]
fn egress_rules_allow_every_pod_to_reach_the_api_server() {
    assert!(
        render("{}")
            .unwrap()
            .0
            .iter()
            .all(|object| object["kind"] != "NetworkPolicy")
    );
    let values = "{cluster: {networkPolicy: {egress: {enabled: true}}}, \
        quorate: {networkPolicy: {enabled: true, apiServer: [{ports: [{port: 8443}]}]}}}";
    let objects = render(values).expect("renders");
    for (kind, name, policy) in [
        ("Deployment", "app-quorate", "app-quorate"),
        ("Deployment", "app-etcd-readiness", "app-etcd-chart"),
        ("Job", "app-etcd-uninstall", "app-etcd-chart"),
    ] {
        let policy = &objects.get("NetworkPolicy", policy)["spec"];
        let selector = Selector::try_from(LabelSelector::deserialize(&policy["podSelector"]).unwrap()).unwrap();
        let labels = &objects.get(kind, name)["spec"]["template"]["metadata"]["labels"];
        assert!(selector.matches(&Deserialize::deserialize(labels).unwrap()), "{name}");
        assert_eq!(
            policy["egress"].as_array().unwrap().last(),
            Some(&json!({"ports": [{"port": 8443}]}))
        );
    }
}
