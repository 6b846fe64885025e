//! Keeps the responses of a member within its memory limit.
//!
//! Invariants:
//! - A large response reserves its memory before it reads anything, and waits for its turn in its [`Lane`]. After that
//!   it waits only for its client, so responses cannot block each other.
//! - A small response does not wait, unless many other small ones are unsent. A tiny one never comes here.
//! - The budget is a share of the memory that the data leaves free. It follows the data and the limit.
//! - A client that stops reading is disconnected only if others need its memory.

pub mod cgroup;
mod flow;
mod pool;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use replica::state_machine::mvcc::cost::TINY_READ_BYTES;
use replica::state_machine::mvcc::watch::EventMemory;
use tokio::sync::OwnedSemaphorePermit;

pub(crate) use self::flow::Flow;
use self::flow::Progress;
use self::pool::{Pool, Reservation};
use crate::handle::Error;
use crate::listener::Connection;
use crate::member::Member;

pub(crate) const SMALL_READ_BYTES: u64 = 128 << 10;
/// The budget's share of the free memory. The rest is for writes, connections, fragmentation and cached pages.
const BUDGET_PERCENT: u64 = 40;
const BUDGET_BYTES_MIN: u64 = 16 << 20;
/// This is also the budget of a member without a limit.
const BUDGET_BYTES_MAX: u64 = 1 << 30;
/// Above this share of the limit, even the buffers of a stalled connection are needed.
const CRITICAL_PERCENT: u64 = 85;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Responses wait only behind others of their kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Complete responses that wait for their sockets.
    Small,
    /// Large values, and pages of a list.
    Pages,
    Lists,
    /// What a write returns.
    Writes,
    Snapshots,
    /// The memory of responses that would fill their own lane. One of them may take all that is free.
    Oversized,
    /// The unsent frames of watch streams. The events are shared between clients, so the store counts those.
    Events,
    /// Lines of JSON streams, which are assembled in memory.
    Lines,
}

impl Lane {
    const ALL: [Lane; 8] = [
        Lane::Small,
        Lane::Pages,
        Lane::Lists,
        Lane::Writes,
        Lane::Snapshots,
        Lane::Oversized,
        Lane::Events,
        Lane::Lines,
    ];

    /// The lane of a read of this size.
    pub fn of_read(bytes: u64) -> Lane {
        if bytes <= 8 << 20 { Lane::Pages } else { Lane::Lists }
    }

    /// The shares add up to more than the budget, which itself leaves most of the free memory unused.
    fn share_of(self, budget: u64) -> u64 {
        let tenths = match self {
            Lane::Lists | Lane::Events | Lane::Oversized => 3,
            Lane::Pages | Lane::Lines => 2,
            Lane::Small | Lane::Writes | Lane::Snapshots => 1,
        };
        budget / 10 * tenths
    }
}

/// A connection has one place in the queue of each lane, so its thousand requests delay another client like one.
#[derive(Debug, Default)]
pub struct Turns([tokio::sync::Mutex<()>; Lane::ALL.len()]);

/// The memory for all responses of a member.
#[derive(Debug)]
pub(crate) struct Budget {
    pools: [Arc<Pool>; Lane::ALL.len()],
    /// Whole responses of very slow clients. They count as data, so the budget shrinks around them.
    parked: Arc<Pool>,
    events: Arc<EventMemory>,
    total: AtomicU64,
    /// The most that one response can get.
    ceiling: AtomicU64,
    flows: Mutex<Vec<Progress>>,
}

/// The turn of a response whose exact needs are not known yet.
#[derive(Debug)]
pub(crate) struct Grant {
    flow: Flow,
    reservation: Reservation,
    oversized: Option<Reservation>,
    oversized_from: u64,
    _unsettled: OwnedSemaphorePermit,
}

impl Grant {
    /// Replaces the estimate with the memory that the response keeps until it is sent.
    pub fn settle(mut self, bytes: u64) -> Flow {
        // A sort needs most of its memory only until here, so a slow client does not delay the next one.
        match self.oversized.filter(|_| bytes >= self.oversized_from) {
            Some(mut oversized) => {
                oversized.resize(bytes);
                self.flow.hold(oversized);
            }
            None => self.reservation.resize(bytes),
        }
        self.flow.hold(self.reservation);
        self.flow
    }
}

impl Budget {
    pub fn new(events: Arc<EventMemory>) -> Budget {
        let budget = Budget {
            pools: Default::default(),
            parked: Arc::default(),
            events,
            total: 0.into(),
            ceiling: 0.into(),
            flows: Mutex::default(),
        };
        budget.resize(None, 0);
        budget
    }

    /// Derives the budget from the limit and the anonymous memory of the process.
    pub fn resize(&self, limit: Option<u64>, anonymous: u64) {
        let limit = limit.unwrap_or(u64::MAX);
        let free = limit.saturating_sub(anonymous.saturating_sub(self.used()));
        // The allocator keeps freed memory for the next response, so more may be free than the kernel knows.
        let ceiling = free.max(limit / 32);
        self.ceiling.store(ceiling, Relaxed);
        self.parked
            .set_capacity(if limit == u64::MAX { 2 * BUDGET_BYTES_MAX } else { free });

        let shared = free.saturating_sub(self.pool(Lane::Oversized).used());
        let total = (shared / 100 * BUDGET_PERCENT).clamp(BUDGET_BYTES_MIN, BUDGET_BYTES_MAX);
        self.total.store(total, Relaxed);
        for lane in Lane::ALL {
            self.pool(lane).set_capacity(lane.share_of(total));
        }
        self.events
            .set_limits(Lane::Events.share_of(total) as usize, (ceiling / 2) as usize);
    }

    pub fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    pub fn used(&self) -> u64 {
        self.pools.iter().map(|pool| pool.used()).sum::<u64>() + self.events.used() as u64
    }

    /// The number of connections whose responses wait for memory, in each lane.
    pub fn waiting(&self) -> u64 {
        self.pools.iter().map(|pool| pool.waiting()).sum()
    }

    /// Refuses a request that would end the member even if it were served alone.
    pub fn check_fits(&self, bytes: u64) -> Result<(), Error> {
        if bytes > self.ceiling.load(Relaxed) {
            return Err(Error::ExceedsMemory);
        }
        Ok(())
    }

    /// Waits for the turn of a response that needs about `bytes`.
    pub async fn reserve(&self, lane: Lane, bytes: u64, client: &Connection) -> Result<Grant, Error> {
        let wait = |lane: Lane, bytes, required| async move {
            let _turn = client.turns.0[lane as usize].lock().await;
            self.pool(lane).reserve(bytes, required).await.ok_or(Error::Stopped)
        };

        let (mut oversized, oversized_from) = (None, (self.total() / 8).max(BUDGET_BYTES_MIN / 4));
        if bytes >= oversized_from {
            oversized = Some(wait(Lane::Oversized, bytes, bytes).await?.0);
        }

        // Any free memory is enough. Otherwise a large response would wait until the slowest client is done.
        let own_bytes = if oversized.is_some() { 0 } else { bytes };
        let (reservation, _unsettled) = wait(lane, own_bytes, 1).await?;
        Ok(Grant {
            flow: self.flow(lane, client),
            reservation,
            oversized,
            oversized_from,
            _unsettled,
        })
    }

    /// The size up to which a response may be made without waiting.
    pub fn immediate_bytes(&self) -> u64 {
        if self.pool(Lane::Small).is_full() {
            TINY_READ_BYTES
        } else {
            SMALL_READ_BYTES
        }
    }

    /// Counts such a response until it is sent. Returns `None` if it is tiny.
    pub fn count_immediate(&self, bytes: usize, client: &Connection) -> Option<Flow> {
        (bytes as u64 > TINY_READ_BYTES).then(|| {
            let flow = self.flow(Lane::Small, client);
            flow.hold(self.pool(Lane::Small).take(bytes as u64));
            flow
        })
    }

    /// Gives a response more memory than it needs, if nobody else is short of it.
    pub fn try_extend(&self, flow: &Flow, bytes: usize) -> bool {
        let spare = self.pool(Lane::Lists).reserve_spare(bytes as u64);
        spare.map(|reservation| flow.hold(reservation)).is_some()
    }

    /// Lets a response keep its rest in memory, if all such rests take at most half of what is free.
    pub fn try_park(&self, flow: &Flow, bytes: usize) -> bool {
        self.parked
            .reserve_spare(bytes as u64)
            .map(|reservation| flow.hold(reservation))
            .is_some()
    }

    /// Starts a response without a reservation.
    pub fn flow(&self, lane: Lane, client: &Connection) -> Flow {
        let (flow, progress) = Flow::new(lane, client, (lane == Lane::Events).then(|| self.pool(lane).clone()));
        self.flows.lock().push(progress);
        flow
    }

    /// Disconnects the stalled clients for whose memory others wait, or whose lane is needed. Returns their number.
    fn disconnect_stalled(&self, now: Instant, is_needed: impl Fn(Lane) -> bool) -> u64 {
        let (mut flows, mut disconnected) = (self.flows.lock(), 0);
        flows.retain(Progress::is_open);
        for progress in flows.iter_mut() {
            if progress.is_stalled(now) && (progress.holds_up_others() || is_needed(progress.lane)) {
                disconnected += u64::from(progress.disconnect());
            }
        }
        disconnected
    }

    fn pool(&self, lane: Lane) -> &Arc<Pool> {
        &self.pools[lane as usize]
    }
}

/// Follows the limit and the size of the data, and looks for stalled clients.
pub(crate) async fn monitor(member: Arc<Member>) {
    let (budget, metrics) = (&member.budget, &member.metrics);
    loop {
        let (limit, anonymous) = (cgroup::limit(), cgroup::anonymous_bytes().unwrap_or(0));
        budget.resize(limit, anonymous);
        metrics.memory_limit.set(limit.unwrap_or(0) as i64);
        metrics.memory_anonymous.set(anonymous as i64);

        let is_critical = limit.is_some_and(|limit| anonymous >= limit / 100 * CRITICAL_PERCENT);
        let watchers_wait = budget.events.is_short() && member.watches.waits_for_memory();
        let is_needed = |lane| match lane {
            _ if is_critical => true,
            Lane::Events if watchers_wait => true,
            Lane::Small | Lane::Events => budget.pool(lane).is_full(),
            _ => false,
        };
        metrics
            .stalled_clients
            .add(budget.disconnect_stalled(Instant::now(), is_needed));

        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    const MIB: u64 = 1 << 20;

    /// Its lane for lists has 60 MiB.
    fn budget() -> Budget {
        let budget = Budget::new(Arc::default());
        budget.resize(Some(512 * MIB), 12 * MIB);
        budget
    }

    fn start(budget: &Budget, lane: Lane, bytes: u64, client: &Connection) -> Option<Flow> {
        Some(
            budget
                .reserve(lane, bytes, client)
                .now_or_never()?
                .unwrap()
                .settle(bytes),
        )
    }

    #[tokio::test]
    async fn a_full_lane_delays_only_its_own_kind_and_follows_the_limit() {
        let (budget, client) = (budget(), Connection::default());
        let start = |lane, bytes| start(&budget, lane, bytes, &client);
        let lists: Vec<_> = std::iter::from_fn(|| start(Lane::Lists, 20 * MIB)).collect();
        assert_eq!(lists.len(), 3);
        assert!(!budget.try_extend(&lists[0], 1));
        assert!(
            [Lane::Pages, Lane::Writes, Lane::Snapshots]
                .iter()
                .all(|lane| start(*lane, MIB).is_some())
        );

        let mut next = pin!(budget.reserve(Lane::Lists, MIB, &client));
        assert!(next.as_mut().now_or_never().is_none());
        budget.resize(Some(1024 * MIB), 72 * MIB);
        assert!(next.now_or_never().is_some());

        drop(lists);
        assert_eq!((budget.used(), budget.waiting()), (0, 0));
    }

    #[tokio::test]
    async fn responses_above_the_budget_are_served_in_turn_unless_they_cannot_fit() {
        let (budget, client) = (budget(), Connection::default());
        assert_eq!(
            [500, 501].map(|size| budget.check_fits(size * MIB)),
            [Ok(()), Err(Error::ExceedsMemory)]
        );

        let first = start(&budget, Lane::Lists, 400 * MIB, &client).unwrap();
        assert!(start(&budget, Lane::Lists, 400 * MIB, &client).is_none());
        assert!(start(&budget, Lane::Lists, MIB, &client).is_some());

        // The memory of a response is not mistaken for data.
        budget.resize(Some(512 * MIB), 412 * MIB);
        assert_eq!(budget.check_fits(400 * MIB), Ok(()));
        drop(first);
        let _sorted = budget
            .reserve(Lane::Lists, 400 * MIB, &client)
            .await
            .unwrap()
            .settle(MIB);
        assert!(start(&budget, Lane::Lists, 400 * MIB, &client).is_some());
    }

    #[test]
    fn the_rest_of_a_slow_response_may_exceed_the_budget() {
        let budget = budget();
        let flow = budget.flow(Lane::Lists, &Connection::default());
        assert_eq!([240 << 20; 2].map(|bytes| budget.try_park(&flow, bytes)), [true, false]);
    }

    #[test]
    fn watch_streams_share_the_memory_for_their_frames() {
        let budget = budget();
        let [stalled, other] = [(); 2].map(|()| budget.flow(Lane::Events, &Connection::default()));
        let frame = stalled.frame(vec![0; 60 << 20]);
        assert!(other.is_crowded());
        drop(frame);
        assert!(!other.is_crowded());
    }

    #[test]
    fn client_that_reads_a_long_line_has_not_stalled() {
        let (budget, client) = (budget(), Connection::default());
        let _line = budget.flow(Lane::Lines, &client).frame(vec![0; 4 << 20]);
        let start = Instant::now();
        let disconnect_after = |seconds| budget.disconnect_stalled(start + Duration::from_secs(seconds), |_| true);

        client.http1_sent_bytes.fetch_add(1 << 20, Relaxed);
        assert_eq!(disconnect_after(10), 0);
        assert_eq!(disconnect_after(20), 1);
    }

    #[test]
    fn unsent_small_responses_make_further_ones_wait() {
        let (budget, client) = (budget(), Connection::default());
        let respond = || budget.count_immediate(budget.immediate_bytes() as usize, &client);
        let mut unsent: Vec<_> = std::iter::from_fn(respond).take(1000).collect();
        assert_eq!((unsent.len(), budget.immediate_bytes()), (160, TINY_READ_BYTES));
        unsent.pop();
        assert_eq!(budget.immediate_bytes(), SMALL_READ_BYTES);
    }

    #[tokio::test]
    async fn connections_take_turns() {
        let (budget, clients) = (budget(), <[Connection; 2]>::default());
        let mut running: Vec<_> = std::iter::from_fn(|| start(&budget, Lane::Lists, 20 * MIB, &clients[0])).collect();
        let mut waiting = [0, 0, 0, 1].map(|n| Box::pin(budget.reserve(Lane::Lists, 20 * MIB, &clients[n])));
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));

        running.truncate(1);
        let grants = waiting.each_mut().map(|request| request.now_or_never());
        assert_eq!(grants.map(|grant| grant.is_some()), [true, false, false, true]);
    }

    #[tokio::test]
    async fn a_stalled_client_is_disconnected_only_when_another_waits() {
        let (budget, clients) = (budget(), <[Connection; 3]>::default());
        let [stalled, slow, _waits_for_disk] = clients
            .each_ref()
            .map(|client| start(&budget, Lane::Lists, 20 * MIB, client).unwrap());
        let _unsent = [&stalled, &slow].map(|flow| flow.frame("data"));
        let mut now = Instant::now();
        let mut a_minute = || {
            for _ in 0..30 {
                now += 2 * CHECK_INTERVAL;
                drop(slow.frame("data"));
                budget.disconnect_stalled(now, |_| false);
            }
            clients.each_ref().map(|client| client.disconnect.is_cancelled())
        };
        assert_eq!(a_minute(), [false; 3]);

        let mut next = pin!(budget.reserve(Lane::Lists, MIB, &clients[1]));
        assert!(next.as_mut().now_or_never().is_none());
        assert_eq!(a_minute(), [true, false, false]);
    }
}
