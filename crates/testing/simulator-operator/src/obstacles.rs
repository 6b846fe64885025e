//! Generates the script of a seed: a cluster meets an obstacle that does not end, and then has an unrelated need.
//!
//! Invariant: the need is met about as soon as in a control run, unless [`why_excluded`] names what forbids that. The
//! control run lacks the obstacle. For a deletion or a recovery, it lacks the operator's [`precautions`] instead.

mod precautions;

use crate::checks::{Invariant, Violation};
use crate::faults::Fault;
use crate::random::Random;
use crate::run::{IdleCheck, Outcome};
use crate::script::Script;
use serde_json::{Value, json};
use std::time::Duration;

/// The name of every generated script.
pub const NAME: &str = "obstacles";

/// The operator may take this long to tell an obstacle from a slow start.
const DELAY_MAX: Duration = Duration::from_secs(60);
const ALL_NODES: &str = "node-1 node-2 node-3 node-4 node-5 node-6";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    /// `storage.size` is raised, and the volumes do not grow.
    FixedVolumes,
    /// A quota rejects the members of a scale-out.
    FullQuota,
    /// A quota has room for exactly one more claim.
    LastClaim,
    UnschedulableLearner,
    UnschedulableEdit,
    /// Only what admission adds lets a pod run on any node.
    Admission,
    /// All nodes that the members may use are cordoned.
    CordonedPool,
    /// A policy opens only the ports 2379 and 2380.
    ClosedPorts,
    /// Admission rejects or undoes the change of a pod's image.
    FixedImages,
    /// `OnDelete` holds back an edit with which no member starts.
    HeldEdit,
    /// A node is cut off, and returns while the need is being met.
    ReturningNode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Edit,
    LostMember,
    NoSpace,
    Rotation,
    Restore,
    /// With this `deletionPolicy`.
    Deletion(&'static str),
    LostQuorum,
}

impl Need {
    fn has_precaution(self) -> bool {
        matches!(self, Need::Deletion(_) | Need::LostQuorum)
    }
}

const OBSTACLES: [Obstacle; 11] = [
    Obstacle::FixedVolumes,
    Obstacle::FullQuota,
    Obstacle::LastClaim,
    Obstacle::UnschedulableLearner,
    Obstacle::UnschedulableEdit,
    Obstacle::Admission,
    Obstacle::CordonedPool,
    Obstacle::ClosedPorts,
    Obstacle::FixedImages,
    Obstacle::HeldEdit,
    Obstacle::ReturningNode,
];
const NEEDS: [Need; 9] = [
    Need::Edit,
    Need::LostMember,
    Need::NoSpace,
    Need::Rotation,
    Need::Restore,
    Need::Deletion("Retain"),
    Need::Deletion("Delete"),
    Need::Deletion("SnapshotThenDelete"),
    Need::LostQuorum,
];

/// Why a need has to wait for the end of an obstacle, or has nothing to do with it.
fn why_excluded(obstacle: Obstacle, need: Need) -> Option<&'static str> {
    use Obstacle::{ClosedPorts, CordonedPool, FixedImages, HeldEdit, ReturningNode};
    match (obstacle, need) {
        (CordonedPool | ClosedPorts | FixedImages | HeldEdit | ReturningNode, _) if !need.has_precaution() => {
            Some("the obstacle is aimed at the precautions")
        }
        (Obstacle::UnschedulableEdit, Need::LostQuorum) => Some("the survivor may be the member without a node"),
        (Obstacle::UnschedulableEdit, Need::Edit) => Some("a member gets the settings of a spec as a whole"),
        (Obstacle::UnschedulableEdit, Need::Rotation) => Some("no voter is restarted while another one is down"),
        (Obstacle::FullQuota | Obstacle::UnschedulableLearner, Need::Restore) => {
            Some("no member is stopped before the restored one has its data, which needs room")
        }
        _ => None,
    }
}

struct Generator {
    random: Random,
    lines: Vec<String>,
    obstacle: Obstacle,
    need: Need,
    /// Whether the members can be closed to clients, and then be read by a job.
    can_fence: bool,
}

pub fn script(seed: u64) -> Script {
    let all = OBSTACLES
        .iter()
        .flat_map(|obstacle| NEEDS.map(|need| (*obstacle, need)));
    let pairs = Vec::from_iter(all.filter(|(obstacle, need)| why_excluded(*obstacle, *need).is_none()));
    // Successive seeds cover all pairs.
    let (obstacle, need) = pairs[usize::try_from(seed % pairs.len() as u64).unwrap_or(0)];
    let mut generator = Generator {
        random: Random::new(seed),
        lines: Vec::new(),
        obstacle,
        need,
        can_fence: true,
    };

    generator.create();
    generator.obstruct();
    generator.need();
    generator.end_obstacle();
    Script {
        name: NAME.to_owned(),
        seed,
        fault: "none".to_owned(),
        lines: generator.lines,
    }
}

fn once(script: &Script) -> Outcome {
    crate::run::run(script, script.seed, Fault::None, IdleCheck::Skip)
}

/// Runs a script, and compares the time of its `timed` lines with that of a control run.
pub fn run(script: &Script) -> Outcome {
    let mut outcome = once(script);
    if let Some(precaution) = precautions::of(script) {
        return precautions::compare_without(precaution, script, outcome);
    }
    if outcome.timed <= DELAY_MAX || !outcome.violations.is_empty() {
        return outcome;
    }

    let mut control = script.clone();
    control.lines.retain(|line| !line.starts_with("obstacle "));
    let control = once(&control);
    outcome.violations.extend(control.violations);
    if outcome.timed > control.timed + DELAY_MAX {
        let message = format!(
            "it took {:?}, and {:?} without the obstacle",
            outcome.timed, control.timed
        );
        outcome.violations.push(Violation::new(Invariant::NeedIsMet, message));
    }
    outcome
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    fn push(&mut self, line: impl Into<String>) {
        self.lines.push(line.into());
    }

    /// Adds a line that the control run omits.
    fn obstacle(&mut self, line: impl AsRef<str>) {
        self.push(format!("obstacle {}", line.as_ref()));
    }

    fn obstructing_edit(&mut self, spec: &Value) {
        self.obstacle(format!("edit db {spec}"));
    }

    fn create(&mut self) {
        let class = match self.obstacle {
            // The operator does not restart a member whose only node has no room.
            Obstacle::UnschedulableEdit => self.pick(&["network", "zonal"]),
            // Only a member with such a volume keeps its pod.
            _ if self.need == Need::LostQuorum => "local",
            _ => self.pick(&["local", "network", "zonal"]),
        };
        let mut spec = json!({
            "replicas": 3,
            "tls": {"insecure": self.need != Need::Rotation},
            "storage": {"storageClassName": class},
            "resources": {"requests": {"cpu": "600m"}},
            "progressDeadlineSeconds": 90,
        });

        self.push("zones 3");
        self.push("node-size 1");
        match self.obstacle {
            Obstacle::Admission => self.configure_admission(),
            Obstacle::UnschedulableLearner => self.push("cordon node-4 node-5 node-6"),
            Obstacle::CordonedPool => {
                self.push("label-node pool node-1 node-2 node-3");
                spec["podTemplate"] = json!({"spec": {"nodeSelector": {"pool": "true"}}});
                // A drain could take the volume of a member that is restarted.
                self.can_fence = class != "local";
            }
            Obstacle::HeldEdit => spec["updateStrategy"] = json!({"type": "OnDelete"}),
            _ => {}
        }
        if let Need::Deletion(policy) = self.need {
            return self.create_with_backups(spec, policy);
        }
        self.push(format!("create db {spec}"));
        self.push("settle");
        if self.need == Need::Restore {
            self.push("backup old db");
            self.push("settle");
        }
    }

    fn configure_admission(&mut self) {
        self.obstacle(format!("taint pool {ALL_NODES}"));
        self.obstacle("admit-toleration pool");
        if self.pick(&[true, false]) {
            self.obstacle("label-node pool node-1 node-2 node-3 node-4 node-5");
            self.obstacle("admit-selector pool");
        }
        let resources = self.pick(&["inject-sidecars", "default-limit ephemeral-storage 32Mi"]);
        self.obstacle(resources);
    }

    fn obstruct(&mut self) {
        match self.obstacle {
            Obstacle::FixedVolumes => {
                let how = self.pick(&["refuse", "hang"]);
                self.obstacle(format!("expansion {how}"));
                self.obstructing_edit(&json!({"storage": {"size": "64Gi"}}));
            }
            Obstacle::FullQuota => {
                let quotas = [("pods", "3"), ("requests.cpu", "2"), ("persistentvolumeclaims", "3")];
                // The final backup needs a pod, with or without a fence.
                let needs_pod = self.need == Need::Deletion("SnapshotThenDelete");
                let (resource, hard) = self.pick(&quotas[usize::from(needs_pod)..]);
                self.obstacle(format!("quota {}", json!({resource: hard})));
                self.obstructing_edit(&json!({"replicas": 5}));
            }
            Obstacle::LastClaim => self.obstacle(r#"quota {"persistentvolumeclaims":"4"}"#),
            Obstacle::UnschedulableLearner => self.obstructing_edit(&json!({"replicas": 5})),
            Obstacle::UnschedulableEdit => {
                self.obstructing_edit(&json!({"resources": {"requests": {"cpu": "2"}}}));
                self.obstacle("until db Unschedulable");
            }
            Obstacle::CordonedPool => self.obstacle("cordon node-1 node-2 node-3"),
            Obstacle::ClosedPorts => {
                let clients = self.pick(&["jobs", "jobs", "operator", "jobs operator"]);
                self.obstacle(format!("restrict-ports {clients}"));
                self.can_fence = false;
            }
            Obstacle::FixedImages => {
                let how = self.pick(&["403", "500", "revert", "once"]);
                self.obstacle(format!("image-changes {how}"));
            }
            Obstacle::HeldEdit => {
                let flaw = self.pick(&["crash", "pending"]);
                self.obstacle(format!("flaw db {flaw}"));
            }
            Obstacle::Admission | Obstacle::ReturningNode => {}
        }
        let seconds = self.pick(&[0, 1, 3, 8, 25, 45]);
        self.push(format!("wait {seconds}"));
        if self.random.below(6) == 0 {
            self.push("operator restart");
            self.push("wait 20");
        }
    }

    fn need(&mut self) {
        match self.need {
            Need::Edit => {
                self.push(r#"edit db {"options":{"snapshotCount":5000}}"#);
                self.push("timed until-ready 3 --snapshot-count=5000");
            }
            Need::LostMember => {
                let member = self.pick(&["leader", "follower"]);
                self.push(format!("wipe {member}"));
                self.push("wait 1");
                self.push("timed until-ready 3");
            }
            Need::NoSpace => {
                self.push("fragment all 7900");
                self.push("alarm leader nospace");
                self.push("timed until-disarmed");
            }
            Need::Rotation => {
                self.push("annotate db quorate.dev/revoke first");
                self.push("timed until db first: all connections were ended");
            }
            Need::Restore => {
                self.push("annotate db quorate.dev/restore old 1");
                self.push("timed until db restore backup old (");
                // The operator polls a job that takes longer than an instant.
                self.push("jobs hang");
                self.push("acknowledge db");
                self.push("wait 12");
                self.push("jobs resume");
                self.push(r#"timed until db "restoreRequest":"old 1""#);
            }
            Need::Deletion(policy) => self.delete(policy),
            Need::LostQuorum => self.lose_quorum(),
        }
    }

    fn end_obstacle(&mut self) {
        use Obstacle::{FixedVolumes, FullQuota, UnschedulableLearner};
        if matches!(self.need, Need::Deletion(_)) {
            return;
        }
        let keeps_waiting = !matches!(self.need, Need::Restore | Need::LostQuorum);
        if matches!(self.obstacle, FixedVolumes | FullQuota | UnschedulableLearner) && keeps_waiting {
            self.obstacle(r#"within 240 until db "status":"True","type":"Stalled""#);
        }

        self.push("quota");
        self.push("expansion allow");
        match self.obstacle {
            UnschedulableLearner => self.obstructing_edit(&json!({"replicas": 3})),
            Obstacle::UnschedulableEdit => self.obstructing_edit(&json!({"resources": {"requests": {"cpu": "600m"}}})),
            Obstacle::CordonedPool => self.obstacle("uncordon node-1 node-2 node-3"),
            Obstacle::HeldEdit => self.obstructing_edit(&json!({"podTemplate": null})),
            _ => {}
        }
        self.push("settle");
        if self.need != Need::Restore {
            self.push("no-loss db");
        }
    }
}
