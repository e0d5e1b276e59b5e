//! What a command does: a pure function of the state, the commit timestamp and the command.
//!
//! Invariants: nothing but its arguments decides; a refusal changes no key; the first condition that does not hold is
//! the one reported; a write that was refused once is never applied later; within a command a later operation sees an
//! earlier one; a key has expired once a command commits at or after that time, for all replicas alike, and does not come back; a lease ends by the
//! shard's session clock, in which time that nobody could write does not count;
//! what a prepared transaction has locked is not touched.
//!
//! Not here: where the state is read from (overlay); how edits are written (apply); steps of transactions over several shards (steps).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_proto::timestamp::Timestamp;

use super::session::{Admission, Outcome, Remembered, Sessions};
use super::steps;
use super::transactions::Transactions;
use crate::command::{
    Command, Condition, Ends, Expected, Expiry, LEASED, NO_OWNER, Operation, Reply, SEAL_MARK_BYTES, SessionTag,
    Versioned, seal_mark,
};
use crate::data_engine::rows::Stamp;
use crate::data_engine::{Access, Held};
use crate::transaction::TransactionId;

/// What is stored under a key.
pub(crate) struct Version<'a> {
    pub(crate) stamp: Stamp,
    pub(crate) value: Cow<'a, [u8]>,
}

/// The state a command finds, with keys that have expired and are not collected yet. Reading may fail: that is no reply but the end
/// of the replica.
pub(crate) trait View {
    /// Why reading failed.
    type Error;
    /// When a key was written; None if it does not exist.
    fn stamp(&self, key: &[u8]) -> Result<Option<Stamp>, Self::Error>;
    /// A key's latest version.
    fn version(&self, key: &[u8]) -> Result<Option<Version<'_>>, Self::Error>;
    /// Goes through the keys of a range in order, until one is named that ends it.
    fn walk(&self, range: &KeyRange, ends: &mut dyn FnMut(&[u8], Stamp) -> bool) -> Result<(), Self::Error>;
    /// What is remembered of clients.
    fn sessions(&self) -> &Sessions;
    /// What is held of transactions over several shards.
    fn transactions(&self) -> &Transactions;
    /// Whose state it is.
    fn shard(&self) -> ShardId;
    /// Whether overwritten versions are kept.
    fn keeps_history(&self) -> bool;
}

/// One change of the state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Edit<'a> {
    /// Keeps a version that ends with this commit.
    Keep { key: &'a [u8], stamp: Stamp, value: Vec<u8> },
    /// Writes a key.
    Put { key: &'a [u8], value: Cow<'a, [u8]>, ends: Ends },
    /// Has a lease last longer: its version stays what it is.
    Renew { key: &'a [u8], value: Cow<'a, [u8]>, stamp: Stamp },
    /// Deletes a key that exists.
    Delete { key: &'a [u8] },
    /// Marks a key, so that it is found once it has expired.
    Mark { key: &'a [u8], expires: Timestamp },
    /// Removes such a mark.
    Unmark { key: &'a [u8], expires: Timestamp },
    /// Records the write in its session: what became of it, or that it came again.
    Settle { tag: SessionTag, outcome: Option<Outcome> },
    /// Keeps the state as of this commit readable for a while, and since an earlier moment if there is one.
    Cut { keep_ms: u64, since: Option<Timestamp> },
    /// What is held of a transaction from now on.
    Hold { id: TransactionId, held: Option<Box<Held>> },
}

/// The reply and what changes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Decision<'a> {
    pub(crate) reply: Reply,
    pub(crate) edits: Vec<Edit<'a>>,
}

/// Decides one command that commits at `commit`.
pub(crate) fn decide<'a, V: View>(
    view: &V,
    commit: Timestamp,
    command: &Command<'a>,
) -> Result<Decision<'a>, V::Error> {
    if let Some(step) = command.step() {
        return steps::decide(view, commit, command, step);
    }
    let settle = |outcome| command.session.map(|tag| Edit::Settle { tag, outcome });
    let unchanged = |reply, outcome| Decision { reply, edits: settle(outcome).into_iter().collect() };
    let was_refused = match command.session.map(|tag| view.sessions().admit(&tag)) {
        Some(Admission::Stale) => return Ok(Decision { reply: Reply::SessionStale, edits: Vec::new() }),
        Some(Admission::Full) => return Ok(Decision { reply: Reply::SessionsFull, edits: Vec::new() }),
        Some(Admission::Repeated(Outcome::Written(first))) => return Ok(unchanged(first.into(), None)),
        Some(Admission::Repeated(Outcome::Refused)) => true,
        Some(Admission::Fresh) | None => false,
    };
    if view.transactions().lock_out(command) {
        return Ok(Decision { reply: Reply::Locked, edits: Vec::new() });
    }
    if let Some(denial) = denial(view, commit, &command.conditions)? {
        return Ok(Decision { reply: denial, edits: Vec::new() });
    }
    let (then, otherwise) = command.either();
    let refusal = refusal(view, commit, &command.conditions)?;
    let is_refused = refusal.is_some();
    if let Some(refusal) = refusal.filter(|_| otherwise.is_none()) {
        return Ok(unchanged(refusal, Some(Outcome::Refused)));
    }
    if was_refused {
        // Its caller may have been told so: it must not be applied, though it would be now.
        return Ok(unchanged(Reply::SessionStale, None));
    }
    let (mut edits, deleted) = operate(view, commit, if is_refused { otherwise.unwrap_or_default() } else { then })?;
    edits.extend(cut(command));
    let written = Remembered { commit, deleted, otherwise: is_refused };
    edits.extend(settle(Some(Outcome::Written(written))));
    Ok(Decision { reply: written.into(), edits })
}

/// That the moment of this command stays readable, if it asks for that.
pub(super) fn cut<'a>(command: &Command<'_>) -> Option<Edit<'a>> {
    let since = command
        .operations
        .iter()
        .find_map(|operation| if let Operation::Since { at } = operation { Some(*at) } else { None });
    command.operations.iter().find_map(|operation| {
        if let Operation::Cut { keep_ms } = operation { Some(Edit::Cut { keep_ms: *keep_ms, since }) } else { None }
    })
}

/// Returns the reply to a command that names a lease which its user does not own. No other condition may be evaluated before,
/// because a refusal shows the key.
pub(super) fn denial<V: View>(
    view: &V,
    at: Timestamp,
    conditions: &[Condition<'_>],
) -> Result<Option<Reply>, V::Error> {
    for Condition { key, expected } in conditions {
        let Expected::OwnedBy { user, or_unowned } = *expected else { continue };
        let Some(stamp) = view.stamp(key)?.filter(|stamp| stamp.is_alive(at)) else { continue };
        let owner = stamp.ends.lease_owner().unwrap_or(NO_OWNER);
        let is_allowed = if owner == NO_OWNER { or_unowned } else { owner == user };
        if !is_allowed {
            return Ok(Some(Reply::NotOwner { key: Bytes::copy_from_slice(key) }));
        }
    }
    Ok(None)
}

/// The answer that the first condition gives which does not hold; None if all do.
pub(super) fn refusal<V: View>(
    view: &V,
    at: Timestamp,
    conditions: &[Condition<'_>],
) -> Result<Option<Reply>, V::Error> {
    let mut named = None;
    for (condition, position) in conditions.iter().zip(0..) {
        if let Expected::NoOthers(before) = condition.expected {
            let named = named.get_or_insert_with(|| named_keys(conditions));
            if has_others(view, at, (condition.key, before), named)? {
                return Ok(Some(Reply::Refused { condition: position, current: None }));
            }
        } else if !holds(view, at, condition)? {
            let current = view.version(condition.key)?.filter(|version| version.stamp.is_alive(at));
            let current = current.map(|Version { stamp: Stamp { commit, ends }, value }| Versioned {
                commit,
                value: Bytes::from(value.into_owned()),
                ends,
            });
            return Ok(Some(Reply::Refused { condition: position, current }));
        }
    }
    Ok(None)
}

/// What operations that commit together change, and how many deletes find a key.
pub(super) fn operate<'a, V: View>(
    view: &V,
    commit: Timestamp,
    operations: &[Operation<'a>],
) -> Result<(Vec<Edit<'a>>, u32), V::Error> {
    let asks = view.keeps_history() || operations.iter().any(Operation::reads);
    let edits = Vec::with_capacity(operations.len() + 1);
    let mut changes = Changes { view, commit, edits, touched: asks.then(BTreeMap::new) };
    let mut deleted = 0;
    for operation in operations {
        match *operation {
            Operation::Put { key, value } => changes.put(key, Cow::Borrowed(value), Ends::Never)?,
            Operation::PutUntil { key, value, expiry } => {
                changes.unmark(key)?;
                changes.put(key, Cow::Borrowed(value), changes.ends(expiry))?;
            }
            Operation::Delete { key } => deleted += u32::from(changes.delete(key)?),
            Operation::Expire { key, expiry } => {
                changes.expire(key, expiry.map(|expiry| changes.ends(expiry)).unwrap_or_default())?;
            }
            // What a transaction goes by stays as it is.
            Operation::Collect { key, .. } | Operation::Release { key, .. }
                if view.transactions().is_locked(key, Access::Write) => {}
            Operation::Collect { key, expired } => changes.collect(key, expired, None)?,
            Operation::Release { key, lease } => changes.collect(key, LEASED, Some(lease))?,
            Operation::Step(_) | Operation::Cut { .. } | Operation::Since { .. } | Operation::Otherwise => {}
        }
    }
    Ok((changes.edits, deleted))
}

fn holds<V: View>(view: &V, at: Timestamp, condition: &Condition<'_>) -> Result<bool, V::Error> {
    let stamp = || Ok(view.stamp(condition.key)?.filter(|stamp| stamp.is_alive(at)));
    Ok(match condition.expected {
        Expected::Value(value) => {
            view.version(condition.key)?.is_some_and(|version| version.stamp.is_alive(at) && version.value == value)
        }
        Expected::SealedAs(marks) => view.version(condition.key)?.is_some_and(|version| {
            let mark = seal_mark(&version.value).filter(|_| version.stamp.is_alive(at));
            mark.is_some_and(|mark| marks.chunks(SEAL_MARK_BYTES).any(|one| one == mark))
        }),
        Expected::WrittenAt(commit) => stamp()?.map(|stamp| stamp.commit) == Some(commit),
        Expected::Exists(exists) => stamp()?.is_some() == exists,
        // It is of no key.
        Expected::NoOthers(_) => false,
        // Checked by `denial`.
        Expected::OwnedBy { .. } => true,
    })
}

/// The keys of the client's conditions that are of one key.
fn named_keys<'a>(conditions: &[Condition<'a>]) -> BTreeSet<&'a [u8]> {
    let is_of_key =
        |condition: &&Condition<'_>| !matches!(condition.expected, Expected::NoOthers(_) | Expected::OwnedBy { .. });
    conditions.iter().filter(is_of_key).map(|condition| condition.key).collect()
}

/// Whether a range holds a key that is not named.
fn has_others<V: View>(
    view: &V,
    at: Timestamp,
    (start, before): (&[u8], &[u8]),
    named: &BTreeSet<&[u8]>,
) -> Result<bool, V::Error> {
    let copy = Bytes::copy_from_slice;
    let Some(range) = KeyRange::new(copy(start), copy(before)) else { return Ok(false) };
    let mut found = false;
    view.walk(&range, &mut |key, stamp| {
        found = stamp.is_alive(at) && !named.contains(key);
        found
    })?;
    Ok(found)
}

/// A moment as a timestamp can have it.
fn within_time(ms: u64) -> Timestamp {
    Timestamp::from_millis(ms.min(EXPIRES_MS_MAX))
}

/// The edits of one command so far.
struct Changes<'a, 'v, V> {
    view: &'v V,
    commit: Timestamp,
    edits: Vec<Edit<'a>>,
    /// What this command left of the keys that it changed; None if nothing of it asks.
    touched: Option<BTreeMap<&'a [u8], Option<Stamp>>>,
}

impl<'a, V: View> Changes<'a, '_, V> {
    /// What ends a version that is written now.
    fn ends(&self, expiry: Expiry) -> Ends {
        match expiry {
            Expiry::After(ms) => Ends::At(within_time(self.commit.millis().saturating_add(ms))),
            Expiry::At(ms) => Ends::At(within_time(ms)),
            Expiry::Lease(ms) => Ends::Lease { until: self.lived().saturating_add(ms), owner: NO_OWNER },
            Expiry::OwnedLease { ms, owner } => Ends::Lease { until: self.lived().saturating_add(ms), owner },
            Expiry::With(lease) => Ends::With(lease),
        }
    }

    /// What leases end by.
    fn lived(&self) -> u64 {
        self.view.sessions().clock().now().0
    }

    fn touch(&mut self, key: &'a [u8], left: Option<Stamp>) {
        if let Some(touched) = &mut self.touched {
            touched.insert(key, left);
        }
    }

    fn touched(&self, key: &[u8]) -> Option<Option<Stamp>> {
        self.touched.as_ref()?.get(key).copied()
    }

    /// What is under a key now, also if it has expired.
    fn found(&self, key: &[u8]) -> Result<Option<Stamp>, V::Error> {
        self.touched(key).map_or_else(|| self.view.stamp(key), Ok)
    }

    fn put(&mut self, key: &'a [u8], value: Cow<'a, [u8]>, ends: Ends) -> Result<(), V::Error> {
        self.keep(key)?;
        self.touch(key, Some(Stamp { commit: self.commit, ends }));
        self.edits.extend(ends.marked().map(|expires| Edit::Mark { key, expires }));
        self.edits.push(Edit::Put { key, value, ends });
        Ok(())
    }

    /// Tells whether there was a key that had not expired.
    fn delete(&mut self, key: &'a [u8]) -> Result<bool, V::Error> {
        let Some(found) = self.found(key)? else { return Ok(false) };
        self.unmark(key)?;
        self.keep(key)?;
        self.touch(key, None);
        self.edits.push(Edit::Delete { key });
        Ok(found.is_alive(self.commit))
    }

    fn expire(&mut self, key: &'a [u8], ends: Ends) -> Result<(), V::Error> {
        let Some(found) = self.found(key)?.filter(|found| found.is_alive(self.commit)) else { return Ok(()) };
        let written = self.edits.iter().rev().find_map(|edit| {
            let Edit::Put { key: written, value, .. } = edit else { return None };
            (*written == key).then(|| value.clone())
        });
        let value = match written {
            Some(value) => Some(value),
            None => self.view.version(key)?.map(|version| Cow::Owned(version.value.into_owned())),
        };
        let Some(value) = value else { return Ok(()) };
        if let (Ends::Lease { until: before, owner }, Ends::Lease { until, owner: user }) = (found.ends, ends) {
            // A renewal never changes the owner, and one user cannot use it to end the lease of another.
            let is_foreign = owner != NO_OWNER && user != NO_OWNER && user != owner;
            let until = if is_foreign { until.max(before) } else { until };
            let stamp = Stamp { ends: Ends::Lease { until, owner }, ..found };
            self.touch(key, Some(stamp));
            self.edits.push(Edit::Renew { key, value, stamp });
            return Ok(());
        }
        self.unmark(key)?;
        self.put(key, value, ends)
    }

    /// A key that was written again since has another mark, or none. `ended` is a lease that has.
    fn collect(&mut self, key: &'a [u8], expired: Timestamp, ended: Option<LeaseId>) -> Result<(), V::Error> {
        let ends = self.found(key)?.map(|found| found.ends).unwrap_or_default();
        let is_over = match ends {
            Ends::Never => false,
            Ends::At(at) => at <= self.commit,
            Ends::Lease { until, .. } => until <= self.lived(),
            Ends::With(lease) => ended == Some(lease),
        };
        if ends.marked() != Some(expired) {
            self.edits.push(Edit::Unmark { key, expires: expired });
        } else if is_over {
            self.delete(key)?;
        }
        Ok(())
    }

    /// Removes the mark of what is under a key now. A put that does not expire leaves it, since it does not look: it is found to be
    /// of no key when its time has come.
    fn unmark(&mut self, key: &'a [u8]) -> Result<(), V::Error> {
        let expires = self.found(key)?.and_then(|found| found.ends.marked());
        self.edits.extend(expires.map(|expires| Edit::Unmark { key, expires }));
        Ok(())
    }

    /// What the command itself wrote before never was a version of its own. A lease that it renewed still has its version.
    fn keep(&mut self, key: &'a [u8]) -> Result<(), V::Error> {
        let is_own = |left: Option<Stamp>| left.is_none_or(|left| left.commit == self.commit);
        if self.view.keeps_history()
            && !self.touched(key).is_some_and(is_own)
            && let Some(Version { stamp, value }) = self.view.version(key)?
        {
            self.edits.push(Edit::Keep { key, stamp, value: value.into_owned() });
        }
        Ok(())
    }
}
