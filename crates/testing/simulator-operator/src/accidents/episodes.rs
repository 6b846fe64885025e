//! Episodes that endanger the last copy or the last write, while a client keeps writing.
//!
//! Invariant: no plan is approved, so every acknowledged write must survive, and every recovery must be automatic.

use crate::random::Random;
use serde_json::{Value, json};

struct Generator {
    random: Random,
    lines: Vec<String>,
    spec: Value,
    is_continuous: bool,
}

pub(super) fn lines(mut random: Random) -> Vec<String> {
    let is_continuous = random.below(3) > 0;
    let policies = ["SnapshotThenDelete", "Delete", "Retain"];
    let spec = json!({
        "replicas": ([1, 3, 3, 3, 5][random.index(5)]),
        "tls": {"insecure": random.below(4) > 0},
        "storage": {"storageClassName": (["local", "local", "network"][random.index(3)])},
        "repair": {"after": "60s"},
        "deletionPolicy": policies[if is_continuous { random.index(3) } else { 0 }],
        "bootstrap": {"restore": {"backupRef": {"name": "log"}, "optional": true}},
    });
    let mut generator = Generator {
        random,
        lines: Vec::new(),
        spec,
        is_continuous,
    };
    generator.apply(true);
    for number in 0..2 {
        match generator.random.below(5) {
            0 | 1 => generator.delete_and_apply(),
            2 => generator.hibernate(),
            _ => generator.lose_quorum(number),
        }
        generator.push("inherits db");
    }
    generator.push("delete-object etcdbackups log");
    generator.push("settle");
    generator.lines
}

impl Generator {
    fn push(&mut self, line: impl Into<String>) {
        self.lines.push(line.into());
    }

    fn chance(&mut self, one_in: u64) -> bool {
        self.random.below(one_in) == 0
    }

    fn pause(&mut self) {
        let seconds = [0, 1, 3, 8, 25, 45][self.random.index(6)];
        self.push(format!("wait {seconds}"));
    }

    fn apply(&mut self, with_policy: bool) {
        self.push(format!("create db {}", self.spec));
        if with_policy {
            let spec = json!({
                "clusterRef": {"name": "db"},
                "schedule": "0 3 29 2 *",
                "continuous": self.is_continuous.then(|| json!({})),
                "destination": {"s3": {"bucket": "bucket"}},
            });
            let policy = json!({"metadata": {"name": "log"}, "spec": spec});
            self.push(format!("create-object etcdbackups {policy}"));
        }
        self.push("settle");
        if self.is_continuous {
            self.push("until-object etcdbackups log every write is archived");
        }
    }

    fn delete_and_apply(&mut self) {
        if self.chance(4) {
            self.push(r#"edit db {"replicas":0}"#);
            self.pause();
        }
        let with_policy = self.chance(2);
        if with_policy {
            self.push("delete-object etcdbackups log");
        }
        let command = if self.chance(4) { "delete-foreground" } else { "delete" };
        self.push(format!("{command} db"));
        self.pause();
        match self.random.below(6) {
            0 => self.push("operator restart"),
            1 => self.push("kill leader"),
            2 => self.push("delete-pod 1"),
            _ => {}
        }
        self.push("within 300 until-count etcdclusters 0");
        self.push("settle");
        self.apply(with_policy);
    }

    fn hibernate(&mut self) {
        self.push(r#"edit db {"replicas":0}"#);
        self.pause();
        self.push(format!("edit db {}", json!({"replicas": self.spec["replicas"]})));
        self.push("settle");
    }

    /// A single member cannot survive a loss, so its disk only disappears for a moment.
    fn lose_quorum(&mut self, number: u32) {
        let name = format!("backup-{number}");
        self.push(format!("backup {name} db"));
        self.push("settle");
        let replicas = self.spec["replicas"].as_u64().unwrap_or(3);
        if replicas > 1 {
            self.push("wipe majority");
        }
        for _ in 0..=self.random.below(3) {
            self.pause();
            match self.random.below(4) {
                0 => self.push(format!("drain {replicas}")),
                1 => {
                    self.push(format!("annotate db quorate.dev/restore {name} {}", self.lines.len()));
                    self.pause();
                    self.push("unannotate etcdclusters db quorate.dev/restore");
                }
                2 => {
                    self.push(format!("unmount {replicas}"));
                    self.push("wait 3");
                    self.push("remount");
                }
                _ => self.push("operator restart"),
            }
        }
        self.push("until-drained");
        self.push("end-drains");
        self.push("settle");
    }
}
