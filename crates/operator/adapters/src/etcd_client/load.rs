//! The recent load of a cluster, by client and by prefix: the statistics of all members, or a sample of the writes for
//! upstream etcd.
//!
//! Invariant: whatever is missing from the result is named in [`Load::unknown`].

use super::clients::is_unsupported;
use super::key_space::KeySpace;
use super::{Error, Member};
use crate::system::clock;
use futures_util::future::join_all;
use history::filter::Range;
use load_tables::Table;
use proto::quoratepb::{self as pb, Counts};
use serde::Serialize;
use std::time::Duration;

/// Members count different periods, so their counts are converted to this one before they are added.
const PERIOD_SECONDS: f64 = 60.0;
/// Above these rates, a client or key is an outlier.
const HOT_KEY_WRITES_PER_SECOND: f64 = 50.0;
const LARGE_LISTS_PER_MINUTE: u64 = 30;
pub const NOT_COUNTED: &str = "etcd does not count requests by client, and its reads cannot be observed";

/// All lists have the largest row first, or those with slow watchers.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Load {
    pub clients: Vec<Row>,
    /// By prefix.
    pub writes: Vec<Row>,
    pub reads: Vec<Row>,
    /// No member has statistics. `writes` is from a watch, if one was requested.
    pub sampled: bool,
    pub unknown: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    /// Empty for the sum of the small rows.
    pub name: String,
    /// Its part of the load of all rows, estimated from requests and bytes.
    pub share: f64,
    pub requests_per_second: f64,
    pub writes_per_second: f64,
    pub written_bytes_per_second: u64,
    pub read_bytes_per_second: u64,
    /// The mean number of its requests in progress: the time that members spend on them per second.
    pub busy: f64,
    pub large_lists_per_minute: u64,
    /// Requests that exceeded a limit of their client.
    pub limited_per_second: f64,
    pub slow_watchers: u64,
    /// The key, or the start of a range, and the client with at least a quarter of this load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

impl Row {
    /// With control characters escaped.
    pub fn label(&self) -> String {
        if self.name.is_empty() {
            "(others)".to_owned()
        } else {
            self.name.escape_debug().to_string()
        }
    }

    fn on_key(&self) -> String {
        let key = self.key.as_ref().map(|key| format!(" on {}", key.escape_debug()));
        key.unwrap_or_default()
    }

    /// One sentence on the first row of a list.
    pub fn headline(&self) -> String {
        let client = self
            .client
            .as_ref()
            .map(|client| format!(" by {}", client.escape_debug()));
        let (name, key, client) = (self.label(), self.on_key(), client.unwrap_or_default());
        match self.slow_watchers {
            0 if key.is_empty() && client.is_empty() => format!("{name} causes {:.0}% of the load", self.share * 100.0),
            0 => format!(
                "{name} causes {:.0}% of the load, much of it{key}{client}",
                self.share * 100.0
            ),
            1 => format!("{name} has a slow watcher{key}{client}"),
            slow => format!("{name} has {slow} slow watchers{key}{client}"),
        }
    }
}

impl Load {
    /// Adds up the statistics of all members. Upstream etcd has none: then the writes are watched instead, if `sample`
    /// gives a prefix and a duration. A failed query is an error only if no member responds.
    pub async fn measure(members: &[(String, Member)], sample: Option<(&str, Duration)>) -> Result<Load, Error> {
        let responses = join_all(members.iter().map(|(_, member)| member.statistics())).await;
        let (mut tables, mut has_statistics) = (<[Table; 3]>::default(), false);
        let (mut unknown, mut upstream, mut failure) = (Vec::new(), None, None);
        for ((name, member), response) in members.iter().zip(responses) {
            match response {
                Ok(statistics) => {
                    has_statistics = true;
                    let seconds = statistics.milliseconds as f64 / 1000.0;
                    for (table, rows) in
                        tables
                            .iter_mut()
                            .zip([statistics.clients, statistics.writes, statistics.reads])
                    {
                        merge(table, rows, seconds);
                    }
                }
                Err(error) if is_unsupported(&error) => {
                    unknown.push(format!("requests to {name} are missing: it has no statistics"));
                    upstream = Some(member);
                }
                Err(error) => {
                    unknown.push(format!("requests to {name} are missing: {error}"));
                    failure = Some(error);
                }
            }
        }

        match (upstream, failure) {
            _ if has_statistics => {}
            (Some(member), _) => {
                unknown = vec![NOT_COUNTED.to_owned()];
                if let Some((prefix, time)) = sample {
                    let [_, writes, _] = &mut tables;
                    merge(writes, watch_writes(member, prefix, time).await?, time.as_secs_f64());
                }
            }
            (None, Some(error)) => return Err(error),
            (None, None) => unknown.push("no member is running".to_owned()),
        }

        let [clients, writes, reads] = tables.map(rows);
        Ok(Load {
            clients,
            writes,
            reads,
            sampled: !has_statistics && upstream.is_some(),
            unknown,
        })
    }

    /// Clients and keys that need attention, in a sentence each.
    pub fn outliers(&self) -> Vec<String> {
        let mut found = Vec::new();
        for row in self.clients.iter().filter(|row| !row.name.is_empty()) {
            let (name, key) = (row.label(), row.on_key());
            if row.slow_watchers > 0 {
                found.push(row.headline());
            }
            if row.large_lists_per_minute >= LARGE_LISTS_PER_MINUTE {
                found.push(format!(
                    "{name} requests {} large lists a minute{key}",
                    row.large_lists_per_minute
                ));
            }
            if row.limited_per_second > 0.0 {
                found.push(format!(
                    "{name} exceeds its limits {:.1} times a second",
                    row.limited_per_second
                ));
            }
        }
        let hot = self
            .writes
            .iter()
            .filter(|row| row.key.is_some() && row.writes_per_second >= HOT_KEY_WRITES_PER_SECOND);
        found.extend(hot.map(|row| format!("{}, with {:.0} writes a second", row.headline(), row.writes_per_second)));
        found
    }
}

/// Adds rows that were counted for `seconds`.
fn merge(table: &mut Table, rows: Vec<pb::Row>, seconds: f64) {
    // Members count for different periods, so their counts are scaled to a common one. The minimum of one second avoids
    // a division by zero.
    let scale = |count: &mut u64| *count = (*count as f64 * PERIOD_SECONDS / seconds.max(1.0)).round() as u64;
    for mut row in rows {
        let counts = row.counts.get_or_insert_default();
        // A row names its dominant key and client, each found by a weighted majority vote. The weights are later
        // compared with the counts, so they need the same scale.
        let votes = [&mut row.key, &mut row.client].into_iter().flatten();
        votes.map(|vote| &mut vote.weight).for_each(scale);

        let Counts {
            requests,
            writes,
            written_bytes,
            read_bytes,
            microseconds,
            large_lists,
            limited,
            // This is a number of watchers, not a rate, so it is not scaled.
            slow_watchers: _,
        } = counts;
        [
            requests,
            writes,
            written_bytes,
            read_bytes,
            microseconds,
            large_lists,
            limited,
        ]
        .into_iter()
        .for_each(scale);

        table.merge(&row);
    }
}

fn rows(table: Table) -> Vec<Row> {
    let rows = table.into_rows(usize::MAX);
    let weight = |row: &pb::Row| load_tables::weight(&row.counts.unwrap_or_default()) as f64;
    let total = rows.iter().map(weight).sum::<f64>().max(1.0);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let rate = |count: u64| count as f64 / PERIOD_SECONDS;
    let convert = |row: &pb::Row| {
        let counts = row.counts.unwrap_or_default();
        Row {
            name: text(&row.name),
            share: weight(row) / total,
            requests_per_second: rate(counts.requests),
            writes_per_second: rate(counts.writes),
            written_bytes_per_second: rate(counts.written_bytes) as u64,
            read_bytes_per_second: rate(counts.read_bytes) as u64,
            busy: rate(counts.microseconds) / 1e6,
            large_lists_per_minute: counts.large_lists,
            limited_per_second: rate(counts.limited),
            slow_watchers: counts.slow_watchers,
            key: load_tables::winner(row, row.key.as_ref()).map(text),
            client: load_tables::winner(row, row.client.as_ref()).map(text),
        }
    };
    rows.iter().map(convert).collect()
}

/// Counts the events of a watch from now on.
async fn watch_writes(member: &Member, prefix: &str, time: Duration) -> Result<Vec<pb::Row>, Error> {
    let mut watch = KeySpace::new(member)?
        .watch(&Range::Prefix(prefix.to_owned()), 0)
        .await?;
    let mut table = Table::default();
    let count = async {
        loop {
            for kv in watch.next().await?.events.into_iter().filter_map(|event| event.kv) {
                let counts = Counts {
                    requests: 1,
                    writes: 1,
                    written_bytes: (kv.key.len() + kv.value.len()) as u64,
                    ..Counts::default()
                };
                table.count(
                    load_tables::prefix_of(&kv.key, load_tables::DEPTH),
                    &counts,
                    &kv.key,
                    b"",
                );
            }
        }
    };
    clock::timeout(time, count).await.unwrap_or(Ok::<(), Error>(()))?;
    Ok(table.into_rows(usize::MAX))
}
