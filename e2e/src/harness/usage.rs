//! The resources that a command uses.

use super::process::peak_memory_mib;
use anyhow::{Context, ensure};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::process::Command;

#[derive(Debug, Clone, Copy, Default)]
pub struct Usage {
    pub seconds: f64,
    pub peak_mib: f64,
    /// From files, including the page cache. Pages that are mapped do not count.
    pub bytes_read: u64,
}

impl Usage {
    /// The usage of two commands that run one after the other.
    pub fn then(self, next: Usage) -> Usage {
        Usage {
            seconds: self.seconds + next.seconds,
            peak_mib: self.peak_mib.max(next.peak_mib),
            bytes_read: self.bytes_read + next.bytes_read,
        }
    }
}

/// Includes the children that this process has waited for (proc_pid_io(5)).
fn bytes_read() -> anyhow::Result<u64> {
    let counters = std::fs::read_to_string("/proc/self/io")?;
    let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    Ok(count.context("/proc/self/io has no rchar")?.parse()?)
}

/// Runs a command, which must succeed.
pub async fn measure(mut command: Command) -> anyhow::Result<Usage> {
    command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let (read_before, start, mut peak_mib) = (bytes_read()?, Instant::now(), 0.0_f64);
    let child = command.spawn().with_context(|| format!("{:?}", command.as_std()))?;
    let pid = i32::try_from(child.id().context("it has no pid")?)?;
    let mut output = std::pin::pin!(child.wait_with_output());
    loop {
        peak_mib = peak_mib.max(peak_memory_mib(pid).unwrap_or_default());
        if let Ok(output) = tokio::time::timeout(Duration::from_millis(5), &mut output).await {
            let output = output?;
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "{:?}: {errors}", command.as_std());
            return Ok(Usage {
                seconds: start.elapsed().as_secs_f64(),
                peak_mib,
                bytes_read: bytes_read()? - read_before,
            });
        }
    }
}
