//! What the operator takes from the machine it runs on: the time of day, random numbers, connections to members, and a
//! thread for work that must not wait. The simulator replaces all of it, so that one seed reproduces a run.
//!
//! Invariant: durations are measured by `crate::system::clock`, which the simulator controls. Only dates come from
//! here.

use crate::etcd_client::api::{Dialer, TcpDialer};
use crate::system::clock;
use crate::system::proxy::Proxies;
use planner::Timestamp;
use std::convert::Infallible;
use std::fmt::Debug;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub trait Environment: Debug + Send + Sync {
    /// The time of day.
    fn now(&self) -> SystemTime;

    fn random(&self) -> u64;

    fn dialer(&self) -> Arc<dyn Dialer>;

    /// A runtime for work that must not wait behind other tasks of this process. Fails if the system cannot create a
    /// thread.
    fn dedicated_runtime(&self) -> std::io::Result<DedicatedRuntime>;

    fn proxies(&self) -> Proxies {
        Proxies::default()
    }

    fn timestamp(&self) -> Timestamp {
        timestamp_of(self.now())
    }
}

pub fn timestamp_of(time: SystemTime) -> Timestamp {
    Timestamp(0).plus(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

#[derive(Debug, Clone, Copy, Default)]
pub struct SystemEnvironment;

impl Environment for SystemEnvironment {
    fn now(&self) -> SystemTime {
        SystemTime::now()
    }

    fn random(&self) -> u64 {
        rand::random()
    }

    fn dialer(&self) -> Arc<dyn Dialer> {
        Arc::new(TcpDialer)
    }

    fn proxies(&self) -> Proxies {
        Proxies::from_env()
    }

    fn dedicated_runtime(&self) -> std::io::Result<DedicatedRuntime> {
        DedicatedRuntime::spawn("lease")
    }
}

/// A handle to the runtime of a thread of its own, or to the current one.
#[derive(Debug)]
pub struct DedicatedRuntime {
    handle: Handle,
    /// Ends the thread when it is dropped.
    _shutdown: Option<oneshot::Sender<Infallible>>,
    scheduler: Option<Arc<dyn Scheduler>>,
}

/// Lets the simulator suspend the tasks of a [`DedicatedRuntime`], as an operating system can suspend its thread.
pub trait Scheduler: Debug + Send + Sync {
    /// How much longer they are suspended.
    fn suspended_for(&self) -> Option<Duration>;
}

impl DedicatedRuntime {
    /// Uses the current runtime; for the single-threaded simulator.
    pub fn current(scheduler: Option<Arc<dyn Scheduler>>) -> DedicatedRuntime {
        DedicatedRuntime {
            handle: Handle::current(),
            _shutdown: None,
            scheduler,
        }
    }

    /// Starts a thread that lives until the handle is dropped.
    pub fn spawn(name: &str) -> std::io::Result<DedicatedRuntime> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (shutdown, ended) = oneshot::channel::<Infallible>();
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            // Nothing is ever sent: this returns when the sender is dropped.
            let _ = runtime.block_on(ended);
        })?;
        Ok(DedicatedRuntime {
            handle,
            _shutdown: Some(shutdown),
            scheduler: None,
        })
    }

    pub fn spawn_task<F>(&self, task: F) -> tokio::task::JoinHandle<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let Some(scheduler) = self.scheduler.clone() else {
            return self.handle.spawn(task);
        };
        self.handle.spawn(async move {
            let mut task = pin!(task);
            loop {
                let run = poll_fn(|context| match scheduler.suspended_for() {
                    Some(pause) => Poll::Ready(Err(pause)),
                    None => task.as_mut().poll(context).map(Ok),
                });
                match run.await {
                    Ok(output) => return output,
                    Err(pause) => clock::sleep(pause).await,
                }
            }
        })
    }

    /// Runs `create` in the context of this runtime: tasks that it spawns, such as a client's, run there.
    pub fn enter<T>(&self, create: impl FnOnce() -> T) -> T {
        let _guard = self.handle.enter();
        create()
    }
}
