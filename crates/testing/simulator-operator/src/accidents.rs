//! Generates the script of a seed: a cluster with little room meets several accidents and edits, in any order and at any pace. Then
//! the outside causes end, and the cluster must become ready without a person. With ample room, it must also spread.
//! Every fourth seed has the [`episodes`] that endanger the last copy or the last write instead.
//!
//! Invariants:
//! 1. No acknowledged write has to be lost: at most one copy of the data is destroyed, and never the only one.
//! 2. Room stays as tight as it was, unless an accident has made a further member or node necessary.

mod episodes;

use crate::kubernetes::flaws;
use crate::random::Random;
use crate::script::Script;
use serde_json::{Value, json};

/// The name of every generated script.
pub const NAME: &str = "accidents";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Room {
    Ample,
    /// Each node fits one member, and none is spare.
    Nodes,
    /// The quota admits no further pod.
    Pods,
    /// The quota admits no further claim.
    Volumes,
}

struct Generator {
    random: Random,
    lines: Vec<String>,
    replicas: u64,
    room: Room,
    /// One copy of the data is destroyed, or claims are being deleted.
    has_lost_data: bool,
    /// Claims are being deleted, so their pods hold the last copies.
    are_pods_precious: bool,
    /// Some pod was deleted, or may be at any time.
    are_pods_evicted: bool,
    needs_more_room: bool,
    /// The spec has settings that fail.
    has_flaw: bool,
}

pub fn script(seed: u64) -> Script {
    let random = Random::new(seed);
    Script {
        name: NAME.to_owned(),
        seed,
        fault: "none".to_owned(),
        lines: if seed % 4 == 3 {
            episodes::lines(random)
        } else {
            lines(random)
        },
    }
}

fn lines(mut random: Random) -> Vec<String> {
    let replicas = [1, 3, 3, 3, 3, 5][random.index(6)];
    let room = [Room::Ample, Room::Ample, Room::Nodes, Room::Pods, Room::Volumes][random.index(5)];
    let mut generator = Generator {
        random,
        lines: Vec::new(),
        replicas,
        room,
        has_lost_data: false,
        are_pods_precious: false,
        are_pods_evicted: false,
        needs_more_room: false,
        has_flaw: false,
    };
    let expires = generator.random.below(12) == 0;
    generator.create(expires);
    for _ in 0..2 + generator.random.below(4) {
        generator.accident();
        let pause = generator.pick(&[0, 1, 3, 8, 25, 70, 70, 330]);
        generator.push(format!("wait {pause}"));
    }
    generator.end_causes(expires);
    generator.lines
}

fn tls(rotation: &Value) -> Value {
    json!({"client": {"rotation": rotation}, "peer": {"rotation": rotation}})
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    fn push(&mut self, line: impl Into<String>) {
        self.lines.push(line.into());
    }

    fn edit(&mut self, spec: &Value) {
        self.push(format!("edit db {spec}"));
    }

    fn create(&mut self, expires: bool) {
        let short = json!({"validity": "120s", "renewBefore": "40s", "caValidity": "120s", "caRenewBefore": "60s"});
        let spec = json!({
            "replicas": self.replicas,
            "tls": if expires { tls(&short) } else { json!({"insecure": true}) },
            "storage": {"storageClassName": self.pick(&["local", "network", "zonal"])},
            "resources": {"requests": {"cpu": "600m"}},
            "repair": {"after": "60s"},
            "progressDeadlineSeconds": 120,
        });
        let zones = self.pick(&[0, 2, 3, 3]);
        self.push(format!("zones {zones}"));
        self.push(format!("create db {spec}"));
        let replicas = self.replicas;
        match self.room {
            Room::Ample => {}
            Room::Nodes => {
                self.push("node-size 1");
                self.push(format!("cordon {}", nodes(replicas + 1).join(" ")));
            }
            Room::Pods => self.push(format!("quota {}", json!({"pods": replicas.to_string()}))),
            Room::Volumes => self.push(format!(
                "quota {}",
                json!({"persistentvolumeclaims": replicas.to_string()})
            )),
        }
        self.push("settle");
    }

    fn accident(&mut self) {
        let member = self.pick(&["1", "2", "3", "leader"]);
        let member = if self.replicas == 1 { "1" } else { member };
        let may_destroy = !self.has_lost_data && self.replicas > 1;
        match self.random.below(23) {
            0 | 1 if may_destroy => {
                self.has_lost_data = true;
                self.push(format!("wipe {member}"));
            }
            2 if may_destroy => {
                (self.has_lost_data, self.needs_more_room) = (true, true);
                let command = self.pick(&["remove-node", "delete-claim"]);
                self.push(format!("{command} {member}"));
            }
            3 if !self.has_lost_data && !self.are_pods_evicted => {
                (self.has_lost_data, self.are_pods_precious, self.needs_more_room) = (true, true, true);
                let members = self.pick(&["all", member]);
                self.push(format!("delete-volume {members}"));
            }
            4 if !self.are_pods_precious => {
                self.are_pods_evicted = true;
                let members = self.pick(&["all", member, member]);
                self.push(format!("delete-pod {members}"));
            }
            5 | 6 if !self.are_pods_precious => {
                // A member that waits for its node may be replaced meanwhile, and its volume is retained.
                (self.are_pods_evicted, self.needs_more_room) =
                    (true, self.needs_more_room || self.room == Room::Volumes);
                self.push(format!("drain {member}"));
            }
            7 => {
                let members = self.pick(&["all", member, member]);
                self.push(format!("reboot {members}"));
            }
            8 => self.push(format!("partition {member}")),
            9 => self.push("webhook down"),
            10 => {
                let label = self.pick(&[
                    "quorate.dev/cluster",
                    "quorate.dev/member",
                    "app.kubernetes.io/managed-by",
                ]);
                self.push(format!("unlabel {member} {label}"));
            }
            11 => self.push("operator restart"),
            12 => {
                let cpu = self.pick(&["700m", "1200m"]);
                self.are_pods_evicted = true;
                self.edit(&json!({"resources": {"requests": {"cpu": cpu}}}));
            }
            13 => {
                (self.are_pods_evicted, self.needs_more_room) = (true, true);
                let pool = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": nodes(2)});
                let required = json!({"nodeSelectorTerms": [{"matchExpressions": [pool]}]});
                let affinity = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
                self.edit(&json!({"podTemplate": {"spec": {"affinity": affinity}}}));
            }
            14 if self.replicas == 3 && !self.has_lost_data => {
                self.needs_more_room = true;
                self.edit(&json!({"replicas": 5}));
            }
            16 | 17 => {
                let zone = self.pick(&[1, 2, 3]);
                self.push(format!("zone-down zone-{zone}"));
            }
            18..=21 => {
                (self.are_pods_evicted, self.has_flaw) = (true, true);
                let ((kind, _), nodes) = (self.pick(&flaws::NAMES), self.pick(&["", "", "@odd"]));
                // A flaw on some nodes may show only after the update, when it counts as a failure of the member.
                self.needs_more_room |= !nodes.is_empty();
                self.push(format!("flaw db {kind}{nodes}"));
            }
            15 => {
                let line = self.pick(&["heal", "webhook up", "end-drains"]);
                self.push(line);
            }
            _ => {
                self.are_pods_evicted = true;
                let count = 5000 + self.random.below(1000);
                self.edit(&json!({"options": {"snapshotCount": count}}));
            }
        }
    }

    fn end_causes(&mut self, expires: bool) {
        for line in ["heal", "webhook up", "end-drains"] {
            self.push(line);
        }
        self.edit(&json!({"resources": {"requests": {"cpu": "600m"}}}));
        if expires {
            self.edit(&json!({"tls": tls(&Value::Null)}));
            // Until the short-lived CAs have expired, and their rotation has ended.
            self.push("wait 600");
        }
        if self.needs_more_room {
            self.make_room();
        }
        if self.has_flaw {
            self.push("wait 20");
            self.push("until-serving");
            self.push("flaw db none");
        } else if self.replicas == 1 {
            // An accident may have failed a good edit, which is not retried on a single member without a request.
            self.push("until-serving");
            self.push("annotate db quorate.dev/restart again");
        }
        self.push("settle");
        self.push("until db \"reason\":\"AsWanted\",\"status\":\"True\",\"type\":\"Ready\"");
        // One move for each of five members is the most that any placement needs.
        self.push("new-volumes-max 5");
        self.make_room();
        self.push("until-spread");
        self.push("settle");
        self.push("no-loss db");
    }

    fn make_room(&mut self) {
        self.push("quota");
        self.push("node-size");
        self.push(format!("uncordon {}", nodes(1).join(" ")));
    }
}

/// The names of the nodes from this number on.
fn nodes(first: u64) -> Vec<String> {
    let all = (1..).take(crate::world::NODES);
    all.filter(|number| *number >= first)
        .map(|number| format!("node-{number}"))
        .collect()
}
