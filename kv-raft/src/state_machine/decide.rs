//! Evaluates a command (a conditional write) as a pure function of the shard's state and the commit timestamp. The
//! result is a reply and a list of edits.
//!
//! Invariants:
//! - a refused command changes no key, reports its first failed condition, and is never applied by a retry;
//! - each operation sees the effects of earlier operations of the command;
//! - a key expires permanently, on all replicas alike, when a command commits at or after its expiry time;
//! - leases expire by the shard's session clock, which does not count outages;
//! - keys that a prepared transaction has locked are not changed.
//!
//! Not here: reading the state (`overlay`); writing the edits (`apply`); two-phase commit (`steps`); increments
//! and adds (`counter`).

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{SLOT_PREFIX_BYTES, prefix_end};
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_proto::redis_rows::{HEADS_END, head_key, user_key};
use kv_proto::timestamp::Timestamp;

use super::session::{Admission, Outcome, Sessions, StoredReply};
use super::transactions::Transactions;
use super::{counter, leases, steps};
use crate::admin_command::{PinHolder, PinId};
use crate::command::{
    Command, Condition, Expected, Expiry, FINGERPRINT_BYTES, Form, KeyRevisions, LEASED, Lifetime, NO_OWNER, Operation,
    Reply, SessionTag, encrypted_fingerprint,
};
use crate::data_engine::rows::VersionHeader;
use crate::data_engine::{Access, RowValue, TransactionRecord};
use crate::transaction::TransactionId;

/// After this many rows that are not heads, a search for heads seeks to the next slot, because a slot may hold gibibytes
/// of pages after its heads.
const IGNORED_ROWS_MAX: usize = 64;

/// The stored version of a key.
pub(crate) struct Version<'a> {
    pub(crate) stamp: VersionHeader,
    pub(crate) value: Cow<'a, [u8]>,
}

/// The state that a command is evaluated against. It includes expired keys that are not yet removed. A read error is
/// fatal for the replica.
pub(crate) trait View {
    /// Why reading failed.
    type Error;
    /// Returns a key's commit timestamp and expiry, or `None` if it is absent.
    fn stamp(&self, key: &[u8]) -> Result<Option<VersionHeader>, Self::Error>;
    /// A key's latest version.
    fn version(&self, key: &[u8]) -> Result<Option<Version<'_>>, Self::Error>;
    /// Visits the keys of a range in order, until `ends` returns true.
    fn walk(&self, range: &KeyRange, ends: &mut dyn FnMut(&[u8], VersionHeader) -> bool) -> Result<(), Self::Error>;
    /// Returns the client sessions.
    fn sessions(&self) -> &Sessions;
    /// Returns the unresolved cross-shard transactions.
    fn transactions(&self) -> &Transactions;
    /// Returns the shard's id.
    fn shard(&self) -> ShardId;
    /// Returns the commit timestamp of the previous command.
    fn last_commit(&self) -> Timestamp;
    /// Whether overwritten versions are kept.
    fn keeps_history(&self) -> bool;
}

/// One change of the state.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Edit<'a> {
    /// Copies the version that the key had before this command, if any, to the history. The edit does not hold the
    /// value, because a small command can replace gibibytes.
    Keep { key: &'a [u8] },
    /// Writes a key.
    Put { key: &'a [u8], value: RowValue<'a>, ends: Lifetime, revisions: KeyRevisions },
    /// Extends a lease without creating a new version.
    Renew { key: &'a [u8], value: RowValue<'a>, stamp: VersionHeader },
    /// Deletes a key that exists.
    Delete { key: &'a [u8] },
    /// Adds a key to the expiry index.
    Mark { key: &'a [u8], expires: Timestamp },
    /// Removes a key from the expiry index.
    Unmark { key: &'a [u8], expires: Timestamp },
    /// Adds a key to the index of a lease's keys, or removes it.
    SetAttached { key: &'a [u8], lease: LeaseId, is_attached: bool },
    /// Records the write's outcome in its session. `None` records only a retry.
    Settle { tag: SessionTag, outcome: Option<Outcome> },
    /// Pins a snapshot at this commit, or from `since` on.
    PinSnapshot { keep_ms: u64, since: Option<Extension>, holder: Arc<PinHolder> },
    /// Releases the pins with this id, or all pins.
    Unpin { only: Option<PinId> },
    /// Sets or deletes a transaction's record.
    SetTransaction { id: TransactionId, txn_record: Option<Box<TransactionRecord>> },
}

impl<'a> Edit<'a> {
    /// Returns the key of a put or a deletion.
    pub(super) fn changed_key(&self) -> Option<&'a [u8]> {
        if let Self::Put { key, .. } | Self::Delete { key } = self { Some(key) } else { None }
    }
}

/// The earlier timestamp to which a new pin reaches back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extension {
    /// Only if another pin holds the timestamp. Earlier feature levels propose this.
    IfPinned(Timestamp),
    /// Unless the safepoint has passed the timestamp.
    IfReadable(Timestamp),
}

/// A command's reply and edits.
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
    match command.form() {
        Form::Step(step) => steps::decide(view, commit, command, step),
        Form::Counter { value } => counter::decide(view, commit, command, value),
        // `range_deletion` and `etcd` have turned the last three into deletions and puts, if they change anything.
        Form::Write
        | Form::BulkLoad
        | Form::RangeDeletion { .. }
        | Form::EtcdCall { .. }
        | Form::LargeEtcdDeletion { .. } => decide_write(view, commit, command),
    }
}

fn decide_write<'a, V: View>(view: &V, commit: Timestamp, command: &Command<'a>) -> Result<Decision<'a>, V::Error> {
    let settle = |outcome| command.session.map(|tag| Edit::Settle { tag, outcome });
    let unchanged = |reply, outcome| Decision { reply, edits: settle(outcome).into_iter().collect() };
    if let Some(reply) = command.session.and_then(|tag| steps::other_attempt(view, tag)) {
        return Ok(Decision { reply, edits: Vec::new() });
    }
    let was_refused = match command.session.map(|tag| view.sessions().admit(&tag)) {
        Some(Admission::Stale | Admission::Repeated(Outcome::Counted(_) | Outcome::Etcd(_))) => {
            return Ok(Decision { reply: Reply::SessionStale, edits: Vec::new() });
        }
        Some(Admission::Full) => return Ok(Decision { reply: Reply::SessionsFull, edits: Vec::new() }),
        Some(Admission::Repeated(Outcome::Written(first))) => return Ok(unchanged(first.into(), None)),
        Some(Admission::Repeated(Outcome::Added(first))) => {
            return Ok(unchanged(if command.has_adds() { Reply::from(&*first) } else { Reply::SessionStale }, None));
        }
        Some(Admission::Repeated(Outcome::Refused)) => true,
        Some(Admission::Fresh) | None => false,
    };
    if view.transactions().lock_out(command) || leases::converts_locked_key(view, command)? {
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
    if command.has_adds()
        && let Some(decision) = counter::check_adds(view, commit, command)?
    {
        return Ok(decision);
    }
    if let Some(decision) = leases::check_attachments(view, commit, command)? {
        return Ok(decision);
    }
    if was_refused {
        // The client may have seen the refusal, so the retry must not apply even though its conditions now hold.
        return Ok(unchanged(Reply::Aborted, None));
    }
    if command.operations.iter().any(|operation| matches!(operation, Operation::Patch { .. })) {
        // `patches` has turned them into puts, unless another write has replaced a base.
        return Ok(Decision { reply: Reply::PatchOutdated, edits: Vec::new() });
    }
    let (mut edits, deleted) = operate(view, commit, if is_refused { otherwise.unwrap_or_default() } else { then })?;
    edits.extend(snapshot_pin(command));
    let (reply, outcome) = counter::applied(command, StoredReply { commit, deleted, otherwise: is_refused });
    edits.extend(settle(Some(outcome)));
    Ok(Decision { reply, edits })
}

/// Returns the edit that pins a snapshot, if the command requests one.
pub(super) fn snapshot_pin<'a>(command: &Command<'_>) -> Option<Edit<'a>> {
    let mut lifetime_ms = None;
    let mut since = None;
    let mut holder = None;
    for operation in &command.operations {
        if let Operation::PinSnapshot { keep_ms } = *operation {
            lifetime_ms = Some(keep_ms);
        } else if let Operation::Since { at } = *operation {
            since = Some(Extension::IfPinned(at));
        } else if let Operation::SinceReadable { at } = *operation {
            since = Some(Extension::IfReadable(at));
        } else if let Operation::HeldBy { id, name } = *operation {
            holder = Some(Arc::new(PinHolder { id, name: name.to_owned() }));
        }
    }
    lifetime_ms.map(|keep_ms| Edit::PinSnapshot { keep_ms, since, holder: holder.unwrap_or_default() })
}

/// Returns the reply to a command that names a lease which its user does not own. No other condition may be evaluated
/// before, because a refusal shows the key.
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

/// Returns the refusal for the first failed condition, or `None` if all hold.
pub(super) fn refusal<V: View>(
    view: &V,
    at: Timestamp,
    conditions: &[Condition<'_>],
) -> Result<Option<Reply>, V::Error> {
    let mut named = None;
    for (condition, position) in conditions.iter().zip(0..) {
        if let Some(before) = condition.expected.range_end() {
            let named = named.get_or_insert_with(|| named_keys(conditions));
            let only_heads = matches!(condition.expected, Expected::NoOtherHeads(_));
            if has_others(view, at, (condition.key, before), only_heads, named)? {
                return Ok(Some(Reply::Refused { condition: position, current: None }));
            }
        } else if !holds(view, at, condition)? {
            let current = view.version(condition.key)?.filter(|version| version.stamp.is_alive(at));
            let current = current.map(|Version { stamp, value }| stamp.with_value(value.into_owned().into()));
            return Ok(Some(Reply::Refused { condition: position, current }));
        }
    }
    Ok(None)
}

/// Returns the edits of `operations`, and the number of keys that they delete.
pub(super) fn operate<'a, V: View>(
    view: &V,
    commit: Timestamp,
    operations: &[Operation<'a>],
) -> Result<(Vec<Edit<'a>>, u32), V::Error> {
    operate_as_of(view, commit, commit, operations)
}

/// Like [`operate`], for operations whose conditions were checked at `checked`. A key that was alive then still counts as
/// alive.
pub(super) fn operate_as_of<'a, V: View>(
    view: &V,
    checked: Timestamp,
    commit: Timestamp,
    operations: &[Operation<'a>],
) -> Result<(Vec<Edit<'a>>, u32), V::Error> {
    let asks = view.keeps_history() || operations.iter().any(Operation::reads);
    let may_repeat_keys = || !operations.iter().filter_map(Operation::key).is_sorted_by(|key, next| key < next);
    let edits = Vec::with_capacity(operations.len() + 1);
    let touched = (asks && may_repeat_keys()).then(BTreeMap::new);
    let mut changes = EditBuilder { view, checked, commit, edits, touched };
    let mut deleted = 0;
    for operation in operations {
        match *operation {
            Operation::Put { key, value } => changes.put(key, RowValue::New(value), Lifetime::Never),
            Operation::PutUntil { key, value, expiry } => {
                changes.unmark(key)?;
                changes.put(key, RowValue::New(value), changes.ends(expiry));
            }
            Operation::Delete { key } => deleted += u32::from(changes.delete(key)?),
            Operation::Expire { key, expiry } => {
                changes.expire(key, expiry.map(|expiry| changes.ends(expiry)).unwrap_or_default())?;
            }
            Operation::SetCounter { key, value: Some(value), expiry } => {
                let is_new = !changes.found(key)?.is_some_and(|found| found.is_alive(commit));
                changes.set_counter(key, value, expiry, is_new)?;
            }
            Operation::Add { key, sum: Some(sum), expiry, is_new, .. } => {
                changes.set_counter(key, sum, expiry, is_new)?
            }
            Operation::SetCounter { value: None, .. } | Operation::Add { sum: None, .. } | Operation::Assume(_) => {}
            // Keep keys that a transaction has locked.
            Operation::Collect { key, .. } | Operation::Release { key, .. }
                if view.transactions().is_locked(key, Access::Write) => {}
            Operation::Collect { key, expired } => changes.collect(key, expired, None)?,
            Operation::Release { key, lease } => changes.collect(key, LEASED, Some(lease))?,
            Operation::Unpin { only } => changes.edits.push(Edit::Unpin { only }),
            // `range_deletion`, `patches` and `etcd` replace these with deletions and puts.
            Operation::DeleteRange { .. }
            | Operation::DeleteHeads { .. }
            | Operation::Patch { .. }
            | Operation::Etcd(_) => {}
            Operation::Step(_)
            | Operation::StepOf(..)
            | Operation::PinSnapshot { .. }
            | Operation::Since { .. }
            | Operation::SinceReadable { .. }
            | Operation::HeldBy { .. }
            | Operation::Otherwise
            | Operation::CheckLeases(_)
            | Operation::Ingest => {}
        }
    }
    Ok((changes.edits, deleted))
}

pub(super) fn holds<V: View>(view: &V, at: Timestamp, condition: &Condition<'_>) -> Result<bool, V::Error> {
    let stamp = || Ok(view.stamp(condition.key)?.filter(|stamp| stamp.is_alive(at)));
    Ok(match condition.expected {
        Expected::Value(value) => {
            view.version(condition.key)?.is_some_and(|version| version.stamp.is_alive(at) && version.value == value)
        }
        Expected::EncryptedAs(marks) => view.version(condition.key)?.is_some_and(|version| {
            let mark = encrypted_fingerprint(&version.value).filter(|_| version.stamp.is_alive(at));
            mark.is_some_and(|mark| marks.chunks(FINGERPRINT_BYTES).any(|one| one == mark))
        }),
        Expected::WrittenAt(commit) => stamp()?.map(|stamp| stamp.commit) == Some(commit),
        Expected::Exists(exists) => stamp()?.is_some() == exists,
        Expected::StillAbsent { checked_at, .. } => checked_at == Some(view.last_commit()) && stamp()?.is_none(),
        Expected::AbsentUntil(latest) => at <= latest && stamp()?.is_none(),
        // Range conditions are checked by `has_others`.
        Expected::NoOthers(_) | Expected::NoOtherHeads(_) => false,
        // Checked by `denial`.
        Expected::OwnedBy { .. } => true,
    })
}

/// Returns the keys of the client's single-key conditions.
fn named_keys<'a>(conditions: &[Condition<'a>]) -> BTreeSet<&'a [u8]> {
    let is_of_key = |condition: &&Condition<'_>| {
        condition.expected.range_end().is_none() && !matches!(condition.expected, Expected::OwnedBy { .. })
    };
    conditions.iter().filter(is_of_key).map(|condition| condition.key).collect()
}

/// Returns whether the range contains a live key that is not in `named`. With `only_heads`, the other rows of a Redis
/// database do not count.
fn has_others<V: View>(
    view: &V,
    at: Timestamp,
    (start, before): (&[u8], &[u8]),
    only_heads: bool,
    named: &BTreeSet<&[u8]>,
) -> Result<bool, V::Error> {
    let copy = Bytes::copy_from_slice;
    let mut from = Some(copy(start));
    let mut found = false;
    while let Some(range) = from.take().and_then(|from| KeyRange::new(from, copy(before))) {
        let mut ignored = 0;
        view.walk(&range, &mut |key, stamp| {
            match key.split_at_checked(SLOT_PREFIX_BYTES).filter(|(_, row)| only_heads && *row >= HEADS_END) {
                Some((slot, _)) if ignored >= IGNORED_ROWS_MAX => from = prefix_end(slot),
                Some(_) => ignored += 1,
                None => found = stamp.is_alive(at) && !named.contains(key) && (!only_heads || is_head(key)),
            }
            found || from.is_some()
        })?;
    }
    Ok(found)
}

/// Returns whether an encoded key is the head of a Redis key. Other APIs can write rows among the heads that are not.
pub(super) fn is_head(key: &[u8]) -> bool {
    let row = key.get(SLOT_PREFIX_BYTES..).unwrap_or_default();
    // Only a row that begins like an internal one needs the copies below.
    if row.first().is_some_and(|first| *first != u8::MAX) {
        return true;
    }
    let row = Bytes::copy_from_slice(row);
    user_key(&row).is_some_and(|key| head_key(&key) == row)
}

/// Converts Unix milliseconds to a timestamp, capped at the latest supported expiry.
fn within_time(ms: u64) -> Timestamp {
    Timestamp::from_millis(ms.min(EXPIRES_MS_MAX))
}

/// The edits of one command so far.
struct EditBuilder<'a, 'v, V> {
    view: &'v V,
    /// The time at which deletions and changes of expiry find a key alive or expired.
    checked: Timestamp,
    commit: Timestamp,
    edits: Vec<Edit<'a>>,
    /// The state of each key that this command has changed. `None` if no operation can read a key that another one wrote.
    touched: Option<BTreeMap<&'a [u8], Option<VersionHeader>>>,
}

impl<'a, V: View> EditBuilder<'a, '_, V> {
    /// Resolves a requested expiry against the current time.
    fn ends(&self, expiry: Expiry) -> Lifetime {
        match expiry {
            Expiry::After(ms) => Lifetime::At(within_time(self.commit.millis().saturating_add(ms))),
            Expiry::At(ms) => Lifetime::At(within_time(ms)),
            Expiry::Lease(ms) => Lifetime::Lease { until: self.session_time().saturating_add(ms), owner: NO_OWNER },
            Expiry::OwnedLease { ms, owner } | Expiry::Renewal { ms, owner } => {
                Lifetime::Lease { until: self.session_time().saturating_add(ms), owner }
            }
            Expiry::With(lease) => Lifetime::With(lease),
        }
    }

    /// Returns the session clock's time, by which leases expire.
    fn session_time(&self) -> u64 {
        self.view.sessions().clock().now().0
    }

    fn touch(&mut self, key: &'a [u8], left: Option<VersionHeader>) {
        if let Some(touched) = &mut self.touched {
            touched.insert(key, left);
        }
    }

    fn touched(&self, key: &[u8]) -> Option<Option<VersionHeader>> {
        self.touched.as_ref()?.get(key).copied()
    }

    /// Returns the header of the key's current version, even if it has expired.
    fn found(&self, key: &[u8]) -> Result<Option<VersionHeader>, V::Error> {
        self.touched(key).map_or_else(|| self.view.stamp(key), Ok)
    }

    fn put(&mut self, key: &'a [u8], value: RowValue<'a>, ends: Lifetime) {
        self.keep(key);
        self.touch(key, Some(VersionHeader::new(self.commit, ends)));
        self.edits.extend(ends.marked().map(|expires| Edit::Mark { key, expires }));
        self.edits.push(Edit::Put { key, value, ends, revisions: KeyRevisions::NONE });
    }

    /// Writes a key and keeps its expiry, even one that has passed since a transaction prepared the sum. A new key gets
    /// `expiry`.
    fn set_counter(
        &mut self,
        key: &'a [u8],
        value: &'a [u8],
        expiry: Option<Expiry>,
        is_new: bool,
    ) -> Result<(), V::Error> {
        let ends = match self.found(key)?.filter(|_| !is_new) {
            Some(found) => found.ends,
            None => {
                self.unmark(key)?;
                expiry.map(|expiry| self.ends(expiry)).unwrap_or_default()
            }
        };
        self.put(key, RowValue::New(value), ends);
        Ok(())
    }

    /// Deletes a key. Returns whether it existed and had not expired.
    fn delete(&mut self, key: &'a [u8]) -> Result<bool, V::Error> {
        let Some(found) = self.found(key)? else { return Ok(false) };
        self.remove(key, found.ends);
        Ok(found.is_alive(self.checked))
    }

    /// Deletes a stored key and its entry in the expiry index. The caller has read `ends`, which saves another lookup.
    fn remove(&mut self, key: &'a [u8], ends: Lifetime) {
        self.edits.extend(ends.marked().map(|expires| Edit::Unmark { key, expires }));
        self.keep(key);
        self.touch(key, None);
        self.edits.push(Edit::Delete { key });
    }

    fn expire(&mut self, key: &'a [u8], ends: Lifetime) -> Result<(), V::Error> {
        let Some(found) = self.found(key)?.filter(|found| found.is_alive(self.checked)) else { return Ok(()) };
        let written = self.edits.iter().rev().find_map(|edit| {
            let Edit::Put { key: written, value, .. } = edit else { return None };
            (*written == key).then_some(*value)
        });
        let value = written.unwrap_or(RowValue::Unchanged);
        if let (Lifetime::Lease { until: before, owner }, Lifetime::Lease { until, owner: user }) = (found.ends, ends) {
            // A renewal never changes the owner, and one user cannot use it to end the lease of another.
            let is_foreign = owner != NO_OWNER && user != NO_OWNER && user != owner;
            let until = if is_foreign { until.max(before) } else { until };
            let stamp = VersionHeader { ends: Lifetime::Lease { until, owner }, ..found };
            self.touch(key, Some(stamp));
            self.edits.push(Edit::Renew { key, value, stamp });
            return Ok(());
        }
        self.unmark(key)?;
        self.put(key, value, ends);
        Ok(())
    }

    /// Deletes a key if it has expired, or is attached to the lease `ended`. If the key was rewritten, only its stale
    /// index entry is removed.
    fn collect(&mut self, key: &'a [u8], expired: Timestamp, ended: Option<LeaseId>) -> Result<(), V::Error> {
        let ends = self.found(key)?.map(|found| found.ends).unwrap_or_default();
        let is_over = match ends {
            Lifetime::Never => false,
            Lifetime::At(at) => at <= self.commit,
            Lifetime::Lease { until, .. } => until <= self.session_time(),
            Lifetime::With(lease) => ended == Some(lease),
        };
        if ends.marked() != Some(expired) {
            self.edits.push(Edit::Unmark { key, expires: expired });
        } else if is_over {
            self.remove(key, ends);
        }
        Ok(())
    }

    /// Removes the key's entry in the expiry index. A plain put does not read, so it leaves a stale entry that is
    /// removed when it is due.
    fn unmark(&mut self, key: &'a [u8]) -> Result<(), V::Error> {
        let expires = self.found(key)?.and_then(|found| found.ends.marked());
        self.edits.extend(expires.map(|expires| Edit::Unmark { key, expires }));
        Ok(())
    }

    /// Moves the key's version to the history, unless this command wrote it. A lease that this command renewed still
    /// has its old version.
    fn keep(&mut self, key: &'a [u8]) {
        let is_own = |left: Option<VersionHeader>| left.is_none_or(|left| left.commit == self.commit);
        if self.view.keeps_history() && !self.touched(key).is_some_and(is_own) {
            self.edits.push(Edit::Keep { key });
        }
    }
}
