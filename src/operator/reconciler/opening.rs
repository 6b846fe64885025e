//! Queries members that do not serve for their progress in opening their data. Upstream etcd does not report it.
//!
//! Invariant: reported progress is remembered, so that one failed query does not get a slow member replaced.

use crate::etcd_client::api::Dialer;
use crate::planner::Timestamp;
use crate::planner::state::{Member, Process};
use crate::system::{clock, http_client};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;

/// Shorter outages need no query, because `repair.after` is at least 30 s.
const QUERY_AFTER: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_BYTES_MAX: usize = 4096;

/// The last progress of the members that run but are not healthy, by name.
#[derive(Debug, Default)]
pub struct OpeningProgress(BTreeMap<String, Timestamp>);

impl OpeningProgress {
    /// Sets [`Member::opening_progress`]. `metrics_address` returns the host and the metrics port of a member.
    pub async fn complete(
        &mut self,
        dialer: &dyn Dialer,
        members: &mut [Member],
        metrics_address: impl Fn(&str) -> Option<(String, i32)>,
        at: Timestamp,
    ) {
        let mut queries = Vec::new();
        for member in members {
            let is_down = matches!(member.process, Process::Running { .. }) && !member.healthy();
            let Some((host, port)) = metrics_address(&member.name).filter(|_| is_down) else {
                continue;
            };
            member.opening_progress = self.0.get(&member.name).copied();
            queries.push(async move {
                if member.health_for(at) >= QUERY_AFTER
                    && let Ok(Some(idle)) = clock::timeout(TIMEOUT, query(dialer, &host, port)).await
                {
                    member.opening_progress = Some(at.minus(idle));
                }
                Some((member.name.clone(), member.opening_progress?))
            });
        }
        self.0 = join_all(queries).await.into_iter().flatten().collect();
    }
}

/// The time since a member's last progress.
async fn query(dialer: &dyn Dialer, host: &str, port: i32) -> Option<Duration> {
    let stream = dialer.open(host, port).await.ok()?;
    let request = http::Request::get("/opening").header("host", format!("{host}:{port}"));
    let response = http_client::send(stream, request.body(Bytes::new()).ok()?, RESPONSE_BYTES_MAX)
        .await
        .ok()?;
    let report: serde_json::Value = serde_json::from_slice(response.body()).ok()?;
    report["secondsSinceProgress"].as_u64().map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd_client::Access;
    use crate::etcd_client::api::{Dialing, Opening, Stream};
    use crate::etcd_client::token::Authenticator;
    use crate::planner::state::Origin;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// A member that responds with this body, or refuses connections.
    #[derive(Debug)]
    struct Responds(Option<&'static str>);

    impl Dialer for Responds {
        fn dial<'a>(
            &'a self,
            _: &'a str,
            _: Option<&'a str>,
            _: Option<&'a Access>,
            _: Option<&'a Authenticator>,
        ) -> Dialing<'a> {
            Box::pin(std::future::pending())
        }

        fn open<'a>(&'a self, _: &'a str, _: i32) -> Opening<'a> {
            let Some(body) = self.0 else {
                return Box::pin(async { Err(std::io::ErrorKind::ConnectionRefused.into()) });
            };
            let (client, mut server) = tokio::io::duplex(4096);
            tokio::spawn(async move {
                assert!(server.read(&mut [0; 1024]).await.unwrap() > 0);
                let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
                server.write_all(response.as_bytes()).await.unwrap();
            });
            Box::pin(async { Ok(Box::new(client) as Box<dyn Stream>) })
        }
    }

    #[tokio::test]
    async fn progress_survives_a_failed_query() {
        let (mut progress, since) = (OpeningProgress::default(), Timestamp::from_seconds(0));
        for (now, body, expected) in [
            (100, Some("404 page not found"), None),
            (200, Some(r#"{"open":false,"secondsSinceProgress":30}"#), Some(170)),
            (300, None, Some(170)),
        ] {
            let mut members = [Member::new("a", "", "", Origin::Joiner, since)];
            members[0].process = Process::Running { since };
            let address = |name: &str| Some((name.to_owned(), 1));
            progress
                .complete(&Responds(body), &mut members, address, Timestamp::from_seconds(now))
                .await;
            assert_eq!(members[0].opening_progress, expected.map(Timestamp::from_seconds));
        }
    }
}
