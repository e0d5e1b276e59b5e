//! Applies a chunk of committed Raft entries: evaluates each command, then publishes all changes atomically.
//!
//! Invariants: a chunk's data, sessions, membership and applied log id change together; chunk boundaries do not
//! affect the result.
//!
//! Not here: waiting for the log's fsync (`state_machine`); applying a command (`commands`); old versions, which may be
//! written ahead of their chunk (`history`); writing to RocksDB (`data_engine::write_buffer`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use openraft::EntryPayload;
use typed_arena::Arena;

use super::commands::{Applier, Effects, EntryCommands, EntryPlace};
use super::etcd::{DecodedCall, DeletedValues, EtcdWriter, stored_outcome};
use super::footprint::Footprint;
use super::history::HistoryWriter;
use super::overlay::Overlay;
use super::session::Sessions;
use super::transactions::Transactions;
use crate::admin_command::AdminCommand;
use crate::blocking::off_async_threads;
use crate::command::{Command, EtcdOperation, Expected, Form, LEASED, Operation, Replies, Reply};
use crate::data_engine::{
    ChunkChanges, ChunkValues, ChunkWrites, DataEngine, DataError, DeletedRange, EtcdShard, LocalReplicaState,
    Progress, RowKind, Store, Table, TransactionRecord, WrittenKinds, keys, rows,
};
use crate::transaction::{Step, TransactionId};
use crate::types::{Entry, LogId, StoredMembership};

/// A chunk ends early, after the entry with which it has written values of this size. Small entries get there by
/// changing the expiry of large values, or by committing prepared transactions.
const WRITTEN_BYTES_MAX: usize = 4 << 20;

/// The mutable state of a replica's state machine.
pub(crate) struct Core {
    engine: DataEngine,
    replica_state: Arc<LocalReplicaState>,
    sessions: Sessions,
    transactions: Transactions,
}

/// A chunk whose commands are decoded.
#[derive(Default)]
pub(crate) struct Chunk<'a> {
    entries: Vec<(LogId, Content<'a>)>,
    /// Whether any command must read before it writes.
    pub(super) reads: bool,
    /// Whether any command may do much more work than its size suggests.
    may_be_slow: bool,
    /// Whether any command removes an expired lease. In an etcd keyspace, that deletes the lease's keys.
    ends_leases: bool,
    /// The transactions that its commands commit or abort. Their prepared commands determine the work.
    finished: Vec<TransactionId>,
    /// The size of the values that its patches yield.
    patched_bytes: usize,
    /// Whether any command is not a part of a sorted bulk load.
    has_ordinary_commands: bool,
    /// How many of the first entries no proposer waits for. Their refusals omit the current value, which may be large.
    pub(crate) unawaited: usize,
    /// Whether memory is reserved for its copies. They must then leave the memory that is over its budget.
    pub(crate) is_charged: bool,
    /// The disk space for its old versions, once [`Core::measure`] has estimated it.
    pub(super) disk_bytes: u64,
    /// How many operations its commands hold.
    pub(super) operations: usize,
    /// The etcd calls that [`Core::measure`] has decoded.
    pub(super) decoded_calls: Vec<DecodedCall<'a>>,
    /// Whether its only command is a large deletion.
    is_large_deletion: bool,
}

enum Content<'a> {
    Nothing,
    Commands(EntryCommands<'a>),
    AdminCommand(Timestamp, Box<AdminCommand>),
    Membership(StoredMembership),
}

impl<'a> Chunk<'a> {
    /// Decodes entries, which must be in log order. An undecodable entry is corruption, because it cannot have been
    /// proposed. A large deletion gets a chunk of its own, so the chunk may lack the last entries.
    pub(crate) fn decode(shard: ShardId, entries: impl Iterator<Item = &'a Entry>) -> Result<Self, DataError> {
        let mut chunk = Self::default();
        for entry in entries {
            let content = match &entry.payload {
                EntryPayload::Blank => Content::Nothing,
                EntryPayload::Membership(membership) => {
                    Content::Membership(StoredMembership::new(Some(entry.log_id), membership.clone()))
                }
                EntryPayload::Normal(batch) if batch.is_admin() => {
                    let damaged = |error| DataError::Failed(format!("shard {shard}, entry {}: {error}", entry.log_id));
                    let (stamp, admin) = batch.decode_admin().map_err(damaged)?;
                    Content::AdminCommand(stamp, Box::new(admin))
                }
                EntryPayload::Normal(batch) => {
                    let damaged = |error| DataError::Failed(format!("shard {shard}, entry {}: {error}", entry.log_id));
                    let (stamp, commands) = batch.decode().map_err(damaged)?;
                    let is_large_deletion =
                        matches!(&commands[..], [only] if matches!(only.form(), Form::LargeEtcdDeletion { .. }));
                    if is_large_deletion && !chunk.entries.is_empty() {
                        break;
                    }
                    chunk.is_large_deletion = is_large_deletion;
                    chunk.operations += commands.iter().map(|command| command.operations.len()).sum::<usize>();
                    chunk.reads |= commands.iter().any(reads);
                    chunk.may_be_slow |= commands.iter().any(may_be_slow);
                    chunk.ends_leases |= commands.iter().any(ends_lease);
                    chunk.finished.extend(commands.iter().filter_map(finished_transaction));
                    chunk.patched_bytes += commands.iter().map(Command::patched_bytes).sum::<usize>();
                    chunk.has_ordinary_commands |= commands.iter().any(|command| !is_bulk_load(command));
                    Content::Commands(EntryCommands { stamp, commands, rewrite_mib_max: batch.rewrite_mib_max() })
                }
            };
            chunk.entries.push((entry.log_id, content));
            if chunk.is_large_deletion {
                break;
            }
        }
        Ok(chunk)
    }

    /// Returns the commands of each entry.
    pub(super) fn commands(&self) -> impl Iterator<Item = &[Command<'a>]> {
        self.entries.iter().map(|(_, content)| match content {
            Content::Commands(entry) => entry.commands.as_slice(),
            Content::Nothing | Content::AdminCommand(..) | Content::Membership(_) => &[],
        })
    }

    /// Leaves all but the first `entries` to the next chunk.
    pub(super) fn truncate(&mut self, entries: usize) {
        self.entries.truncate(entries);
    }

    /// Applies the entries up to the one that reaches [`WRITTEN_BYTES_MAX`], and returns their replies.
    fn apply_entries(&self, applier: &mut Applier<'a, '_>) -> Result<Vec<Replies>, DataError> {
        applier.effects.changed.is_bulk_load = !self.has_ordinary_commands;
        applier.effects.changed.latest.reserve(self.operations);
        let mut replies = Vec::with_capacity(self.entries.len());
        for (log_id, content) in &self.entries {
            assert!(Some(*log_id) > applier.progress.applied, "entries are applied in log order");
            applier.progress.applied = Some(*log_id);
            let changed = &mut applier.effects.changed;
            let mut answers = Vec::new();
            match content {
                Content::Nothing => {}
                Content::Membership(membership) => {
                    applier.progress.membership = Arc::new(membership.clone());
                    changed.membership = true;
                }
                Content::AdminCommand(stamp, admin) => {
                    applier.overlay.sessions_mut().advance(*stamp);
                    changed.quarantined = changed.quarantined.or(admin.condemns(applier.replica_state.replica));
                }
                Content::Commands(entry) => {
                    let is_awaited = replies.len() >= self.unawaited;
                    let is_last = replies.len() + 1 == self.entries.len();
                    answers = applier.apply_entry(entry, EntryPlace { log_id: *log_id, is_awaited, is_last })?;
                }
            }
            replies.push(Replies(answers));
            if applier.effects.written_bytes >= WRITTEN_BYTES_MAX {
                break;
            }
        }
        Ok(replies)
    }

    /// Adds the keys that the chunk's large deletion has removed from `ranges` to its reply, also in its session.
    fn complete_large_deletion(&self, ranges: &[DeletedRange], replies: &mut [Replies], sessions: &mut Sessions) {
        let Some(only) = replies.first_mut().and_then(|replies| replies.0.first_mut()) else { return };
        if let Reply::Etcd { reply, .. } = only {
            for range in ranges {
                reply.results.get_mut(range.operation).into_iter().for_each(|result| result.changed += range.keys);
            }
        }
        if let Some((_, Content::Commands(entry))) = self.entries.first()
            && let Some(tag) = entry.commands.first().and_then(|command| command.session)
        {
            sessions.settle(&tag, stored_outcome(only));
        }
    }
}

fn reads(command: &Command<'_>) -> bool {
    !command.conditions.is_empty() || command.operations.iter().any(Operation::reads)
}

fn ends_lease(command: &Command<'_>) -> bool {
    command.operations.iter().any(|operation| matches!(operation, Operation::Collect { expired: LEASED, .. }))
}

fn is_bulk_load(command: &Command<'_>) -> bool {
    command.form() == Form::BulkLoad
}

fn finished_transaction(command: &Command<'_>) -> Option<TransactionId> {
    let is_finish = matches!(command.step(), Some(Step::Finish { .. }));
    command.session.filter(|_| is_finish).map(|tag| tag.transaction())
}

/// Returns false if the command reads at most the header of each key that it names. Patches and the finish step of a
/// transaction are judged by the size of what they write.
fn may_be_slow(command: &Command<'_>) -> bool {
    let is_plain = |operation: &Operation<'_>| {
        matches!(
            operation,
            Operation::Put { .. }
                | Operation::PutUntil { .. }
                | Operation::Delete { .. }
                | Operation::Patch { .. }
                | Operation::Collect { .. }
                | Operation::Ingest
                | Operation::CheckLeases(_)
                | Operation::Step(_)
                | Operation::StepOf(..)
                | Operation::Etcd(EtcdOperation::Call { is_small: true, .. })
        )
    };
    !command.conditions.iter().all(|condition| {
        matches!(
            condition.expected,
            Expected::WrittenAt(_) | Expected::Exists(_) | Expected::StillAbsent { .. } | Expected::AbsentUntil(_)
        )
    }) || !command.operations.iter().all(is_plain)
}

impl Core {
    /// Loads the sessions and unresolved transactions. Blocking.
    pub(crate) fn load(engine: DataEngine, replica_state: Arc<LocalReplicaState>) -> Result<Self, DataError> {
        // A replica that was stopped in this process may have buffered rows, and loading reads only RocksDB.
        replica_state.write_out(engine.store())?;
        replica_state.locks.clear();
        let mut transactions = load_transactions(engine.store(), &replica_state, &replica_state.progress())?;
        transactions.release()?;
        // Watchers from a failed node may resume here, and need the changes that log replay is about to apply.
        replica_state.change_buffer.begin(engine.store().change_buffer_budget(), &replica_state.progress());
        let mut core = Self { engine, replica_state, sessions: Sessions::default(), transactions };
        core.reload_sessions()?;
        Ok(core)
    }

    /// Returns whether the next commands may have to keep the versions that they replace.
    fn keeps_history(&self) -> bool {
        let progress = self.replica_state.progress();
        self.replica_state.keeps_history(&progress.pins, progress.last_commit)
    }

    /// Returns whether a chunk may read values, or writes more than `bytes_max` through patches and prepared commands.
    pub(crate) fn may_be_slow(&self, chunk: &Chunk<'_>, bytes_max: usize) -> bool {
        let mut bytes = chunk.patched_bytes;
        // A transaction that the same chunk prepares has no record yet, and counts as one of the chunk's commands.
        let is_slow = |id: &TransactionId| {
            let Some(TransactionRecord::Prepared { command, .. }) = self.transactions.txn_record(*id) else {
                return false;
            };
            bytes += command.len();
            bytes > bytes_max || Command::decode(command).is_ok_and(|prepared| may_be_slow(&prepared))
        };
        let deletes_leased_keys = chunk.ends_leases && self.replica_state.progress().revisions.is_some();
        chunk.may_be_slow
            || deletes_leased_keys
            || chunk.patched_bytes > bytes_max
            || chunk.finished.iter().any(is_slow)
    }

    /// Returns the memory to reserve for a chunk, or 0 if it copies at most `free_bytes` of stored values. Ends the chunk
    /// with the entry that may reach [`WRITTEN_BYTES_MAX`]. May block on the disk.
    pub(crate) fn measure(&mut self, chunk: &mut Chunk<'_>, free_bytes: usize) -> Result<usize, DataError> {
        let store = self.engine.store();
        let may_rewrite =
            chunk.may_be_slow || chunk.ends_leases || chunk.patched_bytes > 0 || !chunk.finished.is_empty();
        if !may_rewrite && !store.may_have_headers() {
            return Ok(0);
        }
        let progress = self.replica_state.progress();
        let keeps_history = self.replica_state.keeps_history(&progress.pins, progress.last_commit);
        if !may_rewrite && !keeps_history && progress.revisions.is_none() {
            return Ok(0);
        }
        // The rows of a destroyed replica may be gone.
        let writer = self.replica_state.writer();
        if writer.destroyed {
            return Err(DataError::NotHeld(self.replica_state.shard));
        }
        let areas = &progress.areas;
        let state = Overlay::new(store, &self.replica_state, areas, &mut self.sessions, &mut self.transactions, false);
        let deleted = DeletedValues::new(store, &self.replica_state);
        let mut footprint = Footprint::new(state, EtcdShard::of(&progress), deleted, keeps_history);
        let mut bytes = 0;
        let mut entries = 0;
        let mut decoded_calls = Vec::new();
        while let Some((_, content)) = chunk.entries.get(entries).filter(|_| bytes < WRITTEN_BYTES_MAX) {
            if let Content::Commands(entry) = content {
                // A command for keys that have moved is refused, and their extents are unknown here.
                for command in entry.commands.iter().filter(|command| command.is_within(&progress.range)) {
                    bytes += footprint.add(command, &mut decoded_calls)?;
                }
            }
            entries += 1;
            if footprint.disk_bytes() >= WRITTEN_BYTES_MAX as u64 {
                break;
            }
        }
        chunk.disk_bytes = footprint.disk_bytes();
        chunk.truncate(entries);
        if bytes > free_bytes {
            // A chunk that may wait for memory keeps no decoded calls.
            return Ok(ChunkValues::new(store, &self.replica_state).memory_bytes(bytes));
        }
        chunk.decoded_calls = decoded_calls;
        Ok(0)
    }

    pub(crate) fn engine(&self) -> &DataEngine {
        &self.engine
    }

    pub(crate) fn replica_state(&self) -> &Arc<LocalReplicaState> {
        &self.replica_state
    }

    pub(super) fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    pub(super) fn set_transactions(&mut self, transactions: Transactions) {
        self.transactions = transactions;
    }

    pub(super) fn sessions_mut(&mut self) -> &mut Sessions {
        &mut self.sessions
    }

    #[cfg(test)]
    pub(crate) fn session_clock(&self) -> crate::data_engine::session_clock::SessionClock {
        self.sessions.clock()
    }

    /// Reloads the sessions from the replica's current journal.
    pub(crate) fn reload_sessions(&mut self) -> Result<(), DataError> {
        let store = self.engine.store();
        let (start, end) = RowKind::Sessions.in_journal(&self.replica_state.progress());
        let mut found = store.scan(Table::Meta, &start, &end);
        let mut sessions = Sessions::new(self.replica_state.progress().session_clock);
        while let Some((key, row)) = found.row()? {
            let client = keys::decode_session(key).ok_or_else(|| rows::damaged("session's key"))?;
            sessions.load(client, row)?;
            found.advance();
        }
        self.sessions = sessions;
        Ok(())
    }

    /// Drains the write buffer, as backpressure when the buffers are full. Blocking.
    pub(crate) fn make_room(&self) -> Result<(), DataError> {
        self.replica_state.make_room(self.engine.store())
    }

    /// Applies a chunk atomically and returns the replies of each entry. It stops after the entry that reaches
    /// [`WRITTEN_BYTES_MAX`], and the caller applies the rest as another chunk. May block on the disk if commands read.
    pub(crate) fn apply(&mut self, chunk: &Chunk<'_>) -> Result<Vec<Replies>, DataError> {
        let replica_state = Arc::clone(&self.replica_state);
        let store = Arc::clone(self.engine.store());
        store.check_healthy()?;
        let writer = replica_state.writer();
        if writer.destroyed {
            return Err(DataError::NotHeld(replica_state.shard));
        }
        let mut progress = Progress::clone(&replica_state.progress());
        let areas = progress.areas.clone();
        let reads = chunk.reads || self.keeps_history();
        let arena = Arena::new();
        let mut overlay =
            Overlay::new(&store, &replica_state, &areas, &mut self.sessions, &mut self.transactions, reads);
        *overlay.pins_mut() = std::mem::take(&mut progress.pins);
        let followed = replica_state.change_buffer.is_active().then(Vec::new);
        let mut applier = Applier {
            replica_state: &replica_state,
            arena: &arena,
            reads: chunk.reads,
            overlay,
            values: ChunkValues::new(&store, &replica_state),
            history: HistoryWriter::new(&store, &replica_state, &areas),
            etcd: EtcdWriter::new(&progress, &arena, &chunk.decoded_calls, followed.is_some(), chunk.is_large_deletion),
            progress,
            effects: Effects { followed, ..Effects::default() },
        };
        let mut replies = chunk.apply_entries(&mut applier)?;
        let Applier { mut overlay, values, etcd, mut progress, effects, .. } = applier;
        let Effects { mut changed, copies, followed, commits_staged, deleted_keys, .. } = effects;
        progress.pins = std::mem::take(overlay.pins_mut());
        progress.drop_obsolete_journals();
        changed.sessions = self.sessions.take_changed();
        progress.session_clock = self.sessions.clock();
        let quarantined = changed.quarantined;
        let (first_expiry, last_expiry) = (changed.first_expiry, changed.last_expiry);
        let leased = std::mem::take(&mut changed.leased);
        let watch_position = progress.watch_position();
        let (revisions, mut deleted_ranges) = etcd.map(EtcdWriter::into_results).unwrap_or_default();
        let followed = followed.map(|ends| ChunkChanges::new(&changed.latest, &ends, commits_staged, revisions));
        let written_kinds = if deleted_ranges.is_empty() {
            replica_state.searched_rows.kinds_of(&changed.latest)
        } else {
            WrittenKinds::ALL
        };
        let absences = replica_state.absences.lock();
        absences.forget(store.absences(), changed.put_keys().chain(deleted_keys));
        if deleted_ranges.is_empty() {
            replica_state.observers.record(changed.written_keys());
        } else {
            replica_state.observers.record_unknown();
        }
        replica_state.readable_index.store(progress.applied.map_or(0, |applied| applied.index), Ordering::SeqCst);
        replica_state.raise_floor(progress.safepoint);
        let progress = if values.is_large() || !deleted_ranges.is_empty() {
            let ranges = &mut deleted_ranges;
            let complete = |ranges: &[DeletedRange], changed: &mut ChunkWrites| {
                chunk.complete_large_deletion(ranges, &mut replies, &mut self.sessions);
                changed.sessions.extend(self.sessions.take_changed());
            };
            off_async_threads(|| replica_state.write_large_chunk(&store, changed, &values, ranges, progress, complete))?
        } else {
            let progress = Arc::new(progress);
            replica_state.write_buffer.add(&store, changed, Arc::clone(&progress));
            progress
        };
        replica_state.publish(progress);
        drop(absences);
        replica_state.searched_rows.record(written_kinds);
        if values.has_omitted() || !deleted_ranges.is_empty() {
            replica_state.change_buffer.restart(&replica_state.progress());
        } else if let Some(noted) = followed {
            replica_state.change_buffer.push(noted, watch_position);
        }
        self.transactions.release()?;
        self.engine.record_copies(&replica_state, copies);
        first_expiry.into_iter().for_each(|first| replica_state.expiries.came_between(first, last_expiry));
        self.engine.lease_ends().record(&leased);
        replica_state.leased.came(leased, self.sessions.clock().now());
        if let Some(checked) = quarantined {
            replica_state.quarantine(checked);
        }
        if chunk.is_charged {
            self.return_to_budget()?;
        }
        drop(writer);
        Ok(replies)
    }

    /// Waits until the write buffers and memtables have room for the rows of the last chunk.
    fn return_to_budget(&self) -> Result<(), DataError> {
        let store = self.engine.store();
        off_async_threads(|| {
            if store.write_buffer().is_full() {
                self.make_room()?;
            }
            store.flush_if_behind()
        })
    }
}

/// Loads a replica's unresolved transactions. Blocking.
pub(super) fn load_transactions(
    store: &Store,
    replica_state: &LocalReplicaState,
    progress: &Progress,
) -> Result<Transactions, DataError> {
    let mut transactions = Transactions::new(Arc::clone(&replica_state.locks));
    let (start, end) = RowKind::Transactions.in_journal(progress);
    let mut found = store.scan(Table::Meta, &start, &end);
    while let Some((key, row)) = found.row()? {
        let id = keys::decode_transaction(key).ok_or_else(|| rows::damaged("transaction's key"))?;
        transactions.load(id, row)?;
        found.advance();
    }
    Ok(transactions)
}
