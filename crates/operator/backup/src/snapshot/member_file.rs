//! Brings the copy of a member's database file up to date. After a crash, its last writes are only in the log beside it.

use std::path::Path;

use crate::Etcdutl;
use quorate_adapters::system::process::Programs;

/// A database consists of whole sectors, and a snapshot has a hash after them.
const SECTOR: u64 = 512;

/// Adds to `copy` the committed writes in the log beside `original`, and warns of those that may still be missing.
/// Does nothing for a snapshot.
pub async fn catch_up(copy: &Path, original: Option<&Path>) {
    if std::fs::metadata(copy).is_ok_and(|file| file.len() % SECTOR != 0) {
        return;
    }
    // Upstream's etcdutl cannot do this, and a build of the plugin alone has no etcdutl.
    let own_tool = Etcdutl::from(Programs::bundled(&std::env::current_exe().unwrap_or_default()).inspector);
    let uncertain = own_tool.replay(copy, original).await.unwrap_or_else(|error| {
        vec![format!(
            "This is a member's database file, and its log was not replayed ({error}). The writes of the last seconds \
             may be missing."
        )]
    });
    for sentence in uncertain {
        tracing::warn!("{sentence}");
    }
}
