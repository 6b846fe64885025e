//! Power cuts of `power-cut-writer`: log, database and snapshots of one member, without a server.
//!
//! Each directory goes through many cuts, because a cut may depend on what earlier ones left behind. The next directory is
//! on another kind of file system.

use super::volume::{Kind, Volume};
use anyhow::{Context, bail};
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub struct Totals {
    pub cuts: u64,
    pub directories: u64,
    /// Cuts before `power-cut-writer` had started.
    pub during_start: u64,
    /// Cuts after a write was acknowledged.
    pub with_acknowledged: u64,
    /// Number of acknowledged writes.
    pub acknowledged: u64,
    /// Writes that survived without having been acknowledged.
    pub unacknowledged_survivors: u64,
    /// Cuts by kind of file system.
    pub kinds: BTreeMap<&'static str, u64>,
    /// Descriptions of lost or corrupt data.
    pub losses: Vec<String>,
}

/// Exit code of `power-cut-writer`: an acknowledged write is lost.
const EXIT_DATA_LOST: i32 = 3;
/// Exit code of `power-cut-writer`: the disk failed.
const EXIT_DISK_FAILED: i32 = 4;
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Campaign {
    /// Path of `power-cut-writer`.
    pub load: PathBuf,
    pub seed: u64,
    /// Number of threads.
    pub jobs: usize,
    /// Used in turn.
    pub kinds: Vec<Kind>,
    /// Copy directories that lost data.
    pub keep: bool,
}

impl Campaign {
    /// Makes `count` cuts; without syncs, cuts `count` directories instead.
    pub fn run(&self, root: &Path, count: u64, syncs: bool) -> anyhow::Result<Totals> {
        let (next, cuts) = (AtomicU64::new(0), AtomicU64::new(0));
        let totals = Mutex::new(Totals::default());
        let lock = || totals.lock().unwrap_or_else(PoisonError::into_inner);
        let work = || -> anyhow::Result<()> {
            loop {
                let n = next.fetch_add(1, Ordering::Relaxed);
                let remaining = if syncs {
                    count.saturating_sub(cuts.load(Ordering::Relaxed))
                } else {
                    u64::from(n < count)
                };
                if remaining == 0 {
                    return Ok(());
                }
                let directory = Directory {
                    campaign: self,
                    root: root.join(n.to_string()),
                    number: n,
                    seed: self.seed ^ n.wrapping_mul(0x9e37_79b9_7f4a_7c15),
                    syncs,
                };
                directory.run(remaining.min(5 + n % 21), &cuts, &lock)?;
            }
        };
        let results: Vec<anyhow::Result<()>> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..self.jobs).map(|_| scope.spawn(work)).collect();
            let results = threads.into_iter().map(|thread| thread.join());
            results
                .map(|result| result.unwrap_or_else(|_| Err(anyhow::anyhow!("a thread panicked"))))
                .collect()
        });
        results.into_iter().collect::<anyhow::Result<()>>()?;
        Ok(totals.into_inner().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One data directory on its own volume.
struct Directory<'a> {
    campaign: &'a Campaign,
    root: PathBuf,
    number: u64,
    seed: u64,
    syncs: bool,
}

/// The output of one run of `power-cut-writer`.
#[derive(Debug, Default)]
struct LoadOutput {
    /// Revision found at the start.
    opened: Option<i64>,
    /// The last acknowledged revision.
    acknowledged: Option<i64>,
    term: u64,
    code: Option<i32>,
    stderr: String,
}

impl LoadOutput {
    fn parse_line(&mut self, line: &str) -> anyhow::Result<()> {
        let mut words = line.split(' ');
        match (words.next(), words.next().map(str::parse)) {
            (Some("opened"), Some(Ok(revision))) => {
                self.opened = Some(revision);
                self.term = words.next().and_then(|term| term.parse().ok()).unwrap_or(0);
            }
            (Some("acknowledged"), Some(Ok(revision))) => self.acknowledged = Some(revision),
            _ => bail!("power-cut-writer printed {line:?}"),
        }
        Ok(())
    }
}

impl Directory<'_> {
    /// Makes `cuts` cuts, and a final check.
    fn run<'t>(
        &self,
        cuts: u64,
        total_cuts: &AtomicU64,
        totals: &dyn Fn() -> MutexGuard<'t, Totals>,
    ) -> anyhow::Result<()> {
        let kinds = &self.campaign.kinds;
        let kind = kinds[self.number as usize % kinds.len()];
        let mut volume = Volume::create(&self.root, kind)?;
        let (mut acknowledged, mut term) = (1, 0);
        totals().directories += 1;
        for cut in 0..=cuts {
            let last = cut == cuts;
            let output = self.run_load(&volume, acknowledged, term, last)?;
            let mut totals = totals();
            if let Some(opened) = output.opened {
                totals.unacknowledged_survivors += (opened - acknowledged).max(0) as u64;
            }
            // What the member has reported after a start must not be lost either.
            let known = output.acknowledged.or(output.opened).unwrap_or(acknowledged);
            totals.acknowledged += output
                .acknowledged
                .map_or(0, |now| (now - output.opened.unwrap_or(now)).max(0)) as u64;
            (acknowledged, term) = (acknowledged.max(known), term.max(output.term));
            match output.code {
                Some(EXIT_DATA_LOST) => {
                    if self.campaign.keep && self.syncs {
                        copy_directory(&mut volume, &self.root)?;
                    }
                    totals.losses.push(format!(
                        "{}, cut {cut} of directory {} (seed {}): {}",
                        kind.name, self.number, self.seed, output.stderr
                    ));
                    return Ok(());
                }
                Some(EXIT_DISK_FAILED) if !last => {}
                Some(0) if last => {}
                code => bail!(
                    "power-cut-writer exited with {code:?} on {}: {}",
                    kind.name,
                    output.stderr
                ),
            }
            if !last {
                total_cuts.fetch_add(1, Ordering::Relaxed);
                totals.cuts += 1;
                totals.during_start += u64::from(output.opened.is_none());
                totals.with_acknowledged += u64::from(output.acknowledged.is_some());
                *totals.kinds.entry(kind.name).or_default() += 1;
                drop(totals);
                volume.unmount()?;
                volume
                    .mount()
                    .with_context(|| format!("{} cannot be mounted after the cut", kind.name))?;
            }
        }
        Ok(())
    }

    /// Runs `power-cut-writer` and cuts the power at a random time, or only lets it check the data.
    fn run_load(&self, volume: &Volume, acknowledged: i64, term: u64, check_only: bool) -> anyhow::Result<LoadOutput> {
        let mut command = Command::new(&self.campaign.load);
        command
            .arg("--dir")
            .arg(volume.dir.join("data"))
            .args(["--seed", &self.seed.to_string()])
            .args(["--acknowledged", &acknowledged.to_string()])
            .args(["--term", &term.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if !self.syncs {
            command.arg("--without-syncs");
        }
        if check_only {
            command.arg("--check");
        }
        let power_cut = if check_only { None } else { Some(volume.prepare_cut()?) };
        let mut child = command
            .spawn()
            .with_context(|| format!("cannot run {}", self.campaign.load.display()))?;
        let stdout = child.stdout.take().context("no output")?;
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        let mut output = LoadOutput::default();
        if let Some(power_cut) = power_cut {
            // One in three cuts comes at any time of the start, the others under load. The control needs data to lose.
            let max_delay: u64 = *pick(&[2_000, 10_000, 50_000, 200_000]);
            if !self.syncs || rand::random_range(0..3) > 0 {
                let end = Instant::now() + EXIT_TIMEOUT;
                while output.acknowledged.is_none()
                    && let Ok(line) = lines.recv_timeout(end.saturating_duration_since(Instant::now()))
                {
                    output.parse_line(&line)?;
                }
            }
            std::thread::sleep(Duration::from_micros(rand::random_range(0..=max_delay)));
            // Only acknowledgements until now count: Linux may report success for a sync that the shutdown interrupted.
            lines.try_iter().try_for_each(|line| output.parse_line(&line))?;
            power_cut.execute()?;
        }
        let start = Instant::now();
        let status = loop {
            match child.try_wait()? {
                Some(status) => break status,
                None if start.elapsed() > EXIT_TIMEOUT => {
                    child.kill()?;
                    child.wait()?;
                    bail!("power-cut-writer did not exit within {EXIT_TIMEOUT:?} of the cut");
                }
                None => std::thread::sleep(Duration::from_millis(1)),
            }
        };
        output.code = status.code();
        if check_only {
            lines.iter().try_for_each(|line| output.parse_line(&line))?;
        }
        if let Some(mut stderr) = child.stderr.take() {
            stderr.read_to_string(&mut output.stderr)?;
        }
        Ok(output)
    }
}

/// Copies a directory that lost data to the directory for temporary files.
fn copy_directory(volume: &mut Volume, root: &Path) -> anyhow::Result<()> {
    // The run that found the loss ended with a cut, too.
    volume.unmount()?;
    volume.mount()?;
    let name = format!("quorate-e2e-cut-{}", root.to_string_lossy().replace('/', "-"));
    let target = std::env::temp_dir().join(name);
    let status = Command::new("cp")
        .arg("-a")
        .arg(volume.dir.join("data"))
        .arg(&target)
        .status()?;
    eprintln!("copied to {}: {status}", target.display());
    Ok(())
}

fn pick<T>(values: &[T]) -> &T {
    &values[rand::random_range(0..values.len())]
}
