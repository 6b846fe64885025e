//! A control group that limits and measures the memory of one member, as a container does. It needs root.

use anyhow::Context;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const ROOT: &str = "/sys/fs/cgroup";

#[derive(Debug)]
pub struct MemoryGroup {
    path: PathBuf,
    is_v1: bool,
}

impl MemoryGroup {
    pub fn create() -> anyhow::Result<MemoryGroup> {
        static CREATED: AtomicUsize = AtomicUsize::new(0);
        let own = std::fs::read_to_string("/proc/self/cgroup")?;
        let v1 = own.lines().find_map(|line| Some(line.split_once(":memory:/")?.1));

        // In cgroup v2, a group with processes cannot pass controllers on to its children.
        let parent = v1.map_or(ROOT.into(), |group| Path::new(ROOT).join("memory").join(group));
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("quorate-e2e-{}-{number}", std::process::id()));
        std::fs::create_dir(&path).with_context(|| format!("cannot create {}, which needs root", path.display()))?;
        Ok(MemoryGroup {
            path,
            is_v1: v1.is_some(),
        })
    }

    /// A command that runs its arguments in this group.
    pub fn wrapper(&self) -> Vec<String> {
        let processes = self.path.join("cgroup.procs").display().to_string();
        ["sh", "-c", r#"echo $$ > "$0" && exec "$@""#, &processes]
            .map(String::from)
            .into()
    }

    pub fn set_limit(&self, mib: u64) -> anyhow::Result<()> {
        // Swap would hide what the limit is meant to show. Without swap, the file may be missing.
        std::fs::write(self.file("memory.swappiness", "memory.swap.max"), "0").ok();
        let file = self.file("memory.limit_in_bytes", "memory.max");
        std::fs::write(&file, (mib << 20).to_string()).with_context(|| format!("writing {}", file.display()))
    }

    pub fn oom_kills(&self) -> anyhow::Result<u64> {
        number(&self.file("memory.oom_control", "memory.events"), "oom_kill ")
    }

    /// What the kubelet reports: all memory but the inactive cached pages.
    pub fn working_set_mib(&self) -> anyhow::Result<f64> {
        let usage = number(&self.file("memory.usage_in_bytes", "memory.current"), "")?;
        let inactive = number(&self.path.join("memory.stat"), "inactive_file ")?;
        Ok(usage.saturating_sub(inactive) as f64 / f64::from(1 << 20))
    }

    fn file(&self, v1: &str, v2: &str) -> PathBuf {
        self.path.join(if self.is_v1 { v1 } else { v2 })
    }
}

fn number(file: &Path, label: &str) -> anyhow::Result<u64> {
    let text = std::fs::read_to_string(file)?;
    let number = text.lines().find_map(|line| line.strip_prefix(label)?.parse().ok());
    number.with_context(|| format!("{} has no number after {label:?}", file.display()))
}

impl Drop for MemoryGroup {
    fn drop(&mut self) {
        // The group is busy until its killed member has exited.
        for _ in 0..100 {
            if std::fs::remove_dir(&self.path).is_ok() {
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}
