//! The writes that an observation calls for. The runtime carries them out, and a preview drops them.

use crate::api::stored::Unreadable;
use crate::operator::reconciler::volume::VolumeState;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use std::collections::BTreeMap;

pub(crate) enum Chore {
    DeletePod(Box<Pod>),
    /// Deletes a pod without waiting for its kubelet.
    ForceDeletePod(Box<Pod>),
    DeleteClaim(Box<PersistentVolumeClaim>),
    /// Applies a merge patch to the annotations of a pod.
    Annotate(Box<Pod>, serde_json::Value),
    Label(Box<Pod>, BTreeMap<String, String>),
    /// From its next start on, the container of this pod resumes from its data or exits.
    ResumeOnly(Box<Pod>),
    /// Precedes [`Chore::SaveVolume`], which replaces the state.
    KeepUnreadableState(Box<PersistentVolumeClaim>, Unreadable),
    SaveVolume {
        member: String,
        uid: String,
        state: Box<VolumeState>,
    },
    RemoveInstanceLabel(Box<PersistentVolumeClaim>),

    /// Find out whether the namespace is being deleted.
    ProbeNamespace,
}
