//! Detects members that lost their data. The incarnation of a member is the name of its data directory. A member that
//! returns with its old ID and an empty disk would vote again in terms in which it has voted, and would count for
//! entries that it no longer has, so its peers reject it.
//!
//! Invariants:
//! - Incarnations are sent in headers of their own, which Go members neither send nor read: a request without them is
//!   not checked.
//! - A peer's incarnation is on disk before the peer's first request is accepted. It is also saved before the peer's
//!   stream is read, unless that write fails. It is deleted when the member is removed, since member IDs are never reused.
//! - A mismatch is always reported with status 412: 410 and 403 would make a Go member shut down.
//! - A directory that already held a log when it was named is "adopted": it came from etcd, or from a copy without the
//!   name. It has not lost data, so its new name replaces the old one. A restored snapshot is not adopted: it has
//!   neither the log nor the votes of the member whose ID it carries.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use disk::{Disk, RealDisk};
use http::HeaderMap;
use parking_lot::Mutex;
use replica::Incarnation;

use super::protocol::{EXPECTED_INCARNATION_HEADER, INCARNATION_HEADER, set_header};

const ADOPTED_SUFFIX: &str = ";adopted";
/// Part of every mismatch error, by which the rejected member recognizes it.
const MISMATCH: &str = "another data directory";

/// Names this member's directory, once it has one.
pub fn set_own(own: Incarnation, headers: &mut HeaderMap) {
    if let Some(value) = format(own).parse().ok().filter(|_| own.name != 0) {
        headers.insert(INCARNATION_HEADER, value);
    }
}

fn format(incarnation: Incarnation) -> String {
    let suffix = if incarnation.adopted { ADOPTED_SUFFIX } else { "" };
    format!("{:032x}{suffix}", incarnation.name)
}

fn parse(header: &str) -> Option<Incarnation> {
    let (name, adopted) = match header.strip_suffix(ADOPTED_SUFFIX) {
        Some(name) => (name, true),
        None => (header, false),
    };
    let name = u128::from_str_radix(name, 16).ok().filter(|name| *name != 0)?;
    Some(Incarnation { name, adopted })
}

/// Whether a peer's error reports an incarnation mismatch.
pub fn is_mismatch(error: &str) -> bool {
    error.contains(MISMATCH)
}

/// Why a peer is rejected, or the incarnations of the peers cannot be read or saved.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "member {member_id:x} has {MISMATCH} ({actual:032x}) than before ({expected:032x}): start it with its \
         previous directory; if that is lost, remove the member from the cluster and add a new one with an empty \
         directory. A restored snapshot can only replace the data of all members"
    )]
    Mismatch {
        member_id: u64,
        expected: u128,
        actual: u128,
    },
    #[error("{}: {}; the file can be deleted, peers are then registered again", .0.display(), .1)]
    Read(PathBuf, io::Error),
    #[error("saving peers to {}: {}", .0.display(), .1)]
    Save(PathBuf, io::Error),
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
}

/// Checks this member's incarnation against the one that a peer expects.
pub fn check_own(member_id: u64, own: Incarnation, expected_header: &str) -> Result<(), Error> {
    match parse(expected_header) {
        Some(expected) if own.name != 0 && !own.adopted && expected.name != own.name => Err(Error::Mismatch {
            member_id,
            expected: expected.name,
            actual: own.name,
        }),
        _ => Ok(()),
    }
}

/// The known incarnations of all peers.
#[derive(Debug, Default)]
pub struct Incarnations {
    /// Locked while the file is written. `None` in tests: nothing is saved.
    path: Arc<tokio::sync::Mutex<Option<PathBuf>>>,
    /// Never locked while waiting for the disk.
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// By member ID.
    known: BTreeMap<u64, u128>,
    /// The last mismatch logged for each member, so that each is logged once.
    logged: BTreeMap<u64, String>,
}

impl State {
    fn check(&mut self, member_id: u64, actual: Incarnation) -> Result<(), Error> {
        match self.known.get(&member_id).copied() {
            Some(known) if known != actual.name && !actual.adopted => {
                let error = Error::Mismatch {
                    member_id,
                    expected: known,
                    actual: actual.name,
                };
                if self.is_new(member_id, &error.to_string()) {
                    tracing::error!("rejected a peer: {error}");
                }
                Err(error)
            }
            _ => Ok(()),
        }
    }

    /// Whether this incarnation is saved already. Fails on a mismatch.
    fn is_known(&mut self, member_id: u64, actual: Incarnation) -> Result<bool, Error> {
        self.check(member_id, actual)?;
        Ok(self.known.get(&member_id) == Some(&actual.name))
    }

    fn is_new(&mut self, member_id: u64, error: &str) -> bool {
        self.logged.insert(member_id, error.to_owned()).as_deref() != Some(error)
    }
}

impl Incarnations {
    /// Reads the file at `path`, which has one line per member. A missing file is empty.
    pub fn open(path: PathBuf) -> Result<Incarnations, Error> {
        let failed = |error| Error::Read(path.clone(), error);
        let known = match std::fs::read_to_string(&path) {
            Ok(text) => parse_file(&text)
                .ok_or_else(|| failed(io::Error::other("not a list of members and their data directories")))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(failed(error)),
        };
        Ok(Incarnations {
            state: Arc::new(Mutex::new(State {
                known,
                ..State::default()
            })),
            path: Arc::new(tokio::sync::Mutex::new(Some(path))),
        })
    }

    /// Checks a peer's incarnation and saves it if it is new.
    pub async fn register(&self, member_id: u64, header: &str) -> Result<(), Error> {
        let Some(actual) = parse(header) else { return Ok(()) };
        if self.state.lock().is_known(member_id, actual)? {
            return Ok(());
        }
        let (path, state) = (self.path.clone().lock_owned().await, self.state.clone());
        let saved = tokio::task::spawn_blocking(move || save(&state, path.as_ref(), member_id, actual));
        saved.await?
    }

    /// Like [`Incarnations::register`], for a member that does not use its directory yet: nothing is saved.
    pub fn check(&self, member_id: u64, header: &str) -> Result<(), Error> {
        parse(header).map_or(Ok(()), |actual| self.state.lock().check(member_id, actual))
    }

    /// Adds the incarnation that this member expects a peer to have, so that the peer can reject a wrong one.
    pub fn set_expected(&self, member_id: u64, headers: &mut HeaderMap) -> io::Result<()> {
        match self.state.lock().known.get(&member_id) {
            Some(name) => set_header(headers, EXPECTED_INCARNATION_HEADER, &format!("{name:032x}")),
            None => Ok(()),
        }
    }

    /// Logs a mismatch that a peer reported.
    pub fn log_rejection(&self, member_id: u64, error: &str) {
        if self.state.lock().is_new(member_id, error) {
            tracing::error!(peer = format!("{member_id:x}"), "rejected by a peer: {error}");
        }
    }

    /// Forgets removed members. The file is not written here, because the caller must not wait for the disk; it is
    /// updated when the next peer is registered, and removed members are rejected anyway.
    pub fn forget(&self, removed: &[u64]) {
        let mut state = self.state.lock();
        state.known.retain(|id, _| removed.binary_search(id).is_err());
        state.logged.retain(|id, _| removed.binary_search(id).is_err());
    }
}

/// Writes the file with a new incarnation, which counts as known only then. Blocks.
fn save(state: &Mutex<State>, path: Option<&PathBuf>, member_id: u64, actual: Incarnation) -> Result<(), Error> {
    let mut known = {
        let mut state = state.lock();
        if state.is_known(member_id, actual)? {
            return Ok(());
        }
        state.known.clone()
    };
    if known.insert(member_id, actual.name).is_some() {
        tracing::warn!(
            peer = format!("{member_id:x}"),
            "the peer's data directory has a new name: its data came from a copy or from etcd"
        );
    }
    if let Some(path) = path {
        let text: String = known.iter().map(|(id, name)| format!("{id:x} {name:032x}\n")).collect();
        RealDisk
            .replace_file(path, text.as_bytes())
            .map_err(|error| Error::Save(path.clone(), error))?;
    }
    state.lock().known.insert(member_id, actual.name);
    Ok(())
}

fn parse_file(text: &str) -> Option<BTreeMap<u64, u128>> {
    let line = |line: &str| {
        let (id, name) = line.split_once(' ')?;
        Some((u64::from_str_radix(id, 16).ok()?, u128::from_str_radix(name, 16).ok()?))
    };
    text.lines().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(name: u128, adopted: bool) -> String {
        format(Incarnation { name, adopted })
    }

    #[tokio::test]
    async fn rejects_a_changed_incarnation_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peers");
        let peers = Incarnations::open(path.clone()).unwrap();
        peers.register(7, &header(1, false)).await.unwrap();
        peers.register(9, "no incarnation").await.unwrap();
        drop(peers);

        let peers = Incarnations::open(path).unwrap();
        peers.register(7, &header(1, false)).await.unwrap();
        let error = peers.register(7, &header(3, false)).await.unwrap_err().to_string();
        assert!(is_mismatch(&error) && error.contains("member 7"), "{error}");
        peers.register(7, &header(1, false)).await.unwrap();

        let mut headers = HeaderMap::new();
        peers.set_expected(9, &mut headers).unwrap();
        assert!(headers.is_empty());
        peers.set_expected(7, &mut headers).unwrap();
        assert_eq!(headers[EXPECTED_INCARNATION_HEADER], format!("{:032x}", 1));
    }

    #[tokio::test]
    async fn accepts_a_new_name_of_an_adopted_directory() {
        let peers = Incarnations::default();
        peers.register(8, &header(2, true)).await.unwrap();
        peers.register(8, &header(4, true)).await.unwrap();
        assert!(peers.register(8, &header(2, false)).await.is_err());
        peers.register(8, &header(4, false)).await.unwrap();
    }

    #[tokio::test]
    async fn forgets_removed_members() {
        let peers = Incarnations::default();
        peers.register(7, &header(1, false)).await.unwrap();
        peers.forget(&[7]);
        peers.check(7, &header(3, false)).unwrap();
        peers.register(7, &header(3, false)).await.unwrap();
    }

    #[tokio::test]
    async fn known_peers_do_not_wait_while_a_new_one_is_saved() {
        let peers = Incarnations::default();
        peers.register(7, &header(1, false)).await.unwrap();
        let hanging_write = peers.path.lock().await;
        let new_header = header(2, false);
        let mut new = std::pin::pin!(peers.register(8, &new_header));
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        assert!(new.as_mut().poll(&mut context).is_pending());
        peers.register(7, &header(1, false)).await.unwrap();
        drop(hanging_write);
        new.await.unwrap();
    }

    #[test]
    fn rejects_a_malformed_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("peers");
        std::fs::write(&path, "7 x\n").unwrap();
        assert!(
            Incarnations::open(path)
                .unwrap_err()
                .to_string()
                .contains("can be deleted")
        );
    }
}
