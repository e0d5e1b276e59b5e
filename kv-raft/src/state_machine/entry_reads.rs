//! Reads ahead the keys that applying log entries will read: on the leader while an entry is replicated, and on every
//! replica before a chunk is applied.
//!
//! Looking for uncached keys costs as much as reading cached ones. A replica therefore does so only after it has applied
//! a chunk that needed the disk, and until [`ACTIVE_OPERATIONS`] have needed none. Otherwise it only samples large chunks.
//!
//! Invariants: this decides only when a chunk is applied and where it ends, never its result.
//!
//! Not here: the concurrent reads (`data_engine::read_ahead`); range conditions and range deletions, which are scans.

use std::sync::atomic::{AtomicUsize, Ordering};

use kv_proto::ids::ShardId;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::shard::Call;
use kv_proto::pb::etcd::shard::call::Kind;
use prost::Message as _;

use super::apply::Chunk;
use crate::blocking::off_async_threads;
use crate::command::{Command, CommandBatch, Condition, EtcdOperation, Expected, Operation};
use crate::data_engine::{DataEngine, EtcdShard, INLINE_KEYS_MAX, ReadAhead, ReadView, RowPart};

/// Read-ahead stops after this many operations without an uncached key.
pub(super) const ACTIVE_OPERATIONS: usize = 2048;

/// While read-ahead is off, one condition or operation in this many is examined. It is a prime, so that the sample does
/// not follow a pattern in the commands.
const SAMPLE_STRIDE: usize = 61;

/// The read-ahead of one replica.
pub(crate) struct EntryReads {
    engine: DataEngine,
    shard: ShardId,
    /// How many more operations may be cached before read-ahead stops. A race only blurs that number.
    operations_left: AtomicUsize,
    /// Held during a read-ahead, so that applying an entry does not repeat the reads that its proposal has started.
    running: tokio::sync::Mutex<()>,
}

impl EntryReads {
    pub(super) fn new(engine: DataEngine, shard: ShardId) -> Self {
        Self { engine, shard, operations_left: AtomicUsize::new(0), running: tokio::sync::Mutex::new(()) }
    }

    /// Returns whether recent entries have needed the disk.
    pub(crate) fn is_active(&self) -> bool {
        self.operations_left.load(Ordering::Relaxed) > 0
    }

    /// Records that an entry has needed the disk.
    pub(super) fn activate(&self) {
        if self.engine.reads_ahead() {
            self.operations_left.store(ACTIVE_OPERATIONS, Ordering::Relaxed);
        }
    }

    /// Returns whether a chunk is worth [`Self::before_apply`].
    pub(super) fn is_due(&self, chunk: &Chunk<'_>) -> bool {
        self.is_active() || (chunk.operations >= SAMPLE_STRIDE && self.is_sample_cold(chunk))
    }

    fn is_sample_cold(&self, chunk: &Chunk<'_>) -> bool {
        let Some(mut finder) = self.finder().filter(|finder| chunk.reads || finder.copies_old_values) else {
            return false;
        };
        let sample = chunk.commands().flatten().flat_map(items).skip(SAMPLE_STRIDE - 1).step_by(SAMPLE_STRIDE);
        sample.for_each(|item| finder.add(item));
        !finder.cold.is_empty()
    }

    /// Reads ahead for an entry that this leader has just proposed.
    pub(crate) async fn before_commit(&self, batch: &CommandBatch) {
        // The append goes first.
        tokio::task::yield_now().await;
        let Ok(_running) = self.running.try_lock() else { return };
        let Ok((_, commands)) = batch.decode() else { return };
        let operations = commands.iter().map(|command| command.operations.len()).sum();
        let (cold, _) = self.cold_keys(std::iter::once(commands.as_slice()), operations);
        drop(commands);
        if !cold.is_empty() {
            self.activate();
            cold.load().await;
        }
    }

    /// Reads ahead for a chunk, and ends it early if it has more uncached keys than the caches should hold at once.
    pub(super) async fn before_apply(&self, chunk: &mut Chunk<'_>) {
        let _running = self.running.lock().await;
        let (cold, entries) = self.cold_keys(chunk.commands(), chunk.operations);
        if cold.is_empty() {
            let left = self.operations_left.load(Ordering::Relaxed).saturating_sub(chunk.operations);
            self.operations_left.store(left, Ordering::Relaxed);
        } else {
            chunk.truncate(entries);
            self.activate();
            cold.load().await;
        }
    }

    /// Returns the uncached keys of the first entries, and the number of those entries.
    fn cold_keys<'c, 'a: 'c>(
        &self,
        entries: impl Iterator<Item = &'c [Command<'a>]>,
        operations: usize,
    ) -> (ReadAhead, usize) {
        let Some(mut finder) = self.finder() else { return (ReadAhead::default(), 0) };
        let find = move || {
            let mut count = 0;
            for commands in entries {
                commands.iter().flat_map(items).for_each(|item| finder.add(item));
                count += 1;
                if finder.cold.is_full() {
                    break;
                }
            }
            (finder.cold, count)
        };
        if operations > INLINE_KEYS_MAX { off_async_threads(find) } else { find() }
    }

    fn finder(&self) -> Option<KeyFinder> {
        let view = self.engine.view(self.shard).ok()?;
        let progress = view.progress();
        let etcd = EtcdShard::of(progress);
        let keeps_history = view.replica_state().keeps_history(&progress.pins, progress.last_commit);
        Some(KeyFinder { copies_old_values: keeps_history || etcd.is_some(), etcd, view, cold: ReadAhead::default() })
    }
}

/// A part of a command that may read keys.
enum Item<'c, 'a> {
    Condition(&'c Condition<'a>),
    Operation(&'c Operation<'a>),
}

fn items<'c, 'a>(command: &'c Command<'a>) -> impl Iterator<Item = Item<'c, 'a>> {
    command.conditions.iter().map(Item::Condition).chain(command.operations.iter().map(Item::Operation))
}

/// Collects the uncached keys of commands. It takes both branches of each. The keys of a cross-shard transaction are
/// read for its prepare step, because the later steps name none.
struct KeyFinder {
    view: ReadView,
    etcd: Option<EtcdShard>,
    /// Whether every write reads the value that it replaces.
    copies_old_values: bool,
    cold: ReadAhead,
}

impl KeyFinder {
    fn add(&mut self, item: Item<'_, '_>) {
        let read = match item {
            Item::Condition(condition) => condition_read(condition),
            Item::Operation(Operation::Etcd(EtcdOperation::Call { encoded, .. })) => {
                return self.add_etcd_call(encoded);
            }
            Item::Operation(operation) => operation_read(operation, self.copies_old_values),
        };
        if let Some((key, part)) = read {
            self.cold.add(&self.view, key, part);
        }
    }

    fn add_etcd_call(&mut self, encoded: &[u8]) {
        let (Some(shard), Ok(Call { kind: Some(kind), .. })) = (&self.etcd, Call::decode(encoded)) else { return };
        if let Kind::Renew(lease) | Kind::Revoke(lease) = &kind {
            self.cold.add(&self.view, &shard.lease_key(*lease), RowPart::Value);
        }
        let Kind::Txn(txn) = &kind else { return };
        for compared in txn.all_compared().filter(|compared| compared.is_single()) {
            self.cold.add(&self.view, &shard.encode(compared.key), RowPart::Header);
        }
        for operation in txn.all_operations() {
            let key = match operation {
                Request::RequestPut(put) => &put.key,
                Request::RequestDeleteRange(one) if one.range_end.is_empty() => &one.key,
                Request::RequestRange(one) if one.range_end.is_empty() => &one.key,
                Request::RequestDeleteRange(_) | Request::RequestRange(_) | Request::RequestTxn(_) => continue,
            };
            self.cold.add(&self.view, &shard.encode(key), RowPart::Value);
        }
    }
}

fn condition_read<'a>(condition: &Condition<'a>) -> Option<(&'a [u8], RowPart)> {
    let part = match condition.expected {
        Expected::Value(_) | Expected::EncryptedAs(_) => RowPart::Value,
        Expected::WrittenAt(_)
        | Expected::Exists(_)
        | Expected::OwnedBy { .. }
        | Expected::StillAbsent { .. }
        | Expected::AbsentUntil(_) => RowPart::Header,
        Expected::NoOthers(_) | Expected::NoOtherHeads(_) => return None,
    };
    Some((condition.key, part))
}

fn operation_read<'a>(operation: &Operation<'a>, copies_old_values: bool) -> Option<(&'a [u8], RowPart)> {
    match *operation {
        Operation::Put { key, .. } => copies_old_values.then_some((key, RowPart::Value)),
        Operation::Expire { key, .. } | Operation::Patch { key, .. } => Some((key, RowPart::Value)),
        Operation::Delete { key }
        | Operation::PutUntil { key, .. }
        | Operation::Collect { key, .. }
        | Operation::Release { key, .. }
        | Operation::SetCounter { key, .. }
        | Operation::Add { key, .. } => Some((key, if copies_old_values { RowPart::Value } else { RowPart::Header })),
        Operation::Assume(condition) => condition_read(&condition),
        Operation::DeleteRange { .. }
        | Operation::DeleteHeads { .. }
        | Operation::Etcd(_)
        | Operation::Step(_)
        | Operation::StepOf(..)
        | Operation::Otherwise
        | Operation::PinSnapshot { .. }
        | Operation::Since { .. }
        | Operation::SinceReadable { .. }
        | Operation::HeldBy { .. }
        | Operation::Unpin { .. }
        | Operation::CheckLeases(_)
        | Operation::Ingest => None,
    }
}
