//! The journals and records of released operators are read without loss.

use super::release::{Release, assert_kept, decode, list, read};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use quorate::api::convert::Accepted;
use quorate::api::journal::JournalRecord;
use quorate::api::status::EtcdClusterStatus;
use quorate::api::{EtcdBackup, EtcdCluster, keys};
use quorate::certificates::{CertificateAuthority, RotationStage};
use quorate::operator::reconciler::data_dir::Recovered;
use quorate::operator::runtime::kubernetes::record::{Record, state_of};
use quorate::operator::runtime::local;
use quorate::operator::runtime::local::records::{ClusterRecord, Layout, ProcessRecord, VolumeRecord};
use quorate::planner::journal::RecoverySource;
use quorate::planner::state::Origin;
use quorate::planner::step::RestoreData;
use quorate::planner::{Journal, MemberSettings, replacement, revocation};

fn journal(release: &Release, name: &str) -> Journal {
    let file = release.file(&format!("journal-{name}.json"));
    JournalRecord::check(&std::fs::read(&file).unwrap()).unwrap();
    let journal = Journal::from(&read::<JournalRecord>(&file));
    assert_kept(&read(&file), &JournalRecord::from(&journal));
    journal
}

#[test]
fn update_keeps_both_settings() {
    for release in Release::all() {
        let updates = journal(&release, "update").updates.unwrap();
        let candidate = updates.rollout.candidate().unwrap();
        let is_edited = |settings: &MemberSettings| settings.flags.contains(&("log-level".into(), "warn".into()));
        assert!(is_edited(&candidate.settings) && !is_edited(&updates.working));
        assert_eq!(candidate.given_to.len(), 2);
    }
}

#[test]
fn replacement_keeps_both_members() {
    for release in Release::all() {
        let journal = journal(&release, "replacement");
        let current = journal.replacements.current.unwrap();
        assert_eq!((current.stage, journal.members.len()), (replacement::Stage::Joining, 4));
        for name in [current.old, current.new.unwrap()] {
            assert!(journal.members.iter().any(|member| member.name == name), "{name}");
        }
    }
}

#[test]
fn recovery_keeps_its_survivor() {
    for release in Release::all() {
        let journal = journal(&release, "recovery");
        let RecoverySource::Survivor { name, candidates, .. } = journal.recovery.unwrap().from else {
            panic!("expected a survivor");
        };
        assert!(journal.members.iter().any(|member| member.name == name));
        assert_eq!(candidates, [name]);

        let recovered: Recovered = read(&release.file("recovered.json"));
        assert_eq!(recovered.revision, 2);
        assert!(recovered.start_revision > journal.revision_high_water);
    }
}

#[test]
fn restore_keeps_its_plan() {
    for release in Release::all() {
        let RecoverySource::Replacement(new) = journal(&release, "restore").recovery.unwrap().from else {
            panic!("expected a new member");
        };
        assert!(
            matches!(&new.data, Some(RestoreData::Backup(plan)) if plan.route.revision == 5),
            "{new:?}"
        );
    }
}

#[test]
fn rotation_and_revocation_keep_their_stages() {
    for release in Release::all() {
        let change = journal(&release, "rotation").client_ca_change.unwrap();
        assert!(change.published < change.deadline);
        let ca: CertificateAuthority = read(&release.unpack("pki").path().join("pki/clients.json"));
        assert_eq!((ca.stage(), ca.is_next_trusted), (RotationStage::Distributing, true));
        assert_eq!(ca.bundle().matches("BEGIN CERTIFICATE").count(), 2);

        let revocation = journal(&release, "revocation").revocation.unwrap();
        assert_eq!(revocation.stage, revocation::Stage::Replacing);
    }
}

#[test]
fn kubernetes_record_matches_its_cluster_and_claim() {
    for release in Release::all() {
        let cluster: EtcdCluster = read(&release.file("etcdcluster.json"));
        let claim: PersistentVolumeClaim = read(&release.file("claim.json"));
        let record = Record::decode(&read(&release.file("record.json")));
        assert!(!record.missing && record.unreadable.warnings.is_empty(), "{record:?}");
        assert!(record.expects(&claim, &cluster.uid().unwrap()));

        let accepted: Accepted = decode(&record.accepted.unwrap().parse().unwrap());
        assert_eq!(accepted.spec, cluster.spec);
        let bootstrap = record.journal.bootstrap.unwrap();
        let origin = Origin::Initial {
            cluster: bootstrap.members,
            token: bootstrap.token,
        };
        let (volume, state) = (&record.volumes[&claim.name_any()], state_of(&claim).unwrap());
        assert_eq!((&volume.uid, &volume.state.origin), (&claim.uid().unwrap(), &origin));
        assert_eq!((state.origin, state.started), (origin, true));
    }
}

#[test]
fn local_directory_describes_a_restored_cluster() {
    for release in Release::all() {
        let directory = release.unpack("local");
        let layout = Layout::new(directory.path(), "db");
        let record = ClusterRecord::load(&layout).unwrap().unwrap();
        assert_kept(&read(&layout.file("cluster.json")), &record);
        assert_eq!((record.volumes.len(), record.retired.len()), (1, 1));
        assert_eq!(record.accepted().unwrap().spec.clients[0].name, "app");

        let journal = local::journal::load(&layout).unwrap();
        assert_kept(&read(&layout.file("journal.json")), &JournalRecord::from(&journal));
        assert_eq!(journal.links[0].parent.revision, 5);
        let requests: serde_json::Value = read(&layout.file("requests.json"));
        assert!(requests[keys::RECOVER_ANNOTATION].is_string());
        assert!(journal.restored.unwrap().ends_with("at=5"));

        let member = &journal.members[0];
        let state = read::<VolumeRecord>(&layout.of(&member.name, "volume.json")).state;
        assert_eq!(
            (state.member_id, state.cluster_id),
            (Some(member.id), journal.cluster_id)
        );
        assert_eq!(state.provenance, Some(read(&layout.of(&member.name, "restored.json"))));
        let process: ProcessRecord = read(&layout.of(&member.name, "process.json"));
        assert_eq!(process.template, journal.updates.unwrap().working.template);

        let status = std::fs::read(layout.file("status.yaml")).unwrap();
        let status: EtcdClusterStatus = decode(&serde_yaml::from_slice(&status).unwrap());
        assert_eq!(status.members[0].name, member.name);
        for file in list(&layout.file("backups"), ".json") {
            assert!(read::<EtcdBackup>(&file).is_of("db"));
        }
    }
}
