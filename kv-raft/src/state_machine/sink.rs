//! Writes the SST files of an incoming Raft snapshot, chunk by chunk, to a scratch directory.
//!
//! Invariants: each file is complete and verified before the next starts, even across reconnects; only one chunk is in
//! memory; dropping an uninstalled snapshot frees its directory and its key prefix (extent).
//!
//! Not here: installing (`snapshot`); creating the files (`source`).

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kv_env::FileWriter;
use kv_proto::ids::{ExtentId, ShardId};
use parking_lot::Mutex;

use super::snapshot::{SnapshotData, SnapshotView};
use super::source::{SnapshotSource, chunk_checksum, wire_checksum};
use crate::data_engine::{DataEngine, DataError, Extent, Journal, ScratchDir, Table};
use crate::failpoint;
use crate::types::SnapshotMeta;

/// The chunk size for copying a snapshot within a node.
const COPY_BYTES: usize = 256 << 10;

/// Received data is written back in steps of this length. Ingestion syncs every file, and would otherwise wait for the
/// whole snapshot, as would the Raft log behind it.
const WRITEBACK_BYTES: u64 = 1 << 20;

/// Receives the files of a snapshot into a scratch directory.
pub struct SnapshotSink {
    extent: ExtentId,
    state: Arc<Mutex<State>>,
}

struct State {
    received: ReceivedSnapshot,
    open: Option<OpenFile>,
}

struct OpenFile {
    table: Table,
    path: PathBuf,
    file: FileWriter,
    written: u64,
    so_far: u32,
    bytes: u64,
    checksum: u32,
}

/// A complete, verified snapshot on this node's disk.
pub struct ReceivedSnapshot {
    shard: ShardId,
    meta: SnapshotMeta,
    extent: Extent,
    journal: Journal,
    files: Vec<(Table, PathBuf)>,
    bytes: u64,
    folder: ScratchDir,
}

fn refuse<T>(what: String) -> Result<T, DataError> {
    Err(DataError::BadSnapshot(what))
}

impl SnapshotSink {
    pub(super) fn new(engine: DataEngine, shard: ShardId, meta: SnapshotMeta) -> Result<Self, DataError> {
        engine.replica_state(shard)?;
        let folder = ScratchDir::new(engine.store(), "in")?;
        let (extent, journal) = engine.allot()?;
        let id = extent.id();
        let received = ReceivedSnapshot { shard, meta, extent, journal, files: Vec::new(), bytes: 0, folder };
        Ok(Self { extent: id, state: Arc::new(Mutex::new(State { received, open: None })) })
    }

    /// Returns the extent with which the sender must prefix all keys.
    #[must_use]
    pub fn extent(&self) -> ExtentId {
        self.extent
    }

    /// Returns the number of complete files, and the bytes received of the next file.
    #[must_use]
    pub fn position(&self) -> (u32, u64) {
        let state = self.state.lock();
        (state.received.count(), state.open.as_ref().map_or(0, |open| open.written))
    }

    /// Starts the next file; the previous one must be complete. Announcing the current file again with the same
    /// metadata resumes it.
    pub async fn begin_file(&mut self, file: u32, table: &str, bytes: u64, checksum: u32) -> Result<(), DataError> {
        let Some(table) = Table::of_name(table) else { return refuse(format!("unknown table {table:?}")) };
        self.run(move |state| state.begin_file(file, table, bytes, checksum)).await
    }

    /// Appends a chunk to the current file. Fails on a gap or a checksum mismatch.
    pub async fn write_chunk(&mut self, file: u32, offset: u64, data: Bytes, checksum: u32) -> Result<(), DataError> {
        self.run(move |state| state.write_chunk(file, offset, &data, checksum)).await
    }

    /// Completes the snapshot. Fails unless exactly `files` complete files were received.
    pub async fn finish(self, files: u32) -> Result<SnapshotData, DataError> {
        self.run(move |state| state.end_file()).await?;
        let Some(state) = Arc::into_inner(self.state) else { return refuse("it is still being written".to_owned()) };
        failpoint!("snapshot.received");
        let received = state.into_inner().received;
        if received.count() != files {
            return refuse(format!("{files} files were announced, but {} were received", received.count()));
        }
        Ok(SnapshotData::Received(Box::new(received)))
    }

    async fn run<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut State) -> Result<T, DataError> + Send + 'static,
    ) -> Result<T, DataError> {
        let state = Arc::clone(&self.state);
        let done = crate::blocking::spawn_blocking(move || {
            let result = run(&mut state.lock());
            // Release the reference before the caller continues, because `finish` needs sole ownership.
            drop(state);
            result
        });
        done.await.unwrap_or_else(|stopped| refuse(stopped.to_string()))
    }
}

impl State {
    fn begin_file(&mut self, file: u32, table: Table, bytes: u64, checksum: u32) -> Result<(), DataError> {
        if let Some(open) = self.open.as_ref().filter(|_| file == self.received.count()) {
            let same = (open.table, open.bytes, open.checksum) == (table, bytes, checksum);
            return if same { Ok(()) } else { refuse(format!("file {file} differs from the partially received file")) };
        }
        self.end_file()?;
        if file != self.received.count() {
            return refuse(format!("received file {file}, expected file {}", self.received.count()));
        }
        failpoint!("snapshot.file", DataError::BadSnapshot("a failpoint".to_owned()));
        let path = self.received.folder.file(file);
        let handle = self.received.folder.create(file)?;
        self.open = Some(OpenFile { table, path, file: handle, written: 0, so_far: 0, bytes, checksum });
        Ok(())
    }

    fn write_chunk(&mut self, file: u32, offset: u64, data: &[u8], checksum: u32) -> Result<(), DataError> {
        let due = self.received.count();
        let Some(open) = self.open.as_mut().filter(|_| file == due) else {
            return refuse(format!("received a chunk of file {file}, which was not announced"));
        };
        let length = u64::try_from(data.len()).unwrap_or(u64::MAX);
        if offset != open.written || open.written.saturating_add(length) > open.bytes {
            return refuse(format!(
                "file {file}: received {length} bytes at offset {offset}, which do not fit after offset {}",
                open.written
            ));
        }
        if chunk_checksum(data) != checksum {
            return refuse(format!("file {file}: checksum mismatch in the chunk at offset {offset}"));
        }
        failpoint!("snapshot.chunk", DataError::BadSnapshot("a failpoint".to_owned()));
        open.file.append(data).map_err(|error| DataError::of_file(&open.path, &error))?;
        open.written += length;
        if open.written / WRITEBACK_BYTES > offset / WRITEBACK_BYTES {
            open.file.start_writeback().map_err(|error| DataError::of_file(&open.path, &error))?;
        }
        open.so_far = crc32c::crc32c_append(open.so_far, data);
        Ok(())
    }

    fn end_file(&mut self) -> Result<(), DataError> {
        let Some(open) = self.open.take() else { return Ok(()) };
        if open.written != open.bytes || wire_checksum(open.so_far) != open.checksum {
            return refuse(format!("file {} is incomplete or corrupt", self.received.count()));
        }
        open.file.close().map_err(|error| DataError::of_file(&open.path, &error))?;
        self.received.bytes += open.bytes;
        self.received.files.push((open.table, open.path));
        Ok(())
    }
}

impl ReceivedSnapshot {
    fn count(&self) -> u32 {
        u32::try_from(self.files.len()).unwrap_or(u32::MAX)
    }

    /// Returns the total size of the files.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the extent and journal that hold the rows after ingestion.
    pub(super) fn claims(&self) -> (Extent, Journal) {
        (self.extent.clone(), self.journal.clone())
    }

    pub(super) fn files(&self) -> &[(Table, PathBuf)] {
        &self.files
    }

    /// Fails if the snapshot was received for another shard or with other metadata.
    pub(super) fn check_announced(&self, shard: ShardId, meta: &SnapshotMeta) -> Result<(), DataError> {
        if self.shard != shard || self.meta != *meta {
            return refuse(format!("it was received for shard {} as {}", self.shard, self.meta));
        }
        Ok(())
    }
}

/// Copies a snapshot from a view to a sink on the same node.
pub(super) async fn copy(view: Box<SnapshotView>, mut sink: SnapshotSink) -> Result<Box<ReceivedSnapshot>, DataError> {
    let mut source = SnapshotSource::new(view, sink.extent())?;
    let mut files = 0;
    while let Some(made) = source.next_file().await? {
        sink.begin_file(made.file, made.table, made.bytes, made.checksum).await?;
        for offset in (0..made.bytes).step_by(COPY_BYTES) {
            let data = made.read(offset, COPY_BYTES).await?;
            let checksum = chunk_checksum(&data);
            sink.write_chunk(made.file, offset, data, checksum).await?;
        }
        files += 1;
    }
    match sink.finish(files).await? {
        SnapshotData::Received(received) => Ok(received),
        SnapshotData::View(_) | SnapshotData::Durable => {
            refuse("the sink did not return a received snapshot".to_owned())
        }
    }
}
