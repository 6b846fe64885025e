//! The planner's journal in a file.

use super::records::Layout;
use crate::api::journal::JournalRecord;
use crate::planner::Journal;
use crate::system::files;

/// Returns an empty journal if there is none.
pub fn load(layout: &Layout) -> Result<Journal, files::Error> {
    let text: Option<JournalRecord> = files::read_json(&layout.file("journal.json"))?;
    Ok(text.as_ref().map(Journal::from).unwrap_or_default())
}

/// The journal is durable when this returns.
pub fn save(layout: &Layout, journal: &Journal) -> Result<(), files::Error> {
    files::write_json(&layout.file("journal.json"), &JournalRecord::from(journal)).map(drop)
}
