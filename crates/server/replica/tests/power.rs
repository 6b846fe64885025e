//! Power cuts and failed writes at every disk operation of a member: acknowledged writes survive, and a member that
//! could not store something stops.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::world::step;
use disk::{Disk, MemoryDisk};
use prost::Message as _;
use proto::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader};
use replica::{Config, Input, Output, Replica, Start};

const PUTS: usize = 20;

/// The acknowledged writes of a member, and the error that ended it.
#[derive(Default, Debug)]
struct Run {
    acknowledged: Vec<String>,
    error: Option<String>,
}

/// Starts a single member and writes keys `{prefix}{n}` until the first error.
fn run(disk: &MemoryDisk, prefix: &str, puts: usize) -> Run {
    let mut acknowledged = Vec::new();
    let result = write(disk, prefix, puts, &mut acknowledged);
    Run {
        acknowledged,
        error: result.err().map(|error| error.to_string()),
    }
}

fn write(
    disk: &MemoryDisk,
    prefix: &str,
    puts: usize,
    acknowledged: &mut Vec<String>,
) -> Result<(), Box<dyn std::error::Error>> {
    let members = [("a".to_owned(), vec!["http://a:2380".to_owned()])].into();
    let config = Config {
        data_dir: PathBuf::from("/data"),
        name: "a".into(),
        start: Start::New {
            members,
            token: "power".into(),
        },
        snapshot_count: 7,
        catch_up_entries: 5,
        ..Config::default()
    };
    let mut now = Duration::from_secs(1);
    let (mut replica, mut writer) = Replica::open(disk.clone(), config, now)?;
    let mut inputs = vec![Input::AdvanceTicks(9)];
    let mut waiting = None;
    let mut written = 0;
    for turn in 0..10_000 {
        if waiting.is_none() && written == puts {
            return Ok(replica.close()?);
        }
        now += Duration::from_millis(30);
        if turn % 2 == 0 {
            inputs.push(Input::Tick);
        }
        if waiting.is_none() && replica.is_leader() {
            let key = format!("{prefix}{written}");
            let put = PutRequest {
                key: key.clone().into(),
                value: "v".repeat(300).into(),
                ..Default::default()
            };
            let id = replica.ids().next();
            let header = Some(RequestHeader {
                id,
                ..Default::default()
            });
            let request = InternalRaftRequest {
                header,
                put: Some(put),
                ..Default::default()
            };
            inputs.push(Input::Propose(replica::Proposal::new(
                id,
                request.encode_to_vec().into(),
            )));
            waiting = Some((id, key));
        }
        while !inputs.is_empty() {
            for input in std::mem::take(&mut inputs) {
                let mut jobs = Vec::new();
                for output in step(&mut replica, input, now)? {
                    match output {
                        Output::Persist(job) => jobs.push(job),
                        Output::Database(job) => inputs.push(Input::Database(job.run()?)),
                        Output::Applied(results) => {
                            for (id, result) in results {
                                result?;
                                if let Some((_, key)) = waiting.take_if(|(wanted, _)| *wanted == id) {
                                    acknowledged.push(key);
                                    written += 1;
                                }
                            }
                        }
                        _ => {}
                    }
                }
                if !jobs.is_empty() {
                    inputs.push(Input::Persisted(writer.persist(&mut jobs)?));
                }
            }
        }
    }
    Err("no progress".into())
}

fn assert_holds(disk: &MemoryDisk, keys: &[String], context: &str) {
    let config = Config {
        data_dir: PathBuf::from("/data"),
        name: "a".into(),
        ..Config::default()
    };
    let (mut replica, mut writer) = Replica::open(disk.clone(), config, Duration::ZERO).expect(context);
    let mut jobs = Vec::new();
    for _ in 0..40 {
        let report = writer.persist(&mut jobs).expect(context);
        for input in [Input::Persisted(report), Input::Tick] {
            for output in step(&mut replica, input, Duration::from_secs(1)).expect(context) {
                if let Output::Persist(job) = output {
                    jobs.push(job);
                }
            }
        }
    }
    let view = replica.state().reader().view();
    for key in keys {
        assert!(
            view.get(key.as_bytes()).unwrap().is_some(),
            "{context}: {key} was acknowledged and is lost"
        );
    }
}

fn empty_disk(seed: u64) -> MemoryDisk {
    let disk = MemoryDisk::new(seed);
    // A record that lacks only its last byte is rejected, because damage looks the same. `crates/server/wal` tests torn
    // sectors.
    disk.set_tear_sectors(false);
    disk.create_dir_all(Path::new("/data")).unwrap();
    disk.sync_dir(Path::new("/")).unwrap();
    disk
}

/// The first and the last disk operation of a run without faults.
fn operations() -> (u64, u64) {
    let disk = empty_disk(0);
    let start = disk.operations();
    let run = run(&disk, "k", PUTS);
    assert_eq!((run.acknowledged.len(), &run.error), (PUTS, &None));
    (start, disk.operations())
}

#[test]
fn survives_power_cut_at_any_disk_operation() {
    let (start, end) = operations();
    assert!(end - start > 100, "{start}..{end}");
    for at in start..end {
        let disk = empty_disk(at);
        disk.cut_power_at(at);
        let first = run(&disk, "k", PUTS);
        assert!(first.error.is_some() || first.acknowledged.len() == PUTS);
        disk.crash();
        // And once more during the recovery.
        disk.cut_power_at(disk.operations() + at % 23);
        let second = run(&disk, "l", 3);
        disk.crash();
        let third = run(&disk, "m", 3);
        assert_eq!(
            third.error, None,
            "cut at {at} of {start}..{end}, then {:?}",
            second.error
        );
        let acknowledged: Vec<String> = [first.acknowledged, second.acknowledged, third.acknowledged].concat();
        assert_holds(&disk, &acknowledged, &format!("cut at {at}"));
    }
}

#[test]
fn survives_failure_of_any_disk_operation() {
    let (start, end) = operations();
    for at in start..end {
        let disk = empty_disk(at);
        disk.fail_at(at, std::io::ErrorKind::StorageFull);
        let first = run(&disk, "k", PUTS);
        // It may continue if only the deletion of an obsolete file failed.
        if first.error.is_none() {
            assert_eq!(first.acknowledged.len(), PUTS);
        }
        disk.crash();
        let second = run(&disk, "l", 3);
        assert_eq!(
            second.error, None,
            "failed at {at}, first run ended with {:?}",
            first.error
        );
        let acknowledged: Vec<String> = [first.acknowledged, second.acknowledged].concat();
        assert_holds(&disk, &acknowledged, &format!("failed at {at}"));
    }
}
