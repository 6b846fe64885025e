//! Loopback ports of members. They are stored, so that the endpoints of a cluster never change.
//!
//! Invariant: members of one directory never share a port, and a port is free when it is assigned.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;

/// Linux uses the ports from 32768 for outgoing connections (net.ipv4.ip_local_port_range), which would make them busy
/// at random.
const RANGE: std::ops::Range<u16> = 10_000..32_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    /// etcd's 2379.
    pub client: u16,
    /// etcd's 2380.
    pub peer: u16,
    /// Plain HTTP without data; etcd's 2381.
    pub metrics: u16,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "cannot find three consecutive free ports between {} and {} on 127.0.0.1; stop the processes that listen there",
    RANGE.start,
    RANGE.end
)]
pub struct NoneFree;

impl Ports {
    /// Finds three free ports that are not in `taken`. The search starts at a hash of `directory`, so that clusters in
    /// different directories rarely conflict, and a directory usually gets the same ports again.
    pub fn find(directory: &Path, taken: &BTreeSet<u16>) -> Result<Ports, NoneFree> {
        blocks(directory)
            .flat_map(|base| [base, base + 3, base + 6])
            .map(|base| Ports {
                client: base,
                peer: base + 1,
                metrics: base + 2,
            })
            .find(|ports| ports.all().iter().all(|port| !taken.contains(port) && free(*port)))
            .ok_or(NoneFree)
    }

    pub fn all(&self) -> [u16; 3] {
        [self.client, self.peer, self.metrics]
    }

    /// The first port on which another program listens.
    pub fn busy(&self) -> Option<u16> {
        self.all().into_iter().find(|port| !free(*port))
    }
}

/// Blocks of ten ports, from one that depends on `directory`. Members use the first nine.
fn blocks(directory: &Path) -> impl Iterator<Item = u16> {
    let count = (RANGE.end - RANGE.start) / 10;
    let seed = directory
        .as_os_str()
        .as_encoded_bytes()
        .iter()
        .fold(0u32, |hash, byte| {
            // FNV-1a
            (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
        });
    // The remainder is below `count`, a u16.
    let first = u16::try_from(seed % u32::from(count)).unwrap_or(0);
    (0..count).map(move |step| RANGE.start + (first + step) % count * 10)
}

/// Listens on a loopback port for `directory` itself: usually the same one each time, and never one of a member.
pub fn listen(directory: &Path) -> Option<TcpListener> {
    blocks(directory).find_map(|block| TcpListener::bind((Ipv4Addr::LOCALHOST, block + 9)).ok())
}

fn free(port: u16) -> bool {
    // The standard library sets SO_REUSEADDR, so connections in TIME_WAIT do not count as busy.
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_a_port_of_its_own() {
        let directory = Path::new("/some/where/else");
        let first = listen(directory).unwrap();
        let port = first.local_addr().unwrap().port();
        assert!(!Ports::find(directory, &BTreeSet::new()).unwrap().all().contains(&port));
        assert_ne!(
            listen(directory).unwrap().local_addr().unwrap().port(),
            port,
            "it is in use"
        );
    }

    #[test]
    fn finds_distinct_free_ports() {
        let directory = Path::new("/some/where");
        let mut taken = BTreeSet::new();
        let first = Ports::find(directory, &taken).unwrap();
        taken.extend(first.all());
        let second = Ports::find(directory, &taken).unwrap();
        assert!(second.all().iter().all(|port| !first.all().contains(port)));
        let held = TcpListener::bind((Ipv4Addr::LOCALHOST, second.peer)).unwrap();
        assert_eq!(second.busy(), Some(second.peer));
        let third = Ports::find(directory, &taken).unwrap();
        assert_ne!(third, second);
        drop(held);
        assert_eq!(second.busy(), None);
    }
}
