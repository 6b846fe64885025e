//! Sends random requests to the members of one cluster with both servers, and checks that all apply them alike.
//!
//! QUORATE_MIXED_OPS and QUORATE_DIFF_SEED set the number of operations and the seed. With QUORATE_PREVIOUS_SERVER, the
//! third member runs that binary, and requests go only to the second, which must keep disputed ones out of the log.
//!
//! Invariant: every member applies an entry as etcd does. Deliberate differences are decided before a request is
//! proposed.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use prost::Message as _;
use prost_reflect::DynamicMessage;
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{CompactionRequest, HashKvRequest, HashKvResponse, HashResponse, StatusResponse, TxnRequest};
use test_support::{TIMEOUT, tool};
use tonic::transport::Channel;

use super::env_number;
use super::generate::{Generator, Op, txn_of};
use super::scramble::scramble;
use crate::fixture::cluster::Cluster;
use crate::fixture::process::quorate;
use crate::fixture::raw_client::{Client, Response};

struct Mixed {
    cluster: Cluster,
    channels: [Channel; 3],
    client: Client,
}

/// What must be equal on all members.
#[derive(Debug, PartialEq, Eq)]
struct State {
    applied: u64,
    revision: i64,
    hash_of_keys: u32,
    /// Also covers leases, users, roles, alarms and members.
    hash_of_database: u32,
}

impl Mixed {
    async fn start(third: PathBuf, txn_ops_max: usize) -> Mixed {
        let mut cluster = Cluster::new([tool("etcd"), quorate(), third]);
        let flags = [
            &format!("--max-txn-ops={txn_ops_max}"),
            "--bcrypt-cost=4",
            "--log-level=warn",
            "--unsafe-no-fsync",
            "--backend-batch-interval=10ms",
        ];
        (0..3).for_each(|n| cluster.start(n, &flags));
        for n in 0..3 {
            cluster.put(n, "ready", b"").await.unwrap();
        }
        let channels = [0, 1, 2].map(|n| cluster.channel(n));
        let client = Client::new(channels[0].clone());
        Mixed {
            cluster,
            channels,
            client,
        }
    }

    async fn call(&mut self, member: usize, method: &str, request: &[u8], token: Option<&str>) -> Response {
        self.client.channel = self.channels[member].clone();
        self.client.call(method, request, token).await
    }

    /// Calls a method of the maintenance service, as root if authentication is enabled.
    async fn query<M: prost::Message + Default>(
        &mut self,
        member: usize,
        method: &str,
        request: &[u8],
    ) -> Result<M, String> {
        let response = self
            .call(member, &format!("Maintenance/{method}"), request, Some("root"))
            .await;
        match response.error {
            None => Ok(M::decode(response.messages[0].clone()).unwrap()),
            Some(error) => Err(format!("{method}: {error:?}")),
        }
    }

    async fn state(&mut self, member: usize) -> Result<State, String> {
        let status: StatusResponse = self.query(member, "Status", &[]).await?;
        let revision = status.header.unwrap().revision;
        let keys: HashKvResponse = self
            .query(member, "HashKV", &HashKvRequest { revision }.encode_to_vec())
            .await?;
        let database: HashResponse = self.query(member, "Hash", &[]).await?;
        Ok(State {
            applied: status.raft_applied_index,
            revision,
            hash_of_keys: keys.hash,
            hash_of_database: database.hash,
        })
    }

    /// Waits until all members have the same state, and returns its revision. Compactions finish in the background.
    async fn assert_same(&mut self, context: &str) -> i64 {
        let started = Instant::now();
        loop {
            let states = [self.state(0).await, self.state(1).await, self.state(2).await];
            if let Ok(first) = &states[0]
                && states.iter().all(|state| *state == states[0])
            {
                return first.revision;
            }
            if started.elapsed() > TIMEOUT {
                let last_lines = [0, 1, 2].map(|n| self.cluster.log(n).lines().last().map(str::to_owned));
                panic!("{context}: {states:#?}\n{last_lines:#?}");
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Whether a transaction has a deletion without end, after which it may write a deleted key again.
fn deletes_without_end(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestDeleteRange(delete)) => delete.range_end[..] == [0],
        Some(Request::RequestTxn(nested)) => deletes_without_end(nested),
        _ => false,
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn members_of_both_servers_apply_random_requests_alike() {
    let (ops, seed) = (
        env_number("QUORATE_MIXED_OPS", 3_200),
        env_number("QUORATE_DIFF_SEED", 5),
    );
    let previous = std::env::var_os("QUORATE_PREVIOUS_SERVER").map(PathBuf::from);
    let targets: &[usize] = if previous.is_some() { &[1] } else { &[0, 0, 1, 2] };
    let mut mixed = Mixed::start(previous.unwrap_or_else(quorate), 128).await;
    let mut generator = Generator::new(seed);
    // A compaction at such a revision crashes etcd; see docs/server-internals.md.
    let mut rewrites = BTreeSet::new();
    let (mut sent, mut accepted, mut scrambled) = (0, 0, 0);
    while sent < ops {
        let op = generator.next();
        let Op::Call {
            method, request, token, ..
        } = &op
        else {
            if matches!(op, Op::Checkpoint) {
                generator.revision = mixed.assert_same(&format!("seed {seed}, after {sent} requests")).await;
            }
            continue;
        };
        let compaction = CompactionRequest::decode(request.as_slice());
        if method == "KV/Compact" && compaction.is_ok_and(|compaction| rewrites.contains(&compaction.revision)) {
            continue;
        }
        let member = generator.rng.pick(targets);
        let mut response = None;
        if generator.rng.one_in(3)
            && let Ok(message) = DynamicMessage::decode(generator.method(method).input(), request.as_slice())
        {
            let changed = scramble(&message, &mut generator.rng);
            let result = mixed.call(member, method, &changed, *token).await;
            scrambled += u64::from(changed != *request && result.error.is_none());
            // Later operations may depend on this one, such as a login.
            response = Some(result).filter(|result| result.error.is_none() && method != "Auth/Authenticate");
        }
        let response = match response {
            Some(response) => response,
            None => mixed.call(member, method, request, *token).await,
        };
        sent += 1;
        accepted += u64::from(response.error.is_none());
        if txn_of(&op).is_some_and(|txn| deletes_without_end(&txn))
            && let Some(message) = response.messages.first()
        {
            rewrites.extend(super::pair::revision(&generator.output(method), message));
        }
        if method.starts_with("Auth/") {
            // The next request may go to another member, which must know the users and tokens by then.
            for member in 0..3 {
                mixed.call(member, "Auth/AuthStatus", &[], None).await;
            }
        }
    }
    let revision = mixed.assert_same(&format!("seed {seed}, at the end")).await;
    println!(
        "seed {seed}: {sent} requests, {accepted} accepted, {scrambled} of them with foreign fields; revision {revision}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn applies_transactions_that_are_nested_too_deeply_for_our_clients() {
    let mut mixed = Mixed::start(quorate(), 10_000).await;
    let field = |number: u8, value: Vec<u8>| {
        let mut encoded = vec![number << 3 | 2];
        prost::encode_length_delimiter(value.len(), &mut encoded).unwrap();
        [encoded, value].concat()
    };
    // `success` is field 2 of a transaction. In an operation, a put is field 2, and a transaction is field 4.
    let put = field(2, field(2, field(1, b"deep".into())));
    let txn = (0..2_000).fold(put, |nested, _| field(2, field(4, nested)));
    // Its compares are a number.
    let mistyped = [&[0x08, 1], txn.as_slice()].concat();
    assert_eq!(mixed.call(0, "KV/Txn", &mistyped, None).await.error, None);
    assert_eq!(mixed.assert_same("after the transaction").await, 5);
}
