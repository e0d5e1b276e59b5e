//! The single writer of a standby keyspace. Each batch also rewrites the replication state, on condition that the
//! state's version is the one this writer last wrote. That version thus acts as a fencing token.
//!
//! Invariants:
//! - only one replicating process writes at a time, and one that has been replaced can write nothing more;
//! - the data and the replication state change atomically;
//! - while the undo log is marked complete, a key's previous value is logged before the key is written.
//!
//! Not here: choosing what to write (`follower`, `compare`); repeating a refused batch (`attempts`).

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use kv_client::latest::bulk::{KeyReader, Limiter};
use kv_client::{Batch, BatchResult, Keyspace, Timestamp};
use kv_proto::bookmark::ROLLBACK_SUFFIX;
use kv_proto::ids::{LEASE_PREFIX, LeaseId};
use kv_proto::timestamp::now_ms;
use tokio::time::{Instant, sleep, timeout};

use crate::attempts::{Attempt, send_with_heartbeats};
use crate::compare::RoutedKeyspace;
use crate::error::{ErrorContext as _, MirrorError, Result};
use crate::pieces::{Expiry, Piece, Put, Write, unaligned_pieces};
use crate::state::{DecodedState, KEY, NO_OWNER, Phase, State, UndoLog};
use crate::undo::{LOG_BYTES_MAX, Segment, decode_segment, segment_keys};

/// The timeout of one batch, including any leader elections.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The owner rewrites the state at least this often.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);

/// Another process takes over when the owner has not written for this long.
const OWNER_TIMEOUT: Duration = Duration::from_secs(12);

/// How often a waiting process checks whether the owner is still writing.
const OWNER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The most previous values that are read at once. Each may have a megabyte.
const READ_KEYS_MAX: usize = 256;

/// How many segments of the undo log one batch deletes.
const DELETED_SEGMENTS_MAX: u32 = 256;

/// How many leases one batch deletes.
const DELETED_LEASES_MAX: usize = 1000;

/// Writes to a standby keyspace until another process takes over.
#[derive(Debug)]
pub(crate) struct FencedWriter {
    keyspace: Keyspace,
    limiter: Limiter,
    previous_values: KeyReader,
    pub(crate) state: State,
    pub(crate) undo: UndoLog,
    version: Timestamp,
    /// Whether the keyspace is an etcd keyspace that gets leases and versions. Stored with the state.
    pub(crate) copies_leases: bool,
    /// Whether writes that leave the keyspace inconsistent are logged for a rollback.
    pub(crate) keeps_undo_log: bool,
    /// Whether the batches restore previous values, which a full quota or disk must not prevent.
    is_rolling_back: bool,
}

/// The key that holds a standby's replication state.
#[derive(Debug)]
pub(crate) struct StateEntry {
    pub(crate) state: State,
    pub(crate) undo: UndoLog,
    copies_leases: bool,
    version: Timestamp,
}

/// Reads the replication state of a standby keyspace.
pub(crate) async fn read(keyspace: &Keyspace) -> Result<Option<StateEntry>> {
    let entry =
        keyspace.get(KEY).await.doing(|| format!("read the replication state of keyspace {}", keyspace.name()))?;
    let Some(entry) = entry else { return Ok(None) };
    let DecodedState { state, undo, copies_leases } = State::decode(&entry.value).ok_or_else(|| {
        let why = format!("the replication state of keyspace {} has an unknown format", keyspace.name());
        MirrorError::refused(why, "try a newer kvctl")
    })?;
    Ok(Some(StateEntry { state, undo, copies_leases, version: entry.version }))
}

impl FencedWriter {
    /// Waits until no other process is writing, then takes over as `owner`. Calls `waiting` once if it has to wait.
    /// Returns `None` if the keyspace has no replication state yet.
    pub(crate) async fn acquire(keyspace: &Keyspace, owner: u64, waiting: impl Fn()) -> Result<Option<Self>> {
        let mut seen = None;
        loop {
            let Some(known) = read(keyspace).await? else { return Ok(None) };
            let (since, is_new) = match seen {
                Some((last, since)) if last == known.version => (since, false),
                _ => (Instant::now(), seen.is_none()),
            };
            seen = Some((known.version, since));
            if [owner, NO_OWNER].contains(&known.state.owner) || since.elapsed() >= OWNER_TIMEOUT {
                return Self::claim(keyspace, known, owner).await.map(Some);
            }
            if is_new {
                waiting();
            }
            sleep(OWNER_POLL_INTERVAL).await;
        }
    }

    /// Takes over as `owner` immediately, fencing off the current owner. The progress of link number `replaced` passes
    /// to `link`.
    pub(crate) async fn take(keyspace: &Keyspace, owner: u64, replaced: u64, link: u64) -> Result<Option<Self>> {
        loop {
            let Some(mut known) = read(keyspace).await? else { return Ok(None) };
            if known.state.link == replaced {
                known.state.link = link;
            }
            match Self::claim(keyspace, known, owner).await {
                Err(MirrorError::Overtaken(_)) => {}
                taken => return taken.map(Some),
            }
        }
    }

    /// Releases the keyspace to the next process, if `owner` still owns it.
    pub(crate) async fn resign(keyspace: &Keyspace, owner: u64) -> Result<()> {
        // The owner's last batch may still be in flight and be applied first.
        while let Some(known) = read(keyspace).await?.filter(|known| known.state.owner == owner) {
            match Self::claim(keyspace, known, NO_OWNER).await {
                Err(MirrorError::Overtaken(_)) => {}
                ended => return ended.map(drop),
            }
        }
        Ok(())
    }

    async fn claim(
        keyspace: &Keyspace,
        StateEntry { state, undo, copies_leases, version }: StateEntry,
        owner: u64,
    ) -> Result<Self> {
        let mut writer = Self {
            keyspace: keyspace.clone(),
            limiter: Limiter::new(WRITE_TIMEOUT),
            previous_values: KeyReader::new(Limiter::new(WRITE_TIMEOUT), READ_KEYS_MAX),
            state: State { owner, ..state },
            undo,
            version,
            copies_leases,
            keeps_undo_log: false,
            is_rolling_back: false,
        };
        writer.heartbeat().await?;
        Ok(writer)
    }

    /// Writes the initial state of a keyspace that has none.
    pub(crate) async fn begin(keyspace: &Keyspace, state: State) -> Result<Self> {
        let mut writer = Self {
            keyspace: keyspace.clone(),
            limiter: Limiter::new(WRITE_TIMEOUT),
            previous_values: KeyReader::new(Limiter::new(WRITE_TIMEOUT), READ_KEYS_MAX),
            state,
            undo: UndoLog::default(),
            version: Timestamp(0),
            copies_leases: false,
            keeps_undo_log: false,
            is_rolling_back: false,
        };
        writer.heartbeat().await?;
        Ok(writer)
    }

    /// Rewrites the state to show that this process is alive.
    pub(crate) async fn heartbeat(&mut self) -> Result<()> {
        self.commit(Vec::new(), self.state.clone(), self.undo).await
    }

    /// Awaits a future, sending heartbeats in the meantime.
    pub(crate) async fn with_heartbeats<T>(&mut self, waiting: impl Future<Output = T>) -> Result<T> {
        let mut waiting = pin!(waiting);
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut waiting).await {
                Ok(done) => return Ok(done),
                Err(_) => self.heartbeat().await?,
            }
        }
    }

    /// Returns the size that the next batch should have.
    pub(crate) fn batch_bytes(&self) -> usize {
        self.limiter.batch_bytes()
    }

    /// Writes the pieces in order, each with the state that `state_after` returns for it.
    pub(crate) async fn write_all(
        &mut self,
        pieces: Vec<Piece>,
        state_after: impl Fn(&State, &Piece) -> State,
    ) -> Result<()> {
        for piece in pieces {
            let state = state_after(&self.state, &piece);
            self.write(piece.writes, state).await?;
        }
        Ok(())
    }

    /// Atomically applies the writes and the new state, which must fit into one batch. Maintains the undo log.
    pub(crate) async fn write(&mut self, writes: Vec<Write>, state: State) -> Result<()> {
        let needs_undo = self.keeps_undo_log && state.phase() != Phase::Following && state.whole != Timestamp(0);
        if needs_undo && self.state.phase() == Phase::Following {
            self.discard_undo_log().await?;
            self.undo = UndoLog { is_complete: true, ..UndoLog::default() };
        }
        let is_complete = needs_undo && self.undo.is_complete && self.log_previous_values(&writes).await?;
        let undo = UndoLog { is_complete, ..self.undo };
        self.commit(writes, state, undo).await?;
        if is_complete { Ok(()) } else { self.discard_undo_log().await }
    }

    /// Appends the current values of the written keys to the undo log. Returns false if the log is full.
    async fn log_previous_values(&mut self, writes: &[Write]) -> Result<bool> {
        let mut segment = Segment::default();
        let keys: Vec<_> = writes.iter().map(|write| write.key.clone()).collect();
        let mut unread = keys.as_slice();
        let mut remaining = keys.len();
        let keyspace = self.keyspace.clone();
        while !unread.is_empty() {
            let mut reader = self.previous_values.clone();
            let read = reader.read_some(unread, |keys| keyspace.batch_get(keys));
            let entries = self.with_heartbeats(read).await?.doing(|| format!("read keyspace {}", keyspace.name()))?;
            self.previous_values = reader;
            let (keys, rest) = unread.split_at(entries.len());
            unread = rest;
            for (key, previous) in keys.iter().zip(entries) {
                segment.push(key, previous, now_ms(), self.copies_leases);
                remaining -= 1;
                if segment.is_full() || remaining == 0 {
                    let mut undo = self.undo;
                    undo.segments += 1;
                    undo.bytes += segment.bytes();
                    if undo.bytes > LOG_BYTES_MAX {
                        return Ok(false);
                    }
                    let rows = std::mem::take(&mut segment).to_rows(self.undo.segments);
                    self.commit(rows, self.state.clone(), undo).await?;
                }
            }
        }
        Ok(true)
    }

    /// Applies the undo log, which must be complete, and returns a state that describes the restored data. Can be
    /// repeated after a failure.
    pub(crate) async fn roll_back(&mut self) -> Result<State> {
        let target = RoutedKeyspace::of(&self.keyspace).await?;
        let name = target.keyspace.name();
        // The checkpoint is ahead of the restored data, so a replicator that resumes must compare all keys.
        self.state.compared = Some(Bytes::new());
        self.is_rolling_back = true;
        while let Some(last) = self.undo.segments.checked_sub(1) {
            let rows = self.keyspace.batch_get(segment_keys(last)).timeout(WRITE_TIMEOUT).await;
            let rows = rows.doing(|| format!("read the undo log of keyspace {name}"))?;
            let Some(writes) = decode_segment(rows.into_iter().map(|row| Some(row?.value))) else {
                // This fails if another process has taken over and deleted the segment.
                self.heartbeat().await?;
                let why = format!("the undo log of keyspace {name} is damaged");
                return Err(MirrorError::refused(why, "--force without --rollback promotes the keyspace as it is"));
            };
            for piece in unaligned_pieces(writes, self.state.batch_capacity(), |key| target.shard_of(key)) {
                self.commit(piece.writes, self.state.clone(), self.undo).await?;
            }
            self.truncate_undo_log(last).await?;
        }
        self.is_rolling_back = false;
        let place = self.state.place.clone().with_all_up_to(self.state.whole);
        Ok(State { compared: None, ..self.state.at(place) })
    }

    /// Deletes the leases of an etcd keyspace. The cluster deletes their keys once the keyspace opens.
    pub(crate) async fn delete_leases(&mut self) -> Result<()> {
        // A replicator that resumes must compare all keys, and the undo log would not bring the leases back.
        self.copies_leases = false;
        let mut rows = self.keyspace.scan().prefix(LEASE_PREFIX).stream().try_chunks(DELETED_LEASES_MAX);
        while let Some(chunk) = rows.next().await {
            let chunk = chunk.map_err(|error| error.1);
            let chunk = chunk.doing(|| format!("list the leases of keyspace {}", self.keyspace.name()))?;
            let leases = chunk.into_iter().filter(|row| LeaseId::of_key(&row.key).is_some());
            let deletes = leases.map(|lease| Write { key: lease.key, put: None }).collect();
            self.commit(deletes, self.state.clone(), self.undo).await?;
        }
        Ok(())
    }

    /// Deletes the undo log's rows, if it has any.
    pub(crate) async fn discard_undo_log(&mut self) -> Result<()> {
        while self.undo.segments > 0 {
            self.undo.is_complete = false;
            self.truncate_undo_log(self.undo.segments.saturating_sub(DELETED_SEGMENTS_MAX)).await?;
        }
        Ok(())
    }

    async fn truncate_undo_log(&mut self, segments: u32) -> Result<()> {
        let keys = (segments..self.undo.segments).flat_map(segment_keys);
        let deletes = keys.map(|key| Write { key, put: None }).collect();
        let undo = UndoLog { segments, ..self.undo };
        self.commit(deletes, self.state.clone(), undo).await
    }

    /// Sends one batch with the writes and the state.
    async fn commit(&mut self, writes: Vec<Write>, state: State, undo: UndoLog) -> Result<()> {
        let stored = self.encode(&state, undo);
        let bytes: usize = writes.iter().map(Write::cost).sum();
        let batch = writes.into_iter().fold(self.keyspace.batch(), add).put(KEY, stored.clone());
        // A heartbeat involves one shard, so its latency says nothing about a batch across shards.
        let written = if bytes == 0 {
            fenced(batch, self.version).timeout(WRITE_TIMEOUT).await
        } else {
            let heartbeat = self.keyspace.batch().put(KEY, self.encode(&self.state, self.undo));
            let send = |attempt: Attempt, version: Timestamp| match attempt {
                Attempt::Heartbeat => fenced(heartbeat.clone(), version).timeout(WRITE_TIMEOUT),
                Attempt::Batch(timeout) => fenced(batch.clone(), version).timeout(timeout),
            };
            send_with_heartbeats(&self.limiter, bytes, self.version, &stored, send).await
        };
        let written = written.doing(|| format!("write to keyspace {}", self.keyspace.name()));
        if let Err(error) = &written
            && error.is_refused()
        {
            // A switchover has replaced the link, or the node has not learned of this writer's link yet.
            return Err(MirrorError::NotYet(error.to_string()));
        }
        let BatchResult::Applied { version, .. } = written? else {
            return Err(MirrorError::Overtaken(self.keyspace.name().to_owned()));
        };
        self.state = state;
        self.undo = undo;
        self.version = version;
        Ok(())
    }

    fn encode(&self, state: &State, undo: UndoLog) -> Vec<u8> {
        let mut stored = state.to_bytes(undo, self.copies_leases);
        if self.is_rolling_back {
            stored.extend_from_slice(ROLLBACK_SUFFIX);
        }
        stored
    }
}

/// Makes a batch conditional on this version of the replication state.
fn fenced(batch: Batch, version: Timestamp) -> Batch {
    if version == Timestamp(0) { batch.require_absent(KEY) } else { batch.require_version(KEY, version) }
}

fn add(batch: Batch, Write { key, put }: Write) -> Batch {
    let Some(Put { value, expiry, etcd }) = put else { return batch.delete(key) };
    if let Some(row) = etcd {
        return batch.put_etcd_copy(row.entry(key, value));
    }
    match expiry {
        None => batch.put(key, value),
        Some(Expiry::At(time)) => batch.put_expiring(key, value, time),
        Some(Expiry::After(at)) => match at.saturating_duration_since(Instant::now()) {
            Duration::ZERO => batch.delete(key),
            left => batch.put_for(key, value, left),
        },
    }
}
