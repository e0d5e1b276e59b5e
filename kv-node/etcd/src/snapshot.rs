//! Maintenance.Snapshot: streams a store as an etcd database, followed by its SHA-256 checksum (docs/adr/0105).
//!
//! The shard orders keys by name, and etcd by revision. A pass over the store selects the next names in etcd's order, as
//! many as fit in memory, and their values are read as the client receives them. The first pass also measures the file.
//! It counts as one operation, like a list. Later passes read no values, and each of their pages waits for the rate limits.
//! If the node can spare a scratch file, the second pass sorts all remaining names through it, and is the last.
//!
//! Invariants: a snapshot needs no disk space; a stream that fails has no checksum.
//!
//! Not here: reading such files (kv-dumps).

mod source;
mod runs;
mod window;
mod file;
mod bolt;

use std::io;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_memory::Charge;
use kv_proto::pb::etcd::etcdserverpb::SnapshotResponse;
use tokio::time::sleep;
use tonic::Code;

use self::bolt::LEAF_BYTES;
use self::file::{SnapshotFile, Totals};
use self::runs::{Merge, RunWriter};
use self::source::Source;
use self::window::{Record, Window};
use crate::error::Error;
use crate::framing::{Body, PIECE_BYTES, frame};
use crate::maintenance::VERSION;
use crate::node::Caller;
use crate::shard::Shard;

/// A window waits for its minimum, and takes up to 1/N of the account if that is free.
const WINDOW_BYTES_MIN: usize = 1 << 20;
const WINDOW_DIVISOR: usize = 8;

/// Later windows wait for 1/N of the account, so that a lack of memory at most quadruples the number of passes.
const LATER_WINDOW_MIN_DIVISOR: usize = 4 * WINDOW_DIVISOR;

/// The memory of an unfinished leaf, the keys of one call, and a message.
const BUFFER_BYTES: usize = 4 * LEAF_BYTES + 2 * PIECE_BYTES;

/// One step writes at most this many records, and stops once their keys have this size.
const STEP_RECORDS_MAX: usize = 512;
const STEP_KEY_BYTES: usize = 64 << 10;

/// Serves Snapshot. `charge` is empty.
pub(crate) async fn serve(shard: Shard, caller: Arc<dyn Caller>, mut charge: Charge) -> Result<Body, Error> {
    let (source, deleted) = Source::open(shard, &*caller, &mut charge).await?;
    let fixed_bytes = charge.bytes() + BUFFER_BYTES;
    let records =
        SortedRecords { source, caller, window: Window::default(), scratch: Scratch::Untried, charge, fixed_bytes };
    let next = |mut transfer: Transfer| async move {
        let message = transfer.next_message().await?;
        Ok::<_, Error>(message.map(|message| (message, transfer)))
    };
    let begun = stream::once(Transfer::begin(records, deleted));
    Ok(begun.map_ok(move |transfer| stream::try_unfold(transfer, next)).try_flatten().boxed())
}

/// A snapshot's use of a scratch file.
enum Scratch {
    /// The next pass asks the node for a file.
    Untried,
    /// The file has all records that follow the window.
    Merging(Merge),
    /// A write has failed, so each window takes a pass.
    Failed,
}

fn unreadable(error: &io::Error) -> Error {
    Error::Other(Code::Aborted, format!("the node cannot read the snapshot's temporary file: {error}. Save it again"))
}

/// The leases and keys of a source, in the file's order.
struct SortedRecords {
    source: Source,
    caller: Arc<dyn Caller>,
    window: Window,
    scratch: Scratch,
    /// Covers `fixed_bytes`, the window, and the values of the last step.
    charge: Charge,
    fixed_bytes: usize,
}

impl SortedRecords {
    /// Makes one pass over the store. It fills the window, or `runs` if the records do not fit. Only the first pass
    /// returns complete totals.
    async fn scan(&mut self, bytes_min: usize, runs: &mut Option<RunWriter>) -> Result<Totals, Error> {
        self.source.shard.reserve(&mut self.charge, self.fixed_bytes + bytes_min).await?;
        let bytes_max = self.charge.account().capacity() / WINDOW_DIVISOR;
        let mut limit = bytes_min;
        let mut totals = Totals::default();
        let mut from = Bytes::new();
        loop {
            while !self.window.is_first_pass()
                && let Some(delay) = self.caller.count_operation()
            {
                sleep(delay).await;
            }
            let page = self.source.index(from, self.window.is_past_leases(), &mut self.charge).await?;
            totals.keys += page.keys.len() as u64;
            totals.bytes += page.bytes;
            totals.leases += page.leases.len() as u64;
            for lease in page.leases {
                self.window.offer(Record::Lease { id: lease.id.cast_unsigned(), ttl: lease.ttl });
            }
            for kv in page.keys {
                self.window.offer(Record::Key { revision: kv.mod_revision, key: Box::from(&*kv.key) });
            }
            from = Bytes::copy_from_slice(&page.next_key);
            drop(page.next_key);
            let wanted = self.window.bytes().min(bytes_max);
            // The overdraft has no limit, and other responses wait for it.
            if wanted > limit && !self.charge.is_overdrawn() && self.charge.try_resize(self.fixed_bytes + wanted) {
                limit = wanted;
            }
            if let Some(writer) = runs.as_mut()
                && (self.window.bytes() > limit || from.is_empty() && !writer.is_empty())
                && let Err(error) = self.write_run(writer, limit).await
            {
                tracing::info!(%error, "cannot sort an etcd snapshot in a temporary file; scanning the store repeatedly");
                (*runs, self.scratch, from) = (None, Scratch::Failed, Bytes::new());
                self.window.restart();
                continue;
            }
            self.window.shrink_to(limit);
            if from.is_empty() {
                return Ok(totals);
            }
        }
    }

    /// Empties the window, which may exceed its `limit` by one page.
    async fn write_run(&mut self, writer: &mut RunWriter, limit: usize) -> io::Result<()> {
        self.charge.set(self.fixed_bytes + limit.max(self.window.bytes()));
        let written = writer.add(&mut self.window, limit).await;
        self.charge.set(self.fixed_bytes + limit);
        written
    }

    /// Finds the records that follow an empty window. Returns false if there are none.
    async fn refill(&mut self) -> Result<bool, Error> {
        if let Scratch::Merging(merge) = &mut self.scratch {
            for _ in 0..STEP_RECORDS_MAX {
                let Some(record) = merge.next().await.map_err(|error| unreadable(&error))? else { break };
                self.window.offer(record);
                if self.window.bytes() >= 2 * STEP_KEY_BYTES {
                    break;
                }
            }
            return Ok(self.window.bytes() > 0);
        }
        if !self.window.advance() {
            return Ok(false);
        }
        let is_untried = matches!(self.scratch, Scratch::Untried);
        let file = if is_untried { self.source.shard.node.scratch_file().await } else { None };
        let mut runs = file.map(RunWriter::new);
        let bytes_min = (self.charge.account().capacity() / LATER_WINDOW_MIN_DIVISOR).max(WINDOW_BYTES_MIN);
        self.scan(bytes_min, &mut runs).await?;
        if let Some(runs) = runs.filter(|runs| !runs.is_empty()) {
            self.fixed_bytes += runs.merge_bytes();
            self.scratch = Scratch::Merging(runs.into_merge().await.map_err(|error| unreadable(&error))?);
        }
        Ok(true)
    }

    /// Adds the next few records to the file, whose earlier output must have been sent. Returns false after the last.
    async fn write_some(&mut self, file: &mut SnapshotFile) -> Result<bool, Error> {
        self.charge.set(self.fixed_bytes + self.window.bytes());
        if self.window.bytes() == 0 {
            return self.refill().await;
        }
        let mut leases = 0;
        let mut keys = Vec::new();
        let mut key_bytes = 0;
        for record in self.window.records().take(STEP_RECORDS_MAX) {
            match record {
                Record::Lease { id, ttl } => {
                    file.add_lease(id.cast_signed(), *ttl);
                    leases += 1;
                }
                Record::Key { key, .. } if key_bytes < STEP_KEY_BYTES => {
                    keys.push(Bytes::copy_from_slice(key));
                    key_bytes += key.len();
                }
                Record::Key { .. } => break,
            }
        }
        let kvs = if keys.is_empty() { Vec::new() } else { self.source.values(keys, &mut self.charge).await? };
        for _ in 0..leases + kvs.len() {
            self.window.pop();
        }
        kvs.into_iter().for_each(|kv| file.add_key(&kv));
        Ok(true)
    }
}

/// The part of the file that is written next.
enum Stage {
    Records,
    Tombstones,
    LastPages,
    Checksum,
    Done,
}

/// A file that is sent while it is written.
struct Transfer {
    records: SortedRecords,
    deleted: std::vec::IntoIter<Box<[u8]>>,
    file: SnapshotFile,
    stage: Stage,
    unsent: Bytes,
    /// Excludes the checksum, as in etcd.
    remaining_bytes: u64,
    checksum: Context,
}

impl Transfer {
    async fn begin(mut records: SortedRecords, deleted: Vec<Box<[u8]>>) -> Result<Self, Error> {
        let totals = records.scan(WINDOW_BYTES_MIN, &mut None).await?;
        let file = SnapshotFile::new(records.source.header.revision, totals, &deleted);
        Ok(Self {
            records,
            deleted: deleted.into_iter(),
            remaining_bytes: file.writer.file_bytes(),
            file,
            stage: Stage::Records,
            unsent: Bytes::new(),
            checksum: Context::new(&SHA256),
        })
    }

    async fn next_message(&mut self) -> Result<Option<Bytes>, Error> {
        while self.unsent.is_empty() {
            match self.stage {
                Stage::Records => {
                    if !self.records.write_some(&mut self.file).await? {
                        self.stage = Stage::Tombstones;
                    }
                }
                Stage::Tombstones => match self.deleted.next() {
                    Some(key) => self.file.add_tombstone(key),
                    None => {
                        self.file.end_keys();
                        self.stage = Stage::LastPages;
                    }
                },
                Stage::LastPages => {
                    if self.file.writer.finish(PIECE_BYTES) {
                        self.stage = Stage::Checksum;
                    }
                }
                Stage::Checksum => {
                    self.stage = Stage::Done;
                    return Ok(Some(self.message(Bytes::copy_from_slice(self.checksum.clone().finish().as_ref()))));
                }
                Stage::Done => return Ok(None),
            }
            self.unsent = self.file.writer.take_output().into_boxed_slice().into();
        }
        let blob = self.unsent.split_to(self.unsent.len().min(PIECE_BYTES));
        self.remaining_bytes = self.remaining_bytes.checked_sub(blob.len() as u64).ok_or(Error::Changed)?;
        self.checksum.update(&blob);
        Ok(Some(self.message(blob)))
    }

    fn message(&self, blob: Bytes) -> Bytes {
        let header = Some(self.records.source.header);
        frame(&SnapshotResponse { header, remaining_bytes: self.remaining_bytes, blob, version: VERSION.to_owned() })
    }
}
