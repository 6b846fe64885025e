//! The calls of a workload, over gRPC or the JSON gateway.

use super::super::BURST_TIMEOUT;
use super::workload::{ListForm, Protocol, Wrapping};
use crate::harness::access::{Access, kv};
use crate::harness::gateway::JsonClient;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_client::{
    CompactionOptions, Compare, CompareOp, DeleteOptions, GetOptions, LeaseGrantOptions, LeaseTimeToLiveOptions,
    PutOptions, SortOrder, SortTarget, Txn, TxnOp,
};
use serde_json::{Value, json};
use std::ops::Range;

/// What a guarded transaction writes. No watcher has this key.
const GUARD_KEY: &str = "guard";

pub fn key(number: usize) -> String {
    format!("key/{number:08}")
}

pub fn encoded_key(number: usize) -> String {
    STANDARD.encode(key(number))
}

/// A request of the KV service that a transaction can contain.
#[derive(Debug, Clone)]
pub enum Request {
    Put {
        key: usize,
        value_bytes: usize,
        lease: i64,
        prev_kv: bool,
    },
    /// The revision 0 is the current one.
    Range {
        keys: Range<usize>,
        form: ListForm,
        revision: i64,
    },
    Delete {
        keys: Range<usize>,
        prev_kv: bool,
    },
}

#[derive(Debug, Clone, Copy)]
pub enum LeaseCall {
    Grant { id: i64, seconds: i64 },
    Renew(i64),
    LookUp { id: i64, with_keys: bool },
    List,
    Revoke(i64),
}

#[derive(Clone)]
pub enum Client {
    /// One connection.
    Grpc(Box<etcd_client::Client>),
    Json(Box<JsonClient>),
}

impl Client {
    pub async fn connect(access: &Access, protocol: Protocol) -> anyhow::Result<Client> {
        Ok(match protocol {
            Protocol::Grpc => Client::Grpc(Box::new(access.client_for(&access.endpoints, BURST_TIMEOUT).await?)),
            Protocol::Json => Client::Json(Box::new(JsonClient::new(access))),
        })
    }

    /// Sends one request, or several in a transaction.
    pub async fn send(&self, requests: &[Request], wrapping: Wrapping) -> anyhow::Result<()> {
        match (self, requests, wrapping) {
            (Client::Grpc(client), [request], Wrapping::None) => request.send(client).await,
            (Client::Grpc(client), ..) => Ok(kv(client).txn(grpc_txn(requests, wrapping)).await.map(drop)?),
            (Client::Json(client), [request], Wrapping::None) => {
                let (path, _, body) = request.to_json();
                client.call(path, body).await
            }
            (Client::Json(client), ..) => client.call("kv/txn", json_txn(requests, wrapping)).await,
        }
    }

    pub async fn compact(&self, revision: i64, is_physical: bool) -> anyhow::Result<()> {
        match self {
            Client::Grpc(client) => {
                let options = is_physical.then(|| CompactionOptions::new().with_physical());
                Ok(kv(client).compact(revision, options).await.map(drop)?)
            }
            Client::Json(client) => {
                let body = json!({"revision": revision, "physical": is_physical});
                client.call("kv/compaction", body.to_string()).await
            }
        }
    }

    pub async fn lease(&self, call: LeaseCall) -> anyhow::Result<()> {
        match self {
            Client::Grpc(client) => Ok(call.send(client).await?),
            Client::Json(client) => {
                let (path, body) = match call {
                    LeaseCall::Grant { id, seconds } => ("lease/grant", json!({"ID": id, "TTL": seconds})),
                    LeaseCall::Renew(id) => ("lease/keepalive", json!({"ID": id})),
                    LeaseCall::LookUp { id, with_keys } => ("lease/timetolive", json!({"ID": id, "keys": with_keys})),
                    LeaseCall::List => ("lease/leases", json!({})),
                    LeaseCall::Revoke(id) => ("lease/revoke", json!({"ID": id})),
                };
                client.call(path, body.to_string()).await
            }
        }
    }
}

impl LeaseCall {
    async fn send(self, client: &etcd_client::Client) -> Result<(), etcd_client::Error> {
        let mut leases = client.lease_client();
        match self {
            LeaseCall::Grant { id, seconds } => {
                let options = LeaseGrantOptions::new().with_id(id);
                leases.grant(seconds, Some(options)).await.map(drop)
            }
            // The library renews the lease when it opens the stream.
            LeaseCall::Renew(id) => leases.keep_alive(id).await.map(drop),
            LeaseCall::LookUp { id, with_keys } => {
                let options = with_keys.then(|| LeaseTimeToLiveOptions::new().with_keys());
                leases.time_to_live(id, options).await.map(drop)
            }
            LeaseCall::List => leases.leases().await.map(drop),
            LeaseCall::Revoke(id) => leases.revoke(id).await.map(drop),
        }
    }
}

impl Request {
    fn keys(&self) -> Range<usize> {
        match self {
            Request::Put { key, .. } => *key..key + 1,
            Request::Range { keys, .. } | Request::Delete { keys, .. } => keys.clone(),
        }
    }

    async fn send(&self, client: &etcd_client::Client) -> anyhow::Result<()> {
        let (mut kv, start) = (kv(client), key(self.keys().start));
        match self {
            Request::Put {
                value_bytes,
                lease,
                prev_kv,
                ..
            } => {
                kv.put(start, vec![0; *value_bytes], Some(put_options(*lease, *prev_kv)))
                    .await?;
            }
            Request::Range {
                keys,
                form: ListForm::Stream,
                ..
            } => {
                let options = GetOptions::new().with_range(key(keys.end));
                let mut chunks = kv.get_stream(start, Some(options)).await?;
                while chunks.message().await?.is_some() {}
            }
            Request::Range { keys, form, revision } => {
                kv.get(start, Some(get_options(keys, *form, *revision))).await?;
            }
            Request::Delete { keys, prev_kv } => {
                kv.delete(start, Some(delete_options(keys, *prev_kv))).await?;
            }
        }
        Ok(())
    }

    fn to_grpc(&self) -> TxnOp {
        let start = key(self.keys().start);
        match self {
            Request::Put {
                value_bytes,
                lease,
                prev_kv,
                ..
            } => TxnOp::put(start, vec![0; *value_bytes], Some(put_options(*lease, *prev_kv))),
            Request::Range { keys, form, revision } => TxnOp::get(start, Some(get_options(keys, *form, *revision))),
            Request::Delete { keys, prev_kv } => TxnOp::delete(start, Some(delete_options(keys, *prev_kv))),
        }
    }

    /// The route, the field in a transaction, and the text.
    fn to_json(&self) -> (&'static str, &'static str, String) {
        let (start, end) = (encoded_key(self.keys().start), encoded_key(self.keys().end));
        match self {
            // The suite is built without optimisation, so it does not run an encoder over large values.
            Request::Put {
                value_bytes,
                lease,
                prev_kv,
                ..
            } => {
                let zeros = "AAAA".repeat(value_bytes / 3);
                let text = format!(r#"{{"key":"{start}","value":"{zeros}","lease":{lease},"prev_kv":{prev_kv}}}"#);
                ("kv/put", "request_put", text)
            }
            Request::Range { keys, form, revision } => {
                let mut range = json!({"key": start, "range_end": end, "revision": revision});
                match form {
                    ListForm::Whole | ListForm::Past | ListForm::Stream => {}
                    ListForm::Pages => range["limit"] = page_len(keys).into(),
                    ListForm::KeysOnly => range["keys_only"] = true.into(),
                    ListForm::Count => range["count_only"] = true.into(),
                    ListForm::Newest => (range["sort_target"], range["sort_order"]) = ("MOD".into(), "DESCEND".into()),
                }
                ("kv/range", "request_range", range.to_string())
            }
            Request::Delete { prev_kv, .. } => {
                let text = json!({"key": start, "range_end": end, "prev_kv": prev_kv}).to_string();
                ("kv/deleterange", "request_delete_range", text)
            }
        }
    }
}

/// Pages continue to the end of the range, so their limit shrinks with the rest.
pub fn page_len(keys: &Range<usize>) -> usize {
    (keys.len() / 4).max(500)
}

fn put_options(lease: i64, prev_kv: bool) -> PutOptions {
    let options = PutOptions::new().with_lease(lease);
    if prev_kv { options.with_prev_key() } else { options }
}

fn get_options(keys: &Range<usize>, form: ListForm, revision: i64) -> GetOptions {
    let options = GetOptions::new().with_range(key(keys.end)).with_revision(revision);
    match form {
        ListForm::Whole | ListForm::Past | ListForm::Stream => options,
        ListForm::Pages => options.with_limit(page_len(keys) as i64),
        ListForm::KeysOnly => options.with_keys_only(),
        ListForm::Count => options.with_count_only(),
        ListForm::Newest => options.with_sort(SortTarget::Mod, SortOrder::Descend),
    }
}

fn delete_options(keys: &Range<usize>, prev_kv: bool) -> DeleteOptions {
    let options = DeleteOptions::new().with_range(key(keys.end));
    if prev_kv { options.with_prev_key() } else { options }
}

fn grpc_txn(requests: &[Request], wrapping: Wrapping) -> Txn {
    let mut operations: Vec<_> = requests.iter().map(Request::to_grpc).collect();
    match wrapping {
        Wrapping::None | Wrapping::Txn => Txn::new().and_then(operations),
        Wrapping::Nested => Txn::new().and_then([TxnOp::txn(Txn::new().and_then(operations))]),
        Wrapping::Guarded => {
            let keys = requests[0].keys();
            let always = Compare::mod_revision(key(keys.start), CompareOp::Greater, -1).with_range(key(keys.end));
            operations.push(TxnOp::put(GUARD_KEY, "", None));
            Txn::new().when([always]).and_then(operations)
        }
    }
}

fn json_txn(requests: &[Request], wrapping: Wrapping) -> String {
    let operations = requests.iter().map(Request::to_json);
    let operations: Vec<_> = operations
        .map(|(_, field, text)| format!(r#"{{"{field}":{text}}}"#))
        .collect();
    let operations = operations.join(",");
    match wrapping {
        Wrapping::None | Wrapping::Txn => format!(r#"{{"success":[{operations}]}}"#),
        Wrapping::Nested => format!(r#"{{"success":[{{"request_txn":{{"success":[{operations}]}}}}]}}"#),
        Wrapping::Guarded => {
            let keys = requests[0].keys();
            let always: Value = json!({
                "key": encoded_key(keys.start), "range_end": encoded_key(keys.end),
                "target": "MOD", "result": "GREATER", "mod_revision": -1,
            });
            let guard = json!({"request_put": {"key": STANDARD.encode(GUARD_KEY)}});
            format!(r#"{{"compare":[{always}],"success":[{operations},{guard}]}}"#)
        }
    }
}
