//! Locks and elections. The keys and leases are compatible with etcd's clients.

use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::range_request::SortOrder;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::response_op::Response;
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use proto::range::prefix_end;
use tokio::process::Command as Process;
use tokio::signal::unix::{SignalKind, signal};

use super::client::{CallError, Client, Policy};
use super::print::{self, Printer};
use super::session::{
    LeaseSession, by_creation, created_at, get_key, op, put_key, range, revision, transact, wait_deletes,
};
use super::{ERROR, Exit, Session};

/// TTL of a candidate's lease in seconds.
const ELECTION_TTL: i64 = 60;

/// Waits for SIGINT or SIGTERM.
async fn interrupted() {
    let (Ok(mut interrupt), Ok(mut terminate)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Creates a key with the session's lease, unless it exists. Returns the key and its create revision, which is its
/// position in the queue.
async fn create_key(
    client: &Client,
    prefix: &[u8],
    lease: i64,
    value: &[u8],
) -> Result<(Vec<u8>, i64, pb::TxnResponse), CallError> {
    let key = [prefix, format!("{lease:x}").as_bytes()].concat();
    let owner = by_creation(prefix, SortOrder::Ascend, 0);
    let request = pb::TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: vec![
            op(Request::RequestPut(put_key(&key, value, lease))),
            op(Request::RequestRange(owner.clone())),
        ],
        failure: vec![
            op(Request::RequestRange(get_key(&key))),
            op(Request::RequestRange(owner)),
        ],
    };
    let response = transact(client, &request).await?;
    let mut create_revision = revision(response.header.as_ref());
    if !response.succeeded
        && let Some(Response::ResponseRange(own)) = response.responses.first().and_then(|op| op.response.as_ref())
        && let Some(kv) = own.kvs.first()
    {
        create_revision = kv.create_revision;
    }
    Ok((key, create_revision, response))
}

async fn remove(client: &Client, key: &[u8]) -> Result<(), CallError> {
    let request = pb::DeleteRangeRequest {
        key: key.to_vec().into(),
        ..Default::default()
    };
    let method = "/etcdserverpb.KV/DeleteRange";
    let _response: pb::DeleteRangeResponse = client.call(method, Policy::Once, &request, None).await?;
    Ok(())
}

pub(super) async fn lock(run: &mut Session) -> Result<(), Exit> {
    if run.call.arguments.is_empty() {
        let text = "lock takes a lock name argument and an optional command to execute";
        return Err(Exit::arguments(text));
    }
    let prefix = [run.call.arguments[0].as_slice(), b"/"].concat();
    let ttl = run.call.int("ttl");
    let program = run.call.arguments[1..].to_vec();

    let (client, printer) = run.client().await?;
    let mut lease = LeaseSession::start(&client, ttl).await?;
    let (key, acquired_revision) = acquire(&client, &prefix, lease.id).await?;

    if !program.is_empty() {
        let code = run_locked(&program, &key, acquired_revision, &mut lease).await;
        if lease.is_lost() {
            // The key is deleted with the lease.
            return code;
        }

        // The lock is released even if the program has failed, and the program's error takes precedence.
        let unlocked = remove(&client, &key).await;
        code?;
        return Ok(unlocked?);
    }

    let own = range(&client, &get_key(&key)).await?;
    if own.kvs.is_empty() {
        return Err(Exit::new(ERROR, "lock lost on init"));
    }
    printer.print(&print::Get(own))?;
    tokio::select! {
        () = interrupted() => Ok(remove(&client, &key).await?),
        () = lease.lost() => Err(Exit::new(ERROR, "session expired")),
    }
}

/// Queues for a lock and waits for all earlier keys to be deleted. Returns the key and the revision of the acquisition.
async fn acquire(client: &Client, prefix: &[u8], lease: i64) -> Result<(Vec<u8>, i64), Exit> {
    let (key, create_revision, response) = create_key(client, prefix, lease, b"").await?;
    let owner = match response.responses.get(1).and_then(|op| op.response.as_ref()) {
        Some(Response::ResponseRange(owner)) => owner.kvs.first().map(|kv| kv.create_revision),
        _ => None,
    };
    if owner.is_none_or(|owner| owner == create_revision) {
        return Ok((key, revision(response.header.as_ref())));
    }

    let waited = tokio::select! {
        waited = wait_deletes(client, prefix, create_revision - 1) => waited,
        () = interrupted() => Err(CallError::Other("context canceled".into())),
    };
    if let Err(failure) = waited {
        // If the key cannot be deleted now, it is deleted when the lease expires.
        let _ignored = remove(client, &key).await;
        return Err(failure.into());
    }

    // The lease may have expired during the wait, and then another client may hold the lock.
    let own = range(client, &get_key(&key)).await?;
    if own.kvs.is_empty() {
        return Err(Exit::new(ERROR, "mutex: session is expired"));
    }
    Ok((key, revision(own.header.as_ref())))
}

/// Runs a program while the lock is held. Unlike etcdctl's, it is terminated when the lock is lost.
async fn run_locked(
    program: &[Vec<u8>],
    key: &[u8],
    acquired_revision: i64,
    lease: &mut LeaseSession,
) -> Result<(), Exit> {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    let word = |bytes: &Vec<u8>| OsStr::from_bytes(bytes).to_owned();
    let started = Process::new(word(&program[0]))
        .args(program[1..].iter().map(word))
        .env("ETCD_LOCK_KEY", OsStr::from_bytes(key))
        .env("ETCD_LOCK_REV", acquired_revision.to_string())
        .stdin(Stdio::null())
        .spawn();

    let status = match started {
        Ok(mut child) => tokio::select! {
            status = child.wait() => status,
            () = lease.lost() => {
                if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                    // The program may have just exited.
                    let _ended = kill(Pid::from_raw(pid), Signal::SIGTERM);
                }
                // The program's last actions may still need what the lock protects, so it is not killed.
                let _status = child.wait().await;
                return Err(Exit::new(ERROR, "session expired: the lock was lost while the command ran"));
            }
        },
        Err(error) => Err(error),
    };

    match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => match status.code().and_then(|code| u8::try_from(code).ok()) {
            Some(code) => Err(Exit::new(code, format!("exit status {code}"))),
            None => Err(Exit::new(ERROR, status)),
        },
        Err(error) => {
            let name = String::from_utf8_lossy(&program[0]).into_owned();
            let reason = match error.kind() {
                std::io::ErrorKind::NotFound => "executable file not found in $PATH".into(),
                _ => error.to_string(),
            };
            Err(Exit::new(ERROR, format!("exec: \"{name}\": {reason}")))
        }
    }
}

pub(super) async fn elect(run: &mut Session) -> Result<(), Exit> {
    let listen = run.call.bool("listen");
    let arguments = run.call.arguments.clone();
    let (name, proposal) = match arguments.as_slice() {
        [name] => (name, None),
        [name, proposal] => (name, Some(proposal)),
        _ => {
            let text = "elect takes one election name argument and an optional proposal argument";
            return Err(Exit::arguments(text));
        }
    };
    let (client, printer) = run.client().await?;
    let prefix = [name.as_slice(), b"/"].concat();
    match proposal {
        None if !listen => Err(Exit::arguments("no proposal argument but -l not set")),
        Some(_) if listen => Err(Exit::arguments("proposal given but -l is set")),
        None => {
            let observed = tokio::select! {
                observed = observe(&client, printer, &prefix) => observed,
                () = interrupted() => return Ok(()),
            };
            match observed {
                Err(exit) if exit.code != ERROR => Err(exit),
                _ => Err(Exit::new(ERROR, "elect: observer lost")),
            }
        }
        Some(proposal) => campaign(&client, printer, &prefix, proposal).await,
    }
}

async fn campaign(client: &Client, printer: Printer, prefix: &[u8], proposal: &[u8]) -> Result<(), Exit> {
    let mut lease = LeaseSession::start(client, ELECTION_TTL).await?;
    let (key, create_revision, response) = create_key(client, prefix, lease.id, proposal).await?;
    if !response.succeeded {
        // The key exists already: update the proposal.
        let request = pb::TxnRequest {
            compare: vec![created_at(&key, create_revision)],
            success: vec![op(Request::RequestPut(put_key(&key, proposal, lease.id)))],
            failure: Vec::new(),
        };
        if !transact(client, &request).await?.succeeded {
            return Err(Exit::new(ERROR, "election: not leader"));
        }
    }

    let resign = || async {
        let delete = pb::DeleteRangeRequest {
            key: key.clone().into(),
            ..Default::default()
        };
        let request = pb::TxnRequest {
            compare: vec![created_at(&key, create_revision)],
            success: vec![op(Request::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        transact(client, &request).await
    };

    // The candidate with the oldest key leads.
    let waited = tokio::select! {
        waited = wait_deletes(client, prefix, create_revision - 1) => waited,
        () = interrupted() => Err(CallError::Other("context canceled".into())),
    };
    if let Err(failure) = waited {
        // If the key cannot be deleted now, it is deleted when the lease expires.
        let _ignored = resign().await;
        return Err(failure.into());
    }

    let own = range(client, &get_key(&key)).await?;
    printer.print(&print::Get(own))?;
    tokio::select! {
        () = interrupted() => {
            resign().await?;
            Ok(())
        }
        () = lease.lost() => Err(Exit::new(ERROR, "elect: session expired")),
    }
}

/// Prints each leader and its proposals.
async fn observe(client: &Client, printer: Printer, prefix: &[u8]) -> Result<(), Exit> {
    loop {
        let first = range(client, &by_creation(prefix, SortOrder::Ascend, 0)).await?;
        let (kv, from, header) = match first.kvs.first() {
            Some(kv) => (kv.clone(), revision(first.header.as_ref()), first.header),
            None => first_put(client, prefix, revision(first.header.as_ref())).await?,
        };
        let leader = kv.key.clone();
        show(printer, header, kv)?;
        let mut stream = client.watch(pb::WatchCreateRequest {
            key: leader,
            start_revision: from + 1,
            ..Default::default()
        });
        'leader: while let Some(response) = stream.next().await? {
            for event in response.events {
                if event.r#type() == EventType::Delete {
                    break 'leader;
                }
                show(printer, response.header, event.kv.unwrap_or_default())?;
            }
        }
    }
}

async fn first_put(
    client: &Client,
    prefix: &[u8],
    from: i64,
) -> Result<(KeyValue, i64, Option<pb::ResponseHeader>), Exit> {
    let mut stream = client.watch(pb::WatchCreateRequest {
        key: prefix.to_vec().into(),
        range_end: prefix_end(prefix).into(),
        start_revision: from,
        ..Default::default()
    });
    while let Some(response) = stream.next().await? {
        if response.canceled {
            break;
        }
        for event in response.events {
            if event.r#type() == EventType::Put {
                let kv = event.kv.unwrap_or_default();
                let revision = kv.mod_revision;
                let header = response.header.map(|header| pb::ResponseHeader { revision, ..header });
                return Ok((kv, revision, header));
            }
        }
    }
    Err(Exit::new(ERROR, "elect: observer lost"))
}

fn show(printer: Printer, header: Option<pb::ResponseHeader>, kv: KeyValue) -> Result<(), Exit> {
    printer.print(&print::Get(pb::RangeResponse {
        header,
        kvs: vec![kv],
        more: false,
        count: 0,
    }))
}
