//! Certificates of a cluster on disk: CAs, and those of members, of the operator and of users.
//!
//! Invariants:
//! 1. Only the owner can read keys. Every file is replaced atomically, because servers read them at any handshake. A
//!    server that finds a new certificate with an old key keeps its current ones and reads again, as etcd does.
//! 2. The keys of the CAs are in `pki/` only.

use super::records::Layout;
use crate::certificates::{
    self, CertificateAuthority, Identity, RotationStage, Signer, Usage, accepts_certificates_of,
};
use crate::etcd_client::Access;
use crate::operator::reconciler::certificates::{CLIENT, PEER, Rotations, SEPARATION_TOKEN, Side, policy, summary};
use crate::planner::spec::{Engine, Issuer, Tls, TlsSide};
use crate::planner::state::Certificate;
use crate::planner::{ClusterSpec, Timestamp};
use crate::system::environment::timestamp_of;
use crate::system::files;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A revocation does not wait for clients, and members check their files at every handshake.
const REVOCATION_PAUSE: Duration = Duration::from_secs(2);
/// Members and clients that follow their files have read a changed one after this long.
const RELOAD_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Certificate(#[from] certificates::Error),
    #[error(transparent)]
    File(#[from] files::Error),
    #[error("spec.tls.{side}.certManager needs Kubernetes: use selfSigned, or secretRef with the path of a directory")]
    CertManager { side: &'static str },
    #[error(
        "spec.tls.{side}.secretRef: {} is missing: the directory needs ca.crt, tls.crt and tls.key",
        path.display()
    )]
    Missing { side: &'static str, path: PathBuf },
}

/// Subject alternative names of members. Clients outside come through a tunnel or proxy.
pub(super) fn server_names(desired: &ClusterSpec, side: Side) -> Vec<String> {
    let external = if side == CLIENT {
        desired.client_service.external_addresses.as_slice()
    } else {
        &[]
    };
    let mut names = ["127.0.0.1", "::1", "localhost"].map(str::to_owned).to_vec();
    for address in external {
        if !names.contains(&address.host) {
            names.push(address.host.clone());
        }
    }
    names
}

/// The CA of one side, with its key.
pub fn ca_file(layout: &Layout, side: Side) -> PathBuf {
    layout.file("pki").join(format!("{}s.json", side.name))
}

#[derive(Debug, Default)]
pub struct Renewals {
    /// One for every certificate or CA that has changed.
    pub messages: Vec<String>,
    pub rotations: Rotations,
}

/// Starts to replace the cluster's own CAs.
pub fn revoke(layout: &Layout, desired: &ClusterSpec, token: &str) -> Result<(), Error> {
    for (side, tls) in [(CLIENT, &desired.tls.client), (PEER, &desired.tls.peer)] {
        let file = ca_file(layout, side);
        if let Some(tls) = tls
            && let Some(mut ca) = files::read_json::<CertificateAuthority>(&file)?
        {
            ca.revoke(token, &title(desired, side), &policy(side, tls), SystemTime::now())?;
            files::write_json(&file, &ca)?;
        }
    }
    Ok(())
}

/// The CAs that have issued the clients' certificates. They are unknown until the first ones are written.
fn client_cas(layout: &Layout) -> Result<String, files::Error> {
    Ok(text(
        files::read(&layout.file("pki").join("ca.crt"))?.unwrap_or_default(),
    ))
}

/// Whether the peer port accepts client certificates, with a CA that the user provides.
pub fn shares_provided_ca(layout: &Layout, tls: &Tls) -> Result<bool, files::Error> {
    let Some(Issuer::Secret { name, .. }) = tls.peer.as_ref().map(|peer| &peer.issuer) else {
        return Ok(false);
    };
    let peer_cas = files::read(&Path::new(name).join("ca.crt"))?.unwrap_or_default();
    Ok(accepts_certificates_of(&text(peer_cas), &client_cas(layout)?))
}

/// Starts to replace the cluster's own peer CA if it accepts client certificates, and if that is allowed.
pub fn separate_cas(layout: &Layout, desired: &ClusterSpec, is_allowed: bool) -> Result<(), Error> {
    let Some(peer) = desired
        .tls
        .peer
        .as_ref()
        .filter(|peer| peer.issuer == Issuer::SelfSigned)
    else {
        return Ok(());
    };
    let file = ca_file(layout, PEER);
    if let Some(mut ca) = files::read_json::<CertificateAuthority>(&file)?
        && is_allowed
        && !ca.is_revoking
        && accepts_certificates_of(&ca.bundle(), &client_cas(layout)?)
    {
        ca.revoke(
            SEPARATION_TOKEN,
            &title(desired, PEER),
            &policy(PEER, peer),
            SystemTime::now(),
        )?;
        files::write_json(&file, &ca)?;
    }
    Ok(())
}

fn title(desired: &ClusterSpec, side: Side) -> String {
    format!("{} {}s", desired.name, side.name)
}

/// Issues and renews all certificates. `running` are the start times of all members.
pub fn ensure(
    layout: &Layout,
    desired: &ClusterSpec,
    tls: &Tls,
    members: &[String],
    running: &[Timestamp],
) -> Result<Renewals, Error> {
    let mut rotated = Renewals::default();
    for (side, tls) in [(CLIENT, &tls.client), (PEER, &tls.peer)] {
        if let Some(tls) = tls {
            ensure_side(layout, desired, side, tls, members, running, &mut rotated)?;
        }
    }
    Ok(rotated)
}

/// Issues and renews the certificates of one side (client or peer), and advances the rotation of its CA. A rotation
/// first distributes the next CA, then signs with it, and finally drops the previous one. `running` has the start times
/// of the members.
fn ensure_side(
    layout: &Layout,
    desired: &ClusterSpec,
    side: Side,
    tls: &TlsSide,
    members: &[String],
    running: &[Timestamp],
    renewals: &mut Renewals,
) -> Result<(), Error> {
    let messages = &mut renewals.messages;
    match &tls.issuer {
        Issuer::CertManager { .. } => return Err(Error::CertManager { side: side.name }),
        Issuer::Secret { name, clients } => {
            let clients = clients.as_ref().unwrap_or(name);
            return copy_from(layout, side, Path::new(name), Path::new(clients), members);
        }
        Issuer::SelfSigned => {}
    }

    let (policy, now) = (policy(side, tls), SystemTime::now());
    let title = title(desired, side);
    let file = ca_file(layout, side);
    let mut ca = match files::read_json::<CertificateAuthority>(&file)? {
        Some(ca) => ca,
        None => CertificateAuthority::create(&title, &policy, now)?,
    };

    // A rotation advances only after all members have read the files of its current stage. The stage began no later
    // than the last change of the CA file.
    let changed = std::fs::metadata(&file).and_then(|meta| meta.modified()).ok();
    // A revocation does not wait for clients to reload their files.
    let reload_time = if ca.is_revoking { REVOCATION_PAUSE } else { RELOAD_TIME };
    let all_read = changed.is_some_and(|changed| match (desired.engine, ca.stage()) {
        // Upstream reads its bundle of CAs once, at its start (etcd client/pkg/transport/listener.go).
        (Engine::Etcd, RotationStage::Distributing) => running.iter().all(|started| *started > timestamp_of(changed)),
        _ => now.duration_since(changed).is_ok_and(|age| age > reload_time),
    });
    // Dropping the previous CA needs no check of the certificates: the loop below replaced them all when the current CA
    // started to sign.
    if ca.advance(&title, &policy, now, all_read)? {
        messages.push(format!("{} CA: {}", side.name, describe(&ca)));
    }
    files::write_json(&file, &ca)?;

    let bundle = ca.bundle();
    let signer = Signer { ca, policy, now };
    renewals.rotations.add(&signer)?;
    let names = server_names(desired, side);
    for member in members {
        let tls = layout.of(member, "tls");
        let why = leaf(&signer, &tls, side.leaf, member, &names, Usage::Member)?;
        messages.extend(why.map(|why| format!("issued a new {} certificate for {member}: {why}", side.name)));
        files::write(&tls.join(side.bundle), bundle.as_bytes())?;
    }

    if side == CLIENT {
        // With etcd's auth the common name is the user (etcd server/auth/store.go, AuthInfoFromTLS): the operator is
        // root, so that it can maintain a cluster that has auth enabled.
        let why = leaf(&signer, &layout.file("pki"), "operator", "root", &[], Usage::Client)?;
        messages.extend(why.map(|why| format!("issued a new operator certificate: {why}")));
        let why = leaf(&signer, &layout.file("tls"), "client", "client", &[], Usage::Client)?;
        messages.extend(why.map(|why| format!("issued a new client certificate, tls/client.crt: {why}")));
        files::write(&layout.file("pki").join("ca.crt"), bundle.as_bytes())?;
        files::write(&layout.file("tls").join("ca.crt"), bundle.as_bytes())?;
    }
    Ok(())
}

fn describe(ca: &CertificateAuthority) -> &'static str {
    match ca.stage() {
        RotationStage::Distributing if ca.is_next_trusted => {
            "the new CA signs for clients, and members keep the old one until shortly before it expires"
        }
        RotationStage::Distributing => "a new CA is trusted too, and signs once all members have read it (1 of 3)",
        RotationStage::Replacing => {
            "the new CA signs; the old one stays trusted until its certificates are replaced (2 of 3)"
        }
        RotationStage::Stable => "the old CA is no longer trusted (3 of 3)",
    }
}

/// Issues `<stem>.crt` and `<stem>.key` in `directory` unless they are valid. Returns the reason if it replaced
/// existing ones.
fn leaf(
    signer: &Signer,
    directory: &Path,
    stem: &str,
    subject: &str,
    names: &[String],
    usage: Usage,
) -> Result<Option<String>, Error> {
    let (certificate, key) = (
        directory.join(format!("{stem}.crt")),
        directory.join(format!("{stem}.key")),
    );
    let (pair, replaced) = signer.renew(pair(&certificate, &key)?, subject, names, usage)?;
    write_pair(directory, stem, pair.certificate.as_bytes(), pair.key.as_bytes())?;
    Ok(replaced)
}

/// Writes `<stem>.crt` and `<stem>.key`, unless they are unchanged.
pub fn write_pair(directory: &Path, stem: &str, certificate: &[u8], key: &[u8]) -> Result<bool, files::Error> {
    let path = |extension: &str| directory.join(format!("{stem}.{extension}"));
    files::write_together(&[(&path("key"), key), (&path("crt"), certificate)])
}

/// Copies the user's certificates: `from` for the members, `clients` for their clients. The files are named as in a
/// Secret of type kubernetes.io/tls.
fn copy_from(layout: &Layout, side: Side, from: &Path, clients: &Path, members: &[String]) -> Result<(), Error> {
    let read = |from: &Path, name: &str| {
        let path = from.join(name);
        files::read(&path)?.ok_or(Error::Missing { side: side.name, path })
    };
    let all = |from: &Path| Ok::<_, Error>((read(from, "ca.crt")?, read(from, "tls.crt")?, read(from, "tls.key")?));
    let (mut ca_bundle, certificate, key) = all(from)?;
    let (others, client_certificate, client_key) = all(clients)?;
    if others != ca_bundle {
        ca_bundle.extend(others);
    }
    for member in members {
        let tls = layout.of(member, "tls");
        write_pair(&tls, side.leaf, &certificate, &key)?;
        files::write(&tls.join(side.bundle), &ca_bundle)?;
    }
    if side == CLIENT {
        for (directory, stem) in [("pki", "operator"), ("tls", "client")] {
            let directory = layout.file(directory);
            write_pair(&directory, stem, &client_certificate, &client_key)?;
            files::write(&directory.join("ca.crt"), &ca_bundle)?;
        }
    }
    Ok(())
}

/// The operator's TLS material; `None` without TLS, or before it was issued.
pub fn access(layout: &Layout, tls: &Tls) -> Result<Option<Access>, Error> {
    if tls.client.is_none() {
        return Ok(None);
    }
    let pki = layout.file("pki");
    let (Some(ca_bundle), Some(identity)) = (
        files::read(&pki.join("ca.crt"))?,
        pair(&pki.join("operator.crt"), &pki.join("operator.key"))?,
    ) else {
        return Ok(None);
    };
    Ok(Some(Access {
        ca_bundle: String::from_utf8_lossy(&ca_bundle).into_owned(),
        identity,
    }))
}

pub fn certificate_of(layout: &Layout, member: &str) -> Option<Certificate> {
    let tls = layout.of(member, "tls");
    summary(member, |name| Some(text(files::read(&tls.join(name)).ok()??)))
}

pub(super) fn pair(certificate: &Path, key: &Path) -> Result<Option<Identity>, files::Error> {
    let (certificate, key) = (files::read(certificate)?.map(text), files::read(key)?.map(text));
    Ok(certificate
        .zip(key)
        .map(|(certificate, key)| Identity { certificate, key }))
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reissues_only_damaged_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path(), "demo");
        let desired = ClusterSpec::new("demo", "u", 3);
        let members = vec!["demo-a".to_owned()];
        ensure(&layout, &desired, &desired.tls, &members, &[]).unwrap();
        let ca = || std::fs::read(ca_file(&layout, PEER)).unwrap();
        let before = ca();
        let key = layout.of("demo-a", "tls").join("peer.key");
        let first = std::fs::read(&key).unwrap();
        ensure(&layout, &desired, &desired.tls, &members, &[]).unwrap();
        assert_eq!(std::fs::read(&key).unwrap(), first, "valid certificates are kept");
        assert!(access(&layout, &desired.tls).unwrap().is_some());

        std::fs::write(layout.of("demo-a", "tls").join("peer.crt"), "garbage").unwrap();
        ensure(&layout, &desired, &desired.tls, &members, &[]).unwrap();
        assert_ne!(std::fs::read(&key).unwrap(), first);
        assert_eq!(ca(), before, "the CA did not change");
    }

    #[test]
    fn reports_a_missing_user_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path(), "demo");
        let mut desired = ClusterSpec::new("demo", "u", 1);
        let own = dir.path().join("own");
        if let Some(side) = &mut desired.tls.client {
            side.issuer = Issuer::Secret {
                name: own.display().to_string(),
                clients: None,
            };
        }
        let error = ensure(&layout, &desired, &desired.tls, &[], &[])
            .unwrap_err()
            .to_string();
        assert!(error.contains("ca.crt") && error.contains("spec.tls.client"), "{error}");
    }
}
