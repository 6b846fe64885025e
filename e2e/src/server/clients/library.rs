//! The tested libraries and their scenarios. `e2e/tools/build.sh` installs each as `scenarios-LIBRARY`.

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Library {
    /// etcd's Go client, with its package `concurrency`
    Go,
    /// OpenStack's Python client of the JSON gateway
    Etcd3gw,
    /// Patroni's Python client of the JSON gateway
    Patroni,
    /// `etcd3` from npm
    Node,
    /// etcd's Java client
    Jetcd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Scenario {
    /// Concurrent writers update one key with compare-and-swap, and no update is lost
    Writers,
    /// Values from 100 bytes to 1 MiB are read back unchanged
    Values,
    /// A watch delivers every write of concurrent writers in order, also after it resumes
    Watch,
    /// Leases are renewed, expire and are revoked
    Leases,
    /// A lock has one holder at a time
    Locks,
    /// Observers see each elected leader
    Elections,
    /// The pages of a list show one revision, while its keys change
    Pages,
    /// New tokens are valid at once, and wrong passwords and forbidden keys are refused
    Passwords,
}

impl Library {
    pub fn offers(self, scenario: Scenario) -> bool {
        match scenario {
            Scenario::Elections => matches!(self, Library::Go | Library::Node | Library::Jetcd),
            Scenario::Pages => self != Library::Patroni,
            Scenario::Passwords => self != Library::Etcd3gw,
            Scenario::Writers | Scenario::Values | Scenario::Watch | Scenario::Leases | Scenario::Locks => true,
        }
    }
}
