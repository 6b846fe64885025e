//! Generates the script of a seed: a cluster is updated while its old settings stop working, its members crash for
//! other reasons, its window is closed, or it hibernates. A client uses whatever its Secret contains.
//!
//! Invariant: the spec always works, so the cluster must reach it.

use crate::faults::Fault;
use crate::random::Random;
use crate::run::{IdleCheck, Outcome};
use crate::script::Script;
use serde_json::{Value, json};

/// The name of every generated script.
pub const NAME: &str = "updates";

struct Generator {
    random: Random,
    lines: Vec<String>,
    replicas: u64,
    /// Counts the edits. Each raises the quota and the memory limit.
    version: u64,
    /// `None` without TLS and clients.
    demands_certificates: Option<bool>,
}

pub fn script(seed: u64) -> Script {
    let mut random = Random::new(seed);
    let mut generator = Generator {
        replicas: [1, 3, 3][random.index(3)],
        demands_certificates: [None, None, None, Some(false), Some(true)][random.index(5)],
        random,
        lines: Vec::new(),
        version: 1,
    };
    generator.create();

    match generator.random.below(4) {
        0 => generator.wait_for_window(),
        1 => generator.hibernate(),
        _ => {}
    }
    match generator.random.below(8) {
        0 | 1 => generator.crash_after_edit(),
        2 => generator.lose_image(),
        3 => generator.replace_pool(),
        _ => generator.crash_during_edit(),
    }
    generator.push("no-loss db");

    Script {
        name: NAME.to_owned(),
        seed,
        fault: "none".to_owned(),
        lines: generator.lines,
    }
}

/// Runs a script. With the feature `mutants`, it compares the downtime with that of an operator without a fallback.
pub fn run(script: &Script) -> Outcome {
    let once = || crate::run::run(script, script.seed, Fault::None, IdleCheck::Skip);
    #[cfg(feature = "mutants")]
    return compare_without_fallback(once);
    #[cfg(not(feature = "mutants"))]
    once()
}

#[cfg(feature = "mutants")]
fn compare_without_fallback(run: impl Fn() -> Outcome) -> Outcome {
    use crate::checks::{Invariant, Violation};
    use std::time::Duration;

    /// A restart includes the time in which its pod may stay pending.
    const RESTART_TIME: Duration = Duration::from_secs(60);

    let mut outcome = run();
    if outcome.downtime <= RESTART_TIME || !outcome.violations.is_empty() {
        return outcome;
    }
    let control = mutant::with(mutant::Bug::NeverGoBack, run);

    if outcome.downtime > control.downtime + RESTART_TIME {
        let message = format!(
            "down for {:?}, and for {:?} without a fallback",
            outcome.downtime, control.downtime
        );
        outcome
            .violations
            .push(Violation::new(Invariant::FallbackIsHarmless, message));
    }
    outcome
}

fn quota_mib(version: u64) -> u64 {
    100 << version
}

fn snapshot_count(version: u64) -> u64 {
    5000 + version
}

/// The argument that identifies the settings of a version. The quota does not, because a member keeps a higher one.
fn mark(version: u64) -> String {
    format!("--snapshot-count={}", snapshot_count(version))
}

fn pool(nodes: [&str; 3]) -> Value {
    let pool = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": nodes});
    let required = json!({"nodeSelectorTerms": [{"matchExpressions": [pool]}]});
    json!({"spec": {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}}})
}

impl Generator {
    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    fn push(&mut self, line: impl Into<String>) {
        self.lines.push(line.into());
    }

    fn wait(&mut self, choices: &[u64]) {
        let seconds = self.pick(choices);
        self.push(format!("wait {seconds}"));
    }

    fn edit(&mut self, spec: &Value) {
        self.push(format!("edit db {spec}"));
    }

    fn settings(&self) -> Value {
        let size = format!("{}Mi", quota_mib(self.version));
        let options = json!({"quotaBackendBytes": size, "snapshotCount": snapshot_count(self.version)});
        let resources = json!({"requests": {"memory": "64Mi"}, "limits": {"memory": size}});
        let mut spec = json!({"options": options, "resources": resources, "tls": {"insecure": true}});
        if let Some(demands) = self.demands_certificates {
            spec["tls"] = json!({"client": {"clientCertAuth": demands}});
            spec["auth"] = json!({"enabled": true});
            spec["clients"] = json!([{"name": "app", "permissions": [{"prefix": "/a/"}]}]);
            if !demands {
                spec["clients"][0]["password"] = json!({});
            }
        }
        spec
    }

    /// The settings of an adjacent version. They also change how the client authenticates.
    fn change_to(&mut self, version: u64) -> Value {
        self.version = version;
        self.demands_certificates = self.demands_certificates.map(|demands| !demands);
        self.settings()
    }

    fn edit_settings(&mut self, version: u64) {
        let spec = self.change_to(version);
        self.edit(&spec);
    }

    fn set_window(&mut self, is_closed: bool) {
        self.edit(&json!({"updateStrategy": {"schedule": is_closed.then_some("0 3 1 7 *")}}));
    }

    fn set_any_window(&mut self) {
        let is_closed = self.pick(&[true, true, false]);
        self.set_window(is_closed);
    }

    fn create(&mut self) {
        let mut spec = self.settings();
        spec["replicas"] = json!(self.replicas);
        spec["storage"] = json!({"storageClassName": "local"});
        spec["podTemplate"] = pool(["node-1", "node-2", "node-3"]);
        self.push(format!("create db {spec}"));
        self.push("settle");
        if self.demands_certificates.is_some() {
            self.push("use-secrets");
        }
    }

    fn reach_spec(&mut self) {
        self.set_window(false);
        self.push(format!("until-members {}", mark(self.version)));
        self.push("settle");
        // The update has finished once the last member has served for `minReadySeconds`.
        self.push("wait 25");
    }

    /// The data outgrows the previous memory limit, or something that the previous pods need is deleted.
    fn break_old_settings(&mut self) {
        if let Some(kind) = self.pick(&[Some("crash"), Some("crash"), Some("pending"), None]) {
            self.push(format!("obsolete {} {kind}", mark(self.version - 1)));
        }
    }

    /// Crashes that have nothing to do with the settings.
    fn crash(&mut self) {
        for _ in 0..2 {
            let members = self.pick(&["all", "all", "majority", "1", "leader"]);
            self.push(format!("kill {members}"));
            self.wait(&[3, 5, 9]);
        }
    }

    fn wait_for_window(&mut self) {
        self.set_window(true);
        self.push(format!("keep-members {}", mark(self.version)));
        self.edit_settings(self.version + 1);
        self.wait(&[5, 65]);
        let accident = self.pick(&["delete-pod 1", "delete-pod leader", "reboot 1", "operator restart"]);
        self.push(accident);
        self.push("wait 45");
        self.push("keep-members");

        // The user may revert the edit, before or after it has started.
        self.set_any_window();
        self.wait(&[0, 2, 14]);
        if self.pick(&[true, false]) {
            self.edit_settings(self.version - 1);
        }
        self.reach_spec();
    }

    fn hibernate(&mut self) {
        self.set_any_window();
        self.edit(&json!({"replicas": 0}));
        self.push("until-count pods 0");
        self.edit_settings(self.version + 1);
        self.break_old_settings();
        self.wait(&[0, 20]);

        self.push(format!("keep-members {}", mark(self.version)));
        self.edit(&json!({"replicas": self.replicas}));
        self.push("within 30 until-serving");
        self.push("keep-members");
        self.reach_spec();
    }

    fn crash_after_edit(&mut self) {
        self.edit_settings(self.version + 1);
        self.reach_spec();
        self.set_any_window();
        self.push(format!("grow {}", quota_mib(self.version - 1) + 10));
        self.break_old_settings();

        self.push(format!("keep-members {}", mark(self.version)));
        self.crash();
        self.push("within 30 until-serving");
    }

    fn crash_during_edit(&mut self) {
        self.edit_settings(self.version + 1);
        self.wait(&[2, 3, 6, 14, 18, 26, 30]);
        self.push(format!("grow {}", quota_mib(self.version - 1) + 10));
        self.set_any_window();
        self.break_old_settings();

        self.crash();
        self.push("within 150 until-serving");
        if self.replicas == 1 {
            self.push("wait 20");
            self.push("retry-if-failed db again");
        }
        self.reach_spec();
    }

    fn lose_image(&mut self) {
        self.set_any_window();
        self.push("obsolete quorate-server:1 pending");
        let members = self.pick(&["all", "majority"]);
        self.push(format!("delete-pod {members}"));
        self.wait(&[5, 40, 90]);

        self.push("upgrade quorate-server:2 3.7.3");
        self.push("within 120 until-serving");
        self.push("until-members quorate-server:2");
    }

    fn replace_pool(&mut self) {
        self.set_any_window();
        self.push(format!("keep-voters {}", self.replicas / 2 + 1));
        self.push("cordon node-1 node-2 node-3");
        self.wait(&[0, 5, 40]);

        let mut spec = self.change_to(self.version + 1);
        spec["podTemplate"] = pool(["node-4", "node-5", "node-6"]);
        self.edit(&spec);
        self.push(format!(
            "within {} until-members {}",
            60 + 20 * self.replicas,
            mark(self.version)
        ));
        self.reach_spec();
    }
}
