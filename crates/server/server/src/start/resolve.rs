//! Comparing peer URLs whose hosts may be names or addresses (etcd pkg/netutil).

use std::collections::BTreeSet;
use std::time::Duration;

use crate::config::{Url, split_host_port};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Limit for URLs that are compared as text as well, where a missing name is no reason to wait.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether both lists resolve to the same addresses. Waits until all names can be resolved.
pub(super) async fn is_same(a: &[Url], b: &[Url]) -> bool {
    let compare = async { resolve(a).await == resolve(b).await };
    tokio::time::timeout(TIMEOUT, compare).await.unwrap_or(false)
}

/// The URLs as text, and with the addresses of their names if those can be resolved.
pub(super) async fn with_addresses(urls: &[Url]) -> BTreeSet<String> {
    let mut all: BTreeSet<String> = urls.iter().map(ToString::to_string).collect();
    if let Ok(resolved) = tokio::time::timeout(SHORT_TIMEOUT, resolve(urls)).await {
        all.extend(resolved);
    }
    all
}

/// Replaces names by addresses. Retries until all names can be resolved.
async fn resolve(urls: &[Url]) -> BTreeSet<String> {
    let mut resolved = BTreeSet::new();
    for url in urls {
        let address = split_host_port(&url.address);
        let Some((host, port)) = address.ok().filter(|_| !url.scheme.is_unix()) else {
            resolved.insert(url.to_string());
            continue;
        };
        let port: u16 = port.parse().unwrap_or(0);
        loop {
            if let Ok(mut addresses) = tokio::net::lookup_host((host, port)).await
                && let Some(address) = addresses.next()
            {
                resolved.insert(format!("{:?}://{address}", url.scheme));
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
    resolved
}
