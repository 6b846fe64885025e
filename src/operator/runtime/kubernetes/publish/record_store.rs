//! Stores the record of a cluster, with the journal of a plan.

use super::events::Recorder;
use super::finalizer;
use crate::api::convert;
use crate::api::events::EventReason;
use crate::operator::reconciler::runtime::{Error, Event};
use crate::operator::runtime::kubernetes::api_client::writer::Writer;
use crate::operator::runtime::kubernetes::names::DATA_FINALIZER;
use crate::operator::runtime::kubernetes::observation::observer::KubernetesObserver;
use crate::planner::Journal;
use kube::ResourceExt;
use std::sync::Arc;

pub(crate) struct RecordStore {
    events: Recorder,
    /// The release of this operator, which the record names as its writer.
    release: Option<String>,
    /// The finalizer was added, although the cached object may not show it yet.
    has_finalizer: bool,
}

impl RecordStore {
    pub fn new(events: Recorder, release: Option<String>) -> RecordStore {
        RecordStore {
            events,
            release,
            has_finalizer: false,
        }
    }

    /// Call it for each new version of the `EtcdCluster`, which shows whether it has the finalizer.
    pub fn note_new_version(&mut self) {
        self.has_finalizer = false;
    }

    /// Writes the observer's record with `journal` and the accepted spec. Then emits a warning for stored state that
    /// could not be read.
    pub async fn persist(
        &mut self,
        observer: &mut KubernetesObserver,
        writer: &Writer,
        journal: &Journal,
    ) -> Result<(), Error> {
        let render = Arc::clone(&observer.render);
        // The finalizer comes before anything is created, so that the deletion policy is always carried out.
        let has_finalizer = render
            .object
            .finalizers()
            .iter()
            .any(|finalizer| finalizer == DATA_FINALIZER);
        let deleting = render.object.metadata.deletion_timestamp.is_some();
        // The cached object may not show a finalizer that this store has just added. Kubernetes rejects new finalizers
        // on an object that is being deleted.
        if !has_finalizer && !self.has_finalizer && !deleting {
            finalizer::set(writer, &render.desired, true).await?;
        }
        self.has_finalizer = true;

        let api = writer.api();
        let Some(record) = &mut observer.record else {
            return Err(Error::runtime(format!(
                "the cluster record (ConfigMap {}) must be read again first; the operator retries automatically",
                render.names.record()
            )));
        };
        record.accepted = serde_json::to_string(&convert::Accepted::of(&render.object)).ok();
        if let Err(failure) = record
            .write(
                &api,
                render.meta(&render.names.record()),
                journal,
                self.release.as_ref(),
            )
            .await
        {
            // The stored record may differ from this one: read it again.
            observer.record = None;
            observer.unstored_fence = journal.fence;
            // Nothing can be created in a namespace that is being deleted, and a deletion needs no journal.
            return if deleting { Ok(()) } else { Err(failure.into()) };
        }

        observer.unstored_fence = None;
        for warning in std::mem::take(&mut record.unreadable.warnings) {
            let event = Event::warning(EventReason::StateUnreadable, warning);
            self.events.emit(&observer.reference(), &event).await;
        }
        Ok(())
    }
}
