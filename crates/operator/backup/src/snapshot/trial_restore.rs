//! Opens a restored data directory with a temporary member and queries its content.
//!
//! Invariants:
//! - The member listens on loopback only, and is stopped when [`Server::inspect`] returns or is cancelled.
//! - The data may require authentication, so the member is asked as root,
//!   with a certificate of a CA that exists for this purpose only.

use crate::Error;
use planner::access::ROOT;
use quorate_adapters::certificates::{self, CertificateAuthority, Policy, Usage};
use quorate_adapters::etcd_client::{Access, Connections};
use quorate_adapters::system::files;
use std::ffi::OsString;
use std::net::TcpListener;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime};
use tokio::process::{Child, Command};
use tokio::time::Instant;

/// Start timeout; a large database has to be read first.
const START: Duration = Duration::from_secs(120);

const CA_FILE: &str = "trial-ca.crt";
const CERTIFICATE: &str = "trial.crt";
const KEY: &str = "trial.key";

/// A program with leading arguments that precede those of etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    pub program: OsString,
    pub leading: Vec<OsString>,
}

/// The content as reported by the member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoredData {
    /// HashKV at the requested revision.
    pub hash: u32,
    pub revision: i64,
    /// Number of keys visible to clients.
    pub keys: u64,
}

impl Server {
    /// Opens a data directory that `etcdutl snapshot restore` created with default settings.
    pub async fn inspect(&self, data: &Path, revision: i64) -> Result<RestoredData, Error> {
        let (client, peer) = (free_url("https")?, free_url("http")?);
        let log = data.join("trial.log");
        let failed = |what: &str, error: std::io::Error| Error::Tool(format!("temporary member: {what}: {error}"));
        let access = issue_certificates(data)?;
        let output = std::fs::File::create(&log).map_err(|error| failed("its log", error))?;
        let errors = output.try_clone().map_err(|error| failed("its log", error))?;

        let mut child = Command::new(&self.program)
            .args(&self.leading)
            .arg("--data-dir")
            .arg(data)
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--auto-compaction-retention", "0"])
            .args(["--client-cert-auth", "--cert-file"])
            .arg(data.join(CERTIFICATE))
            .arg("--key-file")
            .arg(data.join(KEY))
            .arg("--trusted-ca-file")
            .arg(data.join(CA_FILE))
            .stdin(Stdio::null())
            .stdout(output)
            .stderr(errors)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed("it cannot be started", error))?;

        let db_bytes = std::fs::metadata(data.join("member/snap/db")).map_or(0, |file| file.len());
        let timeout = quorate_adapters::system::clock::scaled_to_size(START, db_bytes);
        let found = ask(&mut child, &client, access, revision, &log, timeout).await;
        // The member's files are removed with the spool directory.
        child.kill().await.ok();
        found
    }
}

/// Writes the certificate of the member, and returns that of its client.
fn issue_certificates(data: &Path) -> Result<Access, Error> {
    let (policy, now) = (Policy::default(), SystemTime::now());
    let issue = || -> Result<_, certificates::Error> {
        let ca = CertificateAuthority::create("temporary member", &policy, now)?;
        let server = ca.issue(
            "temporary member",
            &["127.0.0.1".to_owned()],
            Usage::Member,
            &policy,
            now,
        )?;
        let client = ca.issue(ROOT, &[], Usage::Client, &policy, now)?;
        Ok((ca.current.certificate, server, client))
    };
    let failed = |error: &dyn std::fmt::Display| Error::Tool(format!("temporary member: {error}"));
    let (ca_bundle, server, identity) = issue().map_err(|error| failed(&error))?;
    for (name, content) in [
        (CA_FILE, &ca_bundle),
        (CERTIFICATE, &server.certificate),
        (KEY, &server.key),
    ] {
        files::write(&data.join(name), content.as_bytes()).map_err(|error| failed(&error))?;
    }
    Ok(Access { ca_bundle, identity })
}

/// Waits until the temporary member serves reads, and then queries its data at `revision`. Errors are expected while
/// the member starts, so they are retried until it exits or `timeout` has passed.
async fn ask(
    child: &mut Child,
    url: &str,
    access: Access,
    revision: i64,
    log: &Path,
    timeout: Duration,
) -> Result<RestoredData, Error> {
    let end = Instant::now() + timeout;
    let connections = Connections::new();
    connections.trust(Some(access));

    loop {
        if let Ok(Some(status)) = child.try_wait() {
            return Err(Error::Tool(format!(
                "the temporary member rejected the restored data ({status}): {}",
                last_line(log)
            )));
        }

        let responded = async {
            let member = connections.member(url).await?;
            member.linearizable().await?;
            Ok::<_, quorate_adapters::etcd_client::Error>(member)
        };
        match responded.await {
            Ok(member) => {
                return Ok(RestoredData {
                    hash: member.hash_kv(revision).await?.hash,
                    revision: member.status().await?.revision,
                    keys: member.count_keys(revision).await?,
                });
            }
            Err(error) if Instant::now() > end => return Err(error.into()),
            Err(_) => {
                connections.forget(url);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// A URL with a free port.
fn free_url(scheme: &str) -> Result<String, Error> {
    TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .map(|address| format!("{scheme}://{address}"))
        .map_err(|error| Error::Tool(format!("temporary member: no free port: {error}")))
}

fn last_line(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    text.lines().last().unwrap_or_default().chars().take(500).collect()
}
