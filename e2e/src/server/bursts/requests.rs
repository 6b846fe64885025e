//! The requests whose responses grow with the data, and the checks of those responses.

use super::BURST_TIMEOUT;
use super::data::{Data, PREFIX, PREFIX_END};
use crate::harness::access::{Access, kv, verify_snapshot};
use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_client::{
    Client, DeleteOptions, GetOptions, LeaseTimeToLiveOptions, SortOrder, SortTarget, Txn, TxnOp, TxnOpResponse,
    WatchOptions,
};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::block_in_place;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Request {
    List,
    /// Pages of 50 keys, or of a tenth of them, at one revision
    Pages,
    KeysOnly,
    Sorted,
    SortedByValue,
    /// Sorted by value, with a limit of one
    Largest,
    Stream,
    Txn,
    WritingTxn,
    Watch,
    LeaseKeys,
    Snapshot,
    JsonList,
    JsonTxn,
    JsonWatch,
    /// All keys are deleted in one revision, whose previous values the clients watch. It must come last
    Deletion,
}

impl Request {
    /// Runs once, before the burst.
    pub(super) async fn prepare(self, access: &Access, mut data: Data) -> anyhow::Result<Data> {
        if self == Request::Deletion {
            let client = access.client_for(&access.endpoints, BURST_TIMEOUT).await?;
            let options = DeleteOptions::new().with_prefix().with_prev_key();
            let response = kv(&client).delete(PREFIX, Some(options)).await?;
            ensure!(
                data.check_from(0, response.prev_kvs())? == data.keys,
                "previous values are missing"
            );
            data.revision = response.header().context("no header")?.revision();
        }
        Ok(data)
    }

    /// Makes the request on a new connection.
    pub(super) async fn check(self, access: Access, endpoint: String, data: Data) -> anyhow::Result<()> {
        let mut client = access
            .client_for(std::slice::from_ref(&endpoint), BURST_TIMEOUT)
            .await?;
        let sorted = |target, order| all().with_sort(target, order);
        let range = json!({"key": STANDARD.encode(PREFIX), "range_end": STANDARD.encode(PREFIX_END)});

        let keys = match self {
            Request::List => list(&client, data, all(), 0).await?,
            Request::Pages => pages(&client, data).await?,
            Request::KeysOnly => {
                let response = kv(&client).get(PREFIX, Some(all().with_keys_only())).await?;
                right_keys(response.kvs().iter().map(|kv| kv.key()))
            }
            Request::Sorted => list(&client, data, sorted(SortTarget::Mod, SortOrder::Ascend), 0).await?,
            Request::SortedByValue => list(&client, data, sorted(SortTarget::Value, SortOrder::Ascend), 0).await?,
            Request::Largest => {
                list(
                    &client,
                    data,
                    sorted(SortTarget::Value, SortOrder::Descend).with_limit(1),
                    data.keys - 1,
                )
                .await?
            }
            Request::Stream => stream(&client, data).await?,
            Request::Txn => txn(&client, data, TxnOp::get("other", None)).await?,
            Request::WritingTxn => txn(&client, data, TxnOp::put("other", "1", None)).await?,
            Request::Watch => watch(&client, data, 1).await?,
            Request::Deletion => watch(&client, data, data.revision).await?,
            Request::LeaseKeys => {
                let options = LeaseTimeToLiveOptions::new().with_keys();
                let mut keys = client
                    .lease_time_to_live(data.lease, Some(options))
                    .await?
                    .keys()
                    .to_vec();
                keys.sort();
                right_keys(keys.iter().map(Vec::as_slice))
            }
            Request::Snapshot => return verify_snapshot(&mut client).await,
            Request::JsonList => json(&endpoint, data, "kv/range", range, "/kvs").await?,
            Request::JsonTxn => {
                let request = json!({"success": [{"request_range": range}]});
                json(&endpoint, data, "kv/txn", request, "/responses/0/response_range/kvs").await?
            }
            Request::JsonWatch => {
                let mut request = json!({"create_request": range});
                request["create_request"]["start_revision"] = 1.into();
                json(&endpoint, data, "watch", request, "/result/events").await?
            }
        };
        ensure!(keys == data.keys, "{keys} of {} keys were returned", data.keys);
        Ok(())
    }
}

/// Sends a transaction that sorts all values a hundred times.
pub async fn refused_write(access: &Access) -> anyhow::Result<String> {
    let mut client = access.client().await?;
    let mut operations = vec![TxnOp::get(PREFIX, Some(all().with_sort(SortTarget::Value, SortOrder::Ascend))); 100];
    operations.push(TxnOp::put("refused", "", None));

    let Err(etcd_client::Error::GRpcStatus(status)) = client.txn(Txn::new().and_then(operations)).await else {
        bail!("the transaction was not refused");
    };
    ensure!(format!("{:?}", status.code()) == "ResourceExhausted", "{status}");
    ensure!(client.get("refused", None).await?.count() == 0, "the write was applied");
    Ok(status.message().to_owned())
}

fn all() -> GetOptions {
    GetOptions::new().with_range(PREFIX_END)
}

fn right_keys<'a>(keys: impl Iterator<Item = &'a [u8]>) -> usize {
    keys.enumerate()
        .filter(|(n, key)| *key == Data::key(*n).as_bytes())
        .count()
}

async fn list(client: &Client, data: Data, options: GetOptions, first: usize) -> anyhow::Result<usize> {
    data.check_from(first, kv(client).get(PREFIX, Some(options)).await?.kvs())
}

async fn pages(client: &Client, data: Data) -> anyhow::Result<usize> {
    let options = all()
        .with_limit((data.keys as i64 / 10).max(50))
        .with_revision(data.revision);
    let mut next = 0;
    loop {
        let page = kv(client).get(Data::key(next), Some(options.clone())).await?;
        next = data.check_from(next, page.kvs())?;
        if !page.more() {
            return Ok(next);
        }
    }
}

async fn stream(client: &Client, data: Data) -> anyhow::Result<usize> {
    let (mut chunks, mut next) = (kv(client).get_stream(PREFIX, Some(all())).await?, 0);
    while let Some(chunk) = chunks.message().await? {
        next = data.check_from(next, chunk.kvs())?;
    }
    Ok(next)
}

async fn txn(client: &Client, data: Data, first: TxnOp) -> anyhow::Result<usize> {
    let response = kv(client)
        .txn(Txn::new().and_then([first, TxnOp::get(PREFIX, Some(all()))]))
        .await?;
    let [_, TxnOpResponse::Get(range)] = &response.op_responses()[..] else {
        bail!("the range is missing")
    };
    data.check_from(0, range.kvs())
}

async fn watch(client: &Client, data: Data, revision: i64) -> anyhow::Result<usize> {
    let options = WatchOptions::new()
        .with_prefix()
        .with_prev_key()
        .with_start_revision(revision);
    let mut client = client.watch_client().max_decoding_message_size(usize::MAX);
    let (mut responses, mut next) = (client.watch(PREFIX, Some(options)).await?, 0);
    while next < data.keys {
        let response = responses.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled(), "{}", response.cancel_reason());
        next = data.check_from(
            next,
            response
                .events()
                .iter()
                .filter_map(|event| event.prev_kv().or(event.kv())),
        )?;
    }
    Ok(next)
}

/// `list` points to the keys or events in each line of the response.
async fn json(endpoint: &str, data: Data, path: &str, request: Value, list: &str) -> anyhow::Result<usize> {
    let mut socket = TcpStream::connect(endpoint.strip_prefix("http://").context("JSON needs plain HTTP")?).await?;
    let request = request.to_string();
    let request = format!(
        "POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{request}",
        request.len()
    );
    socket.write_all(request.as_bytes()).await?;

    let check = |first: usize, line: &str| {
        let response: Value = serde_json::from_str(line)?;
        let mut items = response.pointer(list).and_then(Value::as_array).into_iter().flatten();
        items.try_fold(first, |n, item| {
            let field = |name| STANDARD.decode(item.get("kv").unwrap_or(item)[name].as_str().unwrap_or_default());
            data.check_pair(n, &field("key")?, &field("value")?).map(|()| n + 1)
        })
    };

    let (mut lines, mut next) = (BufReader::with_capacity(64 << 10, socket).lines(), 0);
    while next < data.keys
        && let Some(line) = lines.next_line().await?
    {
        if line.starts_with('{') {
            // The other clients must continue to read meanwhile, or the member takes them for stalled.
            next = block_in_place(|| check(next, &line))?;
        }
    }
    Ok(next)
}
