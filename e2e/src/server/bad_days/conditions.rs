//! What goes wrong, and for which members.

use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Condition {
    Control,
    SlowLeaderDisk,
    SlowDisks,
    StalledLeaderDisk,
    StalledFollowerDisk,
    StalledDisks,
    HungLeaderDisk,
    HungFollowerDisk,
    HungDisks,
    LongEntries,
    StarvedLeader,
    StarvedFollower,
    SlowLeaderLinks,
    DisconnectedLeader,
    DisconnectedFollower,
    SilentLeader,
    SilentFollower,
    FrozenLeader,
    FrozenFollower,
    CrashedLeader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    None,
    /// Every sync takes this much longer, from the start.
    SlowDisk(Duration),
    StalledDisk,
    /// The disk returns only after the clients have stopped, so that their results can be read.
    HungDisk,
    LongEntries,
    /// The process runs for a tenth of the time, as with a CPU limit that is too low.
    Starved,
    /// The extra delay of all data to and from the member's peers.
    SlowLinks(Duration),
    /// Connections to and from the peers are closed.
    Disconnected,
    /// Data to and from the peers arrives only afterwards.
    Silent,
    Frozen,
    Crashed,
}

/// The first member leads when the fault starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victims {
    Leader,
    Follower,
    All,
}

impl Victims {
    pub fn members(self) -> &'static [usize] {
        match self {
            Victims::Leader => &[0],
            Victims::Follower => &[1],
            Victims::All => &[0, 1, 2],
        }
    }
}

impl Condition {
    fn parts(self) -> (&'static str, Fault, Victims) {
        use Victims::{All, Follower, Leader};
        let ms = Duration::from_millis;
        match self {
            Condition::Control => ("Nothing", Fault::None, All),
            Condition::SlowLeaderDisk => ("The leader's syncs take 40 ms longer", Fault::SlowDisk(ms(40)), Leader),
            Condition::SlowDisks => ("All syncs take 100 ms longer", Fault::SlowDisk(ms(100)), All),
            Condition::StalledLeaderDisk => ("The leader's disk stalls for 12 s", Fault::StalledDisk, Leader),
            Condition::StalledFollowerDisk => ("A follower's disk stalls for 12 s", Fault::StalledDisk, Follower),
            Condition::StalledDisks => ("All disks stall for 12 s", Fault::StalledDisk, All),
            Condition::HungLeaderDisk => ("The leader's disk never returns", Fault::HungDisk, Leader),
            Condition::HungFollowerDisk => ("A follower's disk never returns", Fault::HungDisk, Follower),
            Condition::HungDisks => ("No disk ever returns", Fault::HungDisk, All),
            Condition::LongEntries => ("Long entries for 12 s", Fault::LongEntries, All),
            Condition::StarvedLeader => ("The leader runs for 50 of every 500 ms", Fault::Starved, Leader),
            Condition::StarvedFollower => ("A follower runs for 50 of every 500 ms", Fault::Starved, Follower),
            Condition::SlowLeaderLinks => ("The leader's links add 150 ms", Fault::SlowLinks(ms(150)), Leader),
            Condition::DisconnectedLeader => ("The leader is disconnected for 5 s", Fault::Disconnected, Leader),
            Condition::DisconnectedFollower => ("A follower is disconnected for 5 s", Fault::Disconnected, Follower),
            Condition::SilentLeader => ("The leader's links stall for 5 s", Fault::Silent, Leader),
            Condition::SilentFollower => ("A follower's links stall for 5 s", Fault::Silent, Follower),
            Condition::FrozenLeader => ("The leader is frozen for 5 s", Fault::Frozen, Leader),
            Condition::FrozenFollower => ("A follower is frozen for 5 s", Fault::Frozen, Follower),
            Condition::CrashedLeader => ("The leader is killed, and returns after 5 s", Fault::Crashed, Leader),
        }
    }

    pub fn description(self) -> &'static str {
        self.parts().0
    }

    pub fn fault(self) -> Fault {
        self.parts().1
    }

    pub fn victims(self) -> Victims {
        self.parts().2
    }

    /// Whether the leader fails unnoticed. Two split votes then take longer than a lease lasts, on either server.
    pub fn needs_election_timeout(self) -> bool {
        self.victims() == Victims::Leader && matches!(self.fault(), Fault::Disconnected | Fault::Silent | Fault::Frozen)
    }

    /// Whether a write can be on its way to the leader for long. It may then arrive after a newer one, on either server.
    pub fn delays_messages(self) -> bool {
        matches!(self.fault(), Fault::Starved | Fault::SlowLinks(_) | Fault::Silent)
    }
}

impl Fault {
    /// Whether no server could renew leases through the victim. The clients with sessions then use only the other members.
    pub fn makes_unreachable(self) -> bool {
        matches!(
            self,
            Fault::Disconnected | Fault::Silent | Fault::Frozen | Fault::Crashed
        )
    }

    /// A lasting fault takes two TTLs. An outage ends within the request timeout, so that the member still has the abandoned writes.
    pub fn duration(self) -> Duration {
        Duration::from_secs(match self {
            // Longer than every timeout of the servers.
            Fault::HungDisk => 45,
            _ if self.makes_unreachable() => 5,
            _ => 12,
        })
    }
}
