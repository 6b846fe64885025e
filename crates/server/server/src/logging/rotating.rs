//! Log rotation, as in the Go library lumberjack: a full `etcd.log` is renamed to `etcd-2026-01-02T03-04-05.678.log`,
//! and the oldest backups are deleted.
//!
//! Invariants: a line is never split between files. If a file cannot be renamed, logging continues in it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Zoned;
use jiff::tz::TimeZone;

use crate::config::Rotation;

#[derive(Debug)]
pub(crate) struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    size: u64,
}

impl RotatingFile {
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let file = File::options().create(true).append(true).open(path)?;
        let size = file.metadata()?.len();
        Ok(RotatingFile {
            path: path.to_owned(),
            rotation,
            file,
            size,
        })
    }

    pub fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + line.len() as u64 > self.rotation.bytes_max() {
            // An oversized file is better than a lost line.
            let _ignored = self.rotate(&Zoned::now());
        }
        self.size += line.len() as u64;
        self.file.write_all(line)
    }

    fn rotate(&mut self, now: &Zoned) -> io::Result<()> {
        let (prefix, suffix) = self.affixes();
        let now = if self.rotation.localtime {
            now.clone()
        } else {
            now.with_time_zone(TimeZone::UTC)
        };
        let name = format!("{prefix}{}{suffix}", now.strftime("%Y-%m-%dT%H-%M-%S%.3f"));
        fs::rename(&self.path, self.path.with_file_name(name))?;
        self.file = File::options().create(true).append(true).open(&self.path)?;
        self.size = self.file.metadata()?.len();
        self.delete_old_backups(&prefix, &suffix)
    }

    /// The parts of a backup's name before and after the time.
    fn affixes(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let suffix = self
            .path
            .extension()
            .map(|suffix| format!(".{}", suffix.to_string_lossy()));
        (format!("{stem}-"), suffix.unwrap_or_default())
    }

    fn delete_old_backups(&self, prefix: &str, suffix: &str) -> io::Result<()> {
        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        let mut backups = Vec::new();
        for entry in fs::read_dir(dir.unwrap_or(Path::new(".")))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let time = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
            if time.is_some_and(is_backup_time) {
                backups.push((name, entry));
            }
        }
        // Newest first: names sort by time.
        backups.sort_by(|a, b| b.0.cmp(&a.0));
        let days = |days: u64| Duration::from_secs(days.saturating_mul(24 * 3600));
        for (at, (_, entry)) in backups.iter().enumerate() {
            let age = entry.metadata()?.modified()?.elapsed().unwrap_or_default();
            let is_excess = self.rotation.maxbackups > 0 && at >= self.rotation.maxbackups;
            let is_expired = self.rotation.maxage > 0 && age > days(self.rotation.maxage);
            if is_excess || is_expired {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

fn is_backup_time(text: &str) -> bool {
    let pattern = "0000-00-00T00-00-00.000";
    let matches = |(byte, pattern): (u8, u8)| {
        if pattern == b'0' {
            byte.is_ascii_digit()
        } else {
            byte == pattern
        }
    };
    text.len() == pattern.len() && text.bytes().zip(pattern.bytes()).all(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotates_files_and_deletes_old_backups() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        fs::write(dir.path().join("etcd-other.log"), "not ours").unwrap();
        let rotation: Rotation = serde_json::from_str(r#"{"maxsize":1,"maxbackups":2}"#).unwrap();
        let mut log = RotatingFile::open(&path, rotation).unwrap();
        let line = vec![b'x'; 400 * 1024];
        let start: Zoned = "2026-01-02T03:04:05.678[UTC]".parse().unwrap();
        for n in 0..4 {
            log.write(&line).unwrap();
            log.write(&line).unwrap();
            assert_eq!(fs::metadata(&path).unwrap().len(), 800 * 1024);
            log.rotate(&start.checked_add(jiff::Span::new().seconds(n)).unwrap())
                .unwrap();
        }
        let mut names: Vec<String> = fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(
            names,
            [
                "etcd-2026-01-02T03-04-07.678.log",
                "etcd-2026-01-02T03-04-08.678.log",
                "etcd-other.log",
                "etcd.log"
            ]
        );
        // The third line exceeds the limit and triggers a rotation.
        for _ in 0..3 {
            log.write(&line).unwrap();
        }
        assert_eq!(fs::metadata(&path).unwrap().len(), 400 * 1024);
        let reopened = RotatingFile::open(&path, log.rotation).unwrap();
        assert_eq!(reopened.size, 400 * 1024, "a restart appends to the file");
    }
}
