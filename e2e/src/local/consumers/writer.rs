//! Numbered writes through a consumer, one at a time and without retries.

use anyhow::ensure;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_millis(200);
/// A Kubernetes controller gives up its leadership if it cannot write for this long.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// It also stops when it is dropped.
pub struct Writer {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Writes>,
}

#[derive(Default)]
pub struct Writes {
    acknowledged: BTreeSet<u64>,
    pub errors: Vec<String>,
    longest_pause: Duration,
}

impl Writer {
    pub fn start<F>(write: impl Fn(u64) -> F + Send + 'static) -> Writer
    where
        F: Future<Output = anyhow::Result<()>> + Send,
    {
        let (stop, mut stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let (mut writes, mut last_success) = (Writes::default(), Instant::now());
            for number in 0.. {
                let attempt = tokio::time::timeout(MAX_PAUSE, write(number));
                let result = attempt.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
                writes.longest_pause = writes.longest_pause.max(last_success.elapsed());
                match result {
                    Ok(()) => {
                        writes.acknowledged.insert(number);
                        last_success = Instant::now();
                    }
                    Err(error) => writes.errors.push(format!("{error:#}")),
                }
                if tokio::time::timeout(INTERVAL, &mut stopped).await.is_ok() {
                    break;
                }
            }
            writes
        });
        Writer { stop, task }
    }

    pub async fn stop(self) -> anyhow::Result<Writes> {
        drop(self.stop);
        Ok(self.task.await?)
    }
}

impl Writes {
    /// Checks that the writes never paused for long, and that all acknowledged ones are in `stored`.
    pub fn check(&self, stored: &BTreeSet<u64>) -> anyhow::Result<String> {
        let mut summary = format!(
            "{} acknowledged, longest pause {:.1?}, {} failed",
            self.acknowledged.len(),
            self.longest_pause,
            self.errors.len()
        );
        summary.extend(self.errors.first().map(|error| format!(": {error}")));
        ensure!(
            !self.acknowledged.is_empty() && self.longest_pause < MAX_PAUSE,
            "{summary}"
        );
        let lost: Vec<&u64> = self.acknowledged.difference(stored).collect();
        ensure!(lost.is_empty(), "writes {lost:?} are lost; {summary}");
        Ok(summary)
    }
}
