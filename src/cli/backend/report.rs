//! A compressed tar file of redacted texts.

mod redact;

use anyhow::Context;
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Serialize;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The last bytes of a log that are included.
pub(super) const LOG_BYTES_MAX: u64 = 2 << 20;

pub struct Archive {
    /// The directory in the archive.
    name: String,
    builder: tar::Builder<GzEncoder<File>>,
    modified: u64,
    files: usize,
    problems: Vec<String>,
}

impl Archive {
    /// Creates `file` for its owner alone. It must not exist.
    pub fn create(file: &Path, name: &str) -> anyhow::Result<Archive> {
        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
        let created =
            created.with_context(|| format!("cannot create {}; --output-file names another one", file.display()))?;
        Ok(Archive {
            name: name.to_owned(),
            builder: tar::Builder::new(GzEncoder::new(created, Compression::default())),
            modified: u64::try_from(jiff::Timestamp::now().as_second()).unwrap_or(0),
            files: 0,
            problems: Vec::new(),
        })
    }

    pub fn add(&mut self, path: &str, text: &str) -> anyhow::Result<()> {
        let text = redact::text(text);
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.modified);
        let path = format!("{}/{path}", self.name);
        self.builder
            .append_data(&mut header, path, text.as_bytes())
            .context("cannot write the archive")?;
        self.files += 1;
        Ok(())
    }

    pub fn add_yaml(&mut self, path: &str, value: &impl Serialize) -> anyhow::Result<()> {
        let mut value = serde_json::to_value(value)?;
        redact::object(&mut value);
        self.add(path, &serde_yaml::to_string(&value)?)
    }

    /// Adds the text, or the reason why there is none to the list of problems.
    pub fn add_result(&mut self, path: &str, text: Result<String, String>) -> anyhow::Result<()> {
        match text {
            Ok(text) => self.add(path, &text),
            Err(problem) => {
                self.problems.push(redact::text(&format!("{path}: {problem}")));
                Ok(())
            }
        }
    }

    /// Returns the number of files and what could not be read.
    pub fn finish(mut self) -> anyhow::Result<(usize, Vec<String>)> {
        if !self.problems.is_empty() {
            let problems = std::mem::take(&mut self.problems);
            self.add("problems.txt", &format!("{}\n", problems.join("\n")))?;
            self.problems = problems;
        }
        let file = self.builder.into_inner().and_then(GzEncoder::finish);
        file.and_then(|file| file.sync_all())
            .context("cannot write the archive")?;
        Ok((self.files, self.problems))
    }
}
