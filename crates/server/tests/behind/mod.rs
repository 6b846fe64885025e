//! Every call on a member that is behind. Its response is right, or an error.

mod rows;
mod world;

use std::time::Duration;

use futures_util::future::join_all;
use server::method::Method;
use test_support::TIMEOUT;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use self::rows::{Knows, Needs, ROWS, Row};
use self::world::{BEHIND, CatchUp, World};

/// The time in which the member can respond from its stale state. A longer one could only find more faults.
const STALE_TIME: Duration = Duration::from_secs(1);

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
        if is_stale || (missed.takes_away(row.needs) && is_answered(&result)) {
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

async fn prepare(catch_up: CatchUp) -> World {
    let world = World::start(catch_up).await;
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
        let mut world = prepare(catch_up).await;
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

#[tokio::test]
async fn local_calls_succeed_without_a_quorum() {
    let mut world = prepare(CatchUp::Log).await;
    enable_authentication(&mut world).await;
    let caller = log_in(&world, "first").await;
    world.wait_until_caught_up().await;
    world.cluster.kill(0);
    world.cluster.kill(1);

    for row in ROWS.iter().filter(|row| row.knows == Knows::Local) {
        let result = send(&world, &caller, row).await;
        assert!(result.is_ok() && is_answered(&result), "{row:?} returns {result:?}");
    }
}

#[tokio::test]
async fn keys_that_the_member_has_missed_protect_their_lease() {
    let mut world = prepare(CatchUp::Log).await;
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
