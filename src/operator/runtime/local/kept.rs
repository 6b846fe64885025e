//! The credentials that outlive a cluster's directory: `.kept/<cluster>/` beside it has one file for each copy.

use super::journal;
use super::records::{ClusterRecord, Layout};
use crate::operator::reconciler::kept::{Kept, Namesake, is_unused};
use crate::system::files;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// No cluster can have this name.
const KEPT: &str = ".kept";

pub(super) fn directory(layout: &Layout) -> PathBuf {
    let root = layout.root();
    root.with_file_name(KEPT).join(root.file_name().unwrap_or_default())
}

pub(super) fn file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.json"))
}

/// The copies in the directory of one cluster name.
pub(super) fn read(directory: &Path) -> Result<BTreeMap<String, Kept>, files::Error> {
    let mut copies = BTreeMap::new();
    for name in list(directory)?.iter().filter_map(|name| name.strip_suffix(".json")) {
        copies.extend(files::read_json(&file(directory, name))?.map(|copy| (name.to_owned(), copy)));
    }
    Ok(copies)
}

/// The files of the unused copies in the operator's directory `root`.
pub fn unused(root: &Path) -> Result<Vec<PathBuf>, files::Error> {
    let mut unused = Vec::new();
    for cluster in list(&root.join(KEPT))? {
        let layout = Layout::new(root, &cluster);
        let (record, directory) = (ClusterRecord::load(&layout)?, directory(&layout));
        let has_started = journal::load(&layout)?.cluster_id.is_some();
        let namesake = record.as_ref().map(|record| Namesake {
            uid: &record.uid,
            has_started,
        });
        let mut copies = read(&directory)?;
        copies.retain(|_, copy| is_unused(copy.holder(), namesake));
        unused.extend(copies.keys().map(|name| file(&directory, name)));
    }
    Ok(unused)
}

fn list(directory: &Path) -> Result<Vec<String>, files::Error> {
    let name = |entry: std::io::Result<std::fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
    match std::fs::read_dir(directory).and_then(|entries| entries.map(name).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(files::failed("list", directory)),
    }
}
