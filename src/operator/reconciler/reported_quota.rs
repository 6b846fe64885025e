//! The quota of external members before etcd 3.6. Their status lacks it, but their client port serves it as a metric.
//!
//! Invariant: a quota that cannot be read stays unknown. The last value is not used in its place.

use crate::etcd_client::api::Dialer;
use crate::etcd_client::{Access, Connections};
use crate::operator::reconciler::client_http;
use crate::planner::state::Member;
use crate::planner::{MemberId, Timestamp};
use std::collections::BTreeMap;
use std::time::Duration;

const METRIC: &str = "etcd_server_quota_backend_bytes ";
/// A quota changes only with a restart, so it is read again after this long, or when the member has been away.
const READ_INTERVAL: Duration = Duration::from_secs(60);

/// The quotas that were read, and when.
#[derive(Debug, Default)]
pub struct ReportedQuotas(BTreeMap<MemberId, (Option<u64>, Timestamp)>);

impl ReportedQuotas {
    /// Adds the quota to the reports that lack it.
    pub async fn complete(&mut self, connections: &Connections, members: &mut [Member], at: Timestamp) {
        let before = std::mem::take(&mut self.0);
        for member in members {
            let report = member.report.as_mut().filter(|report| report.quota_bytes == 0);
            let (Some(report), Some(url)) = (report, &member.external_url) else {
                continue;
            };
            let entry = match before.get(&report.member_id) {
                Some(entry) if at.since(entry.1) < READ_INTERVAL => *entry,
                _ => {
                    let access = connections.access_at(url);
                    (read(connections.dialer(), url, access.as_ref()).await, at)
                }
            };
            report.quota_bytes = entry.0.unwrap_or(0);
            self.0.insert(report.member_id, entry);
        }
    }
}

async fn read(dialer: &dyn Dialer, url: &str, access: Option<&Access>) -> Option<u64> {
    let body = client_http::get(dialer, url, access, "/metrics").await?;
    let metrics = String::from_utf8_lossy(&body);
    let bytes: f64 = metrics
        .lines()
        .find_map(|line| line.strip_prefix(METRIC))?
        .trim()
        .parse()
        .ok()?;
    // A negative value disables the quota.
    Some(if bytes < 0.0 { u64::MAX } else { bytes as u64 })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd_client::api::TcpDialer;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn reads_the_quota_from_the_metrics() {
        for (body, quota) in [
            (
                "# TYPE etcd_server_quota_backend_bytes gauge\netcd_server_quota_backend_bytes 8.589934592e+09\n",
                Some(8 << 30),
            ),
            ("etcd_server_quota_backend_bytes -1\n", Some(u64::MAX)),
            ("404 page not found\n", None),
        ] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
                let response = format!("HTTP/1.0 200 OK\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            };
            assert_eq!(tokio::join!(read(&TcpDialer, &url, None), serve).0, quota);
        }
    }
}
