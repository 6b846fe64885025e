//! The busiest clients of a cluster. Pure.

use super::view::Milliseconds;
use crate::etcd_client::load::{Load, Row};
use crate::planner::Timestamp;
use serde::Serialize;

const ROWS_MAX: usize = 6;

#[derive(Debug, Default, Serialize)]
pub struct LoadData {
    #[serde(skip_serializing_if = "Option::is_none")]
    measured: Option<Milliseconds>,
    clients: Vec<Row>,
    outliers: Vec<String>,
    unknown: Vec<String>,
}

/// `latest` is the last measurement and its time.
pub fn clients(latest: Option<(&Result<Load, String>, Timestamp)>) -> LoadData {
    let unknown = |why: String| LoadData {
        unknown: vec![why],
        ..LoadData::default()
    };
    let printable = |row: &Row| Row {
        name: row.label(),
        key: row.key.as_ref().map(|key| key.escape_debug().to_string()),
        ..row.clone()
    };
    match latest {
        None => unknown("Not measured yet".to_owned()),
        Some((Err(error), _)) => unknown(format!("Not measured: {error}")),
        Some((Ok(load), at)) => LoadData {
            measured: (!load.sampled).then_some(at.0),
            clients: load.clients.iter().take(ROWS_MAX).map(printable).collect(),
            outliers: load.outliers().into_iter().take(ROWS_MAX).collect(),
            unknown: load.unknown.clone(),
        },
    }
}
