//! `recover`, driven through a terminal.

use super::{LocalCluster, object};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quorate::api::status::ClusterPhase;
use test_support::Terminal;

const QUESTION: &str = "type the name of the cluster";

/// A cluster of three members with one key. Two of them are frozen, which proves no loss.
struct Outage {
    cluster: LocalCluster,
    survivor: String,
    frozen: Vec<(String, Pid)>,
}

impl Outage {
    fn start(repair_after: &str) -> Outage {
        let spec = format!("replicas: 3, tls: {{insecure: true}}, repair: {{after: {repair_after}}}");
        let cluster = LocalCluster::start(&object("EtcdCluster", "db", &spec));
        cluster.client(&["put", "key", "precious"]);
        let (succeeded, output) = cluster.run("recover db");
        assert!(succeeded && output.contains("needs no recovery"), "{output}");

        let status = cluster.wait_until("a leader", |status| status.leader.is_some());
        let survivor = status.leader.expect("a leader");
        let others = cluster.member_names().into_iter().filter(|name| *name != survivor);
        let frozen = Vec::from_iter(others.map(|name| {
            let pid = Pid::from_raw(cluster.pid(&name).expect("it runs"));
            kill(pid, Signal::SIGSTOP).expect("freezes");
            (name, pid)
        }));
        Outage {
            cluster,
            survivor,
            frozen,
        }
    }

    fn recover(&self) -> Terminal {
        Terminal::spawn(&mut self.cluster.command("recover db --dir data"))
    }

    fn thaw(&self) {
        for (_, pid) in &self.frozen {
            // Fails if a recovery has ended the process.
            let _ = kill(*pid, Signal::SIGCONT);
        }
    }

    fn requests(&self) -> String {
        std::fs::read_to_string(self.cluster.cluster().join("requests.json")).unwrap_or_default()
    }

    fn offered_hash(&self) -> String {
        let status = self.cluster.wait_until("a plan", |status| status.recovery.is_some());
        status.recovery.expect("a plan").hash
    }

    fn assert_data_is_back(&self) {
        self.cluster
            .wait_until("it runs", |status| status.phase() == Some(ClusterPhase::Running));
        assert!(self.cluster.client(&["get", "key"]).contains("precious"));
    }
}

impl Drop for Outage {
    fn drop(&mut self) {
        self.thaw();
    }
}

#[test]
fn it_reports_the_missing_members_and_ends_when_they_return() {
    let outage = Outage::start("1h");
    // The status still reports a quorum.
    let mut terminal = outage.recover();
    terminal.expect("the operator waits for the members until");
    for (name, _) in &outage.frozen {
        let line = format!("{name} is missing: does not respond; check its node, or restart it");
        test_support::wait_for(&line, || terminal.output().contains(&line));
    }
    let explained = outage
        .cluster
        .wait_for_output("explain db", "waits for the members until");
    assert!(
        !explained.contains(&format!("waiting: {} is starting", outage.survivor)),
        "{explained}"
    );

    outage.thaw();
    assert!(terminal.wait().success());
    terminal.expect("needs no recovery");
    assert_eq!(outage.requests(), "");
}

#[test]
fn stored_status_alone_shows_no_health() {
    let mut cluster = LocalCluster::start(&object("EtcdCluster", "db", "replicas: 3, tls: {insecure: true}"));
    cluster.kill_operator();
    cluster.wait_for_output("status db", "db: Running");

    let pids = Vec::from_iter(
        cluster
            .member_names()
            .iter()
            .map(|name| cluster.pid(name).expect("it runs")),
    );
    for (killed, phase, reason) in [
        (
            &pids[..2],
            "db: Unavailable (last known: Running)",
            "the status reports a quorum, but",
        ),
        (
            &pids[2..],
            "db: Unknown (last known: Running)",
            "neither a member nor a running operator",
        ),
    ] {
        for pid in killed {
            kill(Pid::from_raw(*pid), Signal::SIGKILL).expect("kills it");
        }
        for command in ["status db", "explain db"] {
            let output = cluster.wait_for_output(command, phase);
            assert!(
                output.contains(reason) && output.contains(", as of ") && !output.contains("up to date"),
                "{output}"
            );
        }
    }
}

#[test]
fn an_open_question_ends_when_the_members_return() {
    let outage = Outage::start("30s");
    let mut terminal = outage.recover();
    // The user has not seen a plan yet, so this approves none.
    terminal.type_line("db");
    terminal.expect(QUESTION);

    outage.thaw();
    assert!(terminal.wait().success());
    terminal.expect("needs no recovery");
    assert_eq!(outage.requests(), "");
}

#[test]
fn only_the_name_approves_and_an_interrupt_then_stops_only_the_waiting() {
    let outage = Outage::start("30s");
    let mut refused = outage.recover();
    let shown = refused.expect(QUESTION);
    let (_, warning) = shown.split_once("must not be running anywhere").expect("a warning");
    assert!(outage.frozen.iter().all(|(name, _)| warning.contains(name)), "{shown}");
    assert!(
        !warning.contains(&outage.survivor) && shown.contains("may lose: "),
        "{shown}"
    );
    refused.type_line("yes");
    assert!(!refused.wait().success());

    let hash = outage.offered_hash();
    let (succeeded, output) = outage.cluster.run("recover db");
    assert!(!succeeded && output.contains(&format!("--approve {hash}")), "{output}");
    assert!(outage.cluster.run("recover db --dry-run").0);
    assert_eq!(outage.requests(), "");

    let mut approved = outage.recover();
    approved.expect(QUESTION);
    approved.type_line("db");
    approved.expect("the recovery continues if you interrupt");
    approved.interrupt();
    approved.wait();
    assert!(outage.requests().contains(&hash));
    outage.assert_data_is_back();
}

#[test]
fn an_answer_never_approves_a_plan_that_has_changed() {
    let outage = Outage::start("30s");
    let mut terminal = outage.recover();
    terminal.expect(QUESTION);
    let first = outage.offered_hash();

    // One of the two members is now proven lost.
    let (lost, pid) = &outage.frozen[0];
    std::fs::remove_dir_all(outage.cluster.member_directory(lost).join("data")).expect("deletes its data");
    kill(*pid, Signal::SIGKILL).expect("kills it");
    terminal.expect("the plan has changed");
    let is_final = |plan: &str| plan.contains("its data directory is lost");
    outage.cluster.wait_until("another plan", |status| {
        status.recovery.as_ref().is_some_and(|offer| is_final(&offer.plan))
    });
    terminal.type_line("db");

    let shown = terminal.expect(QUESTION);
    let second = outage.offered_hash();
    assert!(second != first && shown.contains(&second), "{shown}");
    assert_eq!(outage.requests(), "");
    terminal.type_line("db");
    assert!(terminal.wait().success());
    terminal.expect("db is recovered");
    outage.assert_data_is_back();
}
