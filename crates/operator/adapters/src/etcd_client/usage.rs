//! Database usage: keys by prefix, history and free space.
//!
//! Invariants:
//! 1. Memory is bounded: beyond [`PREFIXES_MAX`] the smallest prefixes are merged into "others".
//! 2. The totals of live keys are exact at the revision that was read, even if prefixes were merged.
//! 3. The size of the history is an estimate. If it is incomplete, `history_problem` reports why.

mod old_versions;

use super::range::RangeReader;
use super::{Connections, Error, Member};
use load_tables::prefix_of;
use old_versions::{Old, OldVersions};
use serde::Serialize;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::task::JoinHandle;

const PREFIXES_MAX: usize = 4096;
/// Prefixes in a summary.
const SUMMARY_PREFIXES: usize = 5;
const HOT_KEYS_MAX: usize = 5;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Prefix {
    /// Including the separator; empty for the merged ones.
    pub prefix: String,
    pub keys: u64,
    /// Of live keys and values.
    pub bytes: u64,
    pub largest_bytes: u64,
    /// Of old versions and deleted keys, which the next compaction removes.
    pub history_bytes: u64,
}

impl Prefix {
    /// Human-readable name, with control characters escaped.
    pub fn name(&self) -> String {
        if self.prefix.is_empty() {
            "(others)".to_owned()
        } else {
            self.prefix.escape_debug().to_string()
        }
    }

    pub fn total_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.history_bytes)
    }

    pub fn average_bytes(&self) -> u64 {
        self.bytes / self.keys.max(1)
    }

    pub fn add(&mut self, other: &Prefix) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.largest_bytes = self.largest_bytes.max(other.largest_bytes);
        self.history_bytes = self.history_bytes.saturating_add(other.history_bytes);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HotKey {
    pub key: String,
    pub old_versions: u64,
    pub history_bytes: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub revision: i64,
    pub keys: u64,
    /// Of live keys and values.
    pub bytes: u64,
    /// Size of the database file before the keys were read.
    pub db_bytes: u64,
    /// Bytes in use in the file: live keys, history, and overhead.
    pub db_in_use_bytes: u64,
    /// 0 if the member does not report it.
    pub quota_bytes: u64,
    pub history_bytes: u64,
    /// Why the history is missing or incomplete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_problem: Option<String>,
    /// Sorted by their size with history, the largest first.
    pub prefixes: Vec<Prefix>,
    /// The keys with the most history, the largest first.
    pub hot_keys: Vec<HotKey>,
}

/// Counts keys by prefix.
#[derive(Debug, Default)]
struct Tally {
    depth: usize,
    total: Prefix,
    others: Prefix,
    by: HashMap<Vec<u8>, Prefix>,
    hot: Vec<HotKey>,
}

impl Tally {
    fn new(depth: usize) -> Tally {
        Tally {
            depth: depth.max(1),
            ..Tally::default()
        }
    }

    fn prefix(&self, key: &[u8]) -> Option<&Prefix> {
        self.by.get(prefix_of(key, self.depth)).filter(|prefix| prefix.keys > 0)
    }

    /// `size` is that of the live version, if there is one.
    fn count(&mut self, key: &[u8], size: Option<u64>, old: Old) {
        let counted = Prefix {
            prefix: String::new(),
            keys: size.is_some().into(),
            bytes: size.unwrap_or(0),
            largest_bytes: size.unwrap_or(0),
            history_bytes: old.bytes,
        };
        self.add(prefix_of(key, self.depth), &counted);
        let coldest = self.hot.get(HOT_KEYS_MAX - 1).map_or(0, |hot| hot.history_bytes);
        if old.versions > 1 && old.bytes > coldest {
            self.add_hot(HotKey {
                key: String::from_utf8_lossy(key).into_owned(),
                old_versions: old.versions,
                history_bytes: old.bytes,
            });
        }
    }

    fn add(&mut self, prefix: &[u8], counted: &Prefix) {
        self.total.add(counted);
        if let Some(found) = self.by.get_mut(prefix) {
            return found.add(counted);
        }
        if self.by.len() >= PREFIXES_MAX {
            self.merge_smallest();
        }
        self.by.insert(prefix.to_vec(), counted.clone());
    }

    fn add_hot(&mut self, key: HotKey) {
        self.hot.push(key);
        self.hot.sort_by_key(|hot| std::cmp::Reverse(hot.history_bytes));
        self.hot.truncate(HOT_KEYS_MAX);
    }

    /// Adds a sample of deleted keys, with the size of each prefix multiplied by `factor`.
    fn add_deleted(&mut self, sample: Tally, factor: f64) {
        let scaled = |prefix: &Prefix| Prefix {
            history_bytes: (prefix.history_bytes as f64 * factor) as u64,
            ..Prefix::default()
        };
        for (prefix, counted) in &sample.by {
            self.add(prefix, &scaled(counted));
        }
        self.others.add(&scaled(&sample.others));
        self.total.add(&scaled(&sample.others));
        sample.hot.into_iter().for_each(|key| self.add_hot(key));
    }

    /// Merges the smaller half of the prefixes.
    fn merge_smallest(&mut self) {
        let mut sizes: Vec<u64> = self.by.values().map(Prefix::total_bytes).collect();
        sizes.sort_unstable();
        let limit = sizes[sizes.len() / 2];
        for (_, prefix) in self.by.extract_if(|_, prefix| prefix.total_bytes() <= limit) {
            self.others.add(&prefix);
        }
    }

    fn finish(self) -> Usage {
        let named = self.by.into_iter().map(|(prefix, counted)| Prefix {
            prefix: String::from_utf8_lossy(&prefix).into_owned(),
            ..counted
        });
        let all = named.chain([self.others]);
        let mut prefixes: Vec<Prefix> = all.filter(|prefix| prefix.total_bytes() > 0).collect();
        prefixes.sort_by(|a, b| {
            b.total_bytes()
                .cmp(&a.total_bytes())
                .then_with(|| a.prefix.cmp(&b.prefix))
        });
        Usage {
            keys: self.total.keys,
            bytes: self.total.bytes,
            history_bytes: self.total.history_bytes,
            prefixes,
            hot_keys: self.hot,
            ..Usage::default()
        }
    }
}

impl Member {
    /// Counts all keys with `prefix` by the first `depth` parts of their path. Calls `progress` with the totals after
    /// every page.
    pub async fn usage(&self, prefix: &str, depth: usize, mut progress: impl FnMut(u64, u64)) -> Result<Usage, Error> {
        let status = self.status().await?;
        let mut tally = Tally::new(depth);
        let mut history = OldVersions::open(self, prefix, status.revision).await;

        let mut reader = RangeReader::with_prefix(prefix.as_bytes());
        while !reader.done() {
            let entries = self.page(&mut reader).await?;

            // If the history cannot be read, the live keys are still counted, and the result reports the problem.
            let mut old = Vec::new();
            if let Ok(versions) = &history {
                match versions.of_live(&entries).await {
                    Ok(found) => old = found,
                    Err(error) => history = Err(error),
                }
            }

            old.resize(entries.len(), Old::default());
            for (entry, old) in entries.iter().zip(old) {
                tally.count(&entry.key, Some(entry.size()), old);
            }
            progress(tally.total.keys, tally.total.bytes);
        }

        // Deleted keys may account for the space that the live keys and their versions do not explain.
        let in_use = status.db_size_in_use;
        let unexplained = in_use.saturating_sub(tally.total.total_bytes());
        let deleted = match history {
            Ok(versions) => {
                versions
                    .of_deleted(reader.revision(), in_use, unexplained, &mut tally)
                    .await
            }
            Err(error) => Err(error),
        };

        Ok(Usage {
            revision: reader.revision(),
            db_bytes: status.db_size,
            db_in_use_bytes: in_use,
            quota_bytes: status.db_size_quota,
            history_problem: deleted.err().map(|error| error.to_string()),
            ..tally.finish()
        })
    }
}

/// Measures the usage in the background, on the first endpoint that permits it.
pub fn measure(connections: Arc<Connections>, endpoints: Vec<String>) -> JoinHandle<Option<Usage>> {
    tokio::spawn(async move {
        for endpoint in endpoints {
            let read = async { connections.member(&endpoint).await?.usage("", 2, |_, _| ()).await };
            match read.await {
                Ok(usage) => return Some(usage),
                Err(error) => tracing::debug!(endpoint, %error, "cannot measure the database usage"),
            }
        }
        None
    })
}

impl Usage {
    /// Summarizes the usage in one sentence.
    pub fn summary(&self) -> String {
        let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
        let named: Vec<String> = self
            .prefixes
            .iter()
            .take(SUMMARY_PREFIXES)
            .map(|prefix| {
                let (name, size) = (prefix.name(), mib(prefix.total_bytes()));
                format!("{name} {size} in {} keys", prefix.keys)
            })
            .collect();
        let history = match &self.history_problem {
            Some(_) => "history that could not be counted".to_owned(),
            None => format!("about {} of history", mib(self.history_bytes)),
        };
        let hottest = self.hot_keys.first().map(|hot| {
            let (key, size) = (hot.key.escape_debug(), mib(hot.history_bytes));
            format!("; most history: {key} {size} in {} versions", hot.old_versions)
        });

        format!(
            "{} of the database were in use: {} keys with {}, and {history}; largest prefixes: {}{}",
            mib(self.db_in_use_bytes),
            self.keys,
            mib(self.bytes),
            if named.is_empty() {
                "none".to_owned()
            } else {
                named.join(", ")
            },
            hottest.unwrap_or_default()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_end_with_a_separator() {
        let of = |key: &'static str, depth| std::str::from_utf8(prefix_of(key.as_bytes(), depth)).expect("utf-8");
        assert_eq!(of("/registry/pods/default/a", 2), "/registry/pods/");
        assert_eq!(of("/registry/pods/default/a", 3), "/registry/pods/default/");
        assert_eq!(of("/registry/pods/default/a", 9), "/registry/pods/default/");
        assert_eq!(of("registry/pods/a", 1), "registry/");
        assert_eq!(of("/top", 2), "/top");
        assert_eq!(of("key-1", 2), "key-");
        assert_eq!(of("alone", 2), "alone");
        assert_eq!(of("/", 2), "/");
        assert_eq!(of("", 2), "");
    }

    #[test]
    fn totals_are_exact_and_memory_is_bounded() {
        let mut tally = Tally::new(1);
        for number in 0..20_000_u32 {
            tally.count(format!("/{number}/x").as_bytes(), Some(20), Old::default());
        }
        for _ in 0..1000 {
            tally.count(b"/large/x", Some(1008), Old::default());
        }
        assert!(tally.by.len() <= PREFIXES_MAX);
        let total = tally.finish();
        let prefixes = &total.prefixes;
        assert_eq!(total.keys, 21_000);
        assert_eq!(prefixes.iter().map(|prefix| prefix.keys).sum::<u64>(), 21_000);
        assert_eq!(prefixes.iter().map(|prefix| prefix.bytes).sum::<u64>(), total.bytes);
        let large = prefixes
            .iter()
            .find(|prefix| prefix.prefix == "/large/")
            .expect("counted");
        assert_eq!((large.keys, large.bytes, large.largest_bytes), (1000, 1_008_000, 1008));
    }
}
