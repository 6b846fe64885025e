//! The temporary files of a command that unpacks backups. They hold decrypted data, so a signal must not leave them.

use std::io::IsTerminal;
use std::path::Path;
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// Makes a private directory the place of all temporary files. It is removed when the result is dropped, or when a
/// signal ends the process. If it cannot be created, the error is left to a command that needs a file.
pub(super) fn install() -> Option<TempDir> {
    let directory = tempfile::tempdir().ok()?;
    tempfile::env::override_temp_dir(directory.path()).ok()?;

    let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
    // `nohup` ignores this signal, and redirects the output.
    kinds.extend(std::io::stderr().is_terminal().then(SignalKind::hangup));
    for kind in kinds {
        let (Ok(mut signals), path) = (signal(kind), directory.path().to_owned()) else {
            continue;
        };
        // A task of its own, because the command may be blocked in a prompt.
        tokio::spawn(async move {
            if signals.recv().await.is_some() {
                remove(&path);
                std::process::exit(128 + kind.as_raw_value());
            }
        });
    }
    Some(directory)
}

/// The command is still running, and may add a file during an attempt.
fn remove(directory: &Path) {
    let is_gone = (0..10).any(|_| std::fs::remove_dir_all(directory).is_ok() || !directory.exists());
    if !is_gone {
        eprintln!("warning: {} may contain decrypted data: delete it", directory.display());
    }
}
