//! Reads passwords from the terminal.

use std::fs::File;
use std::io::{self, Read};

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};

/// Prompts for a password without echoing it. If there is no terminal, reads a line from stdin.
///
/// # Errors
/// If neither can be read.
pub(super) fn password(prompt: &str) -> io::Result<String> {
    crate::write_out(prompt);
    let Ok(terminal) = File::options().read(true).write(true).open("/dev/tty") else {
        return line(&mut io::stdin());
    };
    let before = tcgetattr(&terminal).map_err(io::Error::from)?;
    let mut quiet = before.clone();
    quiet.local_flags.remove(LocalFlags::ECHO);
    tcsetattr(&terminal, SetArg::TCSANOW, &quiet).map_err(io::Error::from)?;
    let typed = line(&mut &terminal);
    let restored = tcsetattr(&terminal, SetArg::TCSANOW, &before);
    crate::write_out("\n");
    restored.map_err(io::Error::from)?;
    typed
}

/// Reads a line byte by byte, so that the following input is not consumed.
pub(super) fn line(from: &mut impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    let mut byte = [0];
    while from.read(&mut byte)? == 1 && byte[0] != b'\n' {
        bytes.push(byte[0]);
    }
    let text = String::from_utf8_lossy(&bytes).into_owned();
    Ok(text.trim_end_matches('\r').to_owned())
}
