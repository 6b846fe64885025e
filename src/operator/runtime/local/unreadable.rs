//! Copies and reports a record that cannot be read completely, before the operator replaces it.
//!
//! A journal or a cluster record that cannot be parsed at all is never replaced, because loading it fails.

use super::LocalRuntime;
use super::records::{ClusterRecord, VolumeRecord};
use crate::api::events::EventReason;
use crate::api::journal::JournalRecord;
use crate::api::stored::{self, Unreadable};
use crate::operator::reconciler::runtime::Event;
use crate::system::files;
use std::path::Path;

impl LocalRuntime {
    pub(super) fn keep_unreadable_records(&mut self) -> Result<(), files::Error> {
        self.keep_unreadable(&self.layout().file("cluster.json"), check_cluster)?;
        // If the unreadable spec were written back, the next start would replace the copy of the original.
        drop_unreadable_spec(&mut self.observer.record);

        for member in self.observer.record.volumes.keys() {
            let kept = self.keep_unreadable(&self.layout().of(member, "volume.json"), stored::check::<VolumeRecord>);
            // A failed disk must not stop the operator, which has to replace its member.
            if let Err(error) = kept {
                tracing::warn!(member, %error, "cannot check the volume record");
            }
        }
        Ok(())
    }

    pub(super) fn keep_unreadable_journal(&self) -> Result<(), files::Error> {
        self.keep_unreadable(&self.layout().file("journal.json"), JournalRecord::check)
    }

    fn keep_unreadable(&self, file: &Path, check: fn(&[u8]) -> Result<(), Unreadable>) -> Result<(), files::Error> {
        let Some(content) = files::read(file)? else {
            return Ok(());
        };
        let copy = file.with_extension("json.unreadable");
        if let Err(cause) = check(&content)
            && files::write(&copy, &content)?
        {
            let message = format!(
                "{} {cause}: the operator continues with what it can read; inspect the original in {}",
                file.display(),
                copy.display()
            );
            let event = Event::warning(EventReason::StateUnreadable, message);
            super::log_event(self.layout(), &event, self.verbose);
        }
        Ok(())
    }
}

fn check_cluster(content: &[u8]) -> Result<(), Unreadable> {
    let mut record: ClusterRecord = serde_json::from_slice(content)?;
    drop_unreadable_spec(&mut record);
    stored::compare(content, &record, &[])
}

/// The record holds the accepted spec as plain JSON. This keeps only what can be decoded.
fn drop_unreadable_spec(record: &mut ClusterRecord) {
    record.accepted = record.accepted().and_then(|spec| serde_json::to_value(spec).ok());
}
