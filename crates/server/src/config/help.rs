//! The texts of `--help` and `--version`.

use super::VERSION;
use super::defaults::default_of;
use super::flag::FLAGS;

/// Printed to standard error after an invalid command line, and before the help.
pub const USAGE: &str = "\
Usage:

  quorate-server [flags]
    Start a member. The flags are those of etcd 3.7, and a few more.

  quorate-server --version
    Print the version.

  quorate-server -h | --help
    Print all flags.

  quorate-server --config-file FILE
    Read the configuration from a YAML file. Other flags and environment variables are ignored. \
    Durations are integers in nanoseconds.
";

pub fn help() -> String {
    let mut text = String::from("Flags (with one or two dashes; also as environment variables ETCD_<FLAG_NAME>):\n");
    for flag in FLAGS.iter().filter(|flag| !flag.help.is_empty()) {
        let default = default_of(flag.name).map_or(String::new(), |default| format!(" [default: {default}]"));
        text.push_str(&format!("  --{}\n    {}{default}\n", flag.name, flag.help));
    }
    text
}

/// Has the format of etcd's version text, because tools parse its first line. etcd's own test suite requires at least
/// version 3.6.
pub fn version() -> String {
    format!(
        "etcd Version: {VERSION}\nGit SHA: quorate-{}\nGo Version: none (Rust)\nGo OS/Arch: {}/{}\n",
        env!("CARGO_PKG_VERSION"),
        std::env::consts::OS,
        go_arch(),
    )
}

/// Go's name of the architecture.
fn go_arch() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "powerpc64" => "ppc64le",
        other => other,
    }
}
