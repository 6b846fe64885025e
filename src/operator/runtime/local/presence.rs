//! Whether a member's data is present, lost, or only inaccessible.
//!
//! Invariant: data that may come back is never reported as lost. A broken link, a file system that is not mounted or an
//! unreadable directory prove no loss, and only a proven loss allows an automatic recovery.

use super::records::Layout;
use crate::operator::reconciler::data_dir;
use crate::planner::resources::short_hash;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Presence {
    Present,
    /// The directory is readable and has no log.
    Absent,
    /// The directory is inaccessible, with the cause and the remedy.
    Inaccessible(String),
}

/// Looks for a member's write-ahead log, as etcd does (server/storage/wal, Exist). `own_disk`: it was on another file
/// system than the cluster's directory when it was last observed.
pub fn of_log(layout: &Layout, name: &str, own_disk: bool) -> Presence {
    let log = log(layout, name);
    let inaccessible =
        |path: &Path, why: &std::io::Error| Presence::Inaccessible(format!("{} cannot be read: {why}", path.display()));
    match fs::read_dir(&log) {
        Ok(entries) => {
            for entry in entries {
                match entry {
                    Ok(entry) if entry.path().extension().is_some_and(|extension| extension == "wal") => {
                        return Presence::Present;
                    }
                    Ok(_) => {}
                    Err(error) => return inaccessible(&log, &error),
                }
            }
        }
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {}
        Err(error) => return inaccessible(&log, &error),
    }

    // A recovery was interrupted after it moved the old data away. Its next attempt puts that back.
    if data_dir::is_being_replaced(&layout.member(name)) {
        return Presence::Present;
    }

    // There is no log, but a broken link or an unmounted disk may be hiding it. Find the deepest part of its path that
    // exists.
    let mut deepest = layout.root().to_owned();
    let below = log.strip_prefix(layout.root()).unwrap_or(&log).to_owned();
    for part in &below {
        let next = deepest.join(part);
        match fs::symlink_metadata(&next) {
            Ok(meta) if meta.is_symlink() && fs::metadata(&next).is_err() => {
                let to = fs::read_link(&next).unwrap_or_default();
                return Presence::Inaccessible(format!(
                    "{} points to {}, which does not exist: mount its disk, or delete the link if the data is \
                     lost permanently",
                    next.display(),
                    to.display()
                ));
            }
            Ok(_) => deepest = next,
            Err(error) if error.kind() == ErrorKind::NotFound => break,
            Err(error) => return inaccessible(&next, &error),
        }
    }
    if own_disk && device(&deepest) == device(layout.root()) {
        return Presence::Inaccessible(format!(
            "the file system of {} is not mounted: mount it",
            layout.of(name, "data").display()
        ));
    }
    Presence::Absent
}

/// Whether a member's log is on another file system than the cluster's directory.
pub fn own_disk(layout: &Layout, name: &str) -> bool {
    match (device(&log(layout, name)), device(layout.root())) {
        (Some(log), Some(root)) => log != root,
        _ => false,
    }
}

/// A short hash of the names, sizes and times of a member's data files, which shows whether they have changed.
pub fn fingerprint(layout: &Layout, name: &str) -> Option<String> {
    let member = layout.of(name, "data").join("member");
    let mut files = Vec::new();
    for part in ["wal", "snap"] {
        for entry in fs::read_dir(member.join(part)).ok()?.flatten() {
            let meta = entry.metadata().ok()?;
            files.push(format!(
                "{part}/{} {} {} {}.{}",
                entry.file_name().display(),
                meta.ino(),
                meta.len(),
                meta.mtime(),
                meta.mtime_nsec()
            ));
        }
    }
    files.sort();
    Some(short_hash(&files.join("\n")))
}

fn log(layout: &Layout, name: &str) -> PathBuf {
    layout.of(name, "data").join("member").join("wal")
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|meta| meta.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_inaccessible(presence: &Presence, words: &str) -> bool {
        matches!(presence, Presence::Inaccessible(why) if why.contains(words))
    }

    #[test]
    fn distinguishes_lost_from_inaccessible_data() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path(), "demo");
        fs::create_dir_all(layout.root()).unwrap();
        assert_eq!(of_log(&layout, "a", false), Presence::Absent, "no directory at all");

        // The member's data is on a disk of its own, behind a link.
        let disk = dir.path().join("disk");
        let wal = disk.join("member/wal");
        fs::create_dir_all(&wal).unwrap();
        fs::create_dir_all(layout.member("a")).unwrap();
        std::os::unix::fs::symlink(&disk, layout.of("a", "data")).unwrap();
        assert_eq!(of_log(&layout, "a", false), Presence::Absent, "no log yet");
        fs::write(wal.join("0.wal"), b"").unwrap();
        assert_eq!(of_log(&layout, "a", false), Presence::Present);

        let away = dir.path().join("away");
        fs::rename(&disk, &away).unwrap();
        let gone = of_log(&layout, "a", false);
        assert!(is_inaccessible(&gone, "mount its disk"), "{gone:?}");
        fs::rename(&away, &disk).unwrap();
        assert_eq!(of_log(&layout, "a", false), Presence::Present);
    }

    #[test]
    fn an_unmounted_file_system_is_not_a_loss() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path(), "demo");
        // An empty mount point, as it is seen when nothing is mounted there.
        fs::create_dir_all(layout.of("a", "data")).unwrap();
        assert_eq!(of_log(&layout, "a", false), Presence::Absent);
        let presence = of_log(&layout, "a", true);
        assert!(is_inaccessible(&presence, "is not mounted"), "{presence:?}");
        assert!(!own_disk(&layout, "a"));
    }
}
