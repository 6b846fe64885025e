//! Draws the README's chart from the JSON output of `bench --only volumes`.

use super::{BUSY, Figures, QUIET};
use crate::harness::report::median;
use anyhow::Context;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

/// The rounds of each case and server.
type Results = BTreeMap<String, BTreeMap<String, Vec<Figures>>>;
/// Case, title, decimal places and figure.
type Panel = (&'static str, &'static str, usize, fn(&Figures) -> f64);

const PANELS: [Panel; 3] = [
    (BUSY.name, "Median write on 120 IOPS, ms", 0, |figures| {
        figures.median_ms
    }),
    (BUSY.name, "p99 write on 120 IOPS, ms", 0, |figures| figures.p99_ms),
    (QUIET.name, "Disk operations per write", 1, |figures| {
        figures.operations_per_write
    }),
];
/// Name in the results, label and colour.
const BARS: [(&str, &str, &str); 3] = [
    ("etcd", "etcd", "#8c959f"),
    ("etcd-5s", "etcd, 5 s commits", "#8c959f"),
    ("quorate", "Quorate", "#0969da"),
];
const LABEL_WIDTH: usize = 130;
const PANEL_WIDTH: usize = 230;
const BAR_WIDTH_MAX: f64 = 160.0;

pub fn print(results: &Path) -> anyhow::Result<bool> {
    let text = std::fs::read_to_string(results).with_context(|| results.display().to_string())?;
    print!("{}", draw(&serde_json::from_str(&text)?)?);
    Ok(true)
}

fn draw(results: &Results) -> anyhow::Result<String> {
    let width = LABEL_WIDTH + PANELS.len() * PANEL_WIDTH;
    let mut svg = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{width}' height='125' font-family='sans-serif' font-size='13'>\n\
         <rect width='100%' height='100%' rx='6' fill='white'/>\n"
    );
    let top = |row: usize| 36 + 28 * row;
    for (row, (_, label, _)) in BARS.iter().enumerate() {
        writeln!(svg, "<text x='10' y='{}'>{label}</text>", top(row) + 14)?;
    }
    for (column, (case, title, digits, figure)) in PANELS.into_iter().enumerate() {
        let x = LABEL_WIDTH + column * PANEL_WIDTH;
        writeln!(svg, "<text x='{x}' y='22' font-weight='bold'>{title}</text>")?;
        let mut values = Vec::new();
        for (server, ..) in BARS {
            let rounds = results.get(case).and_then(|servers| servers.get(server));
            let rounds = rounds.with_context(|| format!("the results lack {server} in the case {case}"))?;
            values.push(median(rounds.iter().map(figure)));
        }
        let largest = values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
        for (row, (value, (.., colour))) in values.into_iter().zip(BARS).enumerate() {
            let (y, bar) = (top(row), (value / largest * BAR_WIDTH_MAX).ceil() as usize);
            writeln!(svg, "<rect x='{x}' y='{y}' width='{bar}' height='19' fill='{colour}'/>")?;
            writeln!(svg, "<text x='{}' y='{}'>{value:.digits$}</text>", x + bar + 5, y + 14)?;
        }
    }
    Ok(svg + "</svg>\n")
}
