//! `quorate backup` and `quorate restore` as they run in a pod, with a real member and mounted directories.

use quorate::api::EtcdBackup;
use quorate::api::etcd_backup::BackupPhase;
use quorate::backup::jobs::batch::{Action, Batch, Item};
use quorate::backup::jobs::pod::Outcome;
use quorate::etcd_client::connect;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use test_support::{Identity, Process, ReservedPort, eventually, initial_cluster};

const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");

struct Member {
    _process: Process,
    url: String,
    _identity: Identity,
}

async fn start_empty_member(dir: &Path) -> (Member, etcd_client::Client) {
    let identity = Identity::new("default");
    let cluster = initial_cluster([&identity]);
    let member = Member {
        _process: identity.start(Command::new(QUORATE).arg("server"), &dir.join("data"), &cluster, &[]),
        url: identity.client.url(),
        _identity: identity,
    };
    let client = eventually("the member serves reads", async || {
        let mut client = connect(&[&member.url], None).await.ok()?;
        client.get("ready", None).await.is_ok().then_some(client)
    })
    .await;
    (member, client)
}

/// Starts a member and writes 300 keys, one of which is deleted.
async fn start_member(dir: &Path) -> Member {
    let (member, mut client) = start_empty_member(dir).await;
    for n in 0..300 {
        client.put(format!("key-{n:03}"), "v".repeat(n), None).await.unwrap();
    }
    client.delete("key-007", None).await.unwrap();
    member
}

/// The directories that a pod mounts.
struct Pod {
    root: PathBuf,
}

impl Pod {
    fn new(root: &Path) -> Pod {
        for directory in ["secrets/seal", "volume", "spool"] {
            std::fs::create_dir_all(root.join(directory)).unwrap();
        }
        std::fs::write(root.join("secrets/seal/key"), [3; 32]).unwrap();
        Pod { root: root.to_owned() }
    }

    fn quorate(&self, command: &str, arguments: &[String]) -> Output {
        let mount = |name: &str| format!("--{name}={}", self.root.join(name).display());
        Command::new(QUORATE)
            .arg(command)
            .args([mount("secrets"), mount("volume")])
            .args(arguments)
            .output()
            .unwrap()
    }

    fn backup(&self, object: &EtcdBackup, endpoint: &str, flags: &[String]) -> (Output, Outcome) {
        let result = self.root.join("result");
        let mut arguments = vec![
            format!("--object={}", serde_json::to_string(object).unwrap()),
            "--cluster=db".to_owned(),
            format!("--spool={}", self.root.join("spool").display()),
            format!("--endpoints={endpoint}"),
            format!("--result={}", result.display()),
        ];
        arguments.extend_from_slice(flags);
        let output = self.quorate("backup-job", &arguments);
        let text = std::fs::read_to_string(&result).unwrap_or_default();
        let outcome = Outcome::parse(&text).unwrap_or_else(|| panic!("{text:?}\n{}", stderr(&output)));
        (output, outcome)
    }

    fn restore(&self, source: &str, key: &str) -> Output {
        let into = self.root.join("restored.db");
        let arguments = [
            format!("--source={source}"),
            format!("--artifact={key}"),
            format!("--output-file={}", into.display()),
        ];
        self.quorate("download", &arguments)
    }
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

fn object(spec: &str) -> EtcdBackup {
    let mut object = EtcdBackup::new("one", serde_yaml::from_str(spec).unwrap());
    object.metadata.namespace = Some("n".into());
    object
}

const ENCRYPTED: &str = "{clusterRef: {name: db}, verify: Restore, \
    destination: {pvc: {claimName: c, subPath: etcd}, encryptionSecretRef: {name: seal}}}";

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_backup_is_verified_restored_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_member(dir.path()).await;
    let pod = Pod::new(dir.path());
    let mut object = object(ENCRYPTED);
    let (output, outcome) = pod.backup(&object, &member.url, &[]);
    assert!(output.status.success(), "{}", stderr(&output));
    assert_eq!(outcome.status.phase, Some(BackupPhase::Completed));
    let verified = outcome.status.verified.clone().expect("verified in a temporary member");
    let artifact = outcome.status.artifact.clone().unwrap();
    assert_eq!((artifact.revision, verified.revision), (302, 302));
    let key = artifact.store["key"].clone();
    assert!(key.ends_with("db/one.db.zst.sealed"), "{key}");

    let stored = std::fs::read(dir.path().join("volume/etcd").join(&key)).unwrap();
    let manifest = std::fs::read_to_string(dir.path().join(format!("volume/etcd/{key}.manifest.json"))).unwrap();
    let manifest: serde_json::Value = serde_json::from_str(&manifest).unwrap();
    assert_eq!((&manifest["liveKeys"], &manifest["format"]), (&299.into(), &2.into()));
    assert_eq!(manifest["encryption"]["keyID"], artifact.store["encryptionKeyID"]);
    assert!(
        !stored.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]),
        "not encrypted: the artifact starts with zstd's magic number"
    );

    let source = serde_json::to_string(&object.spec.destination).unwrap();
    let restored = pod.restore(&source, &key);
    assert!(restored.status.success(), "{}", stderr(&restored));
    assert!(dir.path().join("restored.db").exists());
    std::fs::remove_file(dir.path().join("restored.db")).unwrap();

    std::fs::write(dir.path().join("secrets/seal/key"), [4; 32]).unwrap();
    let wrong = pod.restore(&source, &key);
    assert!(
        !wrong.status.success() && stderr(&wrong).contains("encryptionSecretRef"),
        "{}",
        stderr(&wrong)
    );
    std::fs::write(dir.path().join("secrets/seal/key"), [3; 32]).unwrap();
    let mut bad = stored.clone();
    let middle = bad.len() / 2;
    bad[middle] ^= 1;
    std::fs::write(dir.path().join("volume/etcd").join(&key), bad).unwrap();
    let damaged = pod.restore(&source, &key);
    assert!(
        !damaged.status.success() && stderr(&damaged).contains("damaged"),
        "{}",
        stderr(&damaged)
    );
    assert!(
        !dir.path().join("restored.db").exists(),
        "a damaged artifact was restored"
    );

    object.status = Some(outcome.status);
    let removal = Item {
        action: Action::Remove,
        key: key.clone(),
        key_id: None,
        fingerprint: quorate::api::convert::fingerprint(&object),
        bytes: 0,
        is_unusable: false,
    };
    let batch = Batch { items: vec![removal] };
    let (output, outcome) = pod.backup(&object, &member.url, &[format!("--batch={}", batch.encode().concat())]);
    assert!(output.status.success(), "{outcome:?}");
    assert!(batch.results(&outcome).eq([Outcome::default()]));
    assert!(!dir.path().join("volume/etcd").join(&key).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_field_and_whether_to_retry() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_member(dir.path()).await;
    let pod = Pod::new(dir.path());
    // Receives a connection if an endpoint on the node itself is not refused.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let endpoint = format!("https://{}", listener.local_addr().unwrap());
    let cases = [
        (
            "{s3: {bucket: abc, credentialsSecretRef: {name: absent}}}".to_owned(),
            "credentialsSecretRef: there is no Secret",
        ),
        (
            format!("{{s3: {{bucket: abc, endpoint: '{endpoint}'}}}}"),
            "credentialsSecretRef",
        ),
        (
            "{directory: {path: /tmp}}".to_owned(),
            "spec.destination.directory: a local directory",
        ),
        (
            "{pvc: {claimName: c, subPath: ../..}}".to_owned(),
            "destination.pvc.subPath",
        ),
    ];
    for (destination, error) in cases {
        let object = object(&format!("{{clusterRef: {{name: db}}, destination: {destination}}}"));
        let (output, outcome) = pod.backup(&object, &member.url, &[]);
        let message = outcome.status.message.unwrap_or_default();
        assert!(
            !output.status.success() && message.contains(error),
            "{destination}: {message}"
        );
        let is_secret_missing = destination.contains("absent");
        assert_eq!(outcome.retryable, is_secret_missing, "{message}");
        assert_eq!(outcome.waits_for_secret, is_secret_missing, "{message}");
    }
    std::fs::create_dir_all(dir.path().join("secrets/s3")).unwrap();
    for entry in ["accessKeyID", "secretAccessKey"] {
        std::fs::write(dir.path().join("secrets/s3").join(entry), "x").unwrap();
    }
    let destination = format!("{{s3: {{bucket: abc, endpoint: '{endpoint}', credentialsSecretRef: {{name: s3}}}}}}");
    let object_for_node = object(&format!("{{clusterRef: {{name: db}}, destination: {destination}}}"));
    let (_, outcome) = pod.backup(&object_for_node, &member.url, &[]);
    let message = outcome.status.message.unwrap_or_default();
    assert!(message.contains("spec.destination.s3.endpoint"), "{message}");
    assert!(listener.accept().is_err(), "the program connected to {endpoint}");
    // A member of another cluster, and an endpoint without a server.
    let object = object("{clusterRef: {name: db}, destination: {pvc: {claimName: c}}}");
    let (_, outcome) = pod.backup(&object, &member.url, &["--cluster-id=beef".to_owned()]);
    assert!(outcome.status.message.unwrap().contains("belongs to another cluster"));
    let unused = ReservedPort::new();
    let (_, outcome) = pod.backup(&object, &unused.url(), &[]);
    assert!(outcome.retryable && outcome.status.phase == Some(BackupPhase::Failed));
}

/// Starts a cluster whose members each have their own value for the key `account`, at the same revision.
///
/// The members are restored without keys, but with a lease for their value, so that a later put with that lease succeeds
/// only on them. A second lease makes all differ, because a majority with the same data would replace that of the
/// others. The alarm that this causes is disarmed.
async fn start_diverged(dir: &Path, values: &[&str]) -> Vec<Member> {
    let lease_of = |value: &str| 1 + values.iter().position(|known| *known == value).unwrap() as i64;
    let identities: Vec<Identity> = (0..values.len()).map(|n| Identity::new(&format!("m{n}"))).collect();
    let cluster = initial_cluster(&identities);
    for ((identity, value), own_lease) in identities.iter().zip(values).zip(100..) {
        let home = dir.join(&identity.name);
        let (pod, (origin, mut client)) = (Pod::new(&home), start_empty_member(&home).await);
        for id in [lease_of(value), own_lease] {
            let options = etcd_client::LeaseGrantOptions::new().with_id(id);
            client.lease_grant(3600, Some(options)).await.unwrap();
        }
        pod.backup(&object(PLAIN_FROM_ANY), &origin.url, &[]);
        let data = home.join("diverged");
        test_support::run(
            Command::new(QUORATE)
                .args(["etcdutl", "snapshot", "restore"])
                .arg(home.join("volume/db/one.db"))
                .arg(format!("--data-dir={}", data.display()))
                .arg(format!("--name={}", identity.name))
                .arg(format!("--initial-cluster={cluster}"))
                .arg(format!("--initial-advertise-peer-urls={}", identity.peer.url())),
        );
    }

    let start = |identity: &Identity| {
        let data = dir.join(&identity.name).join("diverged");
        identity.start(Command::new(QUORATE).arg("server"), &data, &cluster, &[])
    };
    let alarm = async |identity: &Identity, action| {
        let mut client = connect(&[&identity.client.url()], None).await.ok()?;
        let response = client.alarm(action, etcd_client::AlarmType::Corrupt, None).await.ok()?;
        Some(response.alarms().len())
    };
    // Members raise the alarm only in their first run, so none does after the restart.
    let first_run = Vec::from_iter(identities.iter().map(start));
    for identity in &identities {
        let has_alarm = async || {
            alarm(identity, etcd_client::AlarmAction::Get)
                .await
                .filter(|count| *count > 0)
        };
        eventually("the member has the alarm", has_alarm).await;
    }
    drop(first_run);
    let processes = Vec::from_iter(identities.iter().map(start));
    eventually("the alarm is disarmed", async || {
        alarm(&identities[0], etcd_client::AlarmAction::Deactivate).await
    })
    .await;

    let members = identities.into_iter().zip(processes).map(|(identity, process)| Member {
        _process: process,
        url: identity.client.url(),
        _identity: identity,
    });
    let members = Vec::from_iter(members);

    for (member, value) in members.iter().zip(values) {
        let has_value = async || {
            let mut client = connect(&[&member.url], None).await.ok()?;
            if client.get("account", None).await.ok()?.count() == 0 {
                let options = etcd_client::PutOptions::new().with_lease(lease_of(value));
                client.put("account", *value, Some(options)).await.unwrap();
            }
            Some(())
        };
        eventually("the member serves reads", has_value).await;
    }
    members
}

const PLAIN_FROM_ANY: &str =
    "{clusterRef: {name: db}, source: Any, compression: None, destination: {pvc: {claimName: c}}}";

#[tokio::test(flavor = "multi_thread")]
async fn other_members_decide_whether_a_snapshot_is_verified() {
    let dir = tempfile::tempdir().unwrap();
    let members = start_diverged(dir.path(), &["balance=9000", "balance=1000", "balance=1000"]).await;
    // Returns whether the backup has the wrong value, whether it is verified, and the message of the condition.
    let back_up = |reachable: &[usize]| {
        let pod = Pod::new(&dir.path().join(format!("pod-{reachable:?}")));
        let urls: Vec<&str> = reachable.iter().map(|n| members[*n].url.as_str()).collect();
        let (output, Outcome { status, .. }) = pod.backup(&object(PLAIN_FROM_ANY), &urls.join(","), &[]);
        assert_eq!(status.phase, Some(BackupPhase::Completed), "{}", stderr(&output));
        let stored = std::fs::read(pod.root.join("volume/db/one.db")).unwrap();
        let is_wrong = stored.windows(12).any(|bytes| bytes == b"balance=9000");
        let condition = status.conditions.iter().find(|known| known.kind == "Verified").unwrap();
        assert_eq!(condition.status == "True", status.verified.is_some());
        (is_wrong, status.verified.is_some(), condition.message.clone())
    };
    let (is_wrong, is_verified, message) = back_up(&[0, 1, 2]);
    assert!(!is_wrong && is_verified, "{message}");
    assert!(
        message.contains("confirmed by") && message.contains("disputed by"),
        "{message}"
    );

    let (is_wrong, is_verified, message) = back_up(&[0, 1]);
    assert!(is_wrong && !is_verified && message.contains("disputed by"), "{message}");

    let (_, is_verified, message) = back_up(&[1, 1]);
    assert!(
        is_verified && message.contains("no other member could confirm it"),
        "{message}"
    );
}
