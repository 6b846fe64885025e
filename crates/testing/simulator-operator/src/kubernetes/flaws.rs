//! Settings that fail for a reason that the operator cannot see: the variable `FLAW` of a member's container.
//!
//! Its value is the kind of flaw. With the suffix `@odd`, only the nodes with odd numbers are affected.

use super::container;
use crate::api::object::text;
use crate::world::State;
use serde_json::Value;
use std::time::Duration;

/// How long a member with [`Flaw::Slow`] or [`Flaw::CrashesLater`] takes to start or to crash.
pub(super) const DELAY: Duration = Duration::from_secs(180);
pub(super) const SHORT_DELAY: Duration = Duration::from_secs(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    StaysPending,
    Crashes,
    /// It exits with the error of an empty data directory, as one that cannot see its data does.
    FindsNoData,
    /// It takes part in the cluster, but its pod does not become ready.
    NeverReady,
    CrashesLater,
    /// It starts in the end.
    Slow,
    /// It starts after [`SHORT_DELAY`].
    Sluggish,
}

pub const NAMES: [(&str, Flaw); 7] = [
    ("pending", Flaw::StaysPending),
    ("crash", Flaw::Crashes),
    ("no-data", Flaw::FindsNoData),
    ("unready", Flaw::NeverReady),
    ("late-crash", Flaw::CrashesLater),
    ("slow", Flaw::Slow),
    ("sluggish", Flaw::Sluggish),
];

pub fn of(state: &State, pod: &Value) -> Option<Flaw> {
    let mut variables = container(pod)["env"].as_array()?.iter();
    let own = variables
        .find(|variable| variable["name"] == "FLAW")
        .map(|variable| text(variable, "/value"));
    let arguments = container(pod)["args"].as_array()?.iter();
    let mut marks = arguments.chain([&container(pod)["image"]]).filter_map(Value::as_str);
    let obsolete = marks.find_map(|mark| state.kubernetes.obsolete.get(mark));
    let value = obsolete
        .map(String::as_str)
        .or(own)
        .or(state.kubernetes.default_flaw.as_deref())?;
    let is_odd = text(pod, "/spec/nodeName").ends_with(['1', '3', '5', '7', '9']);
    let kind = value.strip_suffix("@odd").filter(|_| is_odd).unwrap_or(value);
    NAMES.iter().find(|(name, _)| *name == kind).map(|(_, flaw)| *flaw)
}
