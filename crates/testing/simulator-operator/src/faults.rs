//! Fault injection: one fault, at one side effect or call of the operator.
//!
//! Invariant: a caller that crashed has no further side effects.

use crate::api::request::ApiRequest;
use http::Method;
use quorate::system::clock::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A process of the operator, counted from 1, or [`USER`].
pub type Caller = u32;

/// Anybody but the operator: not subject to faults and checks.
pub const USER: Caller = 0;

/// A call of the operator, to the API server or to a member.
#[derive(Debug, Clone)]
pub struct Call {
    pub caller: Caller,
    pub description: String,
    /// A write other than to leases and events.
    pub side_effect: bool,
    /// Leader election, which no fault is aimed at.
    pub lease: bool,
    pub is_to_member: bool,
}

impl Call {
    pub fn to_api(request: &ApiRequest) -> Call {
        let verb = match request.method {
            Method::GET => "get",
            Method::POST => "create",
            Method::PUT => "replace",
            Method::DELETE => "delete",
            _ if request.is_apply() => "apply",
            _ => "patch",
        };
        let plural = request.kind.plural;
        let subresource = request.path.subresource.as_ref();
        let subresource = subresource.map_or(String::new(), |name| format!("/{name}"));
        let key = request.key();
        let name = if key.name.is_empty() { "*" } else { &key.name };
        Call {
            caller: request.caller,
            description: format!("{verb} {plural}{subresource} {name}"),
            side_effect: !request.is_read() && !request.is_bookkeeping(),
            lease: plural == "leases",
            is_to_member: false,
        }
    }
}

/// What happens to a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallAction {
    Deliver,
    /// Rejected with this HTTP status.
    Fail(u16),
    /// Executed, but the connection breaks before the response.
    LoseResponse,
    /// Not executed.
    TimeOut,
    /// Not executed: the caller has crashed.
    Hang,
    /// Executed, and the caller crashes.
    DeliverThenHang,
    Delay(Duration),
}

/// Side effects, calls and events are counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    None,
    /// The operator crashes before this side effect.
    CrashBefore(u64),
    /// The operator crashes after this side effect, before its response.
    CrashAfter(u64),
    /// The response to this side effect is lost.
    LoseResponse(u64),
    /// This side effect fails with an HTTP status; 0: it times out.
    Refuse(u64, u16),
    /// The same for any call, reads included.
    RefuseCall(u64, u16),
    /// From this side effect on, watches and caches lag by so many revisions for 30 s.
    Stale(u64, u64),
    /// This watch event is lost.
    DropEvent(u64),
    /// The operator is suspended for a minute at this side effect, which arrives late; another process takes over.
    Pause(u64),
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Fault::None => write!(f, "none"),
            Fault::CrashBefore(n) => write!(f, "crash before {n}"),
            Fault::CrashAfter(n) => write!(f, "crash after {n}"),
            Fault::LoseResponse(n) => write!(f, "lose-response {n}"),
            Fault::Refuse(n, code) => write!(f, "refuse {n} {code}"),
            Fault::RefuseCall(n, code) => write!(f, "refuse-call {n} {code}"),
            Fault::Stale(n, lag) => write!(f, "stale {n} {lag}"),
            Fault::DropEvent(n) => write!(f, "drop-event {n}"),
            Fault::Pause(n) => write!(f, "pause {n}"),
        }
    }
}

impl std::str::FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> Result<Fault, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let number = |word: &str| word.parse::<u64>().ok();
        let code = |word: &str| word.parse::<u16>().ok();
        let fault = match words.as_slice() {
            ["none"] => Some(Fault::None),
            ["crash", "before", n] => number(n).map(Fault::CrashBefore),
            ["crash", "after", n] => number(n).map(Fault::CrashAfter),
            ["lose-response", n] => number(n).map(Fault::LoseResponse),
            ["refuse", n, status] => number(n).zip(code(status)).map(|(n, code)| Fault::Refuse(n, code)),
            ["refuse-call", n, status] => number(n).zip(code(status)).map(|(n, code)| Fault::RefuseCall(n, code)),
            ["stale", n, lag] => number(n).zip(number(lag)).map(|(n, lag)| Fault::Stale(n, lag)),
            ["drop-event", n] => number(n).map(Fault::DropEvent),
            ["pause", n] => number(n).map(Fault::Pause),
            _ => None,
        };
        fault.ok_or_else(|| format!("invalid fault {text:?}"))
    }
}

#[derive(Debug)]
pub struct FaultInjector {
    pub fault: Fault,
    /// Side effects so far.
    pub effects: u64,
    /// Calls so far.
    pub calls: u64,
    /// Watch events so far.
    pub events: u64,
    /// Description of each side effect.
    pub effect_log: Vec<String>,
    pub crashed: BTreeSet<Caller>,
    /// Until when a caller hangs.
    pub paused: BTreeMap<Caller, Instant>,
    /// The newest revision that watches and caches show, and until when.
    pub stale: Option<(u64, Instant)>,
    pub triggered: bool,
    /// Nothing fails or is counted any more.
    pub disabled: bool,
}

impl FaultInjector {
    pub fn new(fault: Fault) -> FaultInjector {
        FaultInjector {
            fault,
            effects: 0,
            calls: 0,
            events: 0,
            effect_log: Vec::new(),
            crashed: BTreeSet::new(),
            paused: BTreeMap::new(),
            stale: None,
            triggered: false,
            disabled: false,
        }
    }

    /// Decides what happens to a call; `revision` is the API server's newest.
    pub fn intercept(&mut self, call: &Call, now: Instant, revision: u64) -> CallAction {
        if self.crashed.contains(&call.caller) {
            return CallAction::Hang;
        }
        if let Some(until) = self.paused.get(&call.caller)
            && *until > now
        {
            return CallAction::Delay(until.saturating_duration_since(now));
        }
        if call.lease {
            return CallAction::Deliver;
        }
        if self.disabled {
            if call.side_effect {
                self.effect_log.push(call.description.clone());
            }
            return CallAction::Deliver;
        }
        let refuse = |code: u16| match code {
            0 => CallAction::TimeOut,
            code => CallAction::Fail(code),
        };
        self.calls += 1;
        if let Fault::RefuseCall(n, code) = self.fault
            && n == self.calls
        {
            self.triggered = true;
            return refuse(code);
        }
        if !call.side_effect {
            return CallAction::Deliver;
        }
        self.effects += 1;
        self.effect_log.push(call.description.clone());
        let current = self.effects;
        let action = match self.fault {
            Fault::CrashBefore(n) if n == current => {
                self.crashed.insert(call.caller);
                CallAction::Hang
            }
            Fault::CrashAfter(n) if n == current => {
                self.crashed.insert(call.caller);
                CallAction::DeliverThenHang
            }
            Fault::LoseResponse(n) if n == current => CallAction::LoseResponse,
            Fault::Refuse(n, code) if n == current => refuse(code),
            Fault::Stale(n, lag) if n == current => {
                self.stale = Some((revision.saturating_sub(lag), now + Duration::from_secs(30)));
                CallAction::Deliver
            }
            Fault::Pause(n) if n == current => {
                let pause = Duration::from_secs(60);
                self.paused.insert(call.caller, now + pause);
                CallAction::Delay(pause)
            }
            _ => return CallAction::Deliver,
        };
        self.triggered = true;
        action
    }
}
