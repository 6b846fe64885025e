//! The member binary. The name by which it is called selects the program: `etcd` or `quorate-server` is the server,
//! `etcdctl` and `etcdutl` are the tools. The name can also be the first argument, as in the command of etcd's
//! container image.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

type Tool = fn(Vec<OsString>) -> ExitCode;

/// The file name of a program's path. Flags have none, even if their value looks like a path.
fn program_name(path: &OsString) -> Option<&str> {
    let name = Path::new(path).file_name()?.to_str()?;
    (!path.as_encoded_bytes().starts_with(b"-")).then_some(name)
}

fn tool(path: &OsString) -> Option<Tool> {
    match program_name(path)? {
        "etcdctl" => Some(ctl::etcdctl),
        "etcdutl" => Some(ctl::etcdutl),
        _ => None,
    }
}

fn main() -> ExitCode {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(tool) = arguments.first().and_then(tool) {
        return tool(arguments);
    }
    let programs = ["etcd", "quorate-server", "etcdctl", "etcdutl"];
    if arguments
        .get(1)
        .and_then(program_name)
        .is_some_and(|name| programs.contains(&name))
    {
        arguments.remove(0);
    }
    if let Some(tool) = arguments.first().and_then(tool) {
        return tool(arguments);
    }
    let flags: Vec<String> = arguments
        .iter()
        .skip(1)
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect();
    server::run_server(&flags)
}
