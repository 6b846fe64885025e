//! Finds the resources of Kubernetes among the keys. It reads only the index, because values may be encrypted.
//!
//! The store does not know an API server's `--etcd-prefix`. A *root* is what precedes a key `/namespaces/kube-system`,
//! or else `/registry`. A resource is the next segment, or two if the first is an API group, which has a dot.

use std::collections::BTreeMap;

use bytes::Bytes;
use disk::Disk;
use proto::range::prefix_end;
use state_machine::mvcc::{KeyRange, KvReader, ReadView};

const DEFAULT_ROOT: &[u8] = b"/registry/";
const ROOT_MARK: &[u8] = b"namespaces/kube-system";
/// The search for roots visits at most this many keys and directories, the shortest prefixes first.
const ROOT_SEARCH_MAX: usize = 2_000;
/// The most that are listed in a root or an API group.
const DIRECTORY_ENTRIES_MAX: usize = 10_000;
/// The most keys of one resource whose age is compared.
const SAMPLES_MAX: u64 = 1024;

/// The size of the live keys of each resource, by its prefix with the final slash.
pub(crate) type Sizes = BTreeMap<Bytes, u64>;

pub(crate) trait Survey {
    fn sizes(&self) -> Sizes;
    /// The part of each resource in the most recently created keys, which have this size together. It visits every key.
    fn newest(&self, bytes: u64) -> Sizes;
}

impl<D: Disk> Survey for KvReader<D> {
    fn sizes(&self) -> Sizes {
        sizes(&self.view())
    }

    fn newest(&self, mut bytes: u64) -> Sizes {
        let view = self.view();
        let (mut parts, mut samples) = (sizes(&view), Vec::new());
        for prefix in parts.keys() {
            let end = prefix_end(prefix);
            let totals = view.totals(KeyRange::new(prefix, &end));
            let keys = totals.keys as u64;
            let (stride, mut seen) = (keys.div_ceil(SAMPLES_MAX), 0_u64);
            view.for_each_creation(KeyRange::new(prefix, &end), |created| {
                if seen.is_multiple_of(stride) {
                    samples.push((created, prefix.clone(), totals.live_bytes / keys * stride));
                }
                seen += 1;
            });
        }

        parts.values_mut().for_each(|part| *part = 0);
        samples.sort_unstable();
        for (_, prefix, sample_bytes) in samples.into_iter().rev() {
            let counted = sample_bytes.min(bytes);
            *parts.entry(prefix).or_default() += counted;
            bytes -= counted;
        }
        parts
    }
}

fn sizes<D: Disk>(view: &ReadView<D>) -> Sizes {
    let list = |prefix: &[u8]| directories(view, prefix, &mut { DIRECTORY_ENTRIES_MAX });
    let mut sizes = Sizes::new();
    for directory in roots(view).iter().flat_map(|root| list(root)) {
        let is_group = last_segment(&directory).contains(&b'.');
        for resource in if is_group { list(&directory) } else { vec![directory] } {
            let totals = view.totals(KeyRange::new(&resource, &prefix_end(&resource)));
            sizes.insert(resource, totals.live_bytes);
        }
    }
    sizes
}

/// The name of a resource without an API group, such as `pods`.
pub(super) fn built_in_name(prefix: &[u8]) -> Option<&[u8]> {
    let name = last_segment(prefix);
    let parent = &prefix[..prefix.len() - name.len() - 1];
    Some(name).filter(|_| !last_segment(parent).contains(&b'.'))
}

fn last_segment(directory: &[u8]) -> &[u8] {
    directory.rsplit(|byte| *byte == b'/').nth(1).unwrap_or_default()
}

/// Roots are not searched further, so the name of an object cannot make one.
fn roots<D: Disk>(view: &ReadView<D>) -> Vec<Bytes> {
    let (mut roots, mut visits) = (Vec::new(), ROOT_SEARCH_MAX);
    let mut level = vec![Bytes::from_static(b"/")];
    while !level.is_empty() {
        for prefix in std::mem::take(&mut level) {
            if view.totals(KeyRange::Key(&[&prefix, ROOT_MARK].concat())).keys > 0 {
                roots.push(prefix);
            } else {
                level.extend(directories(view, &prefix, &mut visits));
            }
        }
    }

    let overlaps_default = |root: &Bytes| root.starts_with(DEFAULT_ROOT) || DEFAULT_ROOT.starts_with(root);
    if !roots.iter().any(overlaps_default) {
        roots.push(Bytes::from_static(DEFAULT_ROOT));
    }
    roots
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
