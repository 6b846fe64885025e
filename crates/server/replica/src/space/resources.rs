//! Measures the live keys, and finds the API servers among them. It reads only the index: values may be encrypted.
//!
//! The store does not know an API server's `--etcd-prefix`. A *root* is what precedes a key `/namespaces/kube-system`,
//! or else `/registry`.

use std::collections::BTreeSet;

use bytes::Bytes;
use disk::Disk;
use proto::range::prefix_end;
use state_machine::mvcc::{KeyRange, KvReader, ReadView};

const DEFAULT_ROOT: &[u8] = b"/registry/";
const ROOT_MARK: &[u8] = b"namespaces/kube-system";
/// The search for roots visits at most this many keys and directories, the shortest prefixes first.
const ROOT_SEARCH_MAX: usize = 2_000;
/// The slashes in the longest prefix that is refused.
const DEPTH_MAX: usize = 8;

pub(crate) trait Keys {
    /// The size of the live records with this prefix.
    fn size(&self, prefix: &[u8]) -> i64;
    /// See [`KvReader::samples`].
    fn samples(&self, step_bytes: u64) -> Vec<Bytes>;
    /// `None` if no API server uses the store.
    fn roots(&self) -> Option<BTreeSet<Bytes>>;
}

impl<D: Disk> Keys for KvReader<D> {
    fn size(&self, prefix: &[u8]) -> i64 {
        let end = prefix_end(prefix);
        self.totals(KeyRange::new(prefix, &end)).live_stored_bytes() as i64
    }

    fn samples(&self, step_bytes: u64) -> Vec<Bytes> {
        KvReader::samples(self, step_bytes)
    }

    /// Roots are not searched further, so the name of an object cannot make one.
    fn roots(&self) -> Option<BTreeSet<Bytes>> {
        let (view, mut roots, mut visits) = (self.view(), BTreeSet::new(), ROOT_SEARCH_MAX);
        let mut level = vec![Bytes::from_static(b"/")];
        while !level.is_empty() {
            for prefix in std::mem::take(&mut level) {
                if view.totals(KeyRange::Key(&[&prefix, ROOT_MARK].concat())).keys > 0 {
                    roots.insert(prefix);
                } else {
                    level.extend(directories(&view, &prefix, &mut visits));
                }
            }
        }

        let is_kubernetes = !roots.is_empty() || is_compacted_by_kubernetes(self);
        let overlaps_default = |root: &Bytes| root.starts_with(DEFAULT_ROOT) || DEFAULT_ROOT.starts_with(root);
        if !roots.iter().any(overlaps_default) {
            roots.insert(Bytes::from_static(DEFAULT_ROOT));
        }
        is_kubernetes.then_some(roots)
    }
}

/// kube-apiserver writes this key before each of its compactions.
pub(crate) fn is_compacted_by_kubernetes<D: Disk>(keys: &KvReader<D>) -> bool {
    keys.totals(KeyRange::Key(b"compact_rev_key")).keys > 0
}

/// The prefixes of a key that end in a slash, the shortest first.
pub(super) fn directories_of(key: &Bytes) -> impl Iterator<Item = Bytes> {
    let slashes = key.iter().enumerate().filter(|(_, byte)| **byte == b'/');
    slashes.take(DEPTH_MAX).map(|(slash, _)| key.slice(..=slash))
}

/// The prefixes that are one segment longer and have live keys. Each key or directory costs one of `visits`.
fn directories<D: Disk>(view: &ReadView<D>, prefix: &[u8], visits: &mut usize) -> Vec<Bytes> {
    let (mut found, mut from, end) = (Vec::new(), prefix.to_vec(), prefix_end(prefix));
    while *visits > 0
        && let Some(key) = view.first_key(KeyRange::new(&from, &end))
    {
        *visits -= 1;
        from = match key[prefix.len()..].iter().position(|byte| *byte == b'/') {
            Some(slash) => {
                let directory = key.slice(..=prefix.len() + slash);
                found.push(Bytes::copy_from_slice(&directory));
                prefix_end(&directory)
            }
            None => [&key[..], &[0]].concat(),
        };
    }
    found
}
