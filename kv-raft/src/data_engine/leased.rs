//! The leader's in-memory index of a shard's leases and of the keys that are attached to leases.
//!
//! On disk, these keys are in the expiry index under one reserved timestamp. A new leader loads them once and then
//! tracks applied writes, so monitoring leases needs no disk reads.
//!
//! A lease has two deadlines: the stored one on the session clock, and one on this leader's [`LeaseClock`]. It ends only
//! when both have passed.
//!
//! Invariants: once loaded, the index contains every such key and no deleted key; outages extend a lease by at most one
//! [`RENEWAL_GRACE_PERIOD`] per renewal, so that the lease of a dead owner ends however often the shard is interrupted.
//!
//! Not here: deleting a lease (`state_machine::decide`); proposing the deletions (`replica::leases`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use parking_lot::Mutex;

use super::error::DataError;
use super::keys;
use super::layout::parts::RowKind;
use super::lease_clock::LeaseClock;
use super::options::Table;
use super::read::ReadView;
use super::rows::{damaged, read_version};
use super::session_clock::SessionTime;
use crate::command::{LEASED, Lifetime, NO_OWNER};

/// After an outage or an election, a lease lasts at least this long, so that its owner can reconnect.
const RENEWAL_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The most of a renewal's timeout for which it holds its lease, besides the TTL. The renewal may fail at once.
const RENEWAL_WAIT_MAX: Duration = Duration::from_secs(10);

/// A shard's leases and attached keys. It is `None` on followers, and on a leader that has not started loading it.
#[derive(Debug, Default)]
pub(crate) struct LeaseIndex(Mutex<Option<LeaseMaps>>);

/// A renewal that has reached the leader, and may yet wait or fail.
#[derive(Clone, Copy, Debug)]
pub struct PendingRenewal<'k> {
    /// The encoded key of the lease.
    pub key: &'k [u8],
    /// The caller's user id, if it may renew only its own leases.
    pub limited_to: Option<u64>,
    /// For how long the caller waits for the response.
    pub timeout: Duration,
}

#[derive(Debug)]
struct TimedLease {
    /// The stored deadline.
    until: SessionTime,
    owner: u64,
    /// The time that the lease had left when it was last renewed or loaded.
    ttl: Duration,
    /// The deadline on the [`LeaseClock`].
    deadline: Duration,
    /// The time on that clock until which a renewal that is not applied keeps the lease.
    held_until: Duration,
    had_grace_period: bool,
}

impl TimedLease {
    fn grant_grace_period(&mut self, now: Duration) {
        if !self.had_grace_period && self.deadline < now + RENEWAL_GRACE_PERIOD {
            self.deadline = now + RENEWAL_GRACE_PERIOD;
            self.had_grace_period = true;
        }
    }
}

#[derive(Debug)]
struct LeaseMaps {
    clock: LeaseClock,
    leases: BTreeMap<Bytes, TimedLease>,
    /// The lease of each attached key.
    with: BTreeMap<Bytes, LeaseId>,
    /// The keys attached to each lease. The lease itself may be in another shard.
    kept: BTreeMap<LeaseId, BTreeSet<Bytes>>,
    /// The keys written or deleted during the initial load.
    meanwhile: Option<BTreeSet<Bytes>>,
}

impl LeaseMaps {
    /// Records a key's expiry. A lease has the time that is left at `session_time`, which is `now` for this leader.
    fn came(&mut self, key: Bytes, ends: Lifetime, session_time: SessionTime, now: Instant) {
        if self.leases.is_empty() {
            // A shard without leases is not checked.
            self.clock = LeaseClock::new(now);
        }
        if let Some(meanwhile) = &mut self.meanwhile {
            meanwhile.insert(key.clone());
        }
        let before = self.leases.remove(&key);
        if let Some(lease) = self.with.remove(&key)
            && let Some(kept) = self.kept.get_mut(&lease)
        {
            kept.remove(&key);
            if kept.is_empty() {
                self.kept.remove(&lease);
            }
        }
        match ends {
            Lifetime::Lease { until, owner } => {
                let until = SessionTime(until);
                let now = self.clock.at(now);
                // A renewal that does not shorten the stored deadline takes no credit for an outage away.
                let left =
                    before.filter(|before| before.until <= until).map(|before| before.deadline.saturating_sub(now));
                let ttl = Duration::from_millis(until.0.saturating_sub(session_time.0)).max(left.unwrap_or_default());
                let deadline = now + ttl;
                self.leases
                    .insert(key, TimedLease { until, owner, ttl, deadline, held_until: now, had_grace_period: false });
            }
            Lifetime::With(lease) => {
                self.kept.entry(lease).or_default().insert(key.clone());
                self.with.insert(key, lease);
            }
            Lifetime::Never | Lifetime::At(_) => {}
        }
    }
}

impl LeaseIndex {
    /// Records the new expiry of each key, which was applied at `session_time`.
    pub(crate) fn came(&self, keys: Vec<(Bytes, Lifetime)>, session_time: SessionTime) {
        if keys.is_empty() {
            return;
        }
        if let Some(known) = self.0.lock().as_mut() {
            let now = Instant::now();
            keys.into_iter().for_each(|(key, ends)| known.came(key, ends, session_time, now));
        }
    }

    /// Records that a key was deleted.
    pub(crate) fn remove(&self, key: &[u8]) {
        self.came(vec![(Bytes::copy_from_slice(key), Lifetime::Never)], SessionTime::default());
    }

    /// Starts tracking writes. The caller then loads the existing keys and passes them to [`LeaseIndex::found`].
    pub(crate) fn begin(&self) {
        *self.0.lock() = Some(LeaseMaps {
            clock: LeaseClock::new(Instant::now()),
            leases: BTreeMap::new(),
            with: BTreeMap::new(),
            kept: BTreeMap::new(),
            meanwhile: Some(BTreeSet::new()),
        });
    }

    /// Adds the keys loaded since [`LeaseIndex::begin`]. Writes tracked during the load take precedence. Each lease gets
    /// the time that it had left at `session_time`, and at least the grace period.
    pub(crate) fn found(&self, keys: Vec<(Bytes, Lifetime)>, session_time: SessionTime) {
        let mut known = self.0.lock();
        let Some(known) = known.as_mut() else { return };
        let meanwhile = known.meanwhile.take().unwrap_or_default();
        let now = Instant::now();
        for (key, ends) in keys.into_iter().filter(|(key, _)| !meanwhile.contains(key)) {
            known.came(key.clone(), ends, session_time, now);
            if let Some(lease) = known.leases.get_mut(&key) {
                lease.ttl = lease.ttl.max(RENEWAL_GRACE_PERIOD);
                lease.deadline = known.clock.at(now) + lease.ttl;
            }
        }
    }

    /// Advances the [`LeaseClock`] to a check of the shard.
    pub(crate) fn check(&self, now: Instant, is_serving: bool) {
        if let Some(LeaseMaps { clock, leases, .. }) = self.0.lock().as_mut()
            && clock.check(now, is_serving)
        {
            leases.values_mut().for_each(|lease| lease.grant_grace_period(clock.checked()));
        }
    }

    /// Keeps a lease for as long as if the renewal succeeded at its deadline. If the renewal is applied, it replaces
    /// this extension.
    pub(crate) fn hold(&self, renewal: PendingRenewal<'_>, now: Instant) {
        if let Some(LeaseMaps { clock, leases, .. }) = self.0.lock().as_mut()
            && let Some(lease) = leases.get_mut(renewal.key)
            && renewal.limited_to.is_none_or(|user| [user, NO_OWNER].contains(&lease.owner))
        {
            let applied_by = clock.at(now) + renewal.timeout.min(RENEWAL_WAIT_MAX);
            lease.held_until = lease.held_until.max(applied_by + lease.ttl);
        }
    }

    /// Returns whether a key is known to be a lease.
    pub(crate) fn is_lease(&self, key: &[u8]) -> bool {
        self.0.lock().as_ref().is_some_and(|known| known.leases.contains_key(key))
    }

    pub(crate) fn is_known(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Whether the index exists, and has neither a lease nor an attached key.
    pub(crate) fn is_known_to_be_empty(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|known| known.leases.is_empty() && known.kept.is_empty())
    }

    /// Discards the index, so that it is reloaded after a change of leader or range.
    pub(crate) fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Whether there is a lease.
    pub(crate) fn has_leases(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|known| !known.leases.is_empty())
    }

    /// Returns the leases that have expired at `session_time`, and also by the last [`LeaseIndex::check`].
    pub(crate) fn ended(&self, session_time: SessionTime) -> Vec<Bytes> {
        let known = self.0.lock();
        let Some(LeaseMaps { clock, leases, .. }) = known.as_ref() else { return Vec::new() };
        let has_ended =
            |lease: &TimedLease| lease.until <= session_time && lease.deadline.max(lease.held_until) <= clock.checked();
        leases.iter().filter(|(_, lease)| has_ended(lease)).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the leases that have keys in this shard.
    pub(crate) fn keeping(&self) -> Vec<LeaseId> {
        self.0.lock().as_ref().map(|known| known.kept.keys().copied().collect()).unwrap_or_default()
    }

    /// Returns those of `leases` that have keys here, in a time that grows with the smaller of the two sets.
    pub(crate) fn keeping_among(&self, leases: &BTreeSet<LeaseId>) -> Vec<LeaseId> {
        let known = self.0.lock();
        let Some(LeaseMaps { kept, .. }) = known.as_ref() else { return Vec::new() };
        if kept.len() < leases.len() {
            kept.keys().filter(|lease| leases.contains(lease)).copied().collect()
        } else {
            leases.iter().filter(|lease| kept.contains_key(lease)).copied().collect()
        }
    }

    /// Returns the keys attached to `lease`.
    pub(crate) fn kept(&self, lease: LeaseId) -> Vec<Bytes> {
        let known = self.0.lock();
        known.iter().filter_map(|known| known.kept.get(&lease)).flatten().cloned().collect()
    }
}

impl ReadView {
    /// Loads all leases and attached keys. A stale index entry is reported as an expired lease. Blocking.
    pub(crate) fn leased(&self) -> Result<Vec<(Bytes, Lifetime)>, DataError> {
        let snapshot = self.snapshot()?;
        let mut leased = Vec::new();
        // The entries have one timestamp, so they are in key order, and those of other shards lie outside the bounds.
        for (extent, range) in self.areas().within(self.range()) {
            let mark_of = |key: &[u8]| keys::meta_expiry(extent, LEASED, key);
            let end = if range.end().is_empty() { RowKind::Expiries.end(extent.0) } else { mark_of(range.end()) };
            let mut marks = self.store().scan_at(&snapshot, Table::Meta, &mark_of(range.start()), end);
            while let Some((mark, _)) = marks.row()? {
                let (_, key) = keys::decode_expiry(mark).ok_or_else(|| damaged("key in the expiry index"))?;
                leased.push((Bytes::copy_from_slice(key), self.ends_by_lease(&snapshot, key)?));
                marks.advance();
            }
        }
        Ok(leased)
    }

    fn ends_by_lease(&self, snapshot: &rocksdb::Snapshot<'_>, key: &[u8]) -> Result<Lifetime, DataError> {
        let latest = keys::latest(self.areas().of(key), key);
        let row = self.store().checked(snapshot.get_pinned_cf(self.store().table(Table::Latest), latest))?;
        let ends = row.map(|row| read_version(&row).map(|(stamp, _)| stamp.ends)).transpose()?;
        Ok(ends.filter(|ends| ends.marked() == Some(LEASED)).unwrap_or(Lifetime::Lease { until: 0, owner: NO_OWNER }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &[u8] = b"lease";
    const OWNER: u64 = 7;
    const POLL: Duration = Duration::from_millis(500);

    /// A leader with one lease, whose stored deadline has always passed.
    struct Leader {
        index: LeaseIndex,
        now: Instant,
    }

    impl Leader {
        fn with_lease(ttl_ms: u64) -> Self {
            let index = LeaseIndex::default();
            index.begin();
            index.found(Vec::new(), SessionTime(0));
            index.came(vec![(KEY.into(), Lifetime::Lease { until: ttl_ms, owner: OWNER })], SessionTime(0));
            Self { index, now: Instant::now() }
        }

        fn poll(&mut self, after: Duration, is_serving: bool) -> bool {
            self.now += after;
            self.index.check(self.now, is_serving);
            !self.index.ended(SessionTime(u64::MAX)).is_empty()
        }

        /// Serves until the lease ends, and returns the whole seconds that this took.
        fn seconds_left(&mut self) -> u64 {
            let began = self.now;
            while !self.poll(POLL, true) {}
            (self.now - began).as_secs()
        }
    }

    #[test]
    fn an_outage_leaves_a_lease_its_time_and_at_least_the_grace_period() {
        for (ttl_ms, seconds_left) in [(30_000, 30), (2000, 5)] {
            let mut leader = Leader::with_lease(ttl_ms);
            assert!((0..200).all(|_| !leader.poll(POLL, false)));
            assert_eq!(leader.seconds_left(), seconds_left);
        }
        let mut leader = Leader::with_lease(30_000);
        assert!(!leader.poll(Duration::from_secs(100), true));
        assert_eq!(leader.seconds_left(), 29);
    }

    #[test]
    fn only_a_renewal_that_shortens_the_stored_deadline_shortens_the_lease() {
        for (until, is_kept) in [(30_000, true), (29_999, false)] {
            let mut leader = Leader::with_lease(30_000);
            leader.index.came(vec![(KEY.into(), Lifetime::Lease { until, owner: OWNER })], SessionTime(29_000));
            assert_eq!(leader.seconds_left() > 2, is_kept);
        }
    }

    #[test]
    fn the_lease_of_a_dead_owner_ends_although_outages_keep_coming() {
        let mut leader = Leader::with_lease(2000);
        let stalls = (1..100).find(|_| leader.poll(Duration::from_secs(3), true));
        assert_eq!(stalls, Some(6));
    }

    #[test]
    fn a_renewal_that_cannot_be_applied_keeps_the_lease_only_for_a_caller_that_may_renew_it() {
        for (limited_to, seconds_left) in [(None, 13), (Some(OWNER), 13), (Some(OWNER + 1), 2)] {
            let mut leader = Leader::with_lease(10_000);
            assert!((0..16).all(|_| !leader.poll(POLL, true)));
            leader.index.hold(PendingRenewal { key: KEY, limited_to, timeout: Duration::from_secs(3) }, leader.now);
            assert_eq!(leader.seconds_left(), seconds_left);
        }
    }
}
