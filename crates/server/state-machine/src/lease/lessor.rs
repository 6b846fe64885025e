//! The lessor: grants, renews and expires leases.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mutant::Bug;
use proto::etcdserverpb::LeaseCheckpoint;
use proto::leasepb;

use crate::error::Error;

use super::overdue::{Class, Overdue};
use super::renewal::{Leadership, LeaseEntry, Renewal, UnappliedEntries};
use super::{CHECKPOINT_BATCH, Deadlines, LeaseConfig, LeaseEffect, LeaseInfo, TTL_SECONDS_MAX, Uptime};

/// The most leases that one call of [`Lessor::expired`] looks at, which bounds its duration.
const EXPIRIES_MAX: usize = 5_000;

/// The number of leases granted and revoked since the start. Expired leases are revoked, too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Totals {
    pub granted: u64,
    pub revoked: u64,
}

#[derive(Debug, Clone)]
struct Lease {
    /// Empty if it is unknown.
    owner: Arc<str>,
    ttl: i64,
    /// The remaining TTL from a checkpoint in seconds; 0 if there is none.
    remaining_ttl: i64,
    /// This and `due` count only while this member is the primary.
    expiry: Option<Uptime>,
    /// When [`Lessor::expired`] looks at it next: at or before its expiry, or for another attempt to revoke it.
    /// `None` while it is in [`Lessor::overdue`].
    due: Option<Uptime>,
    keys: BTreeSet<Bytes>,
    /// The last entry that has tried to grant it, or 0 if it was loaded.
    granted_at: u64,
    /// The last [`Lessor::tenure`] in which this member was asked to renew it.
    renewed_in: Option<u32>,
    /// This leader has computed a checkpoint for it, which may still be appended.
    awaits_checkpoint: bool,
}

impl Lease {
    fn new(owner: Arc<str>, ttl: i64, remaining_ttl: i64) -> Lease {
        Lease {
            owner,
            ttl,
            remaining_ttl,
            expiry: None,
            due: None,
            keys: BTreeSet::new(),
            granted_at: 0,
            renewed_in: None,
            awaits_checkpoint: false,
        }
    }

    /// Without the gate, a leader that runs etcd renews a lease and leaves its checkpoint, which therefore proves nothing.
    fn lifetime(&self, config: &LeaseConfig) -> Duration {
        let has_checkpoint = config.checkpoint && self.remaining_ttl > 0;
        seconds(if has_checkpoint { self.remaining_ttl } else { self.ttl })
    }
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(ttl.max(0) as u64)
}

#[derive(Debug, Clone, Default)]
pub struct Lessor {
    config: LeaseConfig,
    leases: BTreeMap<i64, Lease>,
    primary: bool,
    /// Counts the demotions, so that they need not visit the leases while requests wait for the next leader.
    tenure: u32,
    /// `None` if this member does not lead.
    leadership: Option<Leadership>,
    unapplied: UnappliedEntries,
    /// Primary only: when each lease is due. An entry counts only if it equals the `due` of its lease. A heap needs no
    /// sorting, for which requests would wait whenever the leadership moves.
    expiring: BinaryHeap<Reverse<(Uptime, i64)>>,
    overdue: Overdue,
    /// The number of leases of each owner.
    owners: BTreeMap<Arc<str>, usize>,
    /// Primary only: when each lease is checkpointed next.
    checkpoints: BTreeSet<(Uptime, i64)>,
    totals: Totals,
}

impl Lessor {
    pub fn new(config: LeaseConfig) -> Lessor {
        Lessor {
            config,
            ..Lessor::default()
        }
    }

    /// Replaces all leases with stored ones and makes this member non-primary. The keys must be attached afterwards.
    pub fn recover(&mut self, records: impl IntoIterator<Item = leasepb::Lease>) {
        let previous = std::mem::replace(self, Lessor::new(self.config));
        self.totals = previous.totals;
        self.unapplied = previous.unapplied;
        for record in records {
            let ttl = record.ttl.max(self.config.ttl_seconds_min);
            let owner = self.count_lease_of(previous.leases.get(&record.id).map_or("", |lease| &lease.owner));
            self.leases
                .insert(record.id, Lease::new(owner, ttl, record.remaining_ttl));
        }
    }

    /// Returns the copy of the name that all leases of the owner share.
    fn count_lease_of(&mut self, owner: &str) -> Arc<str> {
        let entry = self.owners.entry(owner.into());
        let shared = entry.key().clone();
        *entry.or_default() += 1;
        shared
    }

    /// The number of leases that a user has granted.
    pub fn owned_by(&self, owner: &str) -> usize {
        self.owners.get(owner).copied().unwrap_or(0)
    }

    /// Grants a lease and returns the record to store.
    pub fn grant(&mut self, id: i64, ttl: i64, owner: &str, now: Uptime) -> Result<leasepb::Lease, Error> {
        if id == 0 {
            return Err(Error::LeaseNotFound);
        }
        if ttl > TTL_SECONDS_MAX {
            return Err(Error::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(Error::LeaseExists);
        }
        let ttl = ttl.max(self.config.ttl_seconds_min);
        let owner = self.count_lease_of(owner);
        self.leases.insert(id, Lease::new(owner, ttl, 0));
        self.totals.granted += 1;
        if self.primary {
            self.set_expiry(id, now.saturating_add(seconds(ttl)));
            self.schedule_checkpoint(id, now);
        }
        Ok(leasepb::Lease {
            id,
            ttl,
            remaining_ttl: 0,
        })
    }

    /// The keys of a lease that are not less than `from`, in the order in which every member deletes them.
    pub fn keys_from<'a>(&'a self, id: i64, from: &[u8]) -> Result<impl Iterator<Item = &'a Bytes> + use<'a>, Error> {
        let lease = self.leases.get(&id).ok_or(Error::LeaseNotFound)?;
        Ok(lease.keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)))
    }

    pub fn keys(&self, id: i64) -> Result<Vec<Bytes>, Error> {
        Ok(self.keys_from(id, b"")?.cloned().collect())
    }

    /// Removes a lease whose keys have been deleted.
    pub fn remove(&mut self, id: i64) -> Result<(), Error> {
        let lease = self.leases.remove(&id).ok_or(Error::LeaseNotFound)?;
        self.totals.revoked += 1;
        match self.owners.get_mut(&lease.owner) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.owners.remove(&lease.owner)),
        }

        // Otherwise the entries of revoked leases would take memory for as long as their TTL.
        if self.expiring.len() > 2 * self.leases.len() {
            self.reschedule(|_, _| {});
        }
        Ok(())
    }

    /// Sets the remaining TTL in seconds (0 means the full TTL), which takes effect when a member becomes the primary.
    /// Returns the record to store, or `None` if the lease does not exist.
    pub fn checkpoint(&mut self, id: i64, remaining_ttl: i64, now: Uptime) -> Option<leasepb::Lease> {
        let lease = self.leases.get_mut(&id)?;
        lease.remaining_ttl = remaining_ttl;
        let record = leasepb::Lease {
            id,
            ttl: lease.ttl,
            remaining_ttl,
        };
        if self.primary {
            self.schedule_checkpoint(id, now);
        }
        Some(record)
    }

    /// Attaches a key to a lease. Detach it from its previous one first, which the index knows.
    pub fn attach(&mut self, id: i64, key: Bytes) -> Result<(), Error> {
        let lease = self.leases.get_mut(&id).ok_or(Error::LeaseNotFound)?;
        // Copy the key: it is a slice of the log entry, which would otherwise stay in memory as long as the lease.
        lease.keys.insert(Bytes::copy_from_slice(&key));
        Ok(())
    }

    pub fn detach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id)
            && !mutant::planted(Bug::DeleteDetachedKeysWithLease)
        {
            lease.keys.remove(key);
        }
    }

    pub fn key_count(&self, id: i64) -> usize {
        self.leases.get(&id).map_or(0, |lease| lease.keys.len())
    }

    pub fn contains(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    pub fn len(&self) -> usize {
        self.leases.len()
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub fn totals(&self) -> Totals {
        self.totals
    }

    pub fn info(&self, id: i64) -> Option<LeaseInfo> {
        let lease = self.leases.get(&id)?;
        Some(LeaseInfo {
            id,
            granted_ttl: lease.ttl,
            expiry: lease.expiry.filter(|_| self.primary),
        })
    }

    /// The ids of all leases, sorted by expiry and id.
    pub fn ids_by_expiry(&self) -> Vec<i64> {
        let mut ids: Vec<(Uptime, i64)> = self
            .leases
            .iter()
            .map(|(id, lease)| (lease.expiry.filter(|_| self.primary).unwrap_or(Duration::MAX), *id))
            .collect();
        ids.sort_unstable();
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// Renews a lease for a request that arrived at `arrived`.
    pub fn renew(&mut self, id: i64, arrived: Uptime, now: Uptime) -> Renewal {
        let Some(leadership) = self.leadership else {
            return Renewal::NotLeader;
        };

        let is_confirmed = leadership.confirmed_at >= Some(arrived);
        let unapplied = self.unapplied.first_for(id, self.leases.contains_key(&id));
        let Some(lease) = self.leases.get_mut(&id) else {
            return match unapplied {
                Some(index) => Renewal::ApplyFirst(index),
                // A client gives up a lease that is not found, so recent heartbeats are not enough.
                None if is_confirmed => Renewal::NotFound,
                None => Renewal::ConfirmLeadershipFirst,
            };
        };

        lease.renewed_in = Some(self.tenure);
        let is_stored =
            lease.remaining_ttl > 0 && (self.config.checkpoint || !mutant::planted(Bug::KeepCheckpointWithoutGate));
        let is_on_its_way = lease.awaits_checkpoint && !mutant::planted(Bug::RenewDespitePendingCheckpoint);

        // A follower may have applied an entry for this lease already, and confirmed it to a client. A renewal waits
        // for such entries, and until no other member can have led when it arrived.
        let renewal = if let Some(index) = unapplied {
            Renewal::ApplyFirst(index)
        } else if !is_confirmed && now >= leadership.trusted_until {
            Renewal::ConfirmLeadershipFirst
        } else if is_stored || is_on_its_way {
            // Otherwise the next leader would restart the lease with the checkpoint's shorter TTL, whatever this one's
            // gate says. Proposals keep their order, so clearing follows a checkpoint that is on its way.
            Renewal::ClearCheckpointFirst
        } else {
            Renewal::Renewed { ttl: lease.ttl }
        };

        // Until this leader is promoted to primary, its leases have no expiry to extend.
        let (Some(expiry), ttl) = (lease.expiry.filter(|_| self.primary), lease.ttl) else {
            return renewal;
        };
        // An expired lease is not revived, because its revocation may already be on its way.
        if expiry <= now {
            return unapplied.map_or(Renewal::Expired, Renewal::ApplyFirst);
        }
        // A renewal that has to wait extends the lease too, which could otherwise expire meanwhile.
        if matches!(renewal, Renewal::Renewed { .. }) || !mutant::planted(Bug::ExpireLeasesWhileRenewalsWait) {
            self.set_expiry(id, now.saturating_add(seconds(ttl)));
        }
        renewal
    }

    /// Sets the evidence that this member leads; `None` if it does not.
    pub fn set_leadership(&mut self, leadership: Option<Leadership>) {
        self.leadership = leadership;
    }

    /// Makes the renewals of a lease wait for an entry, until [`Lessor::remove_unapplied`].
    pub fn add_unapplied(&mut self, entry: LeaseEntry) {
        self.unapplied.insert(entry);
        // All waiting proposals are appended together, so a checkpoint is in the log by now, or never will be.
        if let Some(lease) = self
            .leases
            .get_mut(&entry.lease)
            .filter(|_| entry.effect == LeaseEffect::Change)
        {
            lease.awaits_checkpoint = false;
        }
    }

    /// The entry was applied or replaced.
    pub fn remove_unapplied(&mut self, entry: &LeaseEntry) {
        self.unapplied.remove(entry);
        if let Some(lease) = self
            .leases
            .get_mut(&entry.lease)
            .filter(|_| entry.effect == LeaseEffect::Grant)
        {
            lease.granted_at = lease.granted_at.max(entry.index);
        }
    }

    /// Makes this member the primary. Every lease starts again with its (checkpointed) TTL plus `extend`, because the
    /// previous primary may have renewed it recently.
    pub fn promote(&mut self, extend: Duration, now: Uptime) {
        self.primary = true;
        let (config, mut checkpoints) = (self.config, Vec::new());
        self.reschedule(|id, lease| {
            let is_shortened = mutant::planted(Bug::ShortenLeasesOfNewLeader);
            let lifetime = if is_shortened {
                seconds(1)
            } else {
                lease.lifetime(&config)
            };
            lease.expiry = Some(now.saturating_add(extend).saturating_add(lifetime));
            (lease.due, lease.awaits_checkpoint) = (lease.expiry, false);
            if config.checkpoint && lifetime > config.checkpoint_interval {
                checkpoints.push((now + config.checkpoint_interval, id));
            }
        });
        self.checkpoints = BTreeSet::from_iter(checkpoints);
        self.overdue = Overdue::default();
    }

    /// Shortens the leases to what the previous primary has left of them, counted from now. So the time in which nobody
    /// could renew them is added. `time_min` lets a renewal arrive that has been waiting for this leader.
    ///
    /// The caller must know that no other member has led in between, and that every applied grant was reported by
    /// [`Lessor::remove_unapplied`] or precedes `deadlines.applied`.
    pub fn inherit(&mut self, deadlines: &Deadlines, time_min: Duration, now: Uptime) {
        if !self.primary {
            return;
        }
        let (tenure, mut deadlines_left) = (self.tenure, deadlines.iter().peekable());
        self.reschedule(|id, lease| {
            while deadlines_left.next_if(|(other, _)| *other < id).is_some() {}
            let Some((_, remaining)) = deadlines_left.next_if(|(other, _)| *other == id) else {
                return;
            };
            // Clients choose IDs, so a later grant is another lease.
            let is_other = lease.granted_at > deadlines.applied && !mutant::planted(Bug::UseDeadlinesOfReusedIds);
            let is_renewed = lease.renewed_in == Some(tenure) && !mutant::planted(Bug::UseDeadlinesDespiteRenewal);
            if !is_other && !is_renewed {
                let deadline = now.saturating_add(remaining.max(time_min));
                lease.expiry = lease.expiry.map(|expiry| expiry.min(deadline));
                lease.due = lease.due.map(|due| due.min(deadline));
            }
        });
    }

    /// Updates every lease and rebuilds the `expiring` heap in a single pass. Each pass blocks requests, and takes about
    /// 8 ms for 100,000 leases.
    fn reschedule(&mut self, mut update: impl FnMut(i64, &mut Lease)) {
        let mut expiring = Vec::with_capacity(self.leases.len());
        for (id, lease) in &mut self.leases {
            update(*id, lease);
            expiring.extend(lease.due.map(|due| Reverse((due, *id))));
        }
        self.expiring = expiring.into();
    }

    /// The remaining times, without a term or an index. There are none unless this member is the primary.
    pub fn deadlines(&self, now: Uptime) -> Deadlines {
        let mut deadlines = Deadlines::default();
        let leases = self.leases.iter().take_while(|_| self.primary);
        for (id, expiry) in leases.filter_map(|(id, lease)| Some((*id, lease.expiry?))) {
            deadlines.push(id, expiry.saturating_sub(now));
        }
        deadlines
    }

    /// Makes another member the primary; leases no longer expire here.
    pub fn demote(&mut self) {
        self.primary = false;
        self.leadership = None;
        self.expiring.clear();
        self.overdue = Overdue::default();
        self.checkpoints.clear();
        self.tenure = self.tenure.wrapping_add(1);
    }

    /// Returns up to `limit` expired leases to revoke; owners take turns. Each is returned again after the retry
    /// interval until it is revoked.
    pub fn expired(&mut self, now: Uptime, limit: usize) -> Vec<i64> {
        let mut expired = Vec::new();
        if !self.primary {
            return expired;
        }
        for _ in 0..EXPIRIES_MAX {
            let Some(Reverse((due, id))) = self.expiring.peek().copied().filter(|next| next.0.0 <= now) else {
                break;
            };
            self.expiring.pop();
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.due == Some(due)) else {
                continue;
            };
            // Renewals have only moved the expiry.
            lease.due = lease.expiry.filter(|expiry| *expiry > now);
            match lease.due {
                Some(due) => self.expiring.push(Reverse((due, id))),
                None => self.overdue.push(Class::new(lease.owner.clone(), lease.ttl), id),
            }
        }
        while expired.len() < limit
            && let Some(id) = self.overdue.pop()
        {
            // The lease may have been revoked meanwhile, and its id may have been granted again.
            let Some(lease) = self.leases.get_mut(&id).filter(|lease| lease.due.is_none()) else {
                continue;
            };
            // The log may have its revocation and a new grant of its ID already, and ours would then end that lease.
            let is_changing = self.unapplied.first_for(id, true).is_some();
            let again = if is_changing {
                now
            } else {
                now + self.config.retry_interval
            };
            lease.due = Some(again);
            self.expiring.push(Reverse((again, id)));
            expired.extend((!is_changing).then_some(id));
        }
        expired
    }

    /// Returns a batch of due checkpoints to propose in one entry. Call this again while the batch is full.
    pub fn due_checkpoints(&mut self, now: Uptime) -> Vec<LeaseCheckpoint> {
        let mut batch = Vec::new();
        while batch.len() < CHECKPOINT_BATCH {
            let Some((due, id)) = self.checkpoints.first().copied().filter(|(due, _)| *due <= now) else {
                break;
            };
            self.checkpoints.remove(&(due, id));
            let Some((expiry, lease)) = self.leases.get_mut(&id).and_then(|lease| Some((lease.expiry?, lease))) else {
                continue;
            };
            if expiry <= now {
                continue;
            }
            let left = expiry - now;
            let whole = left.as_secs() + u64::from(left.subsec_nanos() > 0);
            let remaining_ttl = i64::try_from(whole).unwrap_or(i64::MAX);
            if remaining_ttl < lease.ttl {
                lease.awaits_checkpoint = true;
                batch.push(LeaseCheckpoint { id, remaining_ttl });
            }
        }
        batch
    }

    fn set_expiry(&mut self, id: i64, expiry: Uptime) {
        let Some(lease) = self.leases.get_mut(&id) else {
            return;
        };
        lease.expiry = Some(expiry);
        if lease.due.is_none_or(|due| expiry < due) {
            lease.due = Some(expiry);
            self.expiring.push(Reverse((expiry, id)));
        }
    }

    fn schedule_checkpoint(&mut self, id: i64, now: Uptime) {
        if !self.config.checkpoint {
            return;
        }
        if let Some(lease) = self.leases.get(&id)
            && lease.lifetime(&self.config) > self.config.checkpoint_interval
        {
            self.checkpoints.insert((now + self.config.checkpoint_interval, id));
        }
    }
}
