//! Files of a local cluster.

use crate::cli::backend::report::{Archive, LOG_BYTES_MAX};
use crate::operator::runtime::local::records::{ClusterRecord, Layout};
use serde_json::Value;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

/// Files with records of a cluster and of a member. Neither contains keys or certificates.
const CLUSTER_RECORDS: [&str; 3] = ["cluster", "journal", "requests"];
const MEMBER_RECORDS: [&str; 2] = ["volume", "process"];

pub fn add_cluster(archive: &mut Archive, directory: &Path, cluster: &str) -> anyhow::Result<()> {
    let layout = Layout::new(directory, cluster);
    for record in CLUSTER_RECORDS {
        add_record(
            archive,
            &layout.file(&format!("{record}.json")),
            &format!("{cluster}/{record}.yaml"),
        )?;
    }
    add_log(archive, &layout.file("events.log"), &format!("{cluster}/events.txt"))?;
    let members = match ClusterRecord::load(&layout) {
        Ok(record) => record.map(|record| record.volumes).unwrap_or_default(),
        // Reported above.
        Err(_) => return Ok(()),
    };
    for member in members.keys() {
        let path = |file: &str| format!("{cluster}/members/{member}/{file}");
        for record in MEMBER_RECORDS {
            add_record(
                archive,
                &layout.of(member, &format!("{record}.json")),
                &path(&format!("{record}.yaml")),
            )?;
        }
        add_log(archive, &layout.of(member, "log"), &path("log.txt"))?;
    }
    Ok(())
}

/// Adds a JSON file, if it exists.
fn add_record(archive: &mut Archive, file: &Path, path: &str) -> anyhow::Result<()> {
    match crate::system::files::read_json::<Value>(file) {
        Ok(Some(value)) => archive.add_yaml(path, &value),
        Ok(None) => Ok(()),
        Err(error) => archive.add_result(path, Err(error.to_string())),
    }
}

fn add_log(archive: &mut Archive, log: &Path, path: &str) -> anyhow::Result<()> {
    archive.add_result(path, read_end(log).map_err(|error| error.to_string()))
}

/// The last [`LOG_BYTES_MAX`] of a log, from the start of a line.
fn read_end(log: &Path) -> std::io::Result<String> {
    let mut file = File::open(log)?;
    let from = file.metadata()?.len().saturating_sub(LOG_BYTES_MAX);
    file.seek(SeekFrom::Start(from))?;
    let mut bytes = Vec::new();
    file.take(LOG_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(match text.split_once('\n') {
        // The first line may be cut off, and with it the name of a secret value.
        Some((_, rest)) if from > 0 => rest.to_owned(),
        _ => text.into_owned(),
    })
}
