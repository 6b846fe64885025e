//! Admission control: fair queueing of requests under overload.
//!
//! Invariants:
//! - An admitted request holds its permit until it ends, however it ends. While permits are free, no request waits.
//! - Otherwise connections take turns: a client that sends thousands of requests at once delays itself, not the others.
//! - A burst waits for as long as it takes. Only its memory is limited: beyond half of the account, the connections
//!   with the most requests are not read, so the rest of the burst waits in its clients.
//! - Once requests have been waiting for [`BURST_DURATION`], the measured throughput limits how many more may wait. So
//!   clients get a response before they time out, and excess requests fail immediately with `too many requests`.
//! - Stalled requests, which wait for a leader or for a response that was lost with one, block others for
//!   [`STALL_TIMEOUT`] at most.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::Error;
use crate::memory::{Account, Charge, Fraction, SMALL_REQUEST_BYTES};

/// Maximum number of concurrent requests: enough for many to share one sync of the log.
const PERMITS_MAX: usize = 1024;
/// The fewest, however slow the requests are.
const PERMITS_MIN: usize = 32;
/// The total size of admitted requests: half of the backlog at which the replica rejects proposals. It is less in a
/// small account, because stalled requests keep their memory when their permits are replaced.
const ADMITTED_BYTES_MAX: usize = 32 << 20;
/// The shares of the account for admitted requests, and for those that wait.
const ADMITTED_SHARE: Fraction = Fraction(1, 32);
const QUEUED_SHARE: Fraction = Fraction(1, 2);
/// A burst may exceed that share with requests that were read before their connection paused, or if the account shrinks.
const BURST_SHARE: Fraction = Fraction(1, 1);
/// Requests that arrive within this time after the queue was last empty are a burst. Later ones are sustained overload.
const BURST_DURATION: Duration = Duration::from_secs(3);
/// The longest wait under sustained overload: clients time out after 5 s, and an admitted request still takes some
/// time.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// The throughput measurement window. As many requests as finish in a window may wait, and half as many are admitted,
/// so waiting and processing take about 1.5 s together.
const WINDOW: Duration = Duration::from_secs(1);
/// If no permit is released for this long, the requests that hold them have stalled, and all permits are replaced.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The memory of a waiting request besides its own bytes.
const OVERHEAD_BYTES: usize = 1024;

#[derive(Debug)]
pub struct Admission {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    account: Arc<Account>,
    permits_max: usize,
    /// The current number of permits, adapted to the throughput.
    permits: usize,
    in_use: usize,
    admitted_bytes: usize,
    queued_bytes: usize,
    /// When the queue was last seen empty.
    busy_since: Instant,
    /// The most requests that may wait under sustained overload.
    queued_max: usize,
    /// Incremented when stalled requests lose their permits; permits of earlier generations are void.
    generation: u64,
    /// Permits released so far.
    released: u64,
    /// The start of the current [`WINDOW`], and `released` at that time.
    window: (Instant, u64),
    next_connection: u64,
    /// The queues of connections with waiting requests.
    queues: HashMap<u64, Queue>,
    /// The order in which connections get the next permit.
    turns: VecDeque<u64>,
}

#[derive(Debug, Default)]
struct Queue {
    requests: VecDeque<QueuedRequest>,
    bytes: usize,
}

#[derive(Debug)]
struct QueuedRequest {
    bytes: usize,
    /// Closed when the client has cancelled the request.
    admit: oneshot::Sender<Permit>,
    charge: Charge,
}

/// The queue of one connection.
#[derive(Debug, Clone)]
pub struct ConnectionQueue {
    admission: Arc<Admission>,
    connection: u64,
    /// See [`ConnectionQueue::never_pause`].
    may_pause: Arc<AtomicBool>,
}

/// The right to process one request; released on drop.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    generation: u64,
    bytes: usize,
    _charge: Charge,
}

/// How long a request that arrives `now` may wait in a queue that has not been empty since `busy_since`. A burst has no
/// limit.
pub fn wait_limit(busy_since: Instant, now: Instant) -> Option<Duration> {
    (now.saturating_duration_since(busy_since) >= BURST_DURATION).then_some(WAIT_MAX)
}

impl Admission {
    pub fn new(account: Arc<Account>) -> Admission {
        Admission::with_permits(PERMITS_MAX, account)
    }

    fn with_permits(permits: usize, account: Arc<Account>) -> Admission {
        Admission {
            state: Mutex::new(State {
                account,
                queued_bytes: 0,
                permits_max: permits,
                permits,
                in_use: 0,
                admitted_bytes: 0,
                busy_since: Instant::now(),
                queued_max: PERMITS_MAX,
                generation: 0,
                released: 0,
                window: (Instant::now(), 0),
                next_connection: 0,
                queues: HashMap::new(),
                turns: VecDeque::new(),
            }),
        }
    }

    /// Creates the queue of a new connection.
    pub fn connection(self: &Arc<Self>) -> ConnectionQueue {
        let mut state = self.state.lock();
        state.next_connection += 1;
        ConnectionQueue {
            admission: self.clone(),
            connection: state.next_connection,
            may_pause: Arc::new(true.into()),
        }
    }

    /// Replaces all permits if none was released since the counter was at `released`. Returns the counter for the next
    /// check.
    fn replace_stalled(self: &Arc<Self>, released: u64) -> u64 {
        let mut state = self.state.lock();
        if state.released != released {
            return state.released;
        }
        state.generation += 1;
        state.released += 1;
        (state.in_use, state.admitted_bytes) = (0, 0);
        let released = state.released;
        drop(state);
        self.admit_waiting();
        released
    }

    /// Hands free permits to waiting requests.
    fn admit_waiting(self: &Arc<Self>) {
        loop {
            let (next, generation) = {
                let mut state = self.state.lock();
                (state.next(), state.generation)
            };
            let Some(QueuedRequest { bytes, admit, charge }) = next else {
                return;
            };
            let admission = self.clone();
            // If the request was cancelled just now, dropping the permit passes it on.
            admit
                .send(Permit {
                    admission,
                    generation,
                    bytes,
                    _charge: charge,
                })
                .ok();
        }
    }
}

impl ConnectionQueue {
    /// A permit for a request of this size, if one is free and nobody waits.
    pub fn try_acquire(&self, bytes: usize) -> Option<Permit> {
        let bytes = bytes + OVERHEAD_BYTES;
        let mut state = self.admission.state.lock();
        state.update_limits(Instant::now());
        if !state.has_room() || !state.queues.is_empty() {
            return None;
        }
        state.admit(bytes);
        let (admission, generation) = (self.admission.clone(), state.generation);
        Some(Permit {
            admission,
            generation,
            bytes,
            _charge: state.charge(bytes),
        })
    }

    /// For a connection that renews leases, which could expire during a pause. What exceeds its share is rejected.
    pub fn never_pause(&self) {
        self.may_pause.store(false, Relaxed);
    }

    /// Until when the connection should not be read, because its requests have used up their memory. Each of them that
    /// ends may end the pause sooner. Only a burst pauses, because pings and cancellations wait too.
    pub fn paused_until(&self) -> Option<Instant> {
        if !self.may_pause.load(Relaxed) {
            return None;
        }
        let state = self.admission.state.lock();
        let burst_end = state.busy_since + BURST_DURATION;
        (state.exceeds(QUEUED_SHARE, self.connection, 0) && Instant::now() < burst_end).then_some(burst_end)
    }

    /// Waits for a permit for a request of this size.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if the connection has used up its share of the queue, or after the [`wait_limit`].
    pub async fn acquire(&self, bytes: usize) -> Result<Permit, Error> {
        if let Some(permit) = self.try_acquire(bytes) {
            return Ok(permit);
        }
        let started = Instant::now();
        let (mut admitted, mut released, limit) = {
            let mut state = self.admission.state.lock();
            let admitted = state.enqueue(self, bytes + OVERHEAD_BYTES, started)?;
            (admitted, state.released, wait_limit(state.busy_since, started))
        };
        // The last permit may have been released since the first attempt.
        self.admission.admit_waiting();
        while limit.is_none_or(|limit| started.elapsed() < limit) {
            match tokio::time::timeout(STALL_TIMEOUT, &mut admitted).await {
                Ok(permit) => return permit.map_err(|_| Error::TooManyRequests),
                Err(_) => released = self.admission.replace_stalled(released),
            }
        }
        Err(Error::TooManyRequests)
    }
}

impl State {
    fn has_room(&self) -> bool {
        let bytes_max = ADMITTED_SHARE.of(self.account.size()).min(ADMITTED_BYTES_MAX as u64);
        self.in_use < self.permits && (self.admitted_bytes as u64) < bytes_max
    }

    /// A large request was charged before it was received.
    fn charge(&self, bytes: usize) -> Charge {
        self.account.charge(SMALL_REQUEST_BYTES.min(bytes as u64))
    }

    fn admit(&mut self, bytes: usize) {
        self.in_use += 1;
        self.admitted_bytes += bytes;
    }

    /// Whether a connection would have too much with `bytes` more. Once the queue has used up its share of the account,
    /// connections divide that equally.
    fn exceeds(&self, share: Fraction, connection: u64, bytes: usize) -> bool {
        let exceeds = |bytes: usize| bytes as u64 > share.of(self.account.size());
        let own_exceeds = |queue: &Queue| exceeds((queue.bytes + bytes) * self.queues.len());
        exceeds(self.queued_bytes + bytes) && self.queues.get(&connection).is_some_and(own_exceeds)
    }

    fn enqueue(
        &mut self,
        of: &ConnectionQueue,
        bytes: usize,
        now: Instant,
    ) -> Result<oneshot::Receiver<Permit>, Error> {
        let connection = of.connection;
        let is_sustained = wait_limit(self.busy_since, now).is_some();
        let (connections, charge) = (self.queues.len(), self.charge(bytes));
        let pauses = !is_sustained && of.may_pause.load(Relaxed);
        let is_full = self.exceeds(if pauses { BURST_SHARE } else { QUEUED_SHARE }, connection, bytes);

        let queue = self.queues.entry(connection).or_default();
        if queue.requests.is_empty() {
            self.turns.push_back(connection);
        } else if is_full || (is_sustained && queue.requests.len() * connections >= self.queued_max) {
            return Err(Error::TooManyRequests);
        }
        let (admit, admitted) = oneshot::channel();
        queue.bytes += bytes;
        self.queued_bytes += bytes;
        queue.requests.push_back(QueuedRequest { bytes, admit, charge });
        Ok(admitted)
    }

    /// Adapts the limits to the throughput, once per [`WINDOW`]. It is measured only while requests wait: at other
    /// times it shows the load, not the capacity.
    fn update_limits(&mut self, now: Instant) {
        if self.queues.is_empty() {
            (self.busy_since, self.window) = (now, (now, self.released));
            (self.permits, self.queued_max) = (self.permits_max, PERMITS_MAX);
            return;
        }
        let (window_start, released_before) = self.window;
        let elapsed = now.saturating_duration_since(window_start);
        if elapsed < WINDOW {
            return;
        }
        let throughput = ((self.released - released_before) as f64 / elapsed.as_secs_f64()) as usize;
        self.window = (now, self.released);
        if throughput > 0 {
            self.permits = (throughput / 2).clamp(PERMITS_MIN.min(self.permits_max), self.permits_max);
            self.queued_max = throughput;
        }
    }

    /// Takes the next waiting request out of its queue if a permit is free.
    fn next(&mut self) -> Option<QueuedRequest> {
        if !self.has_room() {
            return None;
        }
        while let Some(connection) = self.turns.pop_front() {
            let Some(queue) = self.queues.get_mut(&connection) else {
                continue;
            };
            let mut next = None;
            while next.is_none()
                && let Some(request) = queue.requests.pop_front()
            {
                queue.bytes -= request.bytes;
                self.queued_bytes -= request.bytes;
                next = Some(request).filter(|request| !request.admit.is_closed());
            }
            if queue.requests.is_empty() {
                self.queues.remove(&connection);
            } else {
                self.turns.push_back(connection);
            }
            if let Some(request) = next {
                self.admit(request.bytes);
                return Some(request);
            }
        }
        None
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        if state.generation != self.generation {
            return;
        }
        state.released += 1;
        state.in_use -= 1;
        state.admitted_bytes -= self.bytes;
        let is_awaited = !state.queues.is_empty();
        drop(state);
        if is_awaited {
            self.admission.admit_waiting();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::yield_now;

    const ACCOUNT_BYTES: usize = 1 << 30;

    fn account() -> Arc<Account> {
        Arc::new(Account::new(ACCOUNT_BYTES as u64))
    }

    /// Waits for a permit and then logs its name.
    fn spawn_request(
        queue: &ConnectionQueue,
        name: &'static str,
        admitted: &Arc<Mutex<Vec<&'static str>>>,
    ) -> tokio::task::JoinHandle<()> {
        let (queue, admitted) = (queue.clone(), admitted.clone());
        tokio::spawn(async move {
            let _permit = queue.acquire(0).await.expect("within its share");
            admitted.lock().push(name);
        })
    }

    #[tokio::test]
    async fn connections_take_turns() {
        let admission = Arc::new(Admission::with_permits(1, account()));
        let (greedy, modest) = (admission.connection(), admission.connection());
        let permit = greedy.acquire(0).await.expect("the only permit is free");
        let admitted = Arc::default();
        let mut requests = Vec::new();
        for name in ["greedy 1", "greedy 2", "greedy 3"] {
            requests.push(spawn_request(&greedy, name, &admitted));
            yield_now().await;
        }
        requests.push(spawn_request(&modest, "modest", &admitted));
        yield_now().await;
        drop(permit);
        for request in requests {
            request.await.expect("no panics");
        }
        let admitted = admitted.lock();
        assert_eq!(*admitted, ["greedy 1", "modest", "greedy 2", "greedy 3"]);
    }

    #[tokio::test]
    async fn cancelled_waiters_release_their_permits() {
        let admission = Arc::new(Admission::with_permits(2, account()));
        let queue = admission.connection();
        let permits = (queue.acquire(0).await, queue.acquire(0).await);
        for _ in 0..10 {
            let queue = queue.clone();
            let waiter = tokio::spawn(async move { queue.acquire(0).await });
            yield_now().await;
            waiter.abort();
            assert!(waiter.await.is_err(), "it waits until it is aborted");
        }
        drop(permits);
        let state = admission.state.lock();
        assert_eq!((state.in_use, state.queues.len(), state.turns.len()), (0, 0, 0));
    }

    #[tokio::test]
    async fn replaces_permits_of_stalled_requests() {
        let admission = Arc::new(Admission::with_permits(1, account()));
        let queue = admission.connection();
        let stalled = queue.acquire(0).await.expect("the only permit is free");
        let next = queue.acquire(0).await.expect("replaced after the stall timeout");
        drop(stalled);
        assert_eq!(admission.state.lock().in_use, 1, "a void permit is not released again");
        drop(next);
        assert_eq!(admission.state.lock().in_use, 0);
    }

    #[test]
    fn limits_scale_with_throughput() {
        let admission = Arc::new(Admission::with_permits(1000, account()));
        let queue = admission.connection();
        let mut state = admission.state.lock();
        let start = state.window.0;
        state.in_use = 1000;
        let waiter = state.enqueue(&queue, 0, start).expect("the queue is empty");
        let mut limits_after = |seconds: u32, finished| {
            state.released += finished;
            state.update_limits(start + WINDOW * seconds);
            (state.permits, state.queued_max)
        };
        assert_eq!(limits_after(1, 200), (100, 200));
        assert_eq!(limits_after(2, 5), (PERMITS_MIN, 5));
        assert_eq!(
            limits_after(3, 0),
            (PERMITS_MIN, 5),
            "a stall does not lower the limits"
        );
        assert_eq!(limits_after(4, 30_000), (1000, 30_000));
        assert!(state.next().is_none(), "all permits are in use");
        state.in_use = 0;
        assert!(state.next().is_some());
        state.update_limits(start + WINDOW * 5);
        assert_eq!(
            (state.permits, state.queued_max),
            (1000, PERMITS_MAX),
            "the queue is empty again"
        );
        drop(waiter);
    }

    #[test]
    fn queues_a_burst_and_rejects_sustained_overload() {
        let admission = Arc::new(Admission::new(account()));
        let queue = admission.connection();
        let mut state = admission.state.lock();
        // The idle time before the burst is not taken for a low throughput.
        let start = state.window.0 + 10 * BURST_DURATION;
        state.released += 1;
        state.update_limits(start);
        state.in_use = PERMITS_MAX;
        let mut arrive = |now| {
            state.update_limits(now);
            state.enqueue(&queue, OVERHEAD_BYTES, now)
        };
        let burst: Result<Vec<_>, _> = (0..20_000)
            .map(|n| arrive(start + BURST_DURATION * n / 20_000))
            .collect();
        assert_eq!(burst.as_ref().err(), None);
        assert_eq!(arrive(start + BURST_DURATION).err(), Some(Error::TooManyRequests));
        assert_eq!(state.permits, PERMITS_MAX);
        assert_eq!(wait_limit(start, start + WINDOW), None);
        assert_eq!(wait_limit(start, start + BURST_DURATION), Some(WAIT_MAX));
    }

    #[test]
    fn limits_the_size_of_admitted_requests() {
        let queue = Arc::new(Admission::new(account())).connection();
        let large = || queue.try_acquire(ADMITTED_BYTES_MAX / 2);
        let (first, second) = (large(), large());
        assert!(first.is_some() && second.is_some() && large().is_none());
        drop(first);
        assert!(large().is_some());
    }

    #[test]
    fn connection_beyond_its_share_pauses_during_a_burst_and_is_rejected_afterwards() {
        let admission = Arc::new(Admission::with_permits(1, account()));
        let (greedy, modest) = (admission.connection(), admission.connection());
        let enqueue = |queue: &ConnectionQueue, bytes| admission.state.lock().enqueue(queue, bytes, Instant::now());
        let start_burst = |at| admission.state.lock().busy_since = at;
        let (start, large) = (Instant::now() + 100 * BURST_DURATION, ACCOUNT_BYTES / 3);

        start_burst(start);
        let mut waiting = vec![enqueue(&modest, 1).unwrap(), enqueue(&greedy, large).unwrap()];
        assert_eq!(greedy.paused_until(), None);
        waiting.push(enqueue(&greedy, large).unwrap());
        assert_eq!(
            [&greedy, &modest].map(ConnectionQueue::paused_until),
            [Some(start + BURST_DURATION), None]
        );
        assert_eq!(enqueue(&greedy, 2 * large).err(), Some(Error::TooManyRequests));

        let renewing = admission.connection();
        renewing.never_pause();
        waiting.push(enqueue(&renewing, large).unwrap());
        assert_eq!(renewing.paused_until(), None);
        assert_eq!(enqueue(&renewing, 1).err(), Some(Error::TooManyRequests));

        start_burst(Instant::now() - BURST_DURATION);
        assert_eq!(greedy.paused_until(), None);
        assert_eq!(enqueue(&greedy, 1).err(), Some(Error::TooManyRequests));
        assert!(enqueue(&modest, 1).is_ok());
    }
}
