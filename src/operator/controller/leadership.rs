//! Leader election on a thread of its own.
//!
//! Invariants:
//! 1. The election, its client and that client's connections have a dedicated thread. Hundreds of concurrent
//!    reconciliations fill the queues of all other threads, and a renewal must not wait behind them.
//! 2. Dropping a [`Leadership`] leaves the lease to expire; only [`Leadership::release`] releases it.

use super::lease::Election;
use crate::system::environment::DedicatedRuntime;
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Waiting,
    Held,
    /// With the reason.
    Lost(String),
}

/// This process's candidacy for the lease and, once it is acquired, its leadership.
#[derive(Debug)]
pub struct Leadership {
    state: watch::Receiver<State>,
    release: Option<oneshot::Sender<()>>,
    task: Option<AbortHandle>,
    /// Keeps the channel open when there is no election.
    _always: Option<watch::Sender<State>>,
}

impl Leadership {
    /// Acquires the lease, renews it, and releases it on request.
    pub fn start(mut election: Election, runtime: &DedicatedRuntime) -> Leadership {
        let (sender, state) = watch::channel(State::Waiting);
        let (release, mut released) = oneshot::channel();
        let task = runtime.spawn_task(async move {
            tokio::select! {
                biased;
                Ok(()) = &mut released => return,
                () = election.acquire() => {}
            }
            sender.send_replace(State::Held);
            tokio::select! {
                biased;
                why = election.renew() => {
                    sender.send_replace(State::Lost(why));
                }
                Ok(()) = released => election.release().await,
            }
        });
        Leadership {
            state,
            release: Some(release),
            task: Some(task.abort_handle()),
            _always: None,
        }
    }

    /// For an operator that runs without leader election.
    pub fn without_election() -> Leadership {
        let (always, state) = watch::channel(State::Held);
        Leadership {
            state,
            release: None,
            task: None,
            _always: Some(always),
        }
    }

    /// Waits until the lease is acquired.
    pub async fn acquired(&mut self) {
        // `lost` reports a closed channel.
        let _ = self.state.wait_for(|state| *state != State::Waiting).await;
    }

    /// Waits until the lease is lost, and returns the reason.
    pub async fn lost(&mut self) -> String {
        match self
            .state
            .wait_for(|state| matches!(state, State::Lost(_)))
            .await
            .as_deref()
        {
            Ok(State::Lost(why)) => why.clone(),
            Ok(State::Waiting | State::Held) | Err(_) => "the election task ended".to_owned(),
        }
    }

    /// Releases the lease, so that the next operator need not wait for it to expire.
    pub async fn release(mut self) {
        let Some(release) = self.release.take() else { return };
        if release.send(()).is_ok() {
            // The channel closes when the task ends.
            while self.state.changed().await.is_ok() {}
        }
    }
}

impl Drop for Leadership {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::lease::{Gate, LeaseConfig};
    use super::*;
    use crate::system::clock::{self, Manual};
    use crate::system::environment::SystemEnvironment;
    use futures_util::FutureExt as _;
    use http::{Method, Request, Response};
    use http_body_util::BodyExt;
    use kube::client::Body;
    use kube::{Api, Client};
    use std::sync::{Arc, Mutex};
    use std::time::Duration;

    const DEADLINE: Duration = Duration::from_secs(600);

    /// An API server with one Lease.
    fn api_server() -> Client {
        let kept: Arc<Mutex<Option<Vec<u8>>>> = Arc::default();
        let service = tower::service_fn(move |request: Request<Body>| {
            let kept = Arc::clone(&kept);
            async move {
                let (head, body) = request.into_parts();
                let sent = body.collect().await?.to_bytes().to_vec();
                let mut kept = kept.lock().expect("not poisoned");
                if head.method != Method::GET {
                    *kept = Some(sent);
                }
                let (code, text) = match kept.clone() {
                    Some(lease) => (200, lease),
                    None => (
                        404,
                        br#"{"kind":"Status","code":404,"reason":"NotFound","message":"none"}"#.to_vec(),
                    ),
                };
                let response = Response::builder().status(code).body(Body::from(text));
                Ok::<_, tower::BoxError>(response?)
            }
        });
        Client::new(service, "default")
    }

    fn start(runtime: &DedicatedRuntime) -> (Leadership, Gate) {
        let config = LeaseConfig {
            duration: 2 * DEADLINE,
            deadline: DEADLINE,
            retry: Duration::from_millis(100),
            ..LeaseConfig::new("quorate", "me")
        };
        let gate = Gate::default();
        let leases = Api::namespaced(runtime.enter(api_server), "default");
        let election = Election::new(leases, config, gate.clone(), Arc::new(SystemEnvironment));
        (Leadership::start(election, runtime), gate)
    }

    #[tokio::test]
    async fn renews_the_lease_while_all_other_threads_are_busy() {
        let dedicated = DedicatedRuntime::spawn("lease").unwrap();
        let (mut leadership, gate) = start(&dedicated);
        leadership.acquired().await;

        // This test runtime has one thread, so none of its tasks run meanwhile.
        let first_deadline = gate.until();
        test_support::wait_for("a renewal", || gate.until() > first_deadline);
        assert!(gate.open(), "renewed");
        assert!(!matches!(*leadership.state.borrow(), State::Lost(_)));
        leadership.release().await;
        assert!(!gate.open(), "released");
    }

    #[tokio::test]
    async fn the_gate_closes_when_a_busy_thread_cannot_renew() {
        let (time, _installed) = Manual::install();
        let (mut leadership, gate) = start(&DedicatedRuntime::current(None));
        leadership.acquired().await;
        assert!(gate.open());

        // The time passes without a turn for the election's task.
        let mut deadline = clock::sleep(DEADLINE);
        while (&mut deadline).now_or_never().is_none() {
            time.advance();
        }
        assert!(!gate.open(), "closes on time");
    }
}
