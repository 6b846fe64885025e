//! A member whose database cannot grow, while its log has room.
//!
//! Invariants:
//! - Whatever waits for a database commit starts one, and fails if the disk is full.
//! - A stop commits every applied write, or exits with an error.

use std::fs;
use std::process::Command;

use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{CompactionRequest, DefragmentRequest, PutRequest, SnapshotRequest};
use test_support::{Identity, Process, TIMEOUT, eventually, initial_cluster};
use tonic::transport::Channel;

use crate::fixture::member::http;
use crate::fixture::process::quorate;

/// Runs a command with a file system of 4 MiB at the directory `$0`.
const WITH_VOLUME: &str = r#"mkdir "$0" && mount -t tmpfs -o size=4m,mode=700 volume "$0" && exec "$@""#;

struct FullMember {
    process: Process,
    identity: Identity,
    channel: Channel,
    /// The file that fills the volume.
    filler: String,
    dir: tempfile::TempDir,
}

impl FullMember {
    /// The member has acknowledged revision 2, which does not fit into its database.
    async fn start() -> FullMember {
        let (dir, identity) = (tempfile::tempdir().unwrap(), Identity::new("m"));
        let data_dir = dir.path().join("m");
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", WITH_VOLUME]);
        command.arg(&data_dir).arg(quorate());
        let wal_dir = format!("--wal-dir={}", dir.path().join("wal").display());
        let process = identity.start(&mut command, &data_dir, &initial_cluster([&identity]), &[&wal_dir]);
        eventually("the member is ready", async || {
            process.log().contains("ready to serve client requests")
        })
        .await;

        let filler = format!("/proc/{}/root{}/filler", process.pid(), data_dir.display());
        assert!(disk::is_full(&fs::write(&filler, vec![1; 4 << 20]).unwrap_err()));
        let endpoint = Channel::from_shared(identity.client.url()).unwrap();
        let channel = endpoint.timeout(TIMEOUT).connect_lazy();
        let request = PutRequest {
            key: "k".into(),
            value: vec![1; 500_000].into(),
            ..PutRequest::default()
        };
        KvClient::new(channel.clone()).put(request).await.unwrap();
        FullMember {
            process,
            identity,
            channel,
            filler,
            dir,
        }
    }

    async fn snapshot(&self) -> Result<(), tonic::Status> {
        let mut client = MaintenanceClient::new(self.channel.clone());
        client.snapshot(SnapshotRequest {}).await.map(drop)
    }
}

#[tokio::test]
#[ignore = "needs root and unshare"]
async fn requests_that_need_a_commit_fail_until_there_is_space() {
    let member = FullMember::start().await;
    let mut kv = KvClient::new(member.channel.clone());
    let mut maintenance = MaintenanceClient::new(member.channel.clone());
    let compaction = CompactionRequest {
        revision: 2,
        physical: true,
    };
    let (snapshot, compacted, defragmented) = tokio::join!(
        member.snapshot(),
        kv.compact(compaction),
        maintenance.defragment(DefragmentRequest {})
    );
    for error in [snapshot.unwrap_err(), compacted.unwrap_err(), defragmented.unwrap_err()] {
        assert!(error.message().starts_with("the disk is full"), "{error}");
    }

    let address = member.identity.client.address();
    let get = async |path| http(&address, "GET", path, "", "").await;
    for (path, status, names_disk) in [
        ("/health", 503, true),
        ("/readyz?verbose", 200, true),
        ("/health?exclude=NOSPACE", 200, false),
        ("/health?serializable=true", 200, false),
        ("/livez?verbose", 200, false),
    ] {
        let response = get(path).await;
        let found = (response.status, response.body.contains("the disk is full"));
        assert_eq!(found, (status, names_disk), "{path}");
    }

    fs::remove_file(&member.filler).unwrap();
    eventually("the member is healthy", async || get("/health").await.status == 200).await;
    member.snapshot().await.unwrap();
    maintenance.defragment(DefragmentRequest {}).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root and unshare"]
async fn stop_fails_unless_space_was_freed() {
    for has_space in [false, true] {
        let member = FullMember::start().await;
        member.snapshot().await.unwrap_err();
        if has_space {
            fs::remove_file(&member.filler).unwrap();
        }

        // The client's connection must be served while the member closes it.
        let status = tokio::task::spawn_blocking(|| member.process.stop()).await.unwrap();
        let log = fs::read_to_string(member.dir.path().join("m.log")).unwrap();
        assert_eq!(status.success(), has_space, "{log}");
        assert_eq!(log.contains("lacks recent writes"), !has_space, "{log}");
    }
}
