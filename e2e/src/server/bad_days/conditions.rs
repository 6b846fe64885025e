//! What goes wrong, and for which members.

use crate::harness::relay::Links;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Condition {
    Control,
    SlowLeaderDisk,
    SlowDisks,
    SickLeaderDisk,
    SickFollowerDisk,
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
    SlowFollowerLinks,
    LossyLeaderLinks,
    LossyFollowerLinks,
    CutLink,
    CutOffFollower,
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
    /// The percentage of lost packets to and from the member's peers.
    LossyLinks(u32),
    /// No data passes between the member and the leader.
    CutLink,
    /// Like [`Fault::Silent`], for longer than any timeout.
    CutOff,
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
            Condition::SickLeaderDisk => (
                "The leader's syncs take 300 ms longer",
                Fault::SlowDisk(ms(300)),
                Leader,
            ),
            Condition::SickFollowerDisk => (
                "A follower's syncs take 300 ms longer",
                Fault::SlowDisk(ms(300)),
                Follower,
            ),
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
            Condition::SlowFollowerLinks => ("A follower's links add 150 ms", Fault::SlowLinks(ms(150)), Follower),
            Condition::LossyLeaderLinks => ("The leader's links lose 20%", Fault::LossyLinks(20), Leader),
            Condition::LossyFollowerLinks => ("A follower's links lose 20%", Fault::LossyLinks(20), Follower),
            Condition::CutLink => (
                "The link between the leader and a follower is cut",
                Fault::CutLink,
                Follower,
            ),
            Condition::CutOffFollower => ("All links of a follower are cut", Fault::CutOff, Follower),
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
        self.victims() == Victims::Leader && self.fault().makes_unreachable() && self.fault() != Fault::Crashed
    }

    /// Whether a write can be on its way to the leader for long. It may then arrive after a newer one, on either server.
    pub fn delays_messages(self) -> bool {
        use Fault::{CutLink, CutOff, LossyLinks, Silent, SlowLinks, Starved};
        matches!(
            self.fault(),
            Starved | SlowLinks(_) | LossyLinks(_) | CutLink | CutOff | Silent
        )
    }

    /// Whether one member stays slow or half-connected. The clients' latency is measured once the cluster has had time to react.
    pub fn is_sickness(self) -> bool {
        use Fault::{CutLink, CutOff, LossyLinks, SlowLinks, Starved};
        matches!(self, Condition::SickLeaderDisk | Condition::SickFollowerDisk)
            || matches!(self.fault(), Starved | SlowLinks(_) | LossyLinks(_) | CutLink | CutOff)
    }

    /// A lasting fault takes two TTLs. An outage ends within the request timeout, so that the member still has the abandoned writes.
    pub fn duration(self) -> Duration {
        Duration::from_secs(match self.fault() {
            // Longer than every timeout of the servers.
            Fault::HungDisk => 45,
            _ if self.is_sickness() => 25,
            fault if fault.makes_unreachable() => 5,
            _ => 12,
        })
    }
}

impl Fault {
    /// Whether no server could renew leases through the victim. The clients with sessions then use only the other members.
    pub fn makes_unreachable(self) -> bool {
        use Fault::{Crashed, CutLink, CutOff, Disconnected, Frozen, LossyLinks, Silent};
        matches!(
            self,
            LossyLinks(_) | CutLink | CutOff | Disconnected | Silent | Frozen | Crashed
        )
    }

    /// What happens to the links between the victim and its peers.
    pub fn links(self) -> Option<Links> {
        match self {
            Fault::SlowLinks(delay) => Some(Links::Delayed(delay)),
            Fault::LossyLinks(percent) => Some(Links::Lossy(percent)),
            Fault::CutLink | Fault::CutOff | Fault::Silent => Some(Links::Stalled),
            Fault::Disconnected => Some(Links::Closed),
            _ => None,
        }
    }
}
