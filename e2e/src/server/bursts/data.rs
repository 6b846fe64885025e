//! Keys and values that a client can check without a copy of them.

use crate::harness::access::Access;
use anyhow::{Context, ensure};
use etcd_client::{KeyValue, PutOptions, Txn, TxnOp};

pub const PREFIX: &str = "burst/";
pub const PREFIX_END: &str = "burst0";
/// A transaction stays below the limit for a request.
const TXN_BYTES: usize = 1 << 20;

/// Keys, values and revisions all have the same order.
#[derive(Debug, Clone, Copy)]
pub struct Data {
    pub keys: usize,
    value_bytes: usize,
    /// All keys have this lease.
    pub lease: i64,
    /// The last revision that has changed them.
    pub revision: i64,
}

impl Data {
    pub async fn write(access: &Access, bytes: usize, value_bytes: usize) -> anyhow::Result<Data> {
        let mut client = access.client().await?;
        let value_bytes = value_bytes.max(8);
        let lease = client.lease_grant(86_400, None).await?.id();
        let mut data = Data {
            keys: bytes.div_ceil(value_bytes),
            value_bytes,
            lease,
            revision: 0,
        };

        let numbers: Vec<usize> = (0..data.keys).collect();
        for batch in numbers.chunks((TXN_BYTES / value_bytes).clamp(1, 128)) {
            let put = |n: &usize| TxnOp::put(Data::key(*n), data.value(*n), Some(PutOptions::new().with_lease(lease)));
            let response = client
                .txn(Txn::new().and_then(Vec::from_iter(batch.iter().map(put))))
                .await?;
            data.revision = response.header().context("no header")?.revision();
        }
        Ok(data)
    }

    pub fn key(n: usize) -> String {
        format!("{PREFIX}{n:08}")
    }

    fn value(self, n: usize) -> String {
        format!("{n:08}").repeat(self.value_bytes / 8)
    }

    pub fn check_pair(self, n: usize, key: &[u8], value: &[u8]) -> anyhow::Result<()> {
        ensure!(
            key == Data::key(n).as_bytes() && value == self.value(n).as_bytes(),
            "key {n} is wrong"
        );
        Ok(())
    }

    /// Checks keys from the number `first` on, and returns the next number.
    pub fn check_from<'a>(self, first: usize, kvs: impl IntoIterator<Item = &'a KeyValue>) -> anyhow::Result<usize> {
        kvs.into_iter()
            .try_fold(first, |n, kv| self.check_pair(n, kv.key(), kv.value()).map(|()| n + 1))
    }
}
