//! The job that checks or deletes many stored backups of one destination.
//!
//! Invariants:
//! - A backup counts as missing only after a direct read has not found it. Some stores omit objects from their listings.
//! - The items are handled in their order, and the results cover a prefix of them. Nothing is known of the others,
//!   whether the job has run out of time, or of room in its termination message.

use super::recheck;
use super::run::{self, Outcome, STORE_TIMEOUT, in_time};
use crate::Error;
use crate::objects::fetch;
use crate::storage::location::StoreLocation;
use crate::storage::store;
use api::EtcdBackupSpec;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::StreamExt;
use planner::backup::Fingerprint;
use planner::cause::abridge;
use quorate_adapters::system::clock::scaled_to_size;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::Read;
use std::time::Duration;
use tokio::time::Instant;

/// Linux limits one argument to 128 KiB.
const ARGUMENT_BYTES_MAX: usize = 100_000;
/// The rest of a termination message is for the outcome of the whole job.
const RESULTS_BYTES_MAX: usize = 2600;
const MESSAGE_BYTES_MAX: usize = 600;
/// Limit the memory for texts that something else may have written.
const UNPACKED_BATCH_BYTES_MAX: u64 = 32 << 20;
const UNPACKED_RESULTS_BYTES_MAX: usize = 1 << 20;
/// Small requests that are sent at the same time.
const CONCURRENCY: usize = 16;
/// Stands for an item's key in its message, so that equal results take no room.
const KEY: &str = "{key}";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Check that it exists, and that its encryption key is at hand.
    Find,
    /// Also compare its manifest and its checksum.
    Read,
    Remove,
}

/// One action for one backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Item {
    pub action: Action,
    pub key: String,
    pub key_id: Option<String>,
    /// `None` for [`Action::Find`], because thousands of checksums would not fit into a pod.
    pub fingerprint: Option<Fingerprint>,
    /// The bytes that the action downloads.
    pub bytes: u64,
    /// An earlier check has failed.
    pub is_unusable: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    pub items: Vec<Item>,
}

fn pack(json: &[u8]) -> String {
    STANDARD.encode(zstd::bulk::compress(json, 9).unwrap_or_default())
}

fn unpack<T: DeserializeOwned>(text: &str, bytes_max: u64) -> Option<T> {
    let (packed, mut json) = (STANDARD.decode(text).ok()?, Vec::new());
    let decoder = zstd::Decoder::new(packed.as_slice()).ok()?;
    decoder.take(bytes_max).read_to_end(&mut json).ok()?;
    serde_json::from_slice(&json).ok()
}

impl Batch {
    /// The values of the argument `--batch`.
    pub fn encode(&self) -> Vec<String> {
        let text = pack(&serde_json::to_vec(&self.items).unwrap_or_default());
        let parts = text.as_bytes().chunks(ARGUMENT_BYTES_MAX);
        parts.map(|part| String::from_utf8_lossy(part).into_owned()).collect()
    }

    pub fn decode<'a>(parts: impl IntoIterator<Item = &'a str>) -> Option<Batch> {
        let items = unpack(&String::from_iter(parts), UNPACKED_BATCH_BYTES_MAX)?;
        Some(Batch { items })
    }

    /// The job ends by itself after this long. Reading a backup may take as long as taking it did.
    pub fn time_limit(&self, spec: &EtcdBackupSpec) -> Duration {
        let bytes = self.items.iter().fold(0, |sum, item| item.bytes.saturating_add(sum));
        scaled_to_size(spec.timeout.get().unwrap_or_default().max(STORE_TIMEOUT), bytes)
    }

    /// The results that the job has reported for the first items.
    pub fn results(&self, outcome: &Outcome) -> impl Iterator<Item = Outcome> {
        let runs: Option<Vec<(usize, Outcome)>> = unpack(&outcome.results, UNPACKED_RESULTS_BYTES_MAX as u64);
        let all = (runs.into_iter().flatten()).flat_map(|(count, outcome)| std::iter::repeat_n(outcome, count));
        all.zip(&self.items).map(|(mut outcome, item)| {
            messages(&mut outcome).for_each(|message| *message = message.replace(KEY, &item.key));
            outcome
        })
    }
}

fn messages(outcome: &mut Outcome) -> impl Iterator<Item = &mut String> {
    let conditions = outcome.status.conditions.iter_mut();
    (outcome.status.message.iter_mut()).chain(conditions.map(|condition| &mut condition.message))
}

/// The outcomes of consecutive items, each with the number of items that have it.
#[derive(Debug, Default)]
pub struct Results(Vec<(usize, Outcome)>);

impl Results {
    pub fn push(&mut self, item: &Item, mut outcome: Outcome) {
        messages(&mut outcome).for_each(|text| *text = abridge(&text.replace(&item.key, KEY), MESSAGE_BYTES_MAX));
        // The operator sets its own times.
        (outcome.status.conditions.iter_mut()).for_each(|condition| condition.last_transition_time.clear());
        match self.0.last_mut() {
            Some((count, last)) if *last == outcome => *count += 1,
            _ => self.0.push((1, outcome)),
        }
    }

    /// Adds as many results as fit to the outcome of the whole job.
    pub fn add_to(mut self, mut outcome: Outcome) -> Outcome {
        messages(&mut outcome).for_each(|text| *text = abridge(text, MESSAGE_BYTES_MAX));
        loop {
            let json = serde_json::to_vec(&self.0).unwrap_or_default();
            outcome.results = pack(&json);
            if json.len() <= UNPACKED_RESULTS_BYTES_MAX && outcome.results.len() <= RESULTS_BYTES_MAX {
                return outcome;
            }
            self.0.truncate(self.0.len() * 3 / 4);
        }
    }
}

/// Runs the job. Its outcome is a failure only for what concerns more than one item.
pub async fn run(spec: &EtcdBackupSpec, location: Result<StoreLocation, store::Error>, batch: &Batch) -> Outcome {
    let location = match location {
        Ok(location) => location,
        Err(error) => return Outcome::not_opened(&error),
    };
    let limit = batch.time_limit(spec);
    let mut job = Job {
        location,
        started: Instant::now(),
        limit,
        results: Results::default(),
        failure: None,
        has_read: false,
    };

    let mut has_searched = false;
    for items in batch.items.chunk_by(|one, next| one.action == next.action) {
        let is_complete = match items[0].action {
            // What follows the search is a sample, whose rest can wait for the next check.
            Action::Read if has_searched => job.read(items, limit / 2).await,
            Action::Read => job.read(items, limit).await,
            Action::Find => {
                has_searched = true;
                job.find(items).await
            }
            Action::Remove => job.remove(items).await,
        };
        if !is_complete {
            break;
        }
    }
    job.results.add_to(job.failure.unwrap_or_default())
}

/// Each of its actions returns whether all items have a result, so that the job can continue.
struct Job {
    location: StoreLocation,
    started: Instant,
    limit: Duration,
    results: Results,
    failure: Option<Outcome>,
    /// The store has answered a request for a backup.
    has_read: bool,
}

impl Job {
    fn time_left(&self) -> Duration {
        self.limit.saturating_sub(self.started.elapsed())
    }

    /// No read starts after `last_start`.
    async fn read(&mut self, items: &[Item], last_start: Duration) -> bool {
        for item in items {
            if self.started.elapsed() >= last_start {
                return false;
            }
            let expected = item.fingerprint.clone().unwrap_or_default();
            let (key_id, limit) = (item.key_id.as_deref(), self.time_left());
            let outcome = run::check_key(&self.location, &item.key, &expected, key_id, true, limit).await;
            self.has_read |= outcome.error().is_none() || outcome.defect.is_some();
            self.results.push(item, outcome);
        }
        true
    }

    async fn find(&mut self, items: &[Item]) -> bool {
        let limit = self.time_left();
        match tokio::time::timeout(limit, self.find_in_listing(items)).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => self.failure = Some(Outcome::failure(&error.to_string(), true)),
            Err(_) => self.failure = Some(Outcome::timeout(limit)),
        }
        false
    }

    async fn find_in_listing(&mut self, items: &[Item]) -> Result<(), Error> {
        let (mut unlisted, location) = (
            BTreeSet::from_iter(items.iter().map(|item| item.key.as_str())),
            &self.location.with_hidden(),
        );
        // The common start of the keys leaves out an archive, which has far more objects.
        let prefix = common_prefix(unlisted.first().unwrap_or(&""), unlisted.last().unwrap_or(&"")).to_owned();
        let mut note = |key: String| {
            unlisted.remove(key.as_str());
        };
        match self
            .location
            .store
            .list_each(&prefix, &mut note)
            .await
            .map_err(Error::from)
        {
            // Credentials that may only read get a request for each backup instead.
            Err(error) if error.is_lasting() && self.has_read => tracing::warn!(%error, "cannot list the backups"),
            listed => listed?,
        }

        let unlisted = &unlisted;
        let find = |index: usize| async move {
            let item = &items[index];
            if unlisted.contains(item.key.as_str()) {
                fetch::open(&location.store, &item.key).await?;
            }
            recheck::must_have_key(location, &item.key, item.key_id.as_deref())
        };
        let mut found = futures_util::stream::iter(0..items.len())
            .map(find)
            .buffered(CONCURRENCY);
        for item in items {
            let outcome = match found.next().await {
                Some(Err(error)) if !error.is_lasting() => return Err(error),
                Some(Err(error)) => Outcome::from(error),
                Some(Ok(())) | None => Outcome::default(),
            };
            if outcome.error().is_some() && outcome.defect.is_none() {
                self.failure.get_or_insert_with(|| Outcome {
                    retryable: false,
                    ..outcome.clone()
                });
            }
            self.results.push(item, outcome);
        }
        Ok(())
    }

    async fn remove(&mut self, items: &[Item]) -> bool {
        // A removal that has started gets all of its time, because an interrupted one leaves half a backup.
        let (location, last_start) = (&self.location, self.started + (self.limit - STORE_TIMEOUT));
        let remove = |index: usize| in_time(STORE_TIMEOUT, remove(location, &items[index]));
        let may_start = |index: &usize| std::future::ready(*index < CONCURRENCY || Instant::now() <= last_start);
        let indexes = futures_util::stream::iter(0..items.len()).take_while(may_start);
        let mut outcomes = indexes.map(remove).buffered(CONCURRENCY);
        for item in items {
            let Some(outcome) = outcomes.next().await else {
                return false;
            };
            self.results.push(item, outcome);
        }
        true
    }
}

fn common_prefix<'a>(first: &'a str, last: &str) -> &'a str {
    let pairs = first.chars().zip(last.chars());
    let common = pairs.take_while(|(one, other)| one == other);
    &first[..common.map(|(one, _)| one.len_utf8()).sum()]
}

/// Deletes a stored backup. Succeeds if it does not exist, or if its key now holds another backup.
async fn remove(location: &StoreLocation, item: &Item) -> Result<(), Error> {
    let (store, key) = (&location.store, &item.key);
    match fetch::expected_manifest(store, key, item.fingerprint.as_ref()).await {
        // A key that the user has chosen may hold another backup, whose manifest these credentials cannot read.
        Ok(None) if location.key.is_some() => {
            store.get(key).await?;
            fetch::delete(store, key).await
        }
        Ok(_) => fetch::delete(store, key).await,
        Err(Error::Replaced { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::artifact::checksum::Hashing;
    use crate::jobs::pod::MountedSecrets;
    use crate::storage::location::StoreContext;
    use planner::resources::short_hash;

    fn item(action: Action, key: &str) -> Item {
        let mut hashing = Hashing::new(());
        hashing.update(b"data");
        Item {
            action,
            key: key.to_owned(),
            key_id: None,
            fingerprint: (action != Action::Find).then(|| Fingerprint {
                checksum: hashing.finish().sha256,
                ..Fingerprint::default()
            }),
            bytes: 4,
            is_unusable: false,
        }
    }

    #[tokio::test]
    async fn each_backup_gets_its_own_result() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("db")).unwrap();
        for (name, content) in [("good", "data"), ("damaged", "date"), ("expired", "data")] {
            std::fs::write(root.path().join("db").join(name), content).unwrap();
        }
        let sealed = Item {
            key_id: Some("k1".to_owned()),
            ..item(Action::Find, "db/good")
        };
        let (items, expected): (Vec<_>, Vec<_>) = [
            (item(Action::Read, "db/good"), None),
            (item(Action::Find, "db/damaged"), None),
            (item(Action::Find, "db/gone"), Some("Missing")),
            (item(Action::Find, "db/lost"), Some("Missing")),
            (sealed, Some("KeyMissing")),
            (item(Action::Read, "db/damaged"), Some("Damaged")),
            (item(Action::Remove, "db/expired"), None),
            (item(Action::Remove, "db/gone"), None),
        ]
        .into_iter()
        .unzip();

        let spec: EtcdBackupSpec = serde_yaml::from_str("destination: {directory: {path: .}}").unwrap();
        let secrets = MountedSecrets(root.path().to_owned());
        let location = StoreLocation::open(&spec.destination, &secrets, StoreContext::Local(root.path()));
        let batch = Batch { items };
        let outcome = Outcome::parse(&run(&spec, location, &batch).await.text()).unwrap();

        let results = Vec::from_iter(batch.results(&outcome));
        assert_eq!(outcome.error(), None);
        assert_eq!(
            Vec::from_iter(results.iter().map(|one| one.defect.as_deref())),
            expected
        );
        assert!(results[3].error().unwrap().ends_with("db/lost does not exist"));
        assert!(results[6].error().is_none() && !root.path().join("db/expired").exists());
        assert!(root.path().join("db/good").exists());
    }

    #[test]
    fn ten_thousand_backups_fit_into_a_pod_and_its_result() {
        let key = |number| format!("db/hourly-2026{number:08}-{}.db.zst", short_hash(&format!("{number}")));
        let batch = Batch {
            items: Vec::from_iter((0..10_000).map(|number| item(Action::Find, &key(number)))),
        };
        let arguments = batch.encode();
        assert!(arguments.iter().all(|part| part.len() < 128 << 10) && arguments.len() <= 3);
        assert_eq!(
            Batch::decode(arguments.iter().map(String::as_str)).as_ref(),
            Some(&batch)
        );

        let reported = |message: &dyn Fn(&Item) -> String| {
            let mut results = Results::default();
            for item in &batch.items {
                results.push(item, Outcome::failure(&message(item), true));
            }
            let text = results.add_to(Outcome::failure(&"\"".repeat(5000), true)).text();
            assert!(text.len() <= 4096);
            let (outcome, items) = (Outcome::parse(&text).unwrap(), batch.items.iter());
            let results = batch.results(&outcome).zip(items);
            results
                .map(|(one, item)| assert_eq!(one.error().unwrap(), message(item)))
                .count()
        };
        assert_eq!(reported(&|item| format!("{} does not exist", item.key)), 10_000);
        assert!((50..10_000).contains(&reported(&|item| short_hash(&item.key))));
    }
}
