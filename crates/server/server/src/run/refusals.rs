//! Decides what a member that cannot serve well asks of its clients, and reports why it is sick.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use replica::{Fatal, Input, Sickness};

use super::RunLoop;
use crate::handle::NO_LEADER_TIMEOUTS;
use crate::listener::{Detour, Refusal};

/// Clients are asked to reconnect again after this time, which grows fourfold up to the maximum. That must be rare,
/// because each request interrupts the clients that know only this member.
const REPEAT_MIN: Duration = Duration::from_secs(30);
const REPEAT_MAX: Duration = Duration::from_secs(1800);

#[derive(Debug, Default)]
pub(super) struct Refusals {
    reconnect: Repeated,
    end_watches: Repeated,
    end_renewals: Repeated,
    evidence: u32,
    clients_reported_at: Option<Instant>,
    /// As last logged.
    sickness: Option<Sickness>,
    handover: Option<(u64, u64)>,
}

/// Numbers the repetitions of a request.
#[derive(Debug, Default)]
struct Repeated {
    number: u32,
    /// When it was last made, and the pause after that.
    last: Option<(Instant, Duration)>,
}

impl Repeated {
    fn update(&mut self, is_needed: bool, now: Instant) -> Option<u32> {
        let next = match self.last {
            _ if !is_needed => None,
            None => Some((now, REPEAT_MIN)),
            Some((at, pause)) if now >= at + pause => Some((now, REPEAT_MAX.min(4 * pause))),
            unchanged => unchanged,
        };
        self.number += u32::from(next.is_some() && next != self.last);
        self.last = next;
        next.map(|_| self.number)
    }
}

impl RunLoop {
    /// Runs on every tick.
    pub(super) fn tick_refusals(&mut self, now: Instant) -> Result<(), Fatal> {
        let (replica, election_timeout) = (&self.replica, self.shared.limits.election_timeout);
        let is_draining = self.drain.is_active(now, election_timeout);
        let follows = !replica.is_leader() && replica.leader() != 0;

        // Clients are sent to other members if this one is about to be removed, or if its disk hangs while another
        // member leads. Lease renewals need no disk, and their clients may know no other endpoint.
        let detour = self.detour(now);
        let refusal = if self.removed_at.is_some() {
            Refusal::Everything
        } else if is_draining || (self.stalled && follows) {
            let applied = self.replica.applied();
            Refusal::AllButRenewals { applied }
        } else {
            detour.map_or(Refusal::Nothing, Refusal::Detour)
        };
        self.shared
            .refuses_clients
            .send_if_modified(|current| match (*current, refusal) {
                // `applied` remains the index at which the refusal started.
                (Refusal::AllButRenewals { .. }, Refusal::AllButRenewals { .. }) => false,
                _ => std::mem::replace(current, refusal) != refusal,
            });
        self.report_condition();

        let is_due = self
            .refusals
            .clients_reported_at
            .is_none_or(|at| now >= at + election_timeout);
        if is_due && let Some(clients) = self.shared.status.detours.take_changed() {
            self.refusals.clients_reported_at = Some(now);
            self.feed(Input::Clients(clients))?;
        }
        let is_stopping = self.shared.status.is_stopping.load(Ordering::Relaxed);
        self.feed(Input::Leaving(is_draining || is_stopping))
    }

    fn detour(&mut self, now: Instant) -> Option<Detour> {
        let (condition, leadership) = (self.replica.condition(), *self.shared.leadership.borrow());
        let patience = NO_LEADER_TIMEOUTS * self.replica.config().report_period;
        let has_lost_leader = leadership.leader == 0 && now >= leadership.since + patience;
        let is_silent = has_lost_leader || condition.is_far_behind;

        // Every call passes the leader anyway, and a slow disk delays no call.
        let is_slow = condition
            .sickness
            .is_some_and(|sickness| !matches!(sickness, Sickness::Disk(_)));
        let is_avoided = is_slow && !self.replica.is_leader() && self.replica.config().avoids_sick_members;
        let nobody = Default::default();
        let away = if is_avoided {
            &condition.clients_elsewhere
        } else {
            &nobody
        };

        let refusals = &mut self.refusals;
        refusals.evidence += u32::from(self.shared.status.detours.set_away(away));
        let detour = Detour {
            reconnect: refusals.reconnect.update(is_avoided, now),
            end_watches: refusals.end_watches.update(is_silent, now),
            end_renewals: refusals.end_renewals.update(has_lost_leader, now),
            evidence: refusals.evidence,
        };
        (is_avoided || is_silent).then_some(detour)
    }

    fn report_condition(&mut self) {
        let (condition, logged) = (self.replica.condition(), &mut self.refusals);
        *self.shared.status.sickness.lock() = condition.sickness;

        let cause = condition.sickness.map(Sickness::cause);
        if cause != logged.sickness.map(Sickness::cause) {
            logged.sickness = condition.sickness;
            match condition.sickness {
                Some(sickness) => tracing::warn!("this member is sick: {sickness}"),
                None => tracing::info!("this member is well again"),
            }
            for other in Sickness::CAUSES {
                self.settings
                    .metrics
                    .sick
                    .with(&[other])
                    .set((cause == Some(other)).into());
            }
        }

        if let Some((term, to, advantage)) = condition.handover
            && logged.handover.replace((term, to)) != Some((term, to))
        {
            tracing::warn!(to = format!("{to:x}"), "handing over leadership, because {advantage}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_repeated_with_growing_pauses() {
        let (mut repeated, start) = (Repeated::default(), Instant::now());
        let mut update = |is_needed, seconds| repeated.update(is_needed, start + Duration::from_secs(seconds));
        let numbers = [0, 29, 30, 149, 150].map(|seconds| update(true, seconds));
        assert_eq!(numbers, [1, 1, 2, 2, 3].map(Some));
        assert_eq!([update(false, 151), update(true, 152)], [None, Some(4)]);
    }
}
