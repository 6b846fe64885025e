//! How many cores a member sizes its connection threads, password hashing and malloc arenas for.
//!
//! Invariant: the number follows what the member was given, not the size of its node. Threads and arenas cost memory.

/// For a member without a CPU limit. The replica, the log, the database and long reads have their own threads.
const DEFAULT_MAX: usize = 4;

/// Tokio's or Go's variable, or else the container's CPU limit, or else a default. Never more than the available cores.
pub fn parallelism() -> usize {
    let available = std::thread::available_parallelism().map_or(1, usize::from);
    let requested = ["TOKIO_WORKER_THREADS", "GOMAXPROCS"]
        .into_iter()
        .find_map(|name| std::env::var(name).ok()?.parse().ok());
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    choose(requested, available, allowed_cores(&status))
}

/// `available` is less than `allowed` only under a CPU limit.
fn choose(requested: Option<usize>, available: usize, allowed: usize) -> usize {
    let default = if available < allowed { available } else { DEFAULT_MAX };
    requested.filter(|cores| *cores > 0).unwrap_or(default).min(available)
}

/// The cores in the affinity mask; 0 if it is unknown.
fn allowed_cores(status: &str) -> usize {
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed:"));
    let digits = mask.unwrap_or_default().chars().filter_map(|digit| digit.to_digit(16));
    digits.map(|digit| digit.count_ones() as usize).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limit_or_the_variable_raises_the_default() {
        let node = allowed_cores("Name:\tetcd\nCpus_allowed:\tffffffff,ffffffff,ffffffff\nCpus_allowed_list:\t0-95\n");
        assert_eq!(node, 96);
        assert_eq!([96, 16, 2].map(|available| choose(None, available, node)), [4, 16, 2]);
        assert_eq!(
            [0, 1, 32, 200].map(|cores| choose(Some(cores), 96, node)),
            [4, 1, 32, 96]
        );
        assert_eq!([96, 2].map(|available| choose(None, available, 0)), [4, 2]);
    }
}
