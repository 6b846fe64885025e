//! Polls until a condition holds.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Detects a hang, not a slow machine.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// A call to a member that has lost its quorum may never return.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of checking a condition once. The error of a `Result` is printed if the wait times out.
pub trait Attempt {
    type Value;

    fn into_result(self) -> Result<Self::Value, String>;
}

impl Attempt for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Attempt for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Attempt for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// The pause after a failed attempt. It grows, because many attempts start a process.
fn pause(start: Instant, description: &str, error: &str) -> Duration {
    let waited = start.elapsed();
    assert!(waited < TIMEOUT, "timed out: {description}\n{error}");
    (waited / 4).clamp(Duration::from_millis(10), Duration::from_millis(200))
}

/// Calls `attempt` until it succeeds. Panics after [`TIMEOUT`].
pub fn wait_for<A: Attempt>(description: &str, mut attempt: impl FnMut() -> A) -> A::Value {
    let start = Instant::now();
    loop {
        match attempt().into_result() {
            Ok(value) => return value,
            Err(error) => std::thread::sleep(pause(start, description, &error)),
        }
    }
}

/// The asynchronous form of [`wait_for`]. An attempt that hangs is cancelled and retried.
pub async fn eventually<A: Attempt>(description: &str, mut attempt: impl AsyncFnMut() -> A) -> A::Value {
    let start = Instant::now();
    loop {
        let error = match tokio::time::timeout(ATTEMPT_TIMEOUT, attempt())
            .await
            .map(A::into_result)
        {
            Ok(Ok(value)) => return value,
            Ok(Err(error)) => error,
            Err(_) => "the last attempt did not return".to_owned(),
        };
        tokio::time::sleep(pause(start, description, &error)).await;
    }
}
