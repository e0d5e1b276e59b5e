//! Accompanies the commands of one chunk through `apply`: translates etcd operations, numbers the edits, and collects
//! the events for the change buffer.

use std::borrow::Cow;
use std::collections::BTreeSet;

use bytes::Bytes;
use kv_proto::etcd::{lease_ttl_ms, lease_value};
use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::etcdserverpb::RequestOp;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, Lease, Refusal, Reply as CallReply};
use kv_proto::timestamp::Timestamp;
use prost::Message as _;
use typed_arena::Arena;

use super::copies::{self, CopiedKeys};
use super::txn::{Evaluator, KeyChange, RETURNED_BYTES, State, Visitor, Work};
use super::{lease_end, numbering, retries};
use crate::command::{Command, EtcdOperation, Expiry, LEASED, Operation, Reply, SessionTag, Versioned};
use crate::data_engine::rows::{VersionHeader, damaged};
use crate::data_engine::{
    CallError, ChunkWrites, DataError, DeletedRange, EtcdShard, LatestRow, Progress, RevisionChanges, Revisions,
    RowValue, usable_lease,
};
use crate::state_machine::decide::{Edit, View as _};
use crate::state_machine::overlay::Overlay;
use crate::state_machine::session::{Admission, Outcome};

/// A chunk buffers replaced versions up to this size. Watchers read its later revisions from the journal.
const BUFFERED_BYTES_MAX: usize = 4 << 20;

/// The largest put whose old version is read before its conditions are evaluated.
const PREFETCHED_BYTES_MAX: usize = 16 << 10;

/// A call that was decoded before its chunk is applied.
pub(crate) struct DecodedCall<'a> {
    /// The call's bytes in its log entry. Their address identifies the command.
    pub(crate) encoded: &'a [u8],
    pub(crate) call: Call,
}

/// The etcd state of one chunk. For each command, call `translate`, `number`, `count_replaced` and `finish`, in this
/// order.
pub(crate) struct EtcdWriter<'a> {
    shard: EtcdShard,
    arena: &'a Arena<Bytes>,
    /// Some of the remaining calls of the chunk, in log order.
    decoded: &'a [DecodedCall<'a>],
    /// The term of the current entry.
    term: u64,
    returnable_bytes: usize,
    /// The reply to the current command, if it is a call.
    reply: Option<CallReply>,
    /// The session of the current command, if it is a call.
    session: Option<SessionTag>,
    /// The revision of the first reply, if the current command is a retry.
    first_revision: Option<i64>,
    work: Work,
    /// The keys whose values the current command keeps. Its puts have empty values until they are numbered.
    unchanged_values: BTreeSet<Bytes>,
    copied: CopiedKeys<'a>,
    /// The versions that the current command replaces, if its revision is buffered.
    replaced: Vec<Option<Versioned>>,
    bufferable_bytes: usize,
    buffered: Vec<RevisionChanges>,
    /// Whether the chunk consists of one large deletion, and the ranges that remain to be deleted for it.
    is_large_deletion: bool,
    deleted_ranges: Vec<DeletedRange>,
    /// The ranges that the current command deletes, unless it is refused.
    undecided_ranges: Vec<DeletedRange>,
}

impl<'a> EtcdWriter<'a> {
    /// Returns `None` for the shard of any other keyspace. `arena` stores the keys and values of translated commands.
    pub(crate) fn new(
        progress: &Progress,
        arena: &'a Arena<Bytes>,
        decoded: &'a [DecodedCall<'a>],
        is_watched: bool,
        is_large_deletion: bool,
    ) -> Option<Self> {
        Some(Self {
            shard: EtcdShard::of(progress)?,
            arena,
            decoded,
            term: 0,
            returnable_bytes: 0,
            reply: None,
            session: None,
            first_revision: None,
            work: Work::default(),
            unchanged_values: BTreeSet::new(),
            copied: CopiedKeys::default(),
            replaced: Vec::new(),
            bufferable_bytes: if is_watched { BUFFERED_BYTES_MAX } else { 0 },
            buffered: Vec::new(),
            is_large_deletion,
            deleted_ranges: Vec::new(),
            undecided_ranges: Vec::new(),
        })
    }

    /// Starts a log entry. Its replies have values only if a proposer waits for them.
    pub(crate) fn begin_entry(&mut self, term: u64, is_awaited: bool) {
        self.term = term;
        self.returnable_bytes = if is_awaited { RETURNED_BYTES } else { 0 };
    }

    pub(crate) fn revisions(&self) -> Revisions {
        self.shard.revisions
    }

    /// Returns the command to apply instead of `command`, if any.
    pub(crate) fn translate(
        &mut self,
        command: &Command<'a>,
        overlay: &mut Overlay<'a, '_>,
        commit: Timestamp,
    ) -> Result<Option<Command<'a>>, DataError> {
        self.work = Work::default();
        let revisions = &mut self.shard.revisions;
        let mut operations = Vec::new();
        match command.operations[..] {
            [
                Operation::Etcd(
                    EtcdOperation::Call { encoded, generation, .. }
                    | EtcdOperation::LargeDeletion { encoded, generation, .. },
                ),
            ] => {
                if revisions.must_raise(generation) {
                    revisions.resume(overlay.sessions().clock().now().0);
                    revisions.raise(generation, commit);
                }
                let call = self.decode(encoded)?;
                let reply = match command.session.map_or(Admission::Fresh, |tag| overlay.sessions().admit(&tag)) {
                    Admission::Fresh => match self.call(&call, overlay, &mut operations) {
                        Ok(reply) => reply,
                        Err(CallError::Refused(why)) => CallReply { refusal: why.into(), ..CallReply::default() },
                        Err(CallError::Data(error)) => return Err(error),
                    },
                    Admission::Repeated(Outcome::Etcd(first)) => {
                        let reply = retries::repeated_reply(&first, &call)?;
                        self.first_revision = Some(reply.revision);
                        reply
                    }
                    // `decide` rejects the call for its session.
                    Admission::Repeated(_) | Admission::Stale | Admission::Full => {
                        return Ok(Some(Command { session: command.session, conditions: Vec::new(), operations }));
                    }
                };
                self.reply = Some(reply);
                self.session = command.session;
            }
            [Operation::Etcd(EtcdOperation::Release { revision, commit })] => revisions.release(revision, commit),
            [Operation::Etcd(EtcdOperation::Recovered)] => revisions.is_recovered = true,
            [Operation::Etcd(EtcdOperation::BeginCounting)] => revisions.begin_counting(commit),
            [Operation::Etcd(EtcdOperation::CompleteCounters(earlier))] => {
                if let Some(sizes) = &mut revisions.sizes {
                    sizes.complete(earlier);
                }
            }
            [Operation::Etcd(EtcdOperation::Trim { revision, commit })] => revisions.trim(revision, commit),
            [.., Operation::Etcd(EtcdOperation::Pause { generation })] => {
                revisions.generation = revisions.generation.max(generation);
                revisions.is_paused = true;
                self.copied = CopiedKeys::of(&command.operations);
                return Ok(None);
            }
            [Operation::Collect { expired: LEASED, .. } | Operation::Release { .. }, ..] if revisions.is_paused => {}
            [end @ Operation::Collect { key, expired: LEASED }] => {
                operations.push(copies::postponement(overlay, &self.shard, key)?.unwrap_or(end));
            }
            // etcd clients choose lease ids, so a lease may exist again by the time that the leader cleans up after it.
            [Operation::Release { .. }, ..] => {
                for operation in &command.operations {
                    if let Operation::Release { lease, .. } = operation
                        && overlay.stamp(&self.shard.encode(&lease.key()))?.is_none()
                    {
                        operations.push(*operation);
                    }
                }
            }
            _ => return Ok(None),
        }
        Ok(Some(Command { session: None, conditions: Vec::new(), operations }))
    }

    /// Decodes a call, unless the chunk has it already. Passes over the calls of skipped commands.
    fn decode(&mut self, encoded: &[u8]) -> Result<Cow<'a, Call>, DataError> {
        let mut remaining = self.decoded.iter();
        let Some(found) = remaining.find(|decoded| std::ptr::eq(decoded.encoded, encoded)) else {
            return Call::decode(encoded).map(Cow::Owned).map_err(|_| damaged("etcd call"));
        };
        self.decoded = remaining.as_slice();
        Ok(Cow::Borrowed(&found.call))
    }

    /// Evaluates a call, and adds its operations unless it fails.
    fn call(
        &mut self,
        call: &Call,
        overlay: &mut Overlay<'a, '_>,
        operations: &mut Vec<Operation<'a>>,
    ) -> Result<CallReply, CallError> {
        let Self { shard, work, returnable_bytes, .. } = self;
        let (arena, is_large_deletion) = (self.arena, self.is_large_deletion);
        let keep = |bytes: Bytes| -> &'a [u8] { arena.alloc(bytes) };
        match &call.kind {
            Some(Kind::Txn(txn)) => {
                // A failed condition makes this read needless, so it is only for values that are probably small.
                if let [RequestOp { request: Some(Request::RequestPut(put)) }] = &txn.success[..]
                    && put.value.len() <= PREFETCHED_BYTES_MAX
                {
                    overlay.prefetch(shard.encode(&put.key))?;
                }
                let (reply, changes) =
                    Evaluator { state: overlay, shard, call, work, returnable_bytes, is_large_deletion }
                        .evaluate(txn)?;
                self.undecided_ranges = changes.deleted_ranges;
                self.unchanged_values = changes.unchanged_values;
                overlay.preload(changes.deleted.into_iter().map(|(key, header)| (keep(key), header)).collect());
                operations.extend(changes.in_order.into_iter().map(|change| match change {
                    KeyChange::Put { key, value, lease: 0 } => Operation::Put { key: keep(key), value: keep(value) },
                    KeyChange::Put { key, value, lease } => {
                        let expiry = Expiry::With(LeaseId(lease.cast_unsigned()));
                        Operation::PutUntil { key: keep(key), value: keep(value), expiry }
                    }
                    KeyChange::Delete { key } => Operation::Delete { key: keep(key) },
                }));
                Ok(reply)
            }
            Some(Kind::Compact(revision)) => {
                shard.revisions.compact(*revision)?;
                Ok(CallReply::default())
            }
            Some(Kind::Grant(grant)) => {
                let key = keep(shard.lease_key(grant.id));
                // A new lease must not adopt the keys that a large one has left for the leader's cleanup.
                let mut has_keys = false;
                overlay.walk_attached(shard, LeaseId(grant.id.cast_unsigned()), &mut |_, _| {
                    has_keys = true;
                    true
                })?;
                if has_keys || overlay.stamp(key)?.is_some() {
                    return Err(Refusal::LeaseExists.into());
                }
                let ms = grant.ttl.cast_unsigned().saturating_mul(1000);
                let expiry = Expiry::OwnedLease { ms, owner: call.user };
                operations.push(Operation::PutUntil { key, value: keep(lease_value(ms)), expiry });
                Ok(lease_reply(ms))
            }
            Some(Kind::Renew(id)) => {
                let key = keep(shard.lease_key(*id));
                let ms = lease_ttl_ms(&usable_lease(call, overlay.get(key)?)?.value);
                operations.push(Operation::Expire { key, expiry: Some(Expiry::Lease(ms)) });
                Ok(lease_reply(ms))
            }
            Some(Kind::Revoke(id)) => {
                let key = keep(shard.lease_key(*id));
                usable_lease(call, overlay.get(key)?)?;
                operations.push(Operation::Delete { key });
                Ok(CallReply::default())
            }
            Some(
                Kind::Page(_)
                | Kind::Events(_)
                | Kind::Lease(_)
                | Kind::Leases(_)
                | Kind::Snapshot(_)
                | Kind::Status(_),
            )
            | None => Ok(CallReply::default()),
        }
    }

    /// Completes the edits of a command, and notes them for the key index. Call it before `overlay` records them.
    pub(crate) fn number(
        &mut self,
        overlay: &Overlay<'a, '_>,
        mut edits: Vec<Edit<'a>>,
        commit: Timestamp,
        changed: &mut ChunkWrites,
    ) -> Result<Vec<Edit<'a>>, DataError> {
        let unchanged_values = std::mem::take(&mut self.unchanged_values);
        for edit in &mut edits {
            if let Edit::Put { key, value, .. } = edit
                && unchanged_values.contains(*key)
            {
                *value = RowValue::Unchanged;
            }
        }
        edits.extend(lease_end::delete_attached(overlay, &self.shard, &edits, commit, &mut self.work, self.arena)?);
        let mut edits = numbering::number(overlay, &mut self.shard, edits, commit, &mut changed.indexed)?;
        std::mem::take(&mut self.copied).apply(&mut edits, &mut self.shard.revisions);
        self.count_written(overlay, &edits)?;
        for key in edits.iter().filter_map(Edit::changed_key).filter(|key| self.shard.is_visible(key)) {
            if self.bufferable_bytes == 0 {
                self.replaced.clear();
                break;
            }
            let previous = overlay.owned_version(key)?;
            self.bufferable_bytes =
                self.bufferable_bytes.saturating_sub(RevisionChanges::change_bytes(previous.as_ref()));
            self.replaced.push(previous);
        }
        Ok(edits)
    }

    /// Adds the versions that numbered edits leave to the size counters.
    fn count_written(&mut self, overlay: &Overlay<'a, '_>, edits: &[Edit<'a>]) -> Result<(), DataError> {
        let Some(mut sizes) = self.shard.revisions.sizes else { return Ok(()) };
        // Only a hidden key can still have several changes, of which the last one counts.
        let mut seen = BTreeSet::new();
        for edit in edits.iter().rev() {
            let is_last = edit.changed_key().is_some_and(|key| self.shard.is_visible(key) || seen.insert(key));
            if is_last && let Edit::Put { key, value, .. } = edit {
                let value_bytes = match value {
                    RowValue::New(value) => value.len(),
                    RowValue::Unchanged => overlay.header(key)?.map_or(0, |header| header.value_bytes),
                };
                sizes.add(self.shard.decode(key), value_bytes);
            }
        }
        self.shard.revisions.sizes = Some(sizes);
        Ok(())
    }

    /// Records in the size counters that the current command has moved a version to the history.
    pub(crate) fn count_replaced(&mut self, key: &[u8], value_bytes: usize) {
        let key = self.shard.decode(key);
        if let Some(sizes) = &mut self.shard.revisions.sizes {
            sizes.replace(key, value_bytes);
        }
    }

    /// Returns the size of a write that costs about as much as the keys that the current command has visited.
    pub(crate) fn cost_bytes(&self) -> usize {
        self.work.cost_bytes()
    }

    /// Records the rows of a command and the outcome of a call. Returns the reply to send instead of `reply`.
    pub(crate) fn finish(
        &mut self,
        overlay: &mut Overlay<'a, '_>,
        reply: Reply,
        rows: &[LatestRow],
        commit: Timestamp,
    ) -> Reply {
        if !self.replaced.is_empty() {
            let all = rows.iter().filter(|row| !row.is_renewed()).map(|row| row.change(commit));
            let mut changes = Vec::with_capacity(self.replaced.len());
            changes.extend(all.filter(|change| self.shard.is_visible(&change.key)).zip(self.replaced.drain(..)));
            self.buffered.push(RevisionChanges { revision: self.shard.revisions.current, commit, changes });
        }
        let is_applied = reply.commit().is_some();
        let ranges = std::mem::take(&mut self.undecided_ranges);
        if is_applied {
            self.deleted_ranges.extend(ranges);
        }
        let session = self.session.take();
        let first_revision = self.first_revision.take();
        let Some(own) = self.reply.take().filter(|_| is_applied) else { return reply };
        let mut own = Box::new(self.shard.complete(own, self.term));
        own.revision = first_revision.unwrap_or(own.revision);
        let reply = Reply::Etcd { commit, reply: own };
        if let Some(tag) = session {
            let outcome = if first_revision.is_none() { retries::stored_outcome(&reply) } else { None };
            overlay.sessions_mut().settle(&tag, outcome);
        }
        reply
    }

    /// Returns the revisions for the change buffer, and the ranges of a large deletion.
    pub(crate) fn into_results(self) -> (Vec<RevisionChanges>, Vec<DeletedRange>) {
        (self.buffered, self.deleted_ranges)
    }
}

fn lease_reply(ttl_ms: u64) -> CallReply {
    let seconds = ttl_ms.div_ceil(1000).cast_signed();
    let lease = Lease { granted_seconds: seconds, remaining_seconds: seconds, ..Lease::default() };
    CallReply { lease: Some(lease), ..CallReply::default() }
}

impl State for Overlay<'_, '_> {
    fn header(&self, key: &[u8]) -> Result<Option<VersionHeader>, CallError> {
        Ok(self.stamp(key)?)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, CallError> {
        Ok(self.owned_version(key)?)
    }

    fn walk(&self, range: &KeyRange, visit: Visitor<'_>) -> Result<(), CallError> {
        let mut last = Ok(false);
        self.walk_headers(range, true, &mut |key, header| {
            last = visit(key, header);
            !matches!(last, Ok(false))
        })?;
        last.map(drop)
    }
}
