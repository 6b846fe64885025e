//! A cluster that can start again and again from the same recorded files.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::maintenance_client::MaintenanceClient;
use proto::etcdserverpb::{MoveLeaderRequest, RangeRequest, StatusRequest};
use test_support::{Identity, Process, TIMEOUT, eventually, initial_cluster};
use tonic::transport::Channel;

use super::Outcome;
use super::pages::PAGE;
use super::queries::{self, History, Query};
use crate::fixture::process::{quorate, start_member};

const FLAGS: &[&str] = &["--heartbeat-interval=20", "--election-timeout=200", "--unsafe-no-fsync"];
/// Files are preallocated far beyond this size, which the data does not reach.
const USED_BYTES_MAX: u64 = 2 << 20;
/// A damaged etcd may hang for good. No assertion depends on this limit.
const ETCD_PATIENCE: Duration = Duration::from_secs(10);

pub fn read_used(path: &Path) -> Vec<u8> {
    let mut data = Vec::new();
    fs::File::open(path)
        .unwrap()
        .take(USED_BYTES_MAX)
        .read_to_end(&mut data)
        .unwrap();
    assert!((data.len() as u64) < USED_BYTES_MAX || data.ends_with(&[0; PAGE]));
    data
}

fn read_tree(dir: &Path, files: &mut Vec<(PathBuf, Vec<u8>)>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            read_tree(&path, files);
        } else if path
            .extension()
            .is_none_or(|extension| extension != "log" && extension != "tmp")
        {
            files.push((path.clone(), read_used(&path)));
        }
    }
}

pub struct Group {
    pub program: PathBuf,
    pub members: Vec<Identity>,
    pub processes: Vec<Process>,
    /// The database of member 0 before the last round of writes.
    pub earlier: Vec<u8>,
    files: Vec<(PathBuf, Vec<u8>)>,
    history: History,
    /// The responses to [`Query::ALL`].
    expected: Vec<Vec<u8>>,
    dir: tempfile::TempDir,
}

impl Group {
    /// Fills a new cluster, and stops it.
    pub async fn record(program: &Path, size: usize) -> Group {
        let mut group = Group {
            program: program.to_owned(),
            members: (0..size).map(|n| Identity::new(&format!("m{n}"))).collect(),
            processes: Vec::new(),
            earlier: Vec::new(),
            files: Vec::new(),
            history: History::default(),
            expected: Vec::new(),
            dir: tempfile::tempdir().unwrap(),
        };
        group.start(&[]).await;
        for round in 0..3 {
            group.earlier = read_used(&group.database());
            group.fill(round).await;
        }
        // Both meta pages of every member must include the last compaction.
        for n in 0..size {
            eventually("the member has compacted", async || {
                group.compare(n).await == Outcome::Harmless
            })
            .await;
            for _ in 0..2 {
                group.write(n).await;
                group.compare(n).await;
            }
        }
        group.kill();
        read_tree(group.dir.path(), &mut group.files);
        group
    }

    /// Writes new data, and records the responses that it results in.
    pub async fn fill(&mut self, round: usize) {
        let channel = self.channel(0);
        self.history = queries::fill(&channel, round).await;
        self.expected.clear();
        for query in Query::ALL {
            let response = eventually("a response", async || query.run(channel.clone(), self.history).await).await;
            self.expected.push(response);
        }
    }

    /// Restores the recorded files.
    pub fn reset(&self) {
        fs::remove_dir_all(&self.dir).unwrap();
        for (path, data) in &self.files {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, data).unwrap();
        }
    }

    pub fn data_dir(&self, n: usize) -> PathBuf {
        self.dir.path().join(&self.members[n].name)
    }

    pub fn database(&self) -> PathBuf {
        self.data_dir(0).join("member/snap/db")
    }

    pub fn channel(&self, n: usize) -> Channel {
        Channel::from_shared(self.members[n].client.url())
            .unwrap()
            .connect_lazy()
    }

    /// Starts all members, and waits until each serves or has exited.
    pub async fn start(&mut self, flags: &[&str]) {
        let (cluster, flags) = (initial_cluster(&self.members), [FLAGS, flags].concat());
        for (n, member) in self.members.iter().enumerate() {
            self.processes
                .push(start_member(&self.program, member, &self.data_dir(n), &cluster, &flags));
        }
        let request = RangeRequest {
            key: "ready".into(),
            ..RangeRequest::default()
        };
        for n in (0..self.members.len()).rev() {
            let (mut kv, deadline) = (KvClient::new(self.channel(n)), self.deadline(n));
            eventually("the member serves or exits", async || {
                self.has_exited(n) || Instant::now() > deadline || kv.range(request.clone()).await.is_ok()
            })
            .await;
        }
    }

    fn deadline(&self, n: usize) -> Instant {
        Instant::now()
            + if n == 0 && self.program != quorate() && !self.files.is_empty() {
                ETCD_PATIENCE
            } else {
                TIMEOUT
            }
    }

    pub fn kill(&mut self) {
        self.processes.clear();
    }

    pub fn has_exited(&mut self, n: usize) -> bool {
        self.processes[n].exit_status().is_some()
    }

    pub async fn move_leader(&self, to: usize) {
        eventually("leadership moves", async || {
            let status = MaintenanceClient::new(self.channel(to))
                .status(StatusRequest {})
                .await
                .ok()?
                .into_inner();
            let target_id = status.header?.member_id;
            for n in (0..self.members.len()).filter(|_| status.leader != target_id) {
                MaintenanceClient::new(self.channel(n))
                    .move_leader(MoveLeaderRequest { target_id })
                    .await
                    .ok();
            }
            (status.leader == target_id).then_some(())
        })
        .await;
    }

    pub async fn write(&self, n: usize) {
        queries::put(&self.channel(n), "other", "value").await;
    }

    /// Sends all queries at once, so that they race with the member's exit. Those that fail are retried while it runs.
    pub async fn compare(&mut self, n: usize) -> Outcome {
        let (channel, history, deadline) = (self.channel(n), self.history, self.deadline(n));
        let mut open: Vec<_> = Query::ALL.into_iter().zip(self.expected.clone()).collect();
        let mut outcome = Outcome::Harmless;
        loop {
            let calls = open
                .iter()
                .map(|(query, _)| tokio::time::timeout_at(deadline.into(), query.run(channel.clone(), history)));
            let responses = join_all(calls).await;
            for ((query, expected), response) in std::mem::take(&mut open).into_iter().zip(responses) {
                match response {
                    Ok(Ok(response)) if response == expected => {}
                    // A hash that differs is how etcd shows damage.
                    Ok(Ok(_)) if query == Query::Hash && self.program != quorate() => {}
                    Ok(Ok(_)) if query == Query::Snapshot => outcome = outcome.max(Outcome::WrongSnapshot),
                    Ok(Ok(_)) => outcome = Outcome::WrongResponse,
                    Ok(Err(_)) | Err(_) => open.push((query, expected)),
                }
            }
            if open.is_empty() {
                return outcome;
            } else if self.has_exited(n) {
                return outcome.max(Outcome::Stopped);
            } else if Instant::now() > deadline {
                return outcome.max(Outcome::Failing);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until member 0 has exited, or has completed a scrub that started after this call.
    pub async fn wait_for_scrub(&mut self) {
        let scrubs = |group: &Group| group.processes[0].log().matches("verified the checksums").count();
        let before = scrubs(self);
        eventually("a scrub ends", async || {
            self.has_exited(0) || scrubs(self) >= before + 2
        })
        .await;
    }

    /// Waits until member 0 exits, and returns what its last log line reports as corrupt.
    pub fn damaged_part(&mut self) -> String {
        assert_eq!(self.processes[0].wait_for_exit().code(), Some(1));
        let log = self.processes[0].log();
        let mut lines = log
            .lines()
            .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let fatal = lines.rfind(|line| line["level"] == "fatal").unwrap();
        assert_eq!(fatal["damage"], "corrupt");
        fatal["damaged-part"].as_str().unwrap().to_owned()
    }
}
