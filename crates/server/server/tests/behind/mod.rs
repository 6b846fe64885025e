//! Every call on a member that is behind. Its response is right, or an error.

mod rows;
mod world;

use std::time::Duration;

use futures_util::future::join_all;
use proto::etcdserverpb::MemberAddRequest;
use proto::etcdserverpb::cluster_client::ClusterClient;
use server::method::Method;
use test_support::{TIMEOUT, eventually};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use self::rows::{Knows, Needs, ROWS, Row};
use self::world::{BEHIND, CatchUp, World};
use crate::fixture::member::TestMember;

/// The time in which the member can respond from its stale state. A longer one could only find more faults.
const STALE_TIME: Duration = Duration::from_secs(1);
/// With this election timeout, the member keeps its leader while it is starved. So it still forwards calls, and they do
/// not time out.
const PATIENT_MS: u64 = 50_000;

/// What the member has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Missed {
    Writes,
    EnabledAuthentication,
    RevokedPermission,
    ChangedPassword,
}

impl Missed {
    /// Whether the user `admin` lacks this afterwards, with the credentials from before.
    fn takes_away(self, needs: Needs) -> bool {
        match self {
            Missed::Writes => false,
            Missed::EnabledAuthentication => matches!(needs, Needs::Login | Needs::Permission),
            Missed::RevokedPermission => needs == Needs::Permission,
            Missed::ChangedPassword => needs != Needs::Nothing,
        }
    }
}

/// The credentials of the user `admin`.
struct Caller {
    token: Option<String>,
    password: &'static str,
}

async fn send(world: &World, caller: &Caller, row: &Row) -> Result<String, Status> {
    let request = row.request.replace("$PASSWORD", caller.password);
    let request = request.replace("$RANDOM", &rand::random::<u64>().to_string());
    let call = world.call(BEHIND, caller.token.as_deref(), row.method, &request);
    let result = tokio::time::timeout(TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(Status::unavailable("no response")))
}

/// Whether the call was executed. That includes errors about its request, which only an admitted caller gets.
fn is_answered(result: &Result<String, Status>) -> bool {
    const REFUSALS: [&str; 6] = [
        "permission denied",
        "user name is empty",
        "invalid auth token",
        "revision of auth store is old",
        "authentication failed",
        "request timed out",
    ];
    // A watch reports its refusal in a response.
    let text = result.as_ref().map_or_else(Status::message, String::as_str);
    let is_unavailable = result.as_ref().is_err_and(|status| status.code() == Code::Unavailable);
    !is_unavailable && !REFUSALS.iter().any(|refusal| text.contains(refusal))
}

fn is_refused_locally(row: &Row, result: &Result<String, Status>) -> bool {
    let error = result.as_ref().err();
    error
        .zip(row.refusal)
        .is_some_and(|(status, refusal)| status.message().contains(refusal))
}

/// Sends the rows at once while the member is starved, and lets it catch up while they wait.
async fn send_and_heal(world: &World, caller: &Caller, rows: &[&Row]) -> Vec<Result<String, Status>> {
    let give_up = CancellationToken::new();
    let calls = rows.iter().map(async |row| {
        let result = give_up.run_until_cancelled(send(world, caller, row)).await;
        result.unwrap_or_else(|| Err(Status::unavailable("no response")))
    });
    let heal = async {
        tokio::time::sleep(STALE_TIME).await;
        world.heal().await;
        // A snapshot replaces the entries of forwarded writes, and their calls wait for the request timeout.
        tokio::time::sleep(STALE_TIME).await;
        give_up.cancel();
    };
    tokio::join!(join_all(calls), heal).0
}

/// Checks every row on a member that has missed something. Returns the wrong responses.
async fn send_while_behind(world: &World, caller: &Caller, missed: Missed) -> Vec<String> {
    world.write_beyond_the_log().await;
    let mut faults = Vec::new();
    for row in ROWS.iter().filter(|row| row.knows == Knows::Local) {
        if let Err(status) = send(world, caller, row).await {
            faults.push(format!("{missed:?}: the local call {row:?} fails: {status}"));
        }
    }

    // With valid credentials, `AuthEnable` and `AuthDisable` would change the other rows' callers.
    let changes_callers = |row: &Row| matches!(row.method, Method::AuthEnable | Method::AuthDisable);
    let rows = ROWS.iter().filter(|row| row.knows == Knows::Acknowledged);
    let rows: Vec<&Row> = rows
        .filter(|row| missed != Missed::Writes || !changes_callers(row))
        .collect();
    let results = send_and_heal(world, caller, &rows).await;

    for (row, result) in rows.into_iter().zip(results) {
        let is_stale = result.as_ref().is_ok_and(|text| !text.contains(row.shows));
        // Like etcd, a stale member checks its own permissions before a refusal that reveals and changes nothing.
        let is_admitted = is_answered(&result) && !is_refused_locally(row, &result);
        if is_stale || (missed.takes_away(row.needs) && is_admitted) {
            faults.push(format!("{missed:?}: {row:?} returns {result:?}"));
        }
    }

    // The member now knows what it has missed, also for local calls.
    for row in ROWS.iter().filter(|row| missed.takes_away(row.needs)) {
        let result = send(world, caller, row).await;
        if is_answered(&result) {
            faults.push(format!("{missed:?}, after catching up: {row:?} returns {result:?}"));
        }
    }
    faults
}

async fn make_writes(world: &World) {
    for (method, request) in [
        (Method::Put, "key: 'key' value: 'new'"),
        (Method::Put, "key: 'election/1' value: 'new'"),
        (Method::Put, "key: 'leased' lease: 1"),
        (Method::LeaseGrant, "ID: 2 TTL: 3600"),
        (Method::UserAdd, "name: 'new' password: 'p'"),
        (Method::RoleAdd, "name: 'new'"),
        (Method::UserGrantRole, "user: 'other' role: 'new'"),
        (Method::MemberAdd, "peerURLs: 'http://127.0.0.1:1' isLearner: true"),
    ] {
        world.change(method, request).await;
    }
}

async fn prepare(catch_up: CatchUp, election_timeout_ms: u64) -> World {
    let world = World::start(catch_up, election_timeout_ms).await;
    for (method, request) in [
        (Method::Put, "key: 'key' value: 'old'"),
        (Method::Put, "key: 'election/1' value: 'old'"),
        (Method::LeaseGrant, "ID: 1 TTL: 3600"),
        (Method::LeaseGrant, "ID: 3 TTL: 3600"),
        (Method::RoleAdd, "name: 'root'"),
        (Method::UserAdd, "name: 'root' password: 'root'"),
        (Method::UserAdd, "name: 'admin' password: 'first'"),
        (Method::UserAdd, "name: 'other' password: 'other'"),
        (Method::UserGrantRole, "user: 'root' role: 'root'"),
        (Method::UserGrantRole, "user: 'admin' role: 'root'"),
    ] {
        world.change(method, request).await;
    }
    world
}

async fn enable_authentication(world: &mut World) {
    world.change(Method::AuthEnable, "").await;
    world.root = Some(world.log_in("root", "root").await);
}

async fn log_in(world: &World, password: &'static str) -> Caller {
    let token = Some(world.log_in("admin", password).await);
    Caller { token, password }
}

/// Starves the member, and makes the change that it misses. Returns the credentials from before.
async fn miss(world: &mut World, missed: Missed) -> Caller {
    let mut caller = Caller {
        token: None,
        password: "first",
    };
    if missed != Missed::Writes {
        make_writes(world).await;
    }
    if matches!(missed, Missed::RevokedPermission | Missed::ChangedPassword) {
        enable_authentication(world).await;
        caller = log_in(world, "first").await;
    }

    world.starve().await;
    match missed {
        Missed::Writes => make_writes(world).await,
        Missed::EnabledAuthentication => enable_authentication(world).await,
        Missed::RevokedPermission => {
            world.change(Method::UserRevokeRole, "name: 'admin' role: 'root'").await;
        }
        Missed::ChangedPassword => {
            let change = "name: 'admin' password: 'second'";
            world.change(Method::UserChangePassword, change).await;
        }
    }
    caller
}

async fn check_every_row(catch_up: CatchUp) {
    let mut faults = Vec::new();
    for missed in [
        Missed::Writes,
        Missed::EnabledAuthentication,
        Missed::RevokedPermission,
        Missed::ChangedPassword,
    ] {
        // After a snapshot, a leader keeps its log for a while, so each case has a cluster of its own.
        let mut world = prepare(catch_up, PATIENT_MS).await;
        let caller = miss(&mut world, missed).await;
        faults.extend(send_while_behind(&world, &caller, missed).await);

        if missed == Missed::ChangedPassword && faults.is_empty() {
            assert_answers_every_row(&world, &log_in(&world, "second").await).await;
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

async fn assert_answers_every_row(world: &World, caller: &Caller) {
    for row in ROWS {
        let result = send(world, caller, row).await;
        let shows = row.shows.is_empty() || result.as_ref().is_ok_and(|text| text.contains(row.shows));
        assert!(is_answered(&result) && shows, "{row:?} returns {result:?}");
    }
}

#[test]
fn every_method_has_a_row() {
    for method in Method::ALL {
        assert!(ROWS.iter().any(|row| row.method == *method), "{method:?}");
    }
}

#[tokio::test]
async fn member_that_catches_up_from_the_log_gives_no_stale_response() {
    check_every_row(CatchUp::Log).await;
}

#[tokio::test]
async fn member_that_catches_up_from_a_snapshot_gives_no_stale_response() {
    check_every_row(CatchUp::Snapshot).await;
}

/// Returns the member that is left, and the credentials of `admin` and of a user without permissions.
async fn lose_quorum(election_timeout_ms: u64) -> (World, [Caller; 2]) {
    let mut world = prepare(CatchUp::Log, election_timeout_ms).await;
    enable_authentication(&mut world).await;
    let other = Caller {
        token: Some(world.log_in("other", "other").await),
        password: "",
    };
    let admin = log_in(&world, "first").await;
    world.wait_until_caught_up().await;
    world.cluster.kill(0);
    world.cluster.kill(1);
    (world, [admin, other])
}

#[tokio::test]
async fn local_calls_and_refusals_need_no_quorum() {
    let (world, [admin, other]) = lose_quorum(2_000).await;
    for row in ROWS.iter().filter(|row| row.knows == Knows::Local) {
        let result = send(&world, &admin, row).await;
        assert!(result.is_ok() && is_answered(&result), "{row:?} returns {result:?}");
    }

    for row in ROWS.iter().filter(|row| row.refusal.is_some()) {
        let result = send(&world, &admin, row).await;
        assert!(is_refused_locally(row, &result), "{row:?} returns {result:?}");
        let denied = send(&world, &other, row).await.unwrap_err();
        assert_eq!(denied.code(), Code::PermissionDenied, "{row:?}");
    }
}

#[tokio::test]
async fn refusal_precedes_the_deadline_although_a_leader_is_known() {
    let (world, _) = lose_quorum(PATIENT_MS).await;
    let mut request = tonic::Request::new(MemberAddRequest::default());
    request.set_timeout(Duration::from_secs(6));
    let mut client = ClusterClient::new(world.cluster.channel(BEHIND));
    let refusal = client.member_add(request).await.unwrap_err();
    assert!(refusal.message().contains("user name is empty"), "{refusal}");
}

#[tokio::test]
async fn every_wait_for_a_quorum_ends() {
    let (world, [admin, _]) = lose_quorum(500).await;
    eventually("the member has no leader", async || {
        let status = world.call(BEHIND, admin.token.as_deref(), Method::Status, "").await;
        status.unwrap().contains("no leader").then_some(())
    })
    .await;

    let rows = ROWS
        .iter()
        .filter(|row| row.knows == Knows::Acknowledged && row.refusal.is_none());
    let calls = rows.map(async |row| (row, send(&world, &admin, row).await));
    for (row, result) in join_all(calls).await {
        let status = result.expect_err(row.request);
        let expected: &[&str] = match row.method {
            Method::LeaseKeepAlive | Method::LeaseTimeToLive | Method::MemberPromote => &["no leader"],
            // As in etcd, a failed read ends this stream without an error. Before that, it may be ended with all watches.
            Method::Observe => &["no response", "request timed out"],
            // After the usual timeout, etcd's client would not resume its watches.
            Method::Authenticate => &["a login needs a quorum"],
            // etcd's client would retry the usual timeout for minutes.
            Method::LeaseLeases => &["waiting for a quorum"],
            _ => &["request timed out", "deadline exceeded"],
        };
        let is_expected = expected.iter().any(|text| status.message().contains(text));
        assert!(is_expected, "{row:?} returns {status:?}");
    }
}

#[tokio::test]
async fn member_add_without_a_quorum_names_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let member = TestMember::start(dir.path(), |_| {}).await;
    let add = async |url: &str| {
        let request = MemberAddRequest {
            peer_ur_ls: vec![url.into()],
            is_learner: false,
        };
        ClusterClient::new(member.channel.clone()).member_add(request).await
    };

    add("http://127.0.0.1:1").await.unwrap();
    let refusal = add("http://127.0.0.1:2").await.unwrap_err();
    assert!(refusal.message().contains("not enough started members"), "{refusal}");
    member.stop().await;
}

#[tokio::test]
async fn late_member_waits_for_its_leader_before_it_refuses() {
    let mut world = prepare(CatchUp::Log, PATIENT_MS).await;
    enable_authentication(&mut world).await;
    let token = world.log_in("other", "other").await;
    world.starve().await;
    world.change(Method::UserGrantRole, "user: 'other' role: 'root'").await;

    let heal = async {
        tokio::time::sleep(STALE_TIME).await;
        world.heal().await;
    };
    let (result, ()) = tokio::join!(world.call(BEHIND, Some(&token), Method::Compact, "revision: 2"), heal);
    result.unwrap();
}

#[tokio::test]
async fn keys_that_the_member_has_missed_protect_their_lease() {
    let mut world = prepare(CatchUp::Log, PATIENT_MS).await;
    enable_authentication(&mut world).await;
    let caller = Caller {
        token: Some(world.log_in("other", "other").await),
        password: "",
    };
    world.starve().await;
    world.change(Method::Put, "key: 'leased' lease: 1").await;

    let rows: Vec<&Row> = ROWS.iter().filter(|row| row.request.starts_with("ID: 1")).collect();
    let results = send_and_heal(&world, &caller, &rows).await;
    assert!(results.len() == 2 && !results.iter().any(is_answered), "{results:?}");
    for row in rows {
        assert_eq!(
            send(&world, &caller, row).await.unwrap_err().code(),
            Code::PermissionDenied
        );
    }
}
