//! Reads the memory limit of this process from its control group (cgroups(7)), and how much of it is in use.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// cgroup v1 reports a number near `i64::MAX` for a group without a limit.
const UNLIMITED_FROM: u64 = 1 << 60;

/// The lowest limit of the process's group and its visible ancestors, in bytes. It can change at any time.
pub fn limit() -> Option<u64> {
    static FILES: LazyLock<Vec<PathBuf>> = LazyLock::new(|| {
        let read = |path: &str| read(path.as_ref()).unwrap_or_default();
        limit_files(&read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
    });
    lowest_limit(&FILES)
}

/// The memory of this process that the kernel cannot reclaim without swap, in bytes.
pub fn anonymous_bytes() -> Option<u64> {
    let status = read(Path::new("/proc/self/status"))?;
    let field = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kibibytes: u64 = field.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes * 1024)
}

/// These files report no size, so `fs::read_to_string` needs many system calls, which an idle member would notice.
fn read(path: &Path) -> Option<String> {
    let mut text = String::with_capacity(4096);
    File::open(path).ok()?.take(u64::MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

fn lowest_limit(files: &[PathBuf]) -> Option<u64> {
    let limit = |file: &PathBuf| read(file)?.trim().parse().ok();
    files
        .iter()
        .filter_map(limit)
        .filter(|bytes| *bytes < UNLIMITED_FROM)
        .min()
}

/// The files that may contain a limit. A machine can mount both versions, but only one has the memory controller.
fn limit_files(groups: &str, mounts: &str) -> Vec<PathBuf> {
    let files = mounts.lines().filter_map(|mount| files_in_mount(groups, mount));
    files.flatten().collect()
}

/// `mount` is a line of proc_pid_mountinfo(5).
fn files_in_mount(groups: &str, mount: &str) -> Option<Vec<PathBuf>> {
    let lists = |list: &str, item: &str| list.split(',').any(|listed| listed == item);
    let (place, file_system) = mount.split_once(" - ")?;
    // Above `memory.high`, the kernel throttles a process until it is of no use.
    let (controller, files) = match file_system.split(' ').collect::<Vec<_>>()[..] {
        ["cgroup2", ..] => ("", &["memory.max", "memory.high"][..]),
        ["cgroup", _, options] if lists(options, "memory") => ("memory", &["memory.limit_in_bytes"][..]),
        _ => return None,
    };

    let group = groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        lists(controllers, controller).then_some(path)
    })?;

    // A container sees only its own part of the hierarchy, which starts at the root of the mount.
    let mut fields = place.split(' ').skip(3);
    let (root, mount_point) = (fields.next()?, Path::new(fields.next()?));
    let visible = Path::new(group).strip_prefix(root.replace("\\134", "\\")).ok()?;
    Some(
        visible
            .ancestors()
            .flat_map(|group| files.iter().map(move |file| mount_point.join(group).join(file)))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_group_in_containers_and_on_hosts() {
        let v1 = "40 36 0:36 /kubepods/a /cg/memory ro master:9 - cgroup cgroup rw,memory\n\
                  41 36 0:37 /kubepods/a /cg/cpu ro - cgroup cgroup rw,cpu";
        let v2 = "30 25 0:26 / /cg rw - cgroup2 cgroup2 rw,nsdelegate";
        for (groups, mounts, expected) in [
            (
                "5:cpu:/b\n4:memory:/kubepods/a\n0::/",
                v1,
                vec!["/cg/memory/memory.limit_in_bytes"],
            ),
            ("0::/", v2, vec!["/cg/memory.max", "/cg/memory.high"]),
            (
                "0::/etcd.service",
                v2,
                vec![
                    "/cg/etcd.service/memory.max",
                    "/cg/etcd.service/memory.high",
                    "/cg/memory.max",
                    "/cg/memory.high",
                ],
            ),
            ("", "", vec![]),
        ] {
            let expected: Vec<_> = expected.into_iter().map(PathBuf::from).collect();
            assert_eq!(limit_files(groups, mounts), expected);
        }
    }

    #[test]
    fn the_lowest_limit_applies() {
        let directory = tempfile::tempdir().unwrap();
        let files = ["max", "9223372036854771712", "2048", "1024"].map(|limit| {
            let file = directory.path().join(limit);
            std::fs::write(&file, format!("{limit}\n")).unwrap();
            file
        });
        assert_eq!(lowest_limit(&files[..2]), None);
        assert_eq!(lowest_limit(&files), Some(1024));
    }
}
