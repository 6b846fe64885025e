//! Reads the fixtures that `release/fixtures.sh` has saved.

use quorate::api::journal::OBSOLETE;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

pub const QUORATE: &str = env!("CARGO_BIN_EXE_quorate");
pub const TESTDATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/testdata");

pub struct Release(PathBuf);

impl Release {
    /// Prints each name, so that the output of a failed test ends with its release.
    pub fn all() -> impl Iterator<Item = Release> {
        let mut directories = list(Path::new(TESTDATA), "");
        directories.retain(|path| path.is_dir());
        assert!(!directories.is_empty());
        directories
            .into_iter()
            .inspect(|path| println!("{}", path.display()))
            .map(Release)
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn unpack(&self, name: &str) -> TempDir {
        let directory = tempfile::tempdir().unwrap();
        let file = std::fs::File::open(self.file(&format!("{name}.tar.gz"))).unwrap();
        tar::Archive::new(flate2::read::GzDecoder::new(file))
            .unpack(&directory)
            .unwrap();
        directory
    }
}

/// The sorted entries of a directory that have this suffix. There is at least one.
pub fn list(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut paths = Vec::from_iter(paths.filter(|path| path.to_str().unwrap().ends_with(suffix)));
    assert!(!paths.is_empty(), "{} has no *{suffix}", directory.display());
    paths.sort();
    paths
}

/// [`decode`] for a JSON file.
pub fn read<T: Serialize + DeserializeOwned>(file: &Path) -> T {
    decode(&serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap())
}

/// Decodes a document, and asserts that encoding it again keeps every value.
pub fn decode<T: Serialize + DeserializeOwned>(stored: &Value) -> T {
    let decoded = T::deserialize(stored).unwrap_or_else(|error| panic!("{error}: {stored}"));
    assert_kept(stored, &decoded);
    decoded
}

pub fn assert_kept(stored: &Value, decoded: &impl Serialize) {
    let written = serde_json::to_value(decoded).unwrap();
    let stored = &as_written_now(stored.clone());
    assert!(contains(&written, stored), "stored:  {stored}\nwritten: {written}");
}

/// An object with the documented spellings of its defaults, and without the fields that have no effect.
fn as_written_now(mut stored: Value) -> Value {
    for (path, old, new) in [
        ("/spec/compression", "zstd", Some("Zstd")),
        ("/spec/maintenance/alarms/nospace", "Auto", Some("Automatic")),
        ("/spec/method", "full", None),
        ("/spec/recovery/from", "survivor", Some("Survivor")),
        ("/spec/repair/mode", "Auto", Some("Automatic")),
    ] {
        if let Some(value) = stored.pointer_mut(path).filter(|value| value.as_str() == Some(old)) {
            *value = new.into();
        }
    }
    // A journal drops these fields. The status of a local cluster had a copy of the journal.
    for path in OBSOLETE.iter().chain(&[".journal"]) {
        let (parent, name) = path.rsplit_once('.').unwrap();
        if let Some(Value::Object(fields)) = stored.pointer_mut(&parent.replace('.', "/")) {
            fields.remove(name);
        }
    }
    stored
}

/// Whether both are equal, except for additional fields in `whole`.
pub fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (_, Value::Object(fields)) => fields.iter().all(|(name, field)| contains(&whole[name], field)),
        (Value::Array(whole), Value::Array(part)) => {
            whole.len() == part.len() && whole.iter().zip(part).all(|(whole, part)| contains(whole, part))
        }
        _ => whole == part,
    }
}
