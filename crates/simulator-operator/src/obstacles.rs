//! Generates the script of a seed: a cluster meets an obstacle that does not end, and then has an unrelated need.
//!
//! Invariant: the need is met about as soon as in a control run without the obstacle, unless [`why_excluded`] names
//! what forbids that.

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
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Edit,
    LostMember,
    NoSpace,
    Rotation,
    Restore,
}

const OBSTACLES: [Obstacle; 6] = [
    Obstacle::FixedVolumes,
    Obstacle::FullQuota,
    Obstacle::LastClaim,
    Obstacle::UnschedulableLearner,
    Obstacle::UnschedulableEdit,
    Obstacle::Admission,
];
const NEEDS: [Need; 5] = [
    Need::Edit,
    Need::LostMember,
    Need::NoSpace,
    Need::Rotation,
    Need::Restore,
];

/// Why a need has to wait for the end of an obstacle.
fn why_excluded(obstacle: Obstacle, need: Need) -> Option<&'static str> {
    match (obstacle, need) {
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

/// Runs a script, and compares the time of its `timed` lines with that of a run without its `obstacle` lines.
pub fn run(script: &Script) -> Outcome {
    let once = |script: &Script| crate::run::run(script, script.seed, Fault::None, IdleCheck::Skip);
    let mut outcome = once(script);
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
            _ => self.pick(&["local", "network", "zonal"]),
        };
        let spec = json!({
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
            _ => {}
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
                let (resource, hard) =
                    self.pick(&[("pods", "3"), ("requests.cpu", "2"), ("persistentvolumeclaims", "3")]);
                self.obstacle(format!("quota {}", json!({resource: hard})));
                self.obstructing_edit(&json!({"replicas": 5}));
            }
            Obstacle::LastClaim => self.obstacle(r#"quota {"persistentvolumeclaims":"4"}"#),
            Obstacle::UnschedulableLearner => self.obstructing_edit(&json!({"replicas": 5})),
            Obstacle::UnschedulableEdit => {
                self.obstructing_edit(&json!({"resources": {"requests": {"cpu": "2"}}}));
                self.obstacle("until db Unschedulable");
            }
            Obstacle::Admission => {}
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
        }
    }

    fn end_obstacle(&mut self) {
        use Obstacle::{FixedVolumes, FullQuota, UnschedulableLearner};
        if matches!(self.obstacle, FixedVolumes | FullQuota | UnschedulableLearner) && self.need != Need::Restore {
            self.obstacle(r#"within 240 until db "status":"True","type":"Stalled""#);
        }

        self.push("quota");
        self.push("expansion allow");
        match self.obstacle {
            UnschedulableLearner => self.obstructing_edit(&json!({"replicas": 3})),
            Obstacle::UnschedulableEdit => self.obstructing_edit(&json!({"resources": {"requests": {"cpu": "600m"}}})),
            _ => {}
        }
        self.push("settle");
        if self.need != Need::Restore {
            self.push("no-loss db");
        }
    }
}
