//! Reports the progress of a member that is opening its data, so that an operator can tell a slow start from a hang.
//!
//! Invariants:
//! - Only a finished read and the end of the start count as progress.
//! - The reported time stays fixed once the member is open, so a member that hangs later gains nothing from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use tokio::sync::watch;
use tonic::body::Body;

use crate::http::handle_metrics_request;
use crate::member::Member;

const PATH: &str = "/opening";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct Opening(watch::Sender<State>);

struct State {
    reads: u64,
    progressed_at: Instant,
    member: Option<Arc<Member>>,
}

impl Opening {
    pub fn new() -> Opening {
        Opening(watch::Sender::new(State {
            reads: 0,
            progressed_at: Instant::now(),
            member: None,
        }))
    }

    /// Runs a step of the start, and records its progress.
    pub async fn track<T>(&self, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        loop {
            match tokio::time::timeout(SAMPLE_INTERVAL, &mut step).await {
                Ok(result) => return result,
                Err(_) => self.sample(disk::finished_reads(), Instant::now()),
            }
        }
    }

    fn sample(&self, reads: u64, now: Instant) {
        if reads > self.0.borrow().reads {
            self.0
                .send_modify(|state| (state.reads, state.progressed_at) = (reads, now));
        }
    }

    pub fn finish(&self, member: Arc<Member>) {
        self.0
            .send_modify(|state| (state.progressed_at, state.member) = (Instant::now(), Some(member)));
    }

    /// Serves a request on a metrics URL. All other paths wait until the member is open.
    pub async fn serve<B>(&self, request: &Request<B>) -> Response<Body> {
        if request.uri().path() == PATH {
            let report = bytes::Bytes::from(self.report(Instant::now()).to_string());
            let mut response = Response::new(Body::new(Full::new(report)));
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            return response;
        }

        let mut states = self.0.subscribe();
        let member = states
            .wait_for(|state| state.member.is_some())
            .await
            .ok()
            .and_then(|state| state.member.clone());
        handle_metrics_request(&member.expect("`self` keeps the channel open"), request).await
    }

    fn report(&self, now: Instant) -> serde_json::Value {
        let state = self.0.borrow();
        serde_json::json!({
            "open": state.member.is_some(),
            "secondsSinceProgress": now.duration_since(state.progressed_at).as_secs(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_further_reads_are_progress() {
        let (opening, start) = (Opening::new(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        for (reads, seconds) in [(1, 100), (2, 400), (2, 420)] {
            opening.sample(reads, at(seconds));
        }
        assert_eq!(
            opening.report(at(430)).to_string(),
            r#"{"open":false,"secondsSinceProgress":30}"#
        );
    }

    #[tokio::test]
    async fn reports_progress_while_probes_wait() {
        let opening = Opening::new();
        for (path, responds) in [(PATH, true), ("/livez", false)] {
            let request = Request::get(path).body(()).unwrap();
            let response = tokio::time::timeout(Duration::ZERO, opening.serve(&request)).await;
            assert_eq!(response.is_ok(), responds, "{path}");
        }
    }
}
