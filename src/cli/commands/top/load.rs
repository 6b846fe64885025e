//! `kubectl quorate top --by client|writes|reads`: who and what loads a cluster.

use super::super::table::{self, Cell, Paint, bytes, plain};
use super::{By, Format, Options, select_member};
use crate::cli::backend::MemberConnections;
use crate::etcd_client::load::Row;
use serde::Serialize;
use std::time::Duration;

/// How long the writes of upstream etcd are watched.
const SAMPLE_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize)]
struct LoadOutput {
    /// `client`, `writes` or `reads`. For upstream etcd it is always `writes`.
    by: &'static str,
    sampled: bool,
    rows: Vec<Row>,
    unknown: Vec<String>,
}

pub(super) async fn show(members: &MemberConnections, by: By, options: &Options, output: Format) -> anyhow::Result<()> {
    let (only, prefix) = (options.member.as_deref(), options.prefix.as_str());
    anyhow::ensure!(
        by != By::Client || prefix.is_empty(),
        "--prefix does not apply to clients: use it with --by writes, reads or space"
    );
    // Explains an unknown name, and rejected credentials.
    select_member(members, only).await?;
    let load = members.load(only, Some((prefix, SAMPLE_TIME))).await?;
    let (by, mut rows) = match by {
        By::Client if !load.sampled => ("client", load.clients),
        By::Reads if !load.sampled => ("reads", load.reads),
        _ => ("writes", load.writes),
    };
    rows.retain(|row| row.name.starts_with(prefix) || (!row.name.is_empty() && prefix.starts_with(&row.name)));
    rows.truncate(options.count);
    let shown = LoadOutput {
        by,
        sampled: load.sampled,
        rows,
        unknown: load.unknown,
    };
    table::print(&shown, output, |colors| text(&shown, colors))
}

fn text(shown: &LoadOutput, colors: bool) -> String {
    let headline = shown.rows.first().map_or("no requests".to_owned(), Row::headline);
    // Only rates below 10 get a decimal place.
    let rate = |rate: f64| plain(format!("{rate:.*}", usize::from(rate < 10.0)));
    let size = |size: u64| plain(bytes(size));
    let name = |name: &Option<String>| plain(name.as_deref().unwrap_or("-").escape_debug().to_string());
    let share = |row: &Row| plain(format!("{:.1}%", row.share * 100.0));
    let busy = |row: &Row| plain(format!("{:.2}", row.busy));
    let notable = |count: u64| (count.to_string(), if count > 0 { Paint::Warning } else { Paint::Plain });

    fn render<const N: usize>(
        rows: &[Row],
        colors: bool,
        columns: [&str; N],
        cells: impl Fn(&Row) -> [Cell; N],
    ) -> String {
        table::table(columns, &rows.iter().map(cells).collect::<Vec<_>>(), colors)
    }

    let table = match shown.by {
        "client" => render(
            &shown.rows,
            colors,
            [
                "CLIENT",
                "SHARE",
                "REQ/S",
                "WRITTEN/S",
                "READ/S",
                "BUSY",
                "LISTS/MIN",
                "SLOW",
                "LIMITED/S",
                "KEY",
            ],
            |row| {
                [
                    plain(row.label()),
                    share(row),
                    rate(row.requests_per_second),
                    size(row.written_bytes_per_second),
                    size(row.read_bytes_per_second),
                    busy(row),
                    notable(row.large_lists_per_minute),
                    notable(row.slow_watchers),
                    rate(row.limited_per_second),
                    name(&row.key),
                ]
            },
        ),
        "reads" => render(
            &shown.rows,
            colors,
            [
                "PREFIX",
                "SHARE",
                "REQ/S",
                "READ/S",
                "BUSY",
                "LISTS/MIN",
                "SLOW",
                "CLIENT",
                "KEY",
            ],
            |row| {
                [
                    plain(row.label()),
                    share(row),
                    rate(row.requests_per_second),
                    size(row.read_bytes_per_second),
                    busy(row),
                    notable(row.large_lists_per_minute),
                    notable(row.slow_watchers),
                    name(&row.client),
                    name(&row.key),
                ]
            },
        ),
        _ => render(
            &shown.rows,
            colors,
            ["PREFIX", "SHARE", "WRITES/S", "WRITTEN/S", "CLIENT", "KEY"],
            |row| {
                [
                    plain(row.label()),
                    share(row),
                    rate(row.writes_per_second),
                    size(row.written_bytes_per_second),
                    name(&row.client),
                    name(&row.key),
                ]
            },
        ),
    };

    // If no member has statistics, the load is sampled with a watch, which sees only writes.
    let sampled = shown
        .sampled
        .then(|| format!("these are the writes of {SAMPLE_TIME:?}, from a watch"));
    let notes = shown.unknown.iter().cloned().chain(sampled).map(|note| note + "\n");
    format!("{headline}\n{table}{}", notes.collect::<String>())
}
