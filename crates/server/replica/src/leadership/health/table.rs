//! The figures of all members, and the decision that follows from them: who is sick, and who should lead
//! (docs/decisions/0037).
//!
//! Invariants:
//! - A member is sick only in comparison with a majority that is well, or if it hears nobody at all.
//! - A figure that is missing is neither good nor bad. Members that run etcd have none.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A delay matters from one part in so many of the period on, which is 100 ms by default. CPU limits pause a process for
/// less than that.
const PERIOD_PER_DELAY: u32 = 10;
/// The same for the time that another leader would save in each commit.
const PERIOD_PER_GAIN: u32 = 50;
/// A figure is bad if it is so many times that of the others, or what it was before.
const FACTOR: u64 = 4;

/// What a member has measured. Times are in microseconds.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Row {
    #[prost(uint64, optional, tag = "1")]
    pub sync: Option<u64>,
    #[prost(uint64, optional, tag = "2")]
    pub pause: Option<u64>,
    /// For how long it has known of a committed entry without applying it.
    #[prost(uint64, optional, tag = "3")]
    pub lag: Option<u64>,
    #[prost(btree_map = "uint64, message", tag = "4")]
    pub links: BTreeMap<u64, Link>,
    /// The leader that it knows; 0 for none.
    #[prost(uint64, tag = "5")]
    pub leader: u64,
    /// It has a leader, and has not been up to date since its start.
    #[prost(bool, tag = "6")]
    pub is_catching_up: bool,
    /// It has an alarm, or is about to stop or to be removed.
    #[prost(bool, tag = "7")]
    pub is_unfit: bool,
    /// It takes itself for sick, which outlasts the figures that have shown it.
    #[prost(bool, tag = "8")]
    pub is_sick: bool,
}

/// The path that entries take between two members.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct Link {
    /// The shortest and the longest round trip of a typical period.
    #[prost(uint64, tag = "1")]
    pub shortest: u64,
    #[prost(uint64, tag = "2")]
    pub longest: u64,
    /// The lowest value that `longest` has had since the two members started.
    #[prost(uint64, tag = "3")]
    pub usual: u64,
    #[prost(bool, tag = "4")]
    pub is_lost: bool,
}

impl Link {
    pub fn is_bad(&self, period: Duration) -> bool {
        self.is_lost || is_much_worse(self.longest, self.usual, period / PERIOD_PER_DELAY)
    }
}

fn is_much_worse(micros: u64, than: u64, difference_min: Duration) -> bool {
    micros / FACTOR >= than && micros.saturating_sub(than) >= difference_min.as_micros() as u64
}

/// Why a member is sick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sickness {
    Pauses(Duration),
    /// It hears no peer, so it cannot tell whether the others have a leader.
    CutOff,
    NoLeader,
    /// Its link to the leader or, if it leads, those to most members. `None` if they carry nothing.
    Links(Option<Duration>),
    Lag(Duration),
    Disk(Duration),
}

impl Sickness {
    /// For metrics.
    pub const CAUSES: [&str; 6] = ["pauses", "cut_off", "no_leader", "links", "lag", "disk"];

    pub fn cause(self) -> &'static str {
        match self {
            Sickness::Pauses(_) => "pauses",
            Sickness::CutOff => "cut_off",
            Sickness::NoLeader => "no_leader",
            Sickness::Links(_) => "links",
            Sickness::Lag(_) => "lag",
            Sickness::Disk(_) => "disk",
        }
    }
}

impl fmt::Display for Sickness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Sickness::Pauses(time) => write!(f, "its process pauses for {} ms at a time", time.as_millis())?,
            Sickness::CutOff => return f.write_str("it hears none of its peers"),
            Sickness::NoLeader => return f.write_str("it does not hear the leader that most members have"),
            Sickness::Links(None) => f.write_str("its peer links carry no entries")?,
            Sickness::Links(Some(time)) => write!(f, "round trips on its peer links take {} ms", time.as_millis())?,
            Sickness::Lag(time) => write!(f, "it applies entries {} ms late", time.as_millis())?,
            Sickness::Disk(time) => write!(f, "syncs of its log take {} ms", time.as_millis())?,
        }
        f.write_str(", while most members are well")
    }
}

/// Why another member should lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advantage {
    LeaderIsSick(Sickness),
    ReachesMore,
    CommitsFaster,
}

impl fmt::Display for Advantage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Advantage::LeaderIsSick(sickness) => write!(f, "this member is sick: {sickness}"),
            Advantage::ReachesMore => f.write_str("that member has good links to more members"),
            Advantage::CommitsFaster => f.write_str("that member would commit several times faster"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Table<'a> {
    pub voters: Vec<u64>,
    /// Of the members that have reported recently.
    pub rows: BTreeMap<u64, &'a Row>,
    /// The interval of the reports.
    pub period: Duration,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Diagnosis {
    pub sick: BTreeMap<u64, Sickness>,
    pub better_leader: Option<(u64, Advantage)>,
}

impl Table<'_> {
    /// The decision, in the view of a member that knows this leader, or 0.
    pub fn diagnose(&self, leader: u64) -> Diagnosis {
        let sickness = |id: &u64| Some((*id, self.sickness(*id)?));
        let sick: BTreeMap<_, _> = self.voters.iter().filter_map(sickness).collect();

        let is_fit = |id: &u64| {
            let is_ready = self
                .rows
                .get(id)
                .is_some_and(|row| !row.is_unfit && !row.is_catching_up);
            let is_reachable = self.link(leader, *id).is_some_and(|link| !link.is_lost);
            is_ready && is_reachable && !sick.contains_key(id)
        };
        let merit = |id: &u64| (self.good_links(*id), std::cmp::Reverse(self.commit_time(*id, u64::MAX)));
        let best = self.others(leader).filter(is_fit).max_by_key(merit);

        // A link without figures counts for the leader, and against the candidate. A member that pauses is slow for every
        // leader, although the round trips that it measures itself do not show that.
        let is_out_of_reach =
            |id: &u64| self.sick_link(leader, *id).is_some() && !matches!(sick.get(id), Some(Sickness::Pauses(_)));
        let leader_links = self.others(leader).filter(|id| !is_out_of_reach(id)).count();
        let advantage = |best: u64| {
            let (links, gain_min) = (self.good_links(best), self.period / PERIOD_PER_GAIN);
            let is_faster = is_much_worse(self.commit_time(leader, 0), self.commit_time(best, u64::MAX), gain_min);
            match sick.get(&leader) {
                _ if links + 1 < self.quorum() || links < self.good_links(leader) => None,
                Some(sickness) => Some(Advantage::LeaderIsSick(*sickness)),
                None if links > leader_links => Some(Advantage::ReachesMore),
                None => is_faster.then_some(Advantage::CommitsFaster),
            }
        };
        let better_leader = best.and_then(|best| Some((best, advantage(best)?)));
        Diagnosis { sick, better_leader }
    }

    /// Whether so many others report that they are sick that the rest are no majority. Silence does not count, because
    /// a member with bad links often misses reports.
    pub fn has_no_majority_without(&self, id: u64) -> bool {
        let may_be_well = |other: &u64| self.rows.get(other).is_none_or(|row| !row.is_sick);
        self.others(id).filter(may_be_well).count() < self.quorum()
    }

    fn sickness(&self, id: u64) -> Option<Sickness> {
        let row = self.rows.get(&id).filter(|row| !row.is_catching_up)?;
        let delay = self.period / PERIOD_PER_DELAY;
        let outlier = |figure: fn(&Row) -> Option<u64>, difference_min| {
            let own = figure(row)?;
            let figures = self.others(id).filter_map(|other| figure(self.rows.get(&other)?));
            let better = figures.filter(|other| is_much_worse(own, *other, difference_min));
            (better.count() >= self.quorum()).then(|| Duration::from_micros(own))
        };

        // If most of the leader's links are bad or full, it is chance which follower gets the entries last.
        let lag = || outlier(|row| row.lag, self.period).filter(|_| !self.lacks_quorum(row.leader));

        // Pauses also slow a member's links and its disk, and bad links make it lag.
        (outlier(|row| row.pause, delay).map(Sickness::Pauses))
            .or_else(|| self.sickness_of_links(id, row))
            .or_else(|| lag().map(Sickness::Lag))
            .or_else(|| outlier(|row| row.sync, delay).map(Sickness::Disk))
    }

    fn sickness_of_links(&self, id: u64, row: &Row) -> Option<Sickness> {
        let works_without = |leader: u64| {
            let followers = self
                .others(leader)
                .filter(|other| *other != id && self.is_good(leader, *other));
            followers.count() + 1 >= self.quorum()
        };
        let describe = |link: Link| Sickness::Links((!link.is_lost).then(|| Duration::from_micros(link.longest)));

        if row.leader == id {
            let mut bad: Vec<Link> = self.bad_links(id).collect();
            bad.sort_by_key(|link| (link.is_lost, link.longest));
            (self.lacks_quorum(id) && self.others(id).any(works_without)).then(|| describe(bad[0]))
        } else if row.leader != raft::NONE {
            let link = self.sick_link(row.leader, id);
            link.filter(|_| works_without(row.leader)).map(describe)
        } else {
            let mut leaders = self.others(id).filter_map(|other| Some(self.rows.get(&other)?.leader));
            let is_lost = |other| row.links.get(&other).is_some_and(|link| link.is_lost);
            if leaders.any(|leader| ![raft::NONE, id].contains(&leader) && works_without(leader)) {
                Some(Sickness::NoLeader)
            } else {
                (self.voters.len() > 1 && self.others(id).all(is_lost)).then_some(Sickness::CutOff)
            }
        }
    }

    /// The time until a quorum has stored an entry of this leader. `unknown` stands for a link without figures.
    fn commit_time(&self, leader: u64, unknown: u64) -> u64 {
        let sync = |id| self.rows.get(&id).and_then(|row| row.sync).unwrap_or(0);
        let stored = |id: &u64| match self.link(leader, *id) {
            _ if *id == leader => sync(leader),
            Some(link) if link.is_lost => u64::MAX,
            Some(link) => link.shortest.saturating_add(sync(*id)),
            None => unknown,
        };
        let mut times: Vec<u64> = self.voters.iter().map(stored).collect();
        times.sort_unstable();
        times[self.quorum() - 1]
    }

    /// The worse of what the two ends report. Entries for a member that catches up fill its links, so those say nothing.
    fn link(&self, a: u64, b: u64) -> Option<Link> {
        let ends = [(a, b), (b, a)]
            .into_iter()
            .filter_map(|(from, to)| Some((self.rows.get(&from)?, to)));
        let reports = ends.clone().filter_map(|(row, to)| row.links.get(&to).copied());
        let worse = reports.max_by_key(|link| (link.is_lost, link.is_bad(self.period)));
        worse.filter(|_| !ends.clone().any(|(row, _)| row.is_catching_up))
    }

    /// The leader's link to a follower, if it is bad and much worse than those that make a quorum. A high load slows all
    /// of them, and one is always the first to become bad.
    fn sick_link(&self, leader: u64, follower: u64) -> Option<Link> {
        let link = self.link(leader, follower).filter(|link| link.is_bad(self.period))?;
        let links = self.others(leader).filter_map(|other| self.link(leader, other));
        let better = links.filter(|other| !other.is_lost && link.longest / FACTOR >= other.longest);
        (link.is_lost || better.count() + 1 >= self.quorum()).then_some(link)
    }

    fn is_good(&self, a: u64, b: u64) -> bool {
        self.link(a, b).is_some_and(|link| !link.is_bad(self.period))
    }

    fn good_links(&self, id: u64) -> usize {
        self.others(id).filter(|other| self.is_good(id, *other)).count()
    }

    fn bad_links(&self, id: u64) -> impl Iterator<Item = Link> {
        let links = self.others(id).filter_map(move |other| self.link(id, other));
        links.filter(|link| link.is_bad(self.period))
    }

    /// Whether this leader needs a bad link for each commit.
    fn lacks_quorum(&self, leader: u64) -> bool {
        self.voters.len() - self.bad_links(leader).count() < self.quorum()
    }

    fn others(&self, id: u64) -> impl Iterator<Item = u64> {
        self.voters.iter().copied().filter(move |other| *other != id)
    }

    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member 1 leads. Syncs and round trips take 1 ms, unless the words say otherwise: `sync:2=300` sets a figure in
    /// milliseconds, `slow:12=200` and `lost:12` change a link, and `far:12=80` has always been like that. `*` is any
    /// member.
    fn diagnose(size: u64, words: &str) -> String {
        let voters: Vec<u64> = (1..=size).collect();
        let link = |ms: u64| Link {
            shortest: ms * 1000,
            longest: ms * 1000,
            usual: ms * 1000,
            is_lost: false,
        };
        let row = |id: &u64| Row {
            sync: Some(1000),
            pause: Some(0),
            lag: Some(0),
            links: (1..=size)
                .filter(|other| other != id)
                .map(|other| (other, link(1)))
                .collect(),
            leader: 1,
            ..Row::default()
        };
        let mut rows: BTreeMap<u64, Row> = voters.iter().map(|id| (*id, row(id))).collect();

        for word in words.split_whitespace() {
            let (name, rest) = word.split_once(':').unwrap();
            let (who, ms) = rest
                .split_once('=')
                .map_or((rest, 0), |(who, ms)| (who, ms.parse().unwrap()));
            let is = |place: usize, id: u64| [b'*', b'0' + id as u8].contains(&who.as_bytes()[place]);
            for (id, row) in &mut rows {
                match name {
                    "slow" | "lost" | "far" => {
                        let is_named = |other: u64| (is(0, *id) && is(1, other)) || (is(1, *id) && is(0, other));
                        for (_, found) in row.links.iter_mut().filter(|(other, _)| is_named(**other)) {
                            let usual = if name == "far" { ms * 1000 } else { found.usual };
                            *found = Link {
                                usual,
                                is_lost: name == "lost",
                                ..link(ms)
                            };
                        }
                    }
                    "etcd" => row.links.retain(|other, _| !is(0, *other)),
                    _ if !is(0, *id) => {}
                    "sync" => row.sync = Some(ms * 1000),
                    "pause" => row.pause = Some(ms * 1000),
                    "lag" => row.lag = Some(ms * 1000),
                    "leaderless" => row.leader = 0,
                    "starting" => row.is_catching_up = true,
                    "unfit" => row.is_unfit = true,
                    other => assert_eq!(other, "unheard"),
                }
            }
            rows.retain(|id, _| !(["etcd", "unheard"].contains(&name) && is(0, *id)));
        }

        let rows = rows.iter().map(|(id, row)| (*id, row)).collect();
        let diagnosis = Table {
            voters,
            rows,
            period: Duration::from_secs(1),
        }
        .diagnose(1);
        let sick = diagnosis
            .sick
            .iter()
            .map(|(id, sickness)| format!("{id}: {}", sickness.cause()));
        let leader = diagnosis.better_leader.map(|(id, advantage)| match advantage {
            Advantage::LeaderIsSick(_) => format!("{id} leads"),
            other => format!("{id} leads, {other:?}"),
        });
        sick.chain(leader).collect::<Vec<_>>().join("; ")
    }

    fn check(cases: &[(u64, &str, &str)]) {
        for (size, words, expected) in cases {
            assert_eq!(diagnose(*size, words), *expected, "{size} members, {words}");
        }
    }

    #[test]
    fn one_member_is_sick() {
        check(&[
            (3, "sync:2=300", "2: disk"),
            (3, "sync:1=300", "1: disk; 3 leads"),
            (3, "pause:2=300 slow:2*=300 sync:2=300", "2: pauses"),
            (3, "pause:2=300 slow:12=300", "2: pauses"),
            (3, "pause:1=300 slow:1*=300", "1: pauses; 3 leads"),
            (3, "lag:3=2000", "3: lag"),
            (3, "slow:2*=200", "2: links"),
            (3, "slow:1*=200", "1: links; 3 leads"),
            (3, "slow:12=200", "2: links; 3 leads, ReachesMore"),
            (3, "lost:12 leaderless:2", "2: no_leader; 3 leads, ReachesMore"),
            (3, "lost:12 unheard:2", "3 leads, ReachesMore"),
            (3, "lost:2* leaderless:2 unheard:1 unheard:3", "2: cut_off"),
            (5, "lost:12 lost:13 unheard:2 unheard:3", "5 leads, ReachesMore"),
            (5, "sync:2=300 slow:3*=200", "2: disk; 3: links"),
        ]);
    }

    #[test]
    fn nobody_is_sick_without_a_majority_that_is_well() {
        check(&[
            (1, "sync:1=300", ""),
            (2, "sync:1=300", ""),
            (3, "", ""),
            (3, "sync:*=300", ""),
            (3, "sync:1=300 sync:2=300", ""),
            (3, "sync:*=100 sync:1=350", ""),
            (3, "pause:*=300 lag:*=3000 slow:**=300", ""),
            (3, "pause:1=90", ""),
            (3, "slow:23=200", ""),
            // Under load, no member is sick. `pauses` lets the leadership move only once.
            (3, "slow:12=110 slow:13=60", "3 leads, CommitsFaster"),
            (3, "slow:**=300 lag:2=2000", ""),
            (3, "lost:2* unheard:2", ""),
            (3, "leaderless:*", ""),
        ]);
    }

    #[test]
    fn distance_and_a_start_are_no_sickness() {
        check(&[
            (3, "far:**=150", ""),
            (3, "far:3*=150", ""),
            (3, "far:1*=150", "3 leads, CommitsFaster"),
            (3, "far:1*=15", ""),
            (3, "starting:2 lag:2=9000 slow:12=900", ""),
        ]);
    }

    #[test]
    fn members_without_figures_are_neither_sick_nor_well() {
        check(&[
            (3, "etcd:3 sync:1=300", ""),
            (3, "etcd:3 slow:12=200", ""),
            (3, "etcd:3 far:12=150", ""),
            (3, "etcd:3 etcd:2 leaderless:1", ""),
            (5, "etcd:5 sync:1=300", "1: disk; 4 leads"),
        ]);
    }

    #[test]
    fn only_a_fit_member_leads() {
        check(&[
            (3, "sync:1=300 unfit:3", "1: disk; 2 leads"),
            (3, "sync:1=300 unfit:*", "1: disk"),
            (3, "lost:12 unheard:2 unfit:3", ""),
            (5, "sync:1=300 starting:5 lag:4=5000", "1: disk; 4: lag; 3 leads"),
        ]);
    }
}
