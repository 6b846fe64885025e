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

#[cfg(test)]
mod tests {
    use super::*;

    /// The end of the help of each flag that only this server has.
    const OWN: &str = " etcd does not have this flag.";
    const HEADER: &str = "# Server flags

This page is generated from the code. It lists the flags that the server has in addition to
[those of etcd](../COMPAT.md#flags-and-environment). `quorate-server --help` prints both kinds.

Each flag is also an environment variable, such as `ETCD_AUTO_DEFRAG`, and a key of the configuration file. In an `EtcdCluster`, set it in
`spec.extraArgs`. The operator passes its own values for some of them. etcd rejects these flags, so remove them before you go back to it.

| Flag | Default | Meaning |
|---|---|---|
";

    /// With `UPDATE=1` in the environment the file is updated first.
    #[test]
    fn flag_reference_is_up_to_date() {
        let rows = FLAGS.iter().filter_map(|flag| {
            let meaning = flag.help.strip_suffix(OWN)?;
            let default = default_of(flag.name).map_or(String::new(), |default| format!("`{default}`"));
            Some(format!("| `--{}` | {default} | {meaning} |\n", flag.name))
        });
        let text = HEADER.to_owned() + &String::from_iter(rows);

        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/server-flags.md");
        if std::env::var_os("UPDATE").is_some() {
            std::fs::write(path, &text).expect("docs can be written");
        }
        assert!(
            std::fs::read_to_string(path).unwrap_or_default() == text,
            "docs/server-flags.md is stale: run UPDATE=1 cargo test --workspace flag_reference"
        );
    }
}
