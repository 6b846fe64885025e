//! The command `snapshot save`.
//!
//! Invariant: the snapshot is written to a `.part` file, which is renamed once it is complete and durable.

use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use disk::{Disk as _, RealDisk};
use proto::etcdserverpb as pb;

use super::client::CallError;
use super::json::Json;
use super::{BAD_FEATURE, ERROR, Exit, INTERRUPTED, Session, connect, log};
use crate::gotext;

/// Length of the checksum at the end of a snapshot. The length of the database before it is a multiple of 512 bytes.
const CHECKSUM: u64 = 32;

fn info(logger: Option<&str>, message: &str, fields: &[(&'static str, Json)]) {
    log::log(
        "info",
        logger,
        concat!("etcdctl/snapshot.rs:", line!()),
        message,
        fields,
    );
}

/// Removes the temporary file when it is dropped.
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // After a successful save, the file has been renamed and this fails.
        let _gone = std::fs::remove_file(&self.0);
    }
}

pub(super) async fn save(run: &mut Session) -> Result<(), Exit> {
    if run.call.arguments.len() != 1 {
        return Err(Exit::arguments("snapshot save expects one argument <filename>"));
    }
    let path = PathBuf::from(OsString::from_vec(run.call.arguments[0].clone()));
    let (mut config, _) = run.config()?;
    config.logger = "client";
    // By default there is no timeout, because databases can be large.
    let deadline = run.call.changed("command-timeout").then(|| run.deadline()).flatten();
    let [endpoint] = config.endpoints.as_slice() else {
        let text = format!(
            "snapshot must be requested to one selected node, not multiple [{}]",
            config.endpoints.join(" ")
        );
        return Err(Exit::new(INTERRUPTED, text));
    };
    let endpoint = endpoint.clone();

    let failed = |text: String| Exit::new(INTERRUPTED, text);
    let client = connect(config).await.map_err(|exit| match exit.code {
        super::BAD_CONNECTION => failed(exit.text),
        _ => exit,
    })?;

    let (part, mut file) = create_part_file(&path)?;

    let start = Instant::now();
    let method = "/etcdserverpb.Maintenance/Snapshot";
    let request = pb::SnapshotRequest {};
    let broken = |failure: CallError| failed(failure.to_string());
    let mut chunks = client
        .server_stream::<_, pb::SnapshotResponse>(method, &request, deadline)
        .await
        .map_err(broken)?;
    info(Some("client"), "opened snapshot stream; downloading", &[]);
    info(None, "fetching snapshot", &[("endpoint", Json::text(endpoint.clone()))]);

    let (mut size, mut version) = (0u64, String::new());
    while let Some(chunk) = chunks.next().await.map_err(broken)? {
        if !chunk.version.is_empty() {
            version = chunk.version;
        }
        size += chunk.blob.len() as u64;
        let written = file.write_all(&chunk.blob);
        written.map_err(|error| failed(format!("could not write snapshot: write {}: {error}", part.0.display())))?;
    }
    info(Some("client"), "completed snapshot read; closing", &[]);

    // Only a complete and durable snapshot may replace the file at `path`.
    // A complete one is a multiple of 512 bytes, followed by the checksum.
    if size % 512 != CHECKSUM {
        return Err(failed(format!("sha256 checksum not found [bytes: {size}]")));
    }
    file.sync_all()
        .map_err(|error| failed(format!("could not fsync snapshot: {error}")))?;
    drop(file);
    info(
        None,
        "fetched snapshot",
        &[
            ("endpoint", Json::text(endpoint)),
            ("size", Json::text(gotext::human_bytes(size))),
            ("took", Json::text(gotext::duration(start.elapsed()))),
            ("etcd-version", Json::text(version.clone())),
        ],
    );

    let (from, to) = (part.0.display().to_string(), path.display().to_string());
    std::fs::rename(&part.0, &path).map_err(|error| failed(format!("could not rename {from} to {to} ({error})")))?;
    // Without this, a power cut could undo the rename. A user who may write to a directory need not be allowed to open
    // it, so a failure does not fail the command.
    if let Err(error) = RealDisk.sync_dir(path.parent().unwrap_or(&path)) {
        info(
            None,
            "could not fsync the directory",
            &[("error", Json::text(error.to_string()))],
        );
    }
    info(None, "saved", &[("path", Json::text(to.clone()))]);

    let mut out = format!("Snapshot saved at {to}\n");
    if !version.is_empty() {
        out.push_str(&format!("Server version {version}\n"));
    }
    crate::write_out(out);
    Ok(())
}

/// Creates the file that receives the snapshot until it is renamed to `path`.
fn create_part_file(path: &Path) -> Result<(TemporaryFile, File), Exit> {
    let mut name = path.as_os_str().to_owned();
    name.push(".part");
    let part = TemporaryFile(name.into());

    let opened = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&part.0);
    let file = opened.map_err(|error| {
        let (part, reason) = (part.0.display(), gotext::open_failure(&error));
        Exit::new(INTERRUPTED, format!("could not open {part} (open {part}: {reason})"))
    })?;

    info(
        None,
        "created temporary db file",
        &[("path", Json::text(part.0.display().to_string()))],
    );
    Ok((part, file))
}

/// `snapshot status` and `snapshot restore`, which have moved to etcdutl, are still supported and call it.
pub(super) fn moved(run: &mut Session, command: &str) -> Result<(), Exit> {
    let format = run.call.text("write-out");
    if !matches!(format.as_str(), "simple" | "json" | "table" | "fields" | "protobuf") {
        return Err(Exit::new(BAD_FEATURE, "unsupported output format"));
    }
    eprintln!("Deprecated: Use `etcdutl snapshot {command}` instead.\n");
    let mut words: Vec<OsString> = ["etcdutl", "snapshot", command, "-w", &format]
        .map(OsString::from)
        .to_vec();
    for flag in crate::etcdutl::RESTORE_FLAGS {
        if run.call.changed(flag.name) {
            words.push(format!("--{}={}", flag.name, run.call.text(flag.name)).into());
        }
    }
    words.push("--".into());
    words.extend(run.call.arguments.iter().cloned().map(OsString::from_vec));
    match crate::etcdutl(words) {
        code if code == ExitCode::SUCCESS => Ok(()),
        _ => Err(Exit::silent(ERROR)),
    }
}
