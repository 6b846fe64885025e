//! `--thread-layout`: the threads that run the replica and the connections (decision 0019).

use super::error::ValueError;

/// With more cores, the replica and the connections are faster in parallel.
const SHARED_CORES_MAX: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadLayout {
    /// The replica has a thread of its own, and the connections have several.
    Dedicated,
    /// One thread runs both. On few cores, switching threads for a request costs more than the request.
    Shared,
}

impl ThreadLayout {
    /// Parses the flag; `auto` is `None`.
    pub(super) fn parse(text: &str) -> Result<Option<ThreadLayout>, ValueError> {
        match text {
            "auto" => Ok(None),
            "dedicated" => Ok(Some(ThreadLayout::Dedicated)),
            "shared" => Ok(Some(ThreadLayout::Shared)),
            _ => Err(ValueError::NotOneOf(&["auto", "dedicated", "shared"])),
        }
    }

    /// The faster one on this machine.
    pub(super) fn detect() -> ThreadLayout {
        match std::thread::available_parallelism() {
            Ok(cores) if cores.get() > SHARED_CORES_MAX => ThreadLayout::Dedicated,
            _ => ThreadLayout::Shared,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            ThreadLayout::Dedicated => "dedicated",
            ThreadLayout::Shared => "shared",
        }
    }
}
