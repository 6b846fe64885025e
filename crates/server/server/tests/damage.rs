//! The fatal log line of a member that ends classifies the damage of its data directory.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::fixture::process::{quorate, start_alone};
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, HashKvRequest, PutRequest, RangeRequest};
use test_support::{Identity, Process, eventually, run};
use tonic::transport::Channel;

struct Member {
    identity: Identity,
    dir: tempfile::TempDir,
}

fn put(n: usize) -> PutRequest {
    PutRequest {
        key: format!("key{n}").into(),
        value: vec![b'v'; 3000].into(),
        ..PutRequest::default()
    }
}

impl Member {
    /// A stopped member with some keys.
    async fn with_data() -> Member {
        let member = Member {
            identity: Identity::new("m"),
            dir: tempfile::tempdir().unwrap(),
        };
        let process = member.start(&[]);
        let mut kv = member.connect().await;
        for n in 0..10 {
            kv.put(put(n)).await.unwrap();
        }
        drop(kv);
        tokio::task::spawn_blocking(|| process.stop()).await.unwrap();
        member
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start(&self, flags: &[&str]) -> Process {
        start_alone(&quorate(), &self.identity, &self.path("data"), flags)
    }

    async fn connect(&self) -> KvClient<Channel> {
        eventually("the member accepts writes", async || {
            let endpoint = Channel::from_shared(self.identity.client.url()).unwrap();
            let mut kv = KvClient::new(endpoint.connect().await.ok()?);
            kv.put(put(99)).await.ok().map(|_| kv)
        })
        .await
    }

    /// Waits for the fatal line, and returns its message and its damage.
    async fn fatal(&self) -> [String; 2] {
        let line = self.fatal_line().await;
        ["msg", "damage"].map(|field| line[field].as_str().unwrap().to_owned())
    }

    async fn fatal_line(&self) -> serde_json::Value {
        eventually("a fatal line", async || {
            let log = fs::read_to_string(self.path("data.log")).unwrap();
            let mut lines = log
                .lines()
                .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
            lines.find(|line| line["level"] == "fatal")
        })
        .await
    }

    async fn assert_start_fails(&self, flags: &[&str], damage: &str) {
        let _process = self.start(flags);
        assert_eq!(self.fatal().await, ["failed to start", damage]);
    }

    fn overwrite(&self, name: &str, offset: u64, bytes: &[u8]) {
        use std::os::unix::fs::FileExt;
        let file = fs::OpenOptions::new().write(true).open(self.path(name)).unwrap();
        file.write_all_at(bytes, offset).unwrap();
    }
}

const DATABASE: &str = "data/member/snap/db";

#[tokio::test]
async fn damaged_database_is_corrupt() {
    let member = Member::with_data().await;
    member.overwrite(DATABASE, 0, &[0; 8192]);
    member.assert_start_fails(&[], "corrupt").await;
}

#[tokio::test]
async fn remedy_for_a_damaged_page_restores_the_data() {
    let member = Member::with_data().await;
    let file = fs::read(member.path(DATABASE)).unwrap();
    for offset in (0..file.len()).filter(|offset| file[*offset..].starts_with(b"key3")) {
        member.overwrite(DATABASE, offset as u64 + 100, b"w");
    }
    member.assert_start_fails(&[], "corrupt").await;
    let line = member.fatal_line().await;
    let salvage = line["remedy"].as_str().unwrap().split('`').nth(1).unwrap();
    let etcdutl = |arguments: &str| {
        run(Command::new(quorate())
            .args(arguments.split(' '))
            .current_dir(member.dir.path()))
    };
    etcdutl(salvage);
    fs::rename(member.path("data"), member.path("damaged")).unwrap();
    etcdutl("etcdutl snapshot restore salvaged.db --data-dir data");
    let _process = member.start(&[]);
    let read = RangeRequest {
        key: put(3).key,
        ..RangeRequest::default()
    };
    let restored = member.connect().await.range(read).await.unwrap().into_inner();
    assert_eq!(restored.kvs[0].value, put(3).value);
}

#[tokio::test]
async fn damaged_log_is_corrupt() {
    let member = Member::with_data().await;
    member.overwrite("data/member/wal/0000000000000000-0000000000000000.wal", 5000, b"damage");
    member.assert_start_fails(&[], "corrupt").await;
}

#[tokio::test]
async fn database_of_another_member_is_foreign() {
    let (member, other) = (Member::with_data().await, Member::with_data().await);
    // The log must not end before the other database.
    let process = member.start(&[]);
    member.connect().await.put(put(0)).await.unwrap();
    drop(process);
    fs::copy(other.path(DATABASE), member.path(DATABASE)).unwrap();
    member.assert_start_fails(&[], "foreign").await;
}

#[tokio::test]
async fn wrong_wal_dir_is_not_damage() {
    let member = Member::with_data().await;
    let flag = format!("--wal-dir={}", member.path("elsewhere").display());
    member.assert_start_fails(&[&flag], "none").await;
}

#[tokio::test]
async fn damage_at_run_time_is_corrupt() {
    let member = Member::with_data().await;
    let _process = member.start(&[]);
    let mut kv = member.connect().await;
    // More than the page cache holds, so that the deletion reads from the file.
    for n in 0..24 {
        let value = vec![b'v'; 1 << 20].into();
        kv.put(PutRequest { value, ..put(n) }).await.unwrap();
    }
    // A physical compaction returns once everything before it is in the file.
    let compaction = CompactionRequest {
        revision: 2,
        physical: true,
    };
    kv.compact(compaction).await.unwrap();
    let delete = DeleteRangeRequest {
        key: "key".into(),
        range_end: "kez".into(),
        prev_kv: true,
    };
    let file = fs::OpenOptions::new().write(true).open(member.path(DATABASE)).unwrap();
    file.set_len(8192).unwrap();
    kv.delete_range(delete).await.ok();
    assert_eq!(member.fatal().await, ["fatal error, shutting down", "corrupt"]);
}

#[tokio::test]
async fn hash_kv_finds_damage_in_a_cached_page() {
    let member = Member::with_data().await;
    let _process = member.start(&[]);
    let mut kv = member.connect().await;
    // This is the only key that survives the compaction, so the hash does not read its page ahead, past the cache.
    let all = DeleteRangeRequest {
        key: "key".into(),
        range_end: "kez".into(),
        prev_kv: false,
    };
    kv.delete_range(all).await.unwrap();
    let value = [b'c'; 2000];
    let written = kv
        .put(PutRequest {
            value: value.to_vec().into(),
            ..put(0)
        })
        .await;
    let revision = written.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest {
        revision,
        physical: true,
    })
    .await
    .unwrap();
    let read = RangeRequest {
        key: put(0).key,
        ..RangeRequest::default()
    };
    kv.range(read.clone()).await.unwrap();

    let file = fs::read(member.path(DATABASE)).unwrap();
    for offset in (0..file.len()).filter(|offset| file[*offset..].starts_with(&value)) {
        member.overwrite(DATABASE, offset as u64, b"damage");
    }
    let cached = kv.range(read).await.unwrap().into_inner();
    assert_eq!(cached.kvs[0].value, value[..]);

    let channel = Channel::from_shared(member.identity.client.url()).unwrap();
    let mut maintenance = MaintenanceClient::new(channel.connect().await.unwrap());
    maintenance.hash_kv(HashKvRequest { revision: 0 }).await.unwrap_err();
    assert_eq!(member.fatal().await, ["fatal error, shutting down", "corrupt"]);
}
