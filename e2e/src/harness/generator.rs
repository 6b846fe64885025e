//! The load generator. It decides when calls start, and records how they end. The caller decides what a call is.
//!
//! Invariants:
//! - Calls are numbered from 0. With several callers, caller `c` makes the calls whose number modulo `callers` is `c`.
//! - A call that has started always runs to its end, unless the whole load is dropped.

use super::report::quantile;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, sleep_until};

#[derive(Debug, Clone, Copy)]
pub enum Pace {
    /// Each of these callers waits for its response, and starts at most one call in this interval.
    Callers(usize, Duration),
    /// Each of these callers pauses for a random time before a call. Together they offer this many calls a second.
    Random(usize, f64),
    /// A call starts in each interval, however long earlier ones take.
    Every(Duration, MissedTickBehavior),
}

#[derive(Debug, Default)]
pub struct Calls {
    /// The durations of the successful calls.
    pub times: Vec<Duration>,
    /// The durations of the others.
    pub failed: Vec<Duration>,
    /// The number of calls with each error.
    pub errors: BTreeMap<String, usize>,
    /// The numbers of the successful calls.
    pub succeeded: Vec<usize>,
    /// The longest time in which no call succeeded.
    pub longest_pause: Duration,
    last_success: Option<Instant>,
}

impl Calls {
    pub fn record(&mut self, time: Duration, error: Option<String>) {
        let now = Instant::now();
        self.longest_pause = self
            .longest_pause
            .max(now - *self.last_success.get_or_insert(now - time));
        let Some(error) = error else {
            self.last_success = Some(now);
            return self.times.push(time);
        };
        self.failed.push(time);
        *self.errors.entry(error).or_default() += 1;
    }

    fn record_numbered(&mut self, number: usize, time: Duration, error: Option<String>) {
        self.succeeded.extend(error.is_none().then_some(number));
        self.record(time, error);
    }

    /// Fails if a call has failed.
    pub fn check(self) -> anyhow::Result<Calls> {
        anyhow::ensure!(self.failed.is_empty(), "{self}: {:?}", self.errors);
        Ok(self)
    }
}

impl std::fmt::Display for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (answered, failed) = (self.times.len(), self.failed.len());
        let [median, p99] = [0.5, 0.99].map(|share| quantile(&self.times, share));
        write!(
            f,
            "{answered} answered, {failed} failed, median {median:.1} ms, p99 {p99:.1} ms"
        )
    }
}

/// Starts calls until `end` completes, and then waits for those in progress.
pub async fn generate<F>(pace: Pace, end: impl Future, call: impl Fn(usize) -> F) -> Calls
where
    F: Future<Output = anyhow::Result<()>>,
{
    let (callers, mut ticks) = match pace {
        Pace::Callers(callers, _) | Pace::Random(callers, _) => (callers, None),
        Pace::Every(interval, missed) => {
            let mut ticks = tokio::time::interval(interval);
            ticks.set_missed_tick_behavior(missed);
            (0, Some(ticks))
        }
    };
    let pause = |number: usize, last_time: Duration| match pace {
        Pace::Random(_, rate) => Duration::from_secs_f64(-(1.0 - rand::random::<f64>()).ln() * callers as f64 / rate),
        Pace::Callers(_, interval) if number >= callers => interval.saturating_sub(last_time),
        _ => Duration::ZERO,
    };
    let wait = |number, last_time| after(pause(number, last_time), number);
    let timed = |number| {
        let (started, call) = (Instant::now(), call(number));
        call.map(move |result| {
            (
                result.err().map(|error| format!("{error:#}")),
                number,
                started.elapsed(),
            )
        })
    };

    let mut waiting: FuturesUnordered<_> = (0..callers).map(|number| wait(number, Duration::ZERO)).collect();
    let (mut running, mut calls, mut ticked) = (FuturesUnordered::new(), Calls::default(), 0);
    let mut end = std::pin::pin!(end);
    loop {
        tokio::select! {
            biased;
            _ = &mut end => break,
            Some(_) = async { Some(ticks.as_mut()?.tick().await) } => {
                running.push(timed(ticked));
                ticked += 1;
            }
            Some(number) = waiting.next() => running.push(timed(number)),
            Some((error, number, time)) = running.next() => {
                calls.record_numbered(number, time, error);
                waiting.extend((callers > 0).then(|| wait(number + callers, time)));
            }
        }
    }
    while let Some((error, number, time)) = running.next().await {
        calls.record_numbered(number, time, error);
    }
    calls
}

/// A load in a task of its own. It also stops when it is dropped.
pub struct Background {
    stop: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<Calls>,
}

impl Background {
    pub fn start<F>(pace: Pace, call: impl Fn(usize) -> F + Send + Sync + 'static) -> Background
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(generate(pace, stopped, call));
        Background { stop, task }
    }

    /// Waits for the calls in progress.
    pub async fn stop(self) -> Calls {
        drop(self.stop);
        self.task.await.expect("a call has panicked")
    }
}

async fn after(pause: Duration, number: usize) -> usize {
    // Even an empty sleep would last until the timer's next millisecond.
    if !pause.is_zero() {
        sleep_until(Instant::now() + pause).await;
    }
    number
}

/// Makes `count` calls as fast as the callers can, and stops at the first error.
pub async fn repeat<T, F>(count: usize, callers: usize, call: impl Fn(usize) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<T>>,
{
    let call = &call;
    let caller = |first| async move {
        for number in (first..count).step_by(callers) {
            call(number).await?;
        }
        anyhow::Ok(())
    };
    FuturesUnordered::from_iter((0..callers).map(caller))
        .try_collect()
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::watch;

    #[tokio::test]
    async fn calls_overlap_and_run_to_their_end() {
        let every = Pace::Every(Duration::from_millis(1), MissedTickBehavior::Delay);
        for (pace, concurrency) in [
            (Pace::Callers(2, Duration::ZERO), 2),
            (Pace::Random(3, 1e3), 3),
            (every, 9),
        ] {
            // No call ends until the expected number is in progress. The load ends at that moment.
            let started = watch::Sender::new(0);
            let all_started = async || started.subscribe().wait_for(|n| *n >= concurrency).await.is_ok();
            let call = async |number| {
                started.send_modify(|n| *n += 1);
                anyhow::ensure!(all_started().await && number != 1, "refused");
                Ok(())
            };
            let calls = generate(pace, all_started(), call).await;
            assert!(calls.times.len() >= concurrency - 1 && calls.errors["refused"] == 1);
            assert!(calls.succeeded.contains(&0) && !calls.succeeded.contains(&1));
        }
    }
}
