//! Commands compatible with etcdctl and etcdutl.
//!
//! [`etcdctl()`] is the client of a running cluster. [`etcdutl()`] works on the files of a stopped member, with
//! [`snapshot`], [`database`], [`migrate`] and [`salvage`]. Both parse their command lines with `command_line`.
//!
//! Invariants:
//! - Flags, output and exit codes equal those of etcd's tools, so that scripts work with both.
//! - A truncated, modified or unrelated file is rejected with an error that contains its name and a remedy.
//! - Read-only commands do not write to files. (etcdutl 3.7.3 `hashkv` does, which invalidates the checksum of a
//!   snapshot.)

// It panics when the reader has closed the pipe.
#![deny(clippy::print_stdout)]

mod command_line;
mod completion;
pub mod database;
mod etcdctl;
mod etcdutl;
mod gotext;
pub mod inspect;
pub mod migrate;
pub mod salvage;
pub mod snapshot;
mod table;

pub use etcdctl::etcdctl;
pub use etcdutl::etcdutl;
use std::io::Write;

/// The etcd release that the tools are compatible with.
const VERSION: &str = "3.7.3";

/// The API version of this release.
const API_VERSION: &str = "3.7";

/// Writes to stdout and flushes it. If stdout is closed, the program exits without a message, like other command line
/// tools.
fn write_out(text: impl AsRef<[u8]>) {
    let mut stdout = std::io::stdout().lock();
    if stdout.write_all(text.as_ref()).and_then(|()| stdout.flush()).is_err() {
        std::process::exit(1);
    }
}
