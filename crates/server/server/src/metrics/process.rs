//! `process_*` and `os_fd_*`, read from /proc on every scrape. Values that cannot be read are omitted.

use std::path::Path;

use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};

use super::text::{Kind, TextEncoder};

pub(super) fn write(text: &mut TextEncoder) {
    if let Ok(open) = open_descriptors() {
        let open = open as f64;
        text.single(
            "process_open_fds",
            Kind::Gauge,
            "Number of open file descriptors.",
            open,
        );
        text.single("os_fd_used", Kind::Gauge, "The number of used file descriptors.", open);
    }

    if let Ok((soft, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        text.single(
            "process_max_fds",
            Kind::Gauge,
            "Maximum number of open file descriptors.",
            soft as f64,
        );
        text.single("os_fd_limit", Kind::Gauge, "The file descriptor limit.", soft as f64);
    }
    if let Ok((soft, _)) = getrlimit(Resource::RLIMIT_AS) {
        let help = "Maximum amount of virtual memory available in bytes.";
        text.single("process_virtual_memory_max_bytes", Kind::Gauge, help, soft as f64);
    }

    let (Some(page_bytes), Some(tick_rate)) = (conf(SysconfVar::PAGE_SIZE), ticks_per_second()) else {
        return;
    };
    if let Some(stat) = Stat::read("/proc/self/stat") {
        let cpu = (stat.user_ticks + stat.system_ticks) / tick_rate;
        text.single(
            "process_cpu_seconds_total",
            Kind::Counter,
            "Total user and system CPU time spent in seconds.",
            cpu,
        );
        text.single(
            "process_virtual_memory_bytes",
            Kind::Gauge,
            "Virtual memory size in bytes.",
            stat.virtual_bytes,
        );
        let resident = stat.resident_pages * page_bytes;
        text.single(
            "process_resident_memory_bytes",
            Kind::Gauge,
            "Resident memory size in bytes.",
            resident,
        );
        if let Some(boot) = boot_time() {
            let help = "Start time of the process since unix epoch in seconds.";
            text.single(
                "process_start_time_seconds",
                Kind::Gauge,
                help,
                boot + stat.start_ticks / tick_rate,
            );
        }
    }

    if let Some((received, sent)) = network() {
        let help = "Number of bytes received by the process over the network.";
        text.single("process_network_receive_bytes_total", Kind::Counter, help, received);
        let help = "Number of bytes sent by the process over the network.";
        text.single("process_network_transmit_bytes_total", Kind::Counter, help, sent);
    }
}

/// Since Linux 6.2, their number is the size of their directory. Listing it takes time for each connection.
fn open_descriptors() -> std::io::Result<u64> {
    const DIRECTORY: &str = "/proc/self/fd";
    match std::fs::metadata(DIRECTORY)?.len() {
        0 => Ok(std::fs::read_dir(DIRECTORY)?.count() as u64),
        open => Ok(open),
    }
}

fn conf(variable: SysconfVar) -> Option<f64> {
    sysconf(variable).ok().flatten().map(|value| value as f64)
}

/// Clock ticks per second, the unit of the times in [`Stat`].
pub(crate) fn ticks_per_second() -> Option<f64> {
    conf(SysconfVar::CLK_TCK)
}

/// The `stat` file of a process or a thread (proc_pid_stat(5)).
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Stat {
    pub name: String,
    /// Clock ticks in user mode.
    pub user_ticks: f64,
    /// Clock ticks in kernel mode.
    pub system_ticks: f64,
    pub start_ticks: f64,
    pub virtual_bytes: f64,
    pub resident_pages: f64,
}

impl Stat {
    /// Reads a file such as `/proc/self/stat`.
    pub fn read(path: impl AsRef<Path>) -> Option<Stat> {
        Stat::parse(&std::fs::read_to_string(path).ok()?)
    }

    fn parse(text: &str) -> Option<Stat> {
        // The name in parentheses may itself contain spaces and parentheses; the third field follows the last one.
        let (head, rest) = text.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<f64>().ok();
        Some(Stat {
            name: head.split_once('(')?.1.to_owned(),
            user_ticks: field(14)?,
            system_ticks: field(15)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

fn boot_time() -> Option<f64> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .trim()
        .parse()
        .ok()
}

/// Bytes received and sent in the network namespace, from the IpExt lines of /proc/self/net/netstat, as in
/// client_golang.
fn network() -> Option<(f64, f64)> {
    let text = std::fs::read_to_string("/proc/self/net/netstat").ok()?;
    let mut lines = text.lines().filter(|line| line.starts_with("IpExt:"));
    let (names, values) = (lines.next()?, lines.next()?);
    let value = |name: &str| {
        let at = names.split_whitespace().position(|field| field == name)?;
        values.split_whitespace().nth(at)?.parse::<f64>().ok()
    };
    Some((value("InOctets")?, value("OutOctets")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_thread_names_with_parentheses() {
        let stat = Stat::parse("7 (a) (b c) S 1 7 7 0 -1 4194304 150 0 0 0 31 12 0 0 20 0 1 0 90 5 6").unwrap();
        assert_eq!(
            (stat.name.as_str(), stat.user_ticks, stat.system_ticks),
            ("a) (b c", 31.0, 12.0)
        );
        assert_eq!(Stat::parse("7 (a"), None);
    }
}
