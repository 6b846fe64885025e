//! The command `make-mirror`, which copies keys and all further changes to another cluster until it is interrupted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request;
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use proto::range::prefix_end;

use super::client::{CallError, Client, Config, Policy, TlsOptions};
use super::session::{op, put_key, range, revision, transact};
use super::{ERROR, Exit, Session, connect, prompt};

/// Number of keys per read from the source, as in etcd.
const BATCH: i64 = 1000;

/// The key prefixes in the source and the destination.
struct Prefixes {
    from: Vec<u8>,
    to: Vec<u8>,
}

impl Prefixes {
    /// Keys keep their prefix unless the user chose another one, or none. etcd's tool removes it if `--rev` is set.
    fn new(from: String, to: String, remove: bool) -> Prefixes {
        let to = if to.is_empty() && !remove { from.clone() } else { to };
        Prefixes {
            from: from.into_bytes(),
            to: to.into_bytes(),
        }
    }

    /// The key in the destination: replaces the first occurrence of the prefix.
    fn map(&self, key: &[u8]) -> Vec<u8> {
        let at = if self.from.is_empty() {
            Some(0)
        } else {
            key.windows(self.from.len()).position(|window| window == self.from)
        };
        match at {
            Some(at) => [&key[..at], &self.to, &key[at + self.from.len()..]].concat(),
            None => key.to_vec(),
        }
    }

    fn range(&self) -> (Bytes, Bytes) {
        if self.from.is_empty() {
            (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
        } else {
            (self.from.clone().into(), prefix_end(&self.from).into())
        }
    }
}

pub(super) async fn make_mirror(run: &mut Session) -> Result<(), Exit> {
    if run.call.arguments.len() != 1 {
        return Err(Exit::arguments("make-mirror takes one destination argument"));
    }

    let (source, _) = run.config()?;
    let destination = connect(destination(run, &source)?).await?;
    let source = connect(source).await?;

    let call = &run.call;
    let no_prefix = call.bool("no-dest-prefix");
    let to = call.text("dest-prefix");
    if no_prefix && !to.is_empty() {
        let text = "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one";
        return Err(Exit::arguments(text));
    }
    let prefixes = Prefixes::new(call.text("prefix"), to, no_prefix);

    // Like etcdctl, report progress by printing the number of mirrored writes every 30 seconds.
    let total = Arc::new(AtomicU64::new(0));
    let shown = total.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_secs(30)).await;
            crate::write_out(format!("{}\n", shown.load(Ordering::Relaxed)));
        }
    });

    let max_ops = usize::try_from(call.uint("max-txn-ops")).unwrap_or(usize::MAX).max(1);
    // As in etcdctl, a `--rev` above 1 skips the copy of the existing keys, and the watch starts at that revision.
    let watch_after = match (call.int("rev") - 1).max(0) {
        0 => copy_existing(&source, &destination, &prefixes, &total).await?,
        revision => revision,
    };
    copy_changes(&source, &destination, &prefixes, watch_after + 1, max_ops, &total).await?;
    Err(Exit::new(ERROR, "the watch on the source was closed"))
}

fn destination(run: &Session, source: &Config) -> Result<Config, Exit> {
    let call = &run.call;
    let tls = TlsOptions {
        cert: call.text("dest-cert"),
        key: call.text("dest-key"),
        cacert: call.text("dest-cacert"),
        skip_verify: false,
    };
    let has_tls_files = !tls.cert.is_empty() || !tls.key.is_empty() || !tls.cacert.is_empty();
    let uses_tls = has_tls_files || !call.bool("dest-insecure-transport");

    let (name, password) = (call.text("dest-user"), call.text("dest-password"));
    let user = match (name.as_str(), password.as_str()) {
        ("", _) => None,
        (_, "") => Some(match name.split_once(':') {
            Some((name, password)) => (name.to_owned(), password.to_owned()),
            None => {
                let typed = prompt::password("Destination Password: ").map_err(|error| Exit::new(ERROR, error))?;
                (name, typed)
            }
        }),
        _ => Some((name, password)),
    };

    Ok(Config {
        endpoints: vec![call.argument(0)],
        tls: uses_tls.then_some(tls),
        user,
        token: String::new(),
        ..source.clone()
    })
}

/// Copies all existing keys and returns their revision.
async fn copy_existing(source: &Client, to: &Client, prefixes: &Prefixes, total: &AtomicU64) -> Result<i64, CallError> {
    let (mut key, range_end) = prefixes.range();
    let mut at = 0;
    loop {
        let request = pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            limit: BATCH,
            revision: at,
            ..Default::default()
        };
        let response = range(source, &request).await?;
        if at == 0 {
            at = revision(response.header.as_ref());
        }
        for kv in &response.kvs {
            let request = put_key(&prefixes.map(&kv.key), &kv.value, 0);
            let _put: pb::PutResponse = to.call("/etcdserverpb.KV/Put", Policy::Once, &request, None).await?;
            total.fetch_add(1, Ordering::Relaxed);
        }
        match response.kvs.last() {
            Some(last) if response.more => key = [last.key.as_ref(), b"\0"].concat().into(),
            _ => return Ok(at),
        }
    }
}

/// Applies all changes, with separate transactions for each source revision.
async fn copy_changes(
    source: &Client,
    to: &Client,
    prefixes: &Prefixes,
    from_revision: i64,
    max_ops: usize,
    total: &AtomicU64,
) -> Result<(), CallError> {
    let (key, range_end) = prefixes.range();
    let mut stream = source.watch(pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: from_revision,
        ..Default::default()
    });

    while let Some(response) = stream.next().await? {
        if response.compact_revision != 0 {
            let text = "etcdserver: mvcc: required revision has been compacted";
            return Err(CallError::Other(text.into()));
        }

        let mut ops: Vec<pb::RequestOp> = Vec::new();
        let mut previous_revision = 0;
        for event in response.events {
            let kv: KeyValue = event.kv.clone().unwrap_or_default();
            let ends_transaction = kv.mod_revision > previous_revision || ops.len() == max_ops;
            if !ops.is_empty() && ends_transaction {
                commit(to, std::mem::take(&mut ops)).await?;
            }
            previous_revision = kv.mod_revision;
            let key = prefixes.map(&kv.key);
            let no_lease = 0;
            ops.push(op(match event.r#type() {
                EventType::Put => Request::RequestPut(put_key(&key, &kv.value, no_lease)),
                EventType::Delete => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key: key.into(),
                    ..Default::default()
                }),
            }));
            total.fetch_add(1, Ordering::Relaxed);
        }
        if !ops.is_empty() {
            commit(to, ops).await?;
        }
    }
    Ok(())
}

async fn commit(to: &Client, success: Vec<pb::RequestOp>) -> Result<(), CallError> {
    let request = pb::TxnRequest {
        success,
        ..Default::default()
    };
    transact(to, &request).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::Prefixes;

    #[test]
    fn replaces_key_prefixes() {
        let map = |from: &str, to: &str, remove: bool, key: &str| {
            let prefixes = Prefixes::new(from.into(), to.into(), remove);
            String::from_utf8(prefixes.map(key.as_bytes())).unwrap()
        };
        assert_eq!(map("a/", "b/", false, "a/x"), "b/x");
        assert_eq!(map("a/", "", false, "a/x"), "a/x");
        assert_eq!(map("a/", "", true, "a/x"), "x");
        assert_eq!(map("", "b/", false, "x"), "b/x");
        assert_eq!(map("", "", false, "x"), "x");
    }
}
