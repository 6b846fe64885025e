//! Clients that read and write on any member. After a timeout they do not know the outcome of a request, and may retry
//! it on another member.
//!
//! Invariant: every reply that arrives in time is checked. A request without a reply may have been applied or not; the
//! log decides.

use bytes::Bytes;
use proto::authpb::UserAddOptions;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::request_op::Request as Op;
use proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest,
    Compare, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest,
};
use replica::state_machine::quota::{put_cost, txn_cost};
use replica::state_machine::{Error, Response};
use replica::{Input, Room};

use crate::config::Mode;
use crate::impatience::Withdrawal;
use crate::keeper::KeptLease;
use crate::world::{Event, MS, PendingRead, ProcessId, SECOND, TTL_MAX, TTL_MIN, Time, World};

/// Each client needs this many replies after the last fault. Then it stops.
pub const REPLIES_AFTER_FAULTS: u64 = 4;

#[derive(Debug, Clone)]
pub enum Request {
    /// A request that goes through the log.
    Propose(Box<InternalRaftRequest>),
    /// A linearizable read.
    Read(RangeRequest),
    Serializable(RangeRequest),
}

#[derive(Debug, Clone)]
pub enum Reply {
    /// The result of a proposal, with its request id.
    Applied(u64, Box<Result<Response, Error>>),
    Range(Result<RangeResponse, Error>),
    /// The request had no effect.
    Rejected,
}

#[derive(Debug)]
pub struct Client {
    /// Counts requests.
    turn: u64,
    waiting: bool,
    /// The member of the last request.
    target: u64,
    gives_up_at: Time,
    /// A request that timed out, to be sent to another member.
    retry: Option<Request>,
    leases: Vec<i64>,
    next_lease: i64,
    pub replies_after_faults: u64,
}

impl Client {
    pub fn new(number: usize) -> Client {
        Client {
            turn: 0,
            waiting: false,
            target: 0,
            gives_up_at: 0,
            retry: None,
            leases: Vec::new(),
            // Negative ids are valid too.
            next_lease: 1000 * (number as i64 + 1) * if number.is_multiple_of(2) { 1 } else { -1 },
            replies_after_faults: 0,
        }
    }
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

impl World {
    fn random_key(&mut self) -> Bytes {
        let keys = self.config.keys;
        format!("k{}", self.random.below(keys)).into()
    }

    fn random_span(&mut self) -> (Bytes, Bytes) {
        match self.random.below(4) {
            0 => (Bytes::from_static(b"k"), Bytes::from_static(b"l")),
            1 => {
                let (one, other) = (self.random_key(), self.random_key());
                if one < other { (one, other) } else { (one, Bytes::new()) }
            }
            _ => (self.random_key(), Bytes::new()),
        }
    }

    fn random_value(&mut self) -> Bytes {
        let n = self.next_value();
        let (usual, max) = self.config.value_bytes;
        let len = if self.random.chance(100) {
            self.random.within(usual, max)
        } else {
            usual
        };
        let mut value = format!("v{n}-").into_bytes();
        while (value.len() as u64) < len {
            value.push(b'a' + (n % 26) as u8);
        }
        value.into()
    }

    fn random_put(&mut self, client: usize, key: Bytes) -> PutRequest {
        let lease = match self.clients.get(client).map(|client| client.leases.clone()) {
            Some(leases) if !leases.is_empty() && self.random.chance(300) => *self.random.pick(&leases),
            _ => 0,
        };
        let ignore_value = self.random.chance(30);
        let ignore_lease = lease == 0 && self.random.chance(30);
        PutRequest {
            key,
            value: if ignore_value {
                Bytes::new()
            } else {
                self.random_value()
            },
            lease,
            prev_kv: self.random.chance(300),
            ignore_value,
            ignore_lease,
        }
    }

    fn random_range(&mut self) -> RangeRequest {
        let (key, range_end) = self.random_span();
        let now = self.oracle.model.revision;
        let revision = if self.random.chance(150) {
            self.random.within(1, now.max(1) as u64 + 2) as i64
        } else {
            0
        };
        RangeRequest {
            key,
            range_end,
            revision,
            limit: if self.random.chance(150) { 2 } else { 0 },
            count_only: self.random.chance(50),
            keys_only: self.random.chance(50),
            ..RangeRequest::default()
        }
    }

    fn random_txn(&mut self, client: usize) -> TxnRequest {
        let key = self.random_key();
        let known = self.oracle.model.get(&key, i64::MAX);
        let guess = self.random.below(4);
        let (target, union) = match guess {
            0 => (
                CompareTarget::Version,
                TargetUnion::Version(known.map_or(0, |kv| kv.version)),
            ),
            1 => (
                CompareTarget::Create,
                TargetUnion::CreateRevision(known.map_or(0, |kv| kv.create_revision)),
            ),
            2 => (
                CompareTarget::Value,
                TargetUnion::Value(known.map_or(Bytes::from_static(b"?"), |kv| kv.value)),
            ),
            _ => (
                CompareTarget::Mod,
                TargetUnion::ModRevision(known.map_or(0, |kv| kv.mod_revision)),
            ),
        };
        let result = *self.random.pick(&[
            CompareResult::Equal,
            CompareResult::Equal,
            CompareResult::Greater,
            CompareResult::Less,
            CompareResult::NotEqual,
        ]);
        let compare = Compare {
            result: result as i32,
            target: target as i32,
            key: key.clone(),
            target_union: Some(union),
            range_end: Bytes::new(),
        };

        let mut success = vec![op(Op::RequestPut(self.random_put(client, key.clone())))];
        let mut keys = vec![key.clone()];
        for _ in 0..*self.random.pick(&[1, 1, 2, 4]) {
            let other = self.random_key();
            if keys.contains(&other) {
                continue;
            }
            keys.push(other.clone());
            success.push(op(if self.random.chance(850) {
                Op::RequestPut(self.random_put(client, other))
            } else {
                Op::RequestDeleteRange(DeleteRangeRequest {
                    key: other,
                    prev_kv: self.random.chance(300),
                    ..DeleteRangeRequest::default()
                })
            }));
        }
        if self.random.chance(300) {
            success.insert(0, op(Op::RequestRange(self.random_range())));
        }

        let mut failure = vec![op(Op::RequestRange(RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        }))];
        if self.random.chance(300) {
            failure.push(op(Op::RequestDeleteRange(DeleteRangeRequest {
                key,
                prev_kv: self.random.chance(500),
                ..DeleteRangeRequest::default()
            })));
        }

        TxnRequest {
            compare: vec![compare],
            success,
            failure,
        }
    }

    /// Users and roles change, but authentication stays disabled.
    fn random_auth_change(&mut self) -> Request {
        let name = format!("r{}", self.random.below(4));
        let none = InternalRaftRequest::default;
        let request = match self.random.below(4) {
            0 => InternalRaftRequest {
                auth_role_add: Some(AuthRoleAddRequest { name }),
                ..none()
            },
            1 => InternalRaftRequest {
                auth_role_delete: Some(AuthRoleDeleteRequest { role: name }),
                ..none()
            },
            2 => InternalRaftRequest {
                auth_user_add: Some(AuthUserAddRequest {
                    name,
                    options: Some(UserAddOptions { no_password: true }),
                    ..AuthUserAddRequest::default()
                }),
                ..none()
            },
            _ => InternalRaftRequest {
                auth_user_grant_role: Some(AuthUserGrantRoleRequest {
                    user: name,
                    role: format!("r{}", self.random.below(4)),
                }),
                ..none()
            },
        };
        Request::Propose(Box::new(request))
    }

    fn random_request(&mut self, client: usize) -> Request {
        let propose = |request: InternalRaftRequest| Request::Propose(Box::new(request));
        let none = InternalRaftRequest::default;
        let leases = self.config.leases && !self.faults_over;
        let model = &self.oracle.model;

        // Clients notice only after some time that a lease has expired.
        if self.random.chance(100) {
            self.clients[client].leases.retain(|id| model.leases.contains_key(id));
        }

        match self.random.below(100) {
            0..=29 => {
                let key = self.random_key();
                let put = Some(self.random_put(client, key));
                propose(InternalRaftRequest { put, ..none() })
            }
            30..=39 => {
                let (key, range_end) = self.random_span();
                let delete_range = Some(DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: self.random.chance(300),
                });
                propose(InternalRaftRequest { delete_range, ..none() })
            }
            40..=54 if self.config.txns => {
                let txn = Some(self.random_txn(client));
                propose(InternalRaftRequest { txn, ..none() })
            }
            55 => self.random_auth_change(),
            56..=57 => {
                let now = self.oracle.model.revision;
                let back = *self.random.pick(&[0, 0, 1, 5, 20]);
                let compaction = Some(CompactionRequest {
                    revision: now - back,
                    physical: false,
                });
                propose(InternalRaftRequest { compaction, ..none() })
            }
            58..=60 if leases => {
                let ttl = self.random.within(TTL_MIN as u64, TTL_MAX as u64) as i64;
                let next = &mut self.clients[client].next_lease;
                *next += 1;
                let grant = LeaseGrantRequest { id: *next, ttl };
                propose(InternalRaftRequest {
                    lease_grant: Some(grant),
                    ..none()
                })
            }
            61 if leases && !self.clients[client].leases.is_empty() => {
                let at = self.random.below(self.clients[client].leases.len() as u64) as usize;
                let id = self.clients[client].leases.swap_remove(at);
                self.oracle.revoked_leases.insert(id);
                propose(InternalRaftRequest {
                    lease_revoke: Some(LeaseRevokeRequest { id }),
                    ..none()
                })
            }
            62..=84 => Request::Read(self.random_range()),
            _ => Request::Serializable(self.random_range()),
        }
    }

    /// Makes each client collect its replies again.
    pub(crate) fn resume_clients(&mut self) {
        for client in 0..self.clients.len() {
            self.clients[client].replies_after_faults = 0;
            self.schedule(MS, Event::Client(client));
        }
    }

    pub(crate) fn send_request(&mut self, client: usize) {
        if self.clients[client].waiting {
            return;
        }
        let is_load_over = self.faults_over && self.now >= self.liveness.load_until;
        if is_load_over && self.clients[client].replies_after_faults >= REPLIES_AFTER_FAULTS {
            return;
        }

        let mut ids: Vec<u64> = self.serving_members().iter().map(|member| member.id).collect();
        if ids.is_empty() {
            return self.schedule(100 * MS, Event::Client(client));
        }
        let request = match self.clients[client].retry.take() {
            Some(request) => {
                let last = self.clients[client].target;
                if ids.len() > 1 {
                    ids.retain(|id| *id != last);
                }
                self.stats.retries += 1;
                request
            }
            None => self.random_request(client),
        };
        let target = *self.random.pick(&ids);

        let timeout = if !self.faults_over && self.random.chance(self.config.impatience) {
            self.random.within(10 * MS, 10 * MS + self.config.election_timeout())
        } else {
            self.random.within(800 * MS, 7 * SECOND)
        };
        let state = &mut self.clients[client];
        state.turn += 1;
        state.waiting = true;
        state.target = target;
        state.gives_up_at = self.now + timeout;
        let turn = state.turn;

        self.history.requested(client, turn, self.now, request.clone());
        let delay = self.random.around(self.config.latency);
        self.schedule(delay, Event::RequestArrives(client, turn, target, Box::new(request)));
        self.schedule(timeout, Event::RequestTimeout(client, turn));
    }

    pub(crate) fn request_arrives(&mut self, client: usize, turn: u64, member: u64, request: Request) {
        let now = self.now;
        let paused = self.members.get(&member).map_or(0, |member| member.paused_until);
        if paused > now {
            let at = paused + self.random.within(0, 3 * MS);
            return self.schedule_at(at, Event::RequestArrives(client, turn, member, Box::new(request)));
        }

        let (pid, is_serving) = (self.process_id(member), self.serves_clients(member));
        let Some(process) = self.process(member).filter(|_| is_serving) else {
            return self.reply(client, turn, Reply::Rejected);
        };
        match request {
            // The server rejects proposals under the same conditions.
            Request::Propose(_) if process.replica.backlogs().is_stalled() || process.replica.is_overloaded() => {
                self.reply(client, turn, Reply::Rejected);
            }
            Request::Propose(request) => self.propose_for(client, turn, pid, *request),
            Request::Serializable(_) => self.read(pid, client, turn, request),
            Request::Read(_) => {
                process.reads_created += 1;
                let number = process.reads_created;
                process.reads.push_back(PendingRead {
                    number,
                    client,
                    turn,
                    request,
                });
                self.feed(pid, Input::Read(number));
            }
        }
    }

    /// Proposes a client's request, which is withdrawn when the client gives up.
    fn propose_for(&mut self, client: usize, turn: u64, pid: ProcessId, request: InternalRaftRequest) {
        // The client times out. A write without room is proposed, like one that has come through another member.
        let cost_bytes = request.put.as_ref().map_or(0, put_cost) + request.txn.as_ref().map_or(0, txn_cost);
        let room = self
            .process(pid.member)
            .map(|process| process.replica.admit(cost_bytes));
        if room == Some(Room::Pending) {
            return;
        }

        let (now, state) = (self.now, &self.clients[client]);
        let gives_up_at = if state.turn == turn { state.gives_up_at } else { now };
        let withdrawn_at = gives_up_at.max(now) + self.random.around(self.config.latency);
        let withdrawal = *self.random.pick(&[Withdrawal::Deadline, Withdrawal::Cancellation]);
        let deadline = match withdrawal {
            Withdrawal::Deadline => self.process(pid.member).map(|process| process.uptime(withdrawn_at)),
            Withdrawal::Cancellation => None,
        };
        let Some(id) = self.propose_until(pid.member, request, deadline) else {
            return;
        };
        self.history.proposed(client, turn, id);
        if let Some(process) = self.process(pid.member) {
            process.proposals.insert(id, (client, turn));
            self.schedule_at(withdrawn_at, Event::Withdraw(pid, id, withdrawal));
        }
    }

    pub(crate) fn reads_ready(&mut self, pid: ProcessId, number: u64) {
        while let Some(process) = self.process(pid.member)
            && let Some(read) = process.reads.pop_front_if(|read| read.number <= number)
        {
            let delay = self.random.within(0, 200);
            self.schedule(delay, Event::Read(pid, read.client, read.turn, Box::new(read.request)));
        }
    }

    pub(crate) fn read(&mut self, pid: ProcessId, client: usize, turn: u64, request: Request) {
        let Some(process) = self.process(pid.member) else {
            return;
        };
        let reply = match &request {
            Request::Read(range) | Request::Serializable(range) => {
                Reply::Range(process.replica.state().reader().range(range))
            }
            Request::Propose(_) => return,
        };
        if let Reply::Range(Err(Error::Storage(reason) | Error::StorageCorrupt(reason))) = &reply {
            let member = self.members.get(&pid.member);
            if !member.is_some_and(|member| member.disk.is_off() || member.may_fail) {
                return self.fail(format!("a read failed: {reason}"));
            }
            return;
        }
        self.reply(client, turn, reply);
    }

    /// Sends a reply to a client; some are lost.
    pub(crate) fn reply(&mut self, client: usize, turn: u64, reply: Reply) {
        if !self.faults_over && self.random.chance(self.config.drop / 4) {
            return;
        }
        let delay = self.random.around(self.config.latency);
        self.schedule(delay, Event::ReplyArrives(client, turn, Box::new(reply)));
    }

    pub(crate) fn reply_arrives(&mut self, client: usize, turn: u64, reply: Reply) {
        let state = &mut self.clients[client];
        if state.turn != turn || !state.waiting {
            return;
        }
        state.waiting = false;

        let is_progress = match reply {
            Reply::Applied(..) => true,
            // Reads succeed even if no disk works.
            Reply::Range(_) => self.config.mode == Mode::Recovery,
            Reply::Rejected => false,
        };
        if is_progress {
            state.replies_after_faults += 1;
        }

        let requested_at = self.history.requested_at(client, turn);
        match &reply {
            Reply::Applied(_, result) => match (result.as_ref(), self.history.request(client, turn)) {
                (Ok(Response::LeaseGrant(granted)), _) => {
                    let (id, ttl) = (granted.id, granted.ttl);
                    self.clients[client].leases.push(id);
                    self.oracle.lease_granted(id, ttl, requested_at);
                    self.keep_lease(KeptLease { id, ttl });
                }
                (Ok(Response::LeaseRevoke(_)), Some(Request::Propose(request))) => {
                    // The lease's keeper may not know of the revocation.
                    if let Some(LeaseRevokeRequest { id }) = request.lease_revoke {
                        self.send_renewal(KeptLease { id, ttl: TTL_MIN });
                    }
                }
                // The first attempt of this request succeeded.
                (Err(Error::LeaseExists), Some(Request::Propose(request))) => {
                    let id = request.lease_grant.map(|grant| grant.id);
                    self.clients[client].leases.extend(id);
                }
                _ => {}
            },
            Reply::Range(_) | Reply::Rejected => {}
        }

        self.trace.record(&[7, client as u64, turn, self.now]);
        self.history.replied(client, turn, self.now, reply);
        let pause = self.random.around(self.config.pause) + 1;
        self.schedule(pause, Event::Client(client));
    }

    pub(crate) fn request_timed_out(&mut self, client: usize, turn: u64) {
        let state = &mut self.clients[client];
        if state.turn != turn || !state.waiting {
            return;
        }
        state.waiting = false;
        self.stats.timeouts += 1;
        if !self.faults_over && self.random.chance(500) {
            self.clients[client].retry = self.history.request(client, turn).cloned();
        }
        self.schedule(MS, Event::Client(client));
    }
}
