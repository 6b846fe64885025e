//! Runs a command on a pseudo-terminal, as a user does.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command, ExitStatus};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::NamedTempFile;

use crate::wait_for;

/// The command is killed when this value is dropped.
pub struct Terminal {
    child: Child,
    keyboard: File,
    output: NamedTempFile,
    /// The length of the output that [`Terminal::expect`] has consumed.
    seen: usize,
}

impl Terminal {
    /// The input is the terminal. The output goes to a file, which neither fills up nor loses its end.
    pub fn spawn(command: &mut Command) -> Terminal {
        let pty = nix::pty::openpty(None, None).expect("opens a pseudo-terminal");
        let output = NamedTempFile::new().expect("a temporary file");
        let open = || {
            File::options()
                .append(true)
                .open(output.path())
                .expect("opens the output")
        };
        let child = command.stdin(pty.slave).stdout(open()).stderr(open()).spawn();
        Terminal {
            child: child.expect("starts the command"),
            keyboard: pty.master.into(),
            output,
            seen: 0,
        }
    }

    pub fn output(&self) -> String {
        let mut bytes = Vec::new();
        let read = self.output.reopen().and_then(|mut file| file.read_to_end(&mut bytes));
        read.expect("reads the output");
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits for a text that follows the one that was expected last. Returns the output between both.
    pub fn expect(&mut self, text: &str) -> String {
        let before = wait_for(&format!("the command prints {text:?}"), || {
            let output = self.output();
            let before = output[self.seen..]
                .split_once(text)
                .map(|(before, _)| before.to_owned());
            before.ok_or(output)
        });
        self.seen += before.len() + text.len();
        before
    }

    pub fn type_line(&mut self, line: &str) {
        writeln!(self.keyboard, "{line}").expect("types");
    }

    pub fn interrupt(&self) {
        let pid = Pid::from_raw(self.child.id().try_into().expect("a process id"));
        kill(pid, Signal::SIGINT).expect("interrupts the command");
    }

    pub fn wait(&mut self) -> ExitStatus {
        wait_for("the command ends", || {
            let status = self.child.try_wait().expect("the command can be waited for");
            status.ok_or_else(|| self.output())
        })
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Both fail if the command has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
        println!("{}", self.output());
    }
}
