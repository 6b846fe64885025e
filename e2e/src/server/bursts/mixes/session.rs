//! Executes the operations of a workload. Each ends when all watchers have its events.

use super::client::{Client, LeaseCall, Request, page_len};
use super::model::Model;
use super::watchers::Watchers;
use super::workload::{ListForm, Operation, Protocol, Wrapping};
use crate::harness::access::Access;
use crate::harness::generator::repeat;
use anyhow::Context;
use futures_util::future::try_join_all;
use std::ops::Range;
use std::time::Duration;

/// A transaction stays below the limits for a request.
const TXN_BYTES: usize = 1 << 20;
const TXN_OPERATIONS: usize = 128;
/// The calls in progress while keys are filled, and while leases are handled.
const CONCURRENT_TXNS: usize = 4;
const CONCURRENT_LEASE_CALLS: usize = 32;
/// A burst of writes uses this many gRPC connections, or this many for JSON, where each has one call in progress.
const GRPC_CONNECTIONS: usize = 20;
const JSON_CONNECTIONS: usize = 64;

const LEASE_SECONDS: i64 = 3600;
const EXPIRING_SECONDS: i64 = 3;
/// The other leases have the IDs from 1 on.
const EXPIRING_ID: i64 = 1 << 40;

pub struct Session {
    access: Access,
    model: Model,
    /// In the order of the model's.
    watchers: Vec<Watchers>,
    /// The revision of the last compaction, or of the empty store.
    compacted: i64,
    /// The revision after the first change since then.
    past: Option<i64>,
}

impl Session {
    pub fn new(access: Access) -> Session {
        Session {
            access,
            model: Model::default(),
            watchers: Vec::new(),
            compacted: 1,
            past: None,
        }
    }

    pub async fn execute(&mut self, protocol: Protocol, operation: &Operation) -> anyhow::Result<()> {
        self.send(protocol, operation).await?;
        self.model.apply(operation);
        for (watchers, events) in self.watchers.iter_mut().zip(self.model.events()) {
            watchers.receive(events).await?;
        }

        if !self.model.has_history() {
            self.past = None;
        } else if self.past.is_none() {
            self.past = Some(self.access.revision().await?);
        }
        Ok(())
    }

    async fn send(&mut self, protocol: Protocol, operation: &Operation) -> anyhow::Result<()> {
        let client = &Client::connect(&self.access, protocol).await?;
        let leases = self.model.leases();
        match *operation {
            Operation::Fill { ref keys, value_bytes } => {
                let lease_of = |key: usize| key.checked_rem(leases).map_or(0, |number| number as i64 + 1);
                fill(client, keys, value_bytes, lease_of).await?;
            }
            Operation::Put {
                writes,
                ref keys,
                value_bytes,
                prev_kv,
                wrapping,
            } => {
                let keys = keys.clone().cycle().take(writes);
                let puts = keys.map(|key| Request::Put {
                    key,
                    value_bytes,
                    lease: 0,
                    prev_kv,
                });
                self.send_at_once(protocol, puts.collect(), wrapping).await?;
            }
            Operation::List {
                clients,
                ref keys,
                form,
                wrapping,
            } => {
                try_join_all((0..clients).map(|_| self.list(protocol, keys.clone(), form, wrapping))).await?;
            }
            Operation::Delete {
                ref keys,
                prev_kv,
                wrapping,
            } => {
                let keys = keys.clone();
                client.send(&[Request::Delete { keys, prev_kv }], wrapping).await?;
            }
            Operation::Compact { is_physical } => {
                self.compacted = self.access.revision().await?;
                client.compact(self.compacted, is_physical).await?;
            }
            Operation::Watch(ref watch) => {
                let start_revision = if watch.replays { self.compacted + 1 } else { 0 };
                let watchers = Watchers::start(&self.access, protocol, watch, start_revision).await?;
                self.watchers.push(watchers);
            }
            Operation::CancelWatchers => {
                try_join_all(self.watchers.drain(..).map(Watchers::cancel)).await?;
            }
            Operation::Grant { leases: more } => {
                let grant = |id| LeaseCall::Grant {
                    id,
                    seconds: LEASE_SECONDS,
                };
                for_leases(client, leases..leases + more, grant).await?;
            }
            Operation::InspectLeases { with_keys } => {
                client.lease(LeaseCall::List).await?;
                for_leases(client, 0..leases, LeaseCall::Renew).await?;
                for_leases(client, 0..leases, |id| LeaseCall::LookUp { id, with_keys }).await?;
            }
            Operation::Revoke => for_leases(client, 0..leases, LeaseCall::Revoke).await?,
            Operation::Expire { ref keys, value_bytes } => self.expire(client, keys, value_bytes).await?,
            Operation::Rest { seconds } => tokio::time::sleep(Duration::from_secs(seconds)).await,
        }
        Ok(())
    }

    async fn send_at_once(&self, protocol: Protocol, requests: Vec<Request>, wrapping: Wrapping) -> anyhow::Result<()> {
        let (connections, concurrency) = match protocol {
            Protocol::Grpc => (GRPC_CONNECTIONS, requests.len()),
            Protocol::Json => (1, JSON_CONNECTIONS),
        };
        let clients = try_join_all((0..connections).map(|_| Client::connect(&self.access, protocol))).await?;
        let call = |n: usize| clients[n % connections].send(&requests[n..=n], wrapping);
        repeat(requests.len(), concurrency, call).await
    }

    async fn list(
        &self,
        protocol: Protocol,
        mut keys: Range<usize>,
        form: ListForm,
        wrapping: Wrapping,
    ) -> anyhow::Result<()> {
        let (protocol, wrapping) = match form {
            ListForm::Stream => (Protocol::Grpc, Wrapping::None),
            _ => (protocol, wrapping),
        };
        let client = Client::connect(&self.access, protocol).await?;
        let revision = self.past.filter(|_| form == ListForm::Past).unwrap_or(0);

        while !keys.is_empty() {
            let range = Request::Range {
                keys: keys.clone(),
                form,
                revision,
            };
            client.send(&[range], wrapping).await?;
            keys.start += if form == ListForm::Pages {
                page_len(&keys)
            } else {
                keys.len()
            };
        }
        Ok(())
    }

    async fn expire(&self, client: &Client, keys: &Range<usize>, value_bytes: usize) -> anyhow::Result<()> {
        let (id, seconds) = (EXPIRING_ID, EXPIRING_SECONDS);
        client.lease(LeaseCall::Grant { id, seconds }).await?;
        let mut observer = self
            .access
            .client_for(&self.access.endpoints, super::super::BURST_TIMEOUT)
            .await?;
        let (mut keeper, mut renewals) = observer.lease_keep_alive(id).await?;
        let renew = async {
            loop {
                tokio::time::sleep(Duration::from_millis(200)).await;
                keeper.keep_alive().await?;
                renewals.message().await?.context("the renewals have ended")?;
            }
        };
        tokio::select! {
            filled = fill(client, keys, value_bytes, |_| id) => filled?,
            failed = renew => return failed,
        }

        while observer.get(super::client::key(keys.start), None).await?.count() > 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }
}

async fn fill(
    client: &Client,
    keys: &Range<usize>,
    value_bytes: usize,
    lease_of: impl Fn(usize) -> i64,
) -> anyhow::Result<()> {
    let put = |key| Request::Put {
        key,
        value_bytes,
        lease: lease_of(key),
        prev_kv: false,
    };
    let puts: Vec<_> = keys.clone().map(put).collect();
    let txns = Vec::from_iter(puts.chunks((TXN_BYTES / value_bytes).clamp(1, TXN_OPERATIONS)));
    repeat(txns.len(), CONCURRENT_TXNS, |n| client.send(txns[n], Wrapping::Txn)).await
}

async fn for_leases(client: &Client, numbers: Range<usize>, call: impl Fn(i64) -> LeaseCall) -> anyhow::Result<()> {
    let call = |n| client.lease(call((numbers.start + n) as i64 + 1));
    repeat(numbers.len(), CONCURRENT_LEASE_CALLS, call).await
}
