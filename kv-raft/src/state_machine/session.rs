//! Client sessions, which deduplicate retried writes so that each is applied exactly once.
//!
//! A session stores the outcome of every write that its client has not declared finished: the reply of an applied
//! write, or only the fact of a refusal. A retry of a refused write is evaluated again to report the current value, but
//! is never applied, because the client may have seen the refusal.
//!
//! When the table is full, the least recently used session loses the older half of its replies. A retry of such a write
//! is rejected as stale. Towards that limit, a reply with many sums counts as several.
//!
//! Invariants: sessions depend only on the applied entries, not on timing or batching; there are at most
//! [`CLIENTS_MAX`] sessions, [`REPLIES_MAX`] replies per session and [`TOTAL_MAX`] replies in total; a client that
//! wrote within [`RETRY_WINDOW`] is never evicted; sessions age by the shard's replicated clock, never by a wall clock.
//!
//! Not here: evaluating commands (`decide`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};
use bytes::Bytes;
use kv_proto::ids::ClientId;
use kv_proto::limits::{SESSION_REPLIES_MAX, SHARD_CLIENTS_MAX, SHARD_REPLIES_MAX, TIMEOUT_MS_MAX};
use kv_proto::timestamp::Timestamp;

use crate::clock::millis;
use crate::command::{Reply, SessionTag, Sums};
use crate::data_engine::DataError;
use crate::data_engine::session_clock::{SessionClock, SessionTime};
use crate::data_engine::{format1, rows};
use crate::limits::Limit;
use crate::transaction::ATTEMPT_LIFETIME_MS_MAX;

const CLIENTS_MAX: usize = SHARD_CLIENTS_MAX;
const REPLIES_MAX: usize = SESSION_REPLIES_MAX;
const TOTAL_MAX: usize = SHARD_REPLIES_MAX;

/// The approximate memory of a reply without sums.
const REPLY_BYTES: usize = 40;

/// An unused session expires after this time on the session clock.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A client that wrote within this time may still retry. It is twice the maximum request timeout.
const RETRY_WINDOW: Duration = Duration::from_millis(2 * TIMEOUT_MS_MAX as u64);

/// The maximum number of sessions expired per write. It exceeds the number that a write can create.
const EXPIRED_AT_ONCE: usize = 4;

const _: () = assert!(RETRY_WINDOW.as_secs() < IDLE_TIMEOUT.as_secs());
const _: () = assert!((ATTEMPT_LIFETIME_MS_MAX as u128) < RETRY_WINDOW.as_millis());

/// The stored reply to an applied write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredReply {
    pub(crate) commit: Timestamp,
    pub(crate) deleted: u32,
    /// Whether the failure branch was applied.
    pub(crate) otherwise: bool,
}

impl From<StoredReply> for Reply {
    fn from(StoredReply { commit, deleted, otherwise }: StoredReply) -> Self {
        if otherwise { Self::Otherwise { commit, deleted } } else { Self::Written { commit, deleted } }
    }
}

/// The stored reply to an increment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct CounterReply {
    pub(crate) commit: Timestamp,
    /// The new value as stored, which may be encrypted.
    pub(crate) value: Bytes,
}

impl From<&CounterReply> for Reply {
    fn from(CounterReply { commit, value }: &CounterReply) -> Self {
        Self::Counted { commit: *commit, value: value.clone() }
    }
}

/// The stored reply to a batch with adds.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddedReply {
    pub(crate) written: StoredReply,
    pub(crate) sums: Sums,
}

impl From<&AddedReply> for Reply {
    fn from(AddedReply { written, sums }: &AddedReply) -> Self {
        Self::Added { commit: written.commit, deleted: written.deleted, sums: sums.clone() }
    }
}

/// The stored reply to an etcd call, which may be a refusal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EtcdReply {
    pub(crate) commit: Timestamp,
    /// The reply without keys and values (`etcd::retries`).
    pub(crate) encoded: Bytes,
}

/// The stored outcome of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Applied, with this reply.
    Written(StoredReply),
    /// Refused by a condition.
    Refused,
    /// Applied as an increment. The reply is behind a pointer to keep the other outcomes small.
    Counted(Arc<CounterReply>),
    /// Applied as a batch with adds.
    Added(Arc<AddedReply>),
    /// Evaluated as an etcd call.
    Etcd(Arc<EtcdReply>),
}

impl Outcome {
    /// Returns the part of the reply that all applied writes have.
    fn written(&self) -> Option<StoredReply> {
        match self {
            Self::Written(reply) => Some(*reply),
            Self::Counted(reply) => Some(StoredReply { commit: reply.commit, deleted: 0, otherwise: false }),
            Self::Added(reply) => Some(reply.written),
            Self::Etcd(reply) => Some(StoredReply { commit: reply.commit, deleted: ETCD, otherwise: false }),
            Self::Refused => None,
        }
    }

    /// Returns the number of replies that the outcome counts as.
    fn weight(&self) -> usize {
        match self {
            Self::Added(reply) => 1 + reply.sums.0.len() / REPLY_BYTES,
            Self::Etcd(reply) => 2 + reply.encoded.len() / REPLY_BYTES,
            Self::Written(_) | Self::Refused | Self::Counted(_) => 1,
        }
    }

    /// Adds the sums that another shard has stored for its part of the same write.
    fn with_sums_of(self, other: Option<&Self>) -> Self {
        let (Some(written), Some(Self::Added(other))) = (self.written(), other) else { return self };
        let sums = if let Self::Added(own) = &self { own.sums.union(&other.sums) } else { other.sums.clone() };
        Self::Added(Arc::new(AddedReply { written, sums }))
    }
}

/// The result of looking up a write in its session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Not seen before.
    Fresh,
    /// Decided before, with this outcome.
    Repeated(Outcome),
    /// The client has declared the write finished, or its outcome was evicted.
    Stale,
    /// The table has no capacity for a new client.
    Full,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Session {
    /// Replies below this sequence are forgotten.
    floor: u64,
    /// When its last write was applied.
    last_use: SessionTime,
    outcomes: BTreeMap<u64, Outcome>,
    /// Invariant: the total weight of the outcomes.
    weight: usize,
}

/// All sessions of a shard.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions {
    clock: SessionClock,
    by_client: BTreeMap<ClientId, Session>,
    /// Invariant: one entry per session.
    by_use: BTreeSet<(SessionTime, ClientId)>,
    /// Invariant: one entry per session that has outcomes.
    with_outcomes: BTreeSet<(SessionTime, ClientId)>,
    /// Invariant: the weight of all sessions.
    total: usize,
    /// The clients whose stored row is out of date.
    changed: BTreeSet<ClientId>,
}

impl Sessions {
    /// Creates an empty session table.
    pub(crate) fn new(clock: SessionClock) -> Self {
        Self { clock, ..Self::default() }
    }

    pub(crate) fn clock(&self) -> SessionClock {
        self.clock
    }

    /// Advances the session clock for an entry with this stamp.
    pub(crate) fn advance(&mut self, stamp: Timestamp) {
        self.clock.advance(stamp);
    }

    /// Looks up whether a write is new, a retry, or must be rejected.
    pub(crate) fn admit(&self, tag: &SessionTag) -> Admission {
        let sequence = tag.sequence.0;
        let Some(session) = self.by_client.get(&tag.client) else {
            let stale = sequence < tag.lowest_unfinished.0;
            return if stale {
                Admission::Stale
            } else if self.has_room() {
                Admission::Fresh
            } else {
                Admission::Full
            };
        };
        if sequence < session.floor.max(tag.lowest_unfinished.0) {
            return Admission::Stale;
        }
        session.outcomes.get(&sequence).map_or(Admission::Fresh, |outcome| Admission::Repeated(outcome.clone()))
    }

    fn has_room(&self) -> bool {
        self.by_client.len() < Limit::Sessions.of_count(CLIENTS_MAX)
            || self.by_use.first().is_some_and(|(last_use, _)| self.may_evict(*last_use))
    }

    /// Returns whether a client that last wrote at this time has stopped retrying.
    fn may_evict(&self, last_use: SessionTime) -> bool {
        self.is_older(last_use, Limit::TimeoutMultipleMs.of_duration(RETRY_WINDOW))
    }

    /// Records a write's outcome. `None` records a retry, which only updates the time of last use.
    pub(crate) fn settle(&mut self, tag: &SessionTag, outcome: Option<Outcome>) {
        let client = tag.client;
        let floor = tag.lowest_unfinished.0;
        let last_use = self.clock.now();
        let mut is_new = false;
        let session = self.by_client.entry(client).or_insert_with(|| {
            is_new = true;
            Session::new(floor, last_use, BTreeMap::new())
        });
        let before = (session.last_use, session.weight);
        session.last_use = last_use;
        // A transaction may be resolved here after its client has declared it finished.
        if let Some(outcome) = outcome.filter(|_| tag.sequence.0 >= session.floor) {
            session.weight += outcome.weight();
            session.weight -= session.outcomes.insert(tag.sequence.0, outcome).map_or(0, |old| old.weight());
        }
        session.raise(floor);
        session.evict_oldest(session.outcomes.len().saturating_sub(REPLIES_MAX));
        let held = session.weight;
        self.total = self.total + held - before.1;
        // Writes at the same session time do not change the LRU order.
        if (before.0, before.1 > 0) != (last_use, held > 0) || is_new {
            move_entry(&mut self.by_use, (before.0, client), Some((last_use, client)));
            move_entry(&mut self.with_outcomes, (before.0, client), (held > 0).then_some((last_use, client)));
        }
        self.changed.insert(client);
        self.forget_idle();
        self.make_room();
    }

    fn take(&mut self, client: ClientId) -> Option<Session> {
        let session = self.by_client.remove(&client)?;
        self.by_use.remove(&(session.last_use, client));
        self.with_outcomes.remove(&(session.last_use, client));
        self.total -= session.weight;
        Some(session)
    }

    fn put(&mut self, client: ClientId, session: Session) {
        self.by_use.insert((session.last_use, client));
        if !session.outcomes.is_empty() {
            self.with_outcomes.insert((session.last_use, client));
        }
        self.total += session.weight;
        self.by_client.insert(client, session);
    }

    fn forget_idle(&mut self) {
        for _ in 0..EXPIRED_AT_ONCE {
            let Some((last_use, client)) = self.by_use.first().copied() else { return };
            let is_crowded = self.by_client.len() > Limit::Sessions.of_count(CLIENTS_MAX);
            let is_expired = self.is_older(last_use, Limit::SessionIdleMs.of_duration(IDLE_TIMEOUT));
            if !(is_expired || is_crowded && self.may_evict(last_use)) {
                return;
            }
            #[cfg(feature = "sim")]
            crate::simulated::count(if is_expired { "expired_sessions" } else { "evicted_sessions" });
            self.take(client);
            self.changed.insert(client);
        }
    }

    /// Evicts replies until the total fits. It takes half of a session at a time, to avoid rewriting its row for each
    /// reply.
    fn make_room(&mut self) {
        while self.total > Limit::Replies.of_count(TOTAL_MAX)
            && let Some((_, client)) = self.with_outcomes.first().copied()
            && let Some(mut session) = self.take(client)
        {
            #[cfg(feature = "sim")]
            crate::simulated::count("evicted_replies");
            session.evict_oldest(session.outcomes.len().div_ceil(2));
            self.put(client, session);
            self.changed.insert(client);
        }
    }

    fn is_older(&self, last_use: SessionTime, than: Duration) -> bool {
        self.clock.now().0.saturating_sub(last_use.0) > millis(than)
    }

    /// Returns the rows changed since the last call, with `None` for removed sessions.
    pub(crate) fn take_changed(&mut self) -> Vec<(ClientId, Option<Vec<u8>>)> {
        let changed = std::mem::take(&mut self.changed);
        changed.into_iter().map(|client| (client, self.by_client.get(&client).map(Session::encode))).collect()
    }

    /// Returns all sessions as rows.
    pub(crate) fn rows(&self) -> impl Iterator<Item = (ClientId, Vec<u8>)> {
        self.by_client.iter().map(|(client, session)| (*client, session.encode()))
    }

    /// Adds a session from its row.
    pub(crate) fn load(&mut self, client: ClientId, row: &[u8]) -> Result<(), DataError> {
        self.put(client, Session::decode(row)?);
        Ok(())
    }

    /// Merges in a session from another shard, whose session clock showed `then`.
    pub(crate) fn absorb(&mut self, client: ClientId, row: &[u8], then: SessionTime) -> Result<(), DataError> {
        let other = Session::decode(row)?;
        let age = then.0.saturating_sub(other.last_use.0);
        let last_use = SessionTime(self.clock.now().0.saturating_sub(age));
        let own = self.take(client).unwrap_or(Session::new(0, last_use, BTreeMap::new()));
        let floor = own.floor.max(other.floor);
        let last_use = own.last_use.max(last_use);
        let mut outcomes = other.outcomes;
        // If both shards know a write, each stored its own part's outcome. Keep this shard's, with the sums of both.
        for (sequence, outcome) in own.outcomes {
            outcomes.insert(sequence, outcome.with_sums_of(outcomes.get(&sequence)));
        }
        outcomes.retain(|sequence, _| *sequence >= floor);
        let mut session = Session::new(floor, last_use, outcomes);
        session.evict_oldest(session.outcomes.len().saturating_sub(REPLIES_MAX));
        self.put(client, session);
        self.changed.insert(client);
        self.make_room();
        Ok(())
    }

    /// Removes a client's session if a full table could evict it now. Returns whether it did.
    #[cfg(feature = "model")]
    pub(crate) fn evict(&mut self, client: ClientId) -> bool {
        self.by_client.get(&client).is_some_and(|session| self.may_evict(session.last_use))
            && self.take(client).is_some()
    }

    /// Returns the number of sessions.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.by_client.len()
    }
}

/// Removes `from` if it is present, and inserts `to`.
fn move_entry<T: Ord>(order: &mut BTreeSet<T>, from: T, to: Option<T>) {
    order.remove(&from);
    order.extend(to);
}

/// The stored form of a session. Sequence numbers and timestamps are delta-encoded to keep it small.
#[derive(Encode, Decode)]
struct SessionRow {
    floor: u64,
    last_use: SessionTime,
    /// The latest commit timestamp of a reply.
    newest: Timestamp,
    /// Each sequence number's distance from the previous one, with the reply or `None` for a refusal.
    outcomes: Vec<(u64, Option<ReplyRow>)>,
}

/// The results of increments, adds and etcd calls by sequence number. They follow the [`SessionRow`] only if there are
/// any, so all other rows keep their format.
type CounterRows<Value> = Vec<(u64, Value)>;

#[derive(Encode, Decode)]
struct ReplyRow {
    age: u64,
    /// The number of deleted keys, combined with the [`OTHERWISE`] and [`ADDED`] flags.
    deleted: u32,
}

/// Marks a reply of the failure branch. No count of deleted keys reaches this bit.
const OTHERWISE: u32 = 1 << 31;

/// Marks a reply whose entry in [`CounterRows`] holds [`Sums`].
const ADDED: u32 = 1 << 30;

/// Replaces the count of a reply whose entry in [`CounterRows`] holds an [`EtcdReply`]. No batch deletes that many keys.
const ETCD: u32 = ADDED | 1 << 29;

impl Session {
    fn new(floor: u64, last_use: SessionTime, outcomes: BTreeMap<u64, Outcome>) -> Self {
        Self { floor, last_use, weight: outcomes.values().map(Outcome::weight).sum(), outcomes }
    }

    fn raise(&mut self, floor: u64) {
        if floor > self.floor {
            self.floor = floor;
            while let Some(oldest) = self.outcomes.first_entry().filter(|oldest| *oldest.key() < floor) {
                self.weight -= oldest.remove().weight();
            }
        }
    }

    /// Evicts the oldest outcomes, which makes their sequence numbers stale.
    fn evict_oldest(&mut self, count: usize) {
        for _ in 0..count {
            let Some((oldest, outcome)) = self.outcomes.pop_first() else { return };
            self.weight -= outcome.weight();
            self.floor = oldest.saturating_add(1);
        }
    }

    fn encode(&self) -> Vec<u8> {
        let commits = self.outcomes.values().filter_map(Outcome::written).map(|reply| reply.commit);
        let newest = commits.max().unwrap_or_default();
        let mut before = self.floor;
        let outcome = |(sequence, outcome): (&u64, &Outcome)| {
            let distance = sequence - before;
            before = *sequence;
            let reply = outcome.written().map(|StoredReply { commit, deleted, otherwise }| {
                let deleted = if otherwise { deleted | OTHERWISE } else { deleted };
                let deleted = if matches!(outcome, Outcome::Added(_)) { deleted | ADDED } else { deleted };
                ReplyRow { age: newest.0 - commit.0, deleted }
            });
            (distance, reply)
        };
        let outcomes = self.outcomes.iter().map(outcome).collect();
        let row = SessionRow { floor: self.floor, last_use: self.last_use, newest, outcomes };
        let counters = self.outcomes.iter().filter_map(|(sequence, outcome)| match outcome {
            Outcome::Counted(reply) => Some((*sequence, reply.value.as_ref())),
            Outcome::Added(reply) => Some((*sequence, reply.sums.0.as_ref())),
            Outcome::Etcd(reply) => Some((*sequence, reply.encoded.as_ref())),
            Outcome::Written(_) | Outcome::Refused => None,
        });
        let counters: CounterRows<&[u8]> = counters.collect();
        if counters.is_empty() { format1::encode(&row) } else { format1::encode(&(row, counters)) }
    }

    fn decode(row: &[u8]) -> Result<Self, DataError> {
        let (row, counters): (SessionRow, CounterRows<Vec<u8>>) = match format1::decode(row, "session") {
            Ok(plain) => (plain, Vec::new()),
            Err(_) => format1::decode(row, "session")?,
        };
        let SessionRow { floor, last_use, newest, outcomes: stored } = row;
        let damaged = || rows::damaged("session");
        let mut outcomes = BTreeMap::new();
        let mut sequence = floor;
        for (distance, reply) in stored {
            sequence = sequence.checked_add(distance).ok_or_else(damaged)?;
            let outcome = match reply {
                Some(ReplyRow { age, deleted }) => {
                    let commit = Timestamp(newest.0.checked_sub(age).ok_or_else(damaged)?);
                    let otherwise = deleted & OTHERWISE != 0;
                    Outcome::Written(StoredReply { commit, deleted: deleted & !OTHERWISE, otherwise })
                }
                None => Outcome::Refused,
            };
            outcomes.insert(sequence, outcome);
        }
        for (sequence, value) in counters {
            let written = outcomes.get(&sequence).and_then(Outcome::written).ok_or_else(damaged)?;
            let outcome = if written.deleted == ETCD {
                Outcome::Etcd(Arc::new(EtcdReply { commit: written.commit, encoded: value.into() }))
            } else if written.deleted & ADDED == 0 {
                Outcome::Counted(Arc::new(CounterReply { commit: written.commit, value: value.into() }))
            } else {
                let written = StoredReply { deleted: written.deleted & !ADDED, ..written };
                Outcome::Added(Arc::new(AddedReply { written, sums: Sums(value.into()) }))
            };
            outcomes.insert(sequence, outcome);
        }
        Ok(Self::new(floor, last_use, outcomes))
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::Sequence;
    use proptest::prelude::*;

    use super::*;

    fn tag(client: u128, sequence: u64, lowest_unfinished: u64) -> SessionTag {
        SessionTag {
            client: ClientId(client),
            sequence: Sequence(sequence),
            lowest_unfinished: Sequence(lowest_unfinished),
        }
    }

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1000)
    }

    fn written(commit: Timestamp) -> Option<Outcome> {
        Some(Outcome::Written(StoredReply { commit, deleted: 0, otherwise: false }))
    }

    /// Somebody writes every second.
    fn pass(sessions: &mut Sessions, seconds: std::ops::RangeInclusive<u64>) {
        for second in seconds {
            sessions.advance(at(second));
        }
    }

    #[test]
    fn a_session_is_forgotten_after_an_hour_without_use_and_not_before() {
        let mut sessions = Sessions::default();
        sessions.settle(&tag(1, 1, 1), written(at(0)));
        pass(&mut sessions, 1..=3600);
        sessions.settle(&tag(2, 1, 1), written(at(3600)));
        assert_eq!(sessions.len(), 2);
        pass(&mut sessions, 3601..=3601);
        sessions.settle(&tag(2, 2, 1), written(at(3601)));
        assert_eq!(sessions.len(), 1);
        assert_eq!(sessions.admit(&tag(1, 1, 1)), Admission::Fresh);
        let removed = sessions.take_changed();
        assert!(removed.contains(&(ClientId(1), None)));
    }

    #[test]
    fn a_forward_clock_jump_expires_no_session_and_does_not_stop_ageing() {
        let mut sessions = Sessions::default();
        sessions.settle(&tag(1, 1, 1), written(at(1)));
        pass(&mut sessions, 1_000_000..=1_000_001);
        sessions.settle(&tag(2, 1, 1), written(at(1_000_001)));
        assert!(matches!(sessions.admit(&tag(1, 1, 1)), Admission::Repeated(_)));
        pass(&mut sessions, 2..=3600);
        sessions.settle(&tag(2, 2, 1), written(at(1_000_001)));
        assert_eq!(sessions.len(), 1, "an hour later it is");
    }

    #[test]
    fn a_new_client_never_displaces_one_that_may_still_retry() {
        let mut sessions = Sessions::default();
        for client in 0..CLIENTS_MAX as u128 {
            sessions.settle(&tag(client, 1, 1), None);
        }
        pass(&mut sessions, 1..=120);
        assert_eq!(sessions.admit(&tag(u128::MAX, 1, 1)), Admission::Full);
        assert_eq!(sessions.admit(&tag(7, 2, 1)), Admission::Fresh, "known clients go on");
        pass(&mut sessions, 121..=121);
        assert_eq!(sessions.admit(&tag(u128::MAX, 1, 1)), Admission::Fresh, "the first has been idle too long");
        sessions.settle(&tag(u128::MAX, 1, 1), None);
        assert_eq!(sessions.len(), CLIENTS_MAX);
        assert!(!sessions.by_client.contains_key(&ClientId(0)));
    }

    #[test]
    fn the_oldest_replies_beyond_the_limit_become_stale_instead_of_being_applied_again() {
        let mut sessions = Sessions::default();
        for sequence in 1..=REPLIES_MAX as u64 + 1 {
            sessions.settle(&tag(1, sequence, 1), written(at(1)));
        }
        assert_eq!(sessions.admit(&tag(1, 1, 1)), Admission::Stale);
        assert!(matches!(sessions.admit(&tag(1, 2, 1)), Admission::Repeated(_)));
    }

    #[test]
    fn at_the_shard_limit_the_least_recently_used_client_loses_its_older_replies() {
        let mut sessions = Sessions::default();
        let clients = (TOTAL_MAX / REPLIES_MAX) as u128;
        for client in 0..clients {
            pass(&mut sessions, client as u64..=client as u64);
            for sequence in 1..=REPLIES_MAX as u64 {
                sessions.settle(&tag(client, sequence, 1), written(at(1)));
            }
        }
        assert!(matches!(sessions.admit(&tag(0, 1, 1)), Admission::Repeated(_)), "all have room");
        sessions.take_changed();
        sessions.settle(&tag(clients, 1, 1), written(at(1)));
        let half = REPLIES_MAX as u64 / 2;
        assert_eq!(sessions.admit(&tag(0, half, 1)), Admission::Stale);
        assert!(matches!(sessions.admit(&tag(0, half + 1, 1)), Admission::Repeated(_)));
        assert!(matches!(sessions.admit(&tag(1, 1, 1)), Admission::Repeated(_)), "no other client does");
        assert_eq!(sessions.total, TOTAL_MAX + 1 - REPLIES_MAX / 2);
        let changed: Vec<_> = sessions.take_changed().into_iter().map(|(client, _)| client.0).collect();
        assert_eq!(changed, [0, clients]);
    }

    fn added(positions: std::ops::Range<u32>) -> Option<Outcome> {
        let written = StoredReply { commit: at(1), deleted: 3, otherwise: false };
        let sums = positions.map(|position| (position, &[b'1'; REPLY_BYTES][..])).collect();
        Some(Outcome::Added(Arc::new(AddedReply { written, sums })))
    }

    #[test]
    fn a_merge_keeps_the_sums_of_both_parts() {
        let plain = added(0..0).and_then(|outcome| outcome.written()).map(Outcome::Written);
        for parts in [[added(0..2), added(1..3)], [plain.clone(), added(0..3)], [added(0..3), plain]] {
            let [mut own, other] = parts.map(|outcome| {
                let mut sessions = Sessions::default();
                sessions.settle(&tag(1, 1, 1), outcome);
                sessions
            });
            other.rows().for_each(|(client, row)| own.absorb(client, &row, SessionTime(0)).unwrap());
            assert_eq!(own.admit(&tag(1, 1, 1)), Admission::Repeated(added(0..3).unwrap()));
        }
    }

    #[test]
    fn sums_count_towards_the_shard_limit() {
        let mut sessions = Sessions::default();
        let outcome = added(0..64);
        for client in 0..TOTAL_MAX as u128 / 64 {
            sessions.settle(&tag(client, 1, 1), outcome.clone());
        }
        assert_eq!(sessions.admit(&tag(0, 1, 1)), Admission::Stale);
    }

    proptest! {
        #[test]
        fn stored_sessions_are_loaded_as_they_were(
            uses in proptest::collection::vec((0u128..4, 1u64..50, 0u64..40, 0u8..5), 1..60),
        ) {
            let mut sessions = Sessions::default();
            let mut stored = BTreeMap::new();
            for (step, (client, sequence, lowest, kind)) in (1u64..).zip(uses) {
                let commit = Timestamp(at(step * 100).0 + step);
                let tag = tag(client, sequence.max(lowest), lowest);
                sessions.advance(commit);
                if sessions.admit(&tag) != Admission::Stale {
                    let counted = Arc::new(CounterReply { commit, value: step.to_string().into() });
                    let counted = Some(Outcome::Counted(counted));
                    let outcome = [written(commit), counted, added(0..9), Some(Outcome::Refused), None];
                    sessions.settle(&tag, outcome[usize::from(kind)].clone());
                }
                for (client, row) in sessions.take_changed() {
                    match row {
                        Some(row) => stored.insert(client, row),
                        None => stored.remove(&client),
                    };
                }
            }
            let mut loaded = Sessions::new(sessions.clock());
            for (client, row) in &stored {
                loaded.load(*client, row).unwrap();
            }
            let outcomes = loaded.by_client.values().flat_map(|session| session.outcomes.values());
            prop_assert_eq!(loaded.total, outcomes.map(Outcome::weight).sum::<usize>());
            prop_assert_eq!(loaded.total, sessions.total);
            prop_assert_eq!(loaded.by_client, sessions.by_client);
            prop_assert_eq!(loaded.by_use, sessions.by_use);
            prop_assert_eq!(loaded.with_outcomes, sessions.with_outcomes);
        }
    }
}
