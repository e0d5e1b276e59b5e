//! Buffers the changes of a keyspace and returns them in *windows*, each of which advances a copy from one consistent
//! snapshot to the next.
//!
//! Invariants: a complete window has every change that was committed after the previous window and up to its own
//! timestamp, and no other.
//!
//! Not here: deciding when all changes up to a timestamp have arrived (kv-client, `changefeed`).

use std::time::Duration;

use bytes::Bytes;
use kv_client::latest::changefeed::{BARRIER_LIFETIME_MIN, ChangeFeed, Resolved};
use kv_client::latest::data::{KeyChange, WatchStarted};
use kv_client::{Keyspace, Result, TakeSnapshot, Timestamp, WatchPosition};
use kv_proto::bookmark::StoredCheckpoint;
use prost::Message as _;
use tokio::time::Instant;

/// How often the feed checks whether a window is complete.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interval between windows while nothing changes. Each window costs every shard a log entry.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The default size of the buffer. A reader that is further behind gets incomplete windows until it has caught up.
const BUFFER_BYTES_MAX: usize = 32 << 20;

/// A window is closed early once a quarter of the buffer is used, so that it completes before the buffer overflows.
const EARLY_CLOSE_FRACTION: usize = 4;

/// The progress of a copy, from which a [`Feed`] can resume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checkpoint {
    /// The copy has every change that was committed up to this timestamp.
    pub reached: Timestamp,
    /// A watch position before every change that the copy lacks.
    position: WatchPosition,
}

#[doc(hidden)]
pub use self::Checkpoint as Place;

impl Checkpoint {
    /// Returns a checkpoint before every change that a snapshot taken afterwards would lack.
    ///
    /// # Errors
    /// If the cluster does not respond.
    pub async fn now(keyspace: &Keyspace) -> Result<Self> {
        let position = keyspace.watch().keys_only().await?.position();
        Ok(Self { reached: Timestamp(0), position })
    }

    /// Returns the checkpoint for a copy that has every change up to `reached`.
    #[must_use]
    pub fn with_all_up_to(self, reached: Timestamp) -> Self {
        Self { reached, ..self }
    }

    /// Returns whether another cluster or generation of the keyspace issued `other`. False if a position does not say,
    /// as below feature level 11 (ADR 0053).
    pub(crate) fn has_other_origin(&self, other: &Self) -> bool {
        self.origin().zip(other.origin()).is_some_and(|(own, other)| own != other)
    }

    /// The start of the position's marker, which is the part with the highest timestamp.
    fn origin(&self) -> Option<Bytes> {
        let parts = WatchStarted::decode(self.position.to_bytes().as_slice()).ok()?.positions;
        parts.into_iter().find(|part| part.place == Timestamp::MAX.0).map(|marker| marker.start)
    }

    /// Encodes the checkpoint, to be stored with the copied data.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        StoredCheckpoint { reached: self.reached.0, position: self.position.to_bytes() }.encode_to_vec()
    }

    /// Decodes the result of [`Checkpoint::to_bytes`]. Returns `None` for other bytes.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let StoredCheckpoint { reached, position } = StoredCheckpoint::decode(bytes).ok()?;
        Some(Self { reached: Timestamp(reached), position: WatchPosition::from_bytes(position)? })
    }
}

/// Changes to apply together, in order.
#[derive(Clone, Debug, PartialEq)]
pub struct Window {
    /// The changes. A complete window sorts them by commit timestamp, so those of one transaction are adjacent. A key
    /// may occur more than once.
    pub changes: Vec<KeyChange>,
    /// The checkpoint to store once the changes are applied.
    pub place: Checkpoint,
    /// Whether applying the window yields the snapshot at the checkpoint's timestamp. If not, the buffer overflowed
    /// while catching up: each key's changes are still in order, but transactions may be partial.
    pub is_whole: bool,
}

/// Changes that were received but not yet returned in a window.
#[derive(Debug, Default)]
struct ChangeBuffer {
    changes: Vec<BufferedChange>,
    bytes: usize,
}

/// A change and the time of its arrival.
#[derive(Debug)]
struct BufferedChange {
    change: KeyChange,
    at: Instant,
}

impl BufferedChange {
    /// Returns the change with its TTL reduced by the time that it was buffered, so that its expiry time is unchanged.
    fn into_change(mut self) -> KeyChange {
        if let Some(ttl) = self.change.entry.as_mut().and_then(|entry| entry.ttl_ms.as_mut()) {
            *ttl = ttl.saturating_sub(u64::try_from(self.at.elapsed().as_millis()).unwrap_or(u64::MAX));
        }
        self.change
    }
}

fn committed(change: &KeyChange) -> Timestamp {
    Timestamp(change.entry.as_ref().map_or(0, |entry| entry.commit_timestamp))
}

impl ChangeBuffer {
    fn extend(&mut self, changes: Vec<KeyChange>, reached: Timestamp) {
        let at = Instant::now();
        for change in changes.into_iter().filter(|change| committed(change) > reached) {
            self.bytes += change.encoded_len();
            self.changes.push(BufferedChange { change, at });
        }
    }

    /// Removes and returns the changes up to `at`, sorted by commit timestamp.
    fn up_to(&mut self, at: Timestamp) -> Vec<KeyChange> {
        let is_in = |buffered: &BufferedChange| committed(&buffered.change) <= at;
        let (ready, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.changes).into_iter().partition(is_in);
        self.bytes = kept.iter().map(|buffered| buffered.change.encoded_len()).sum();
        self.changes = kept;
        let mut ready: Vec<_> = ready.into_iter().map(BufferedChange::into_change).collect();
        // The sort is stable, which preserves the order of each key's changes.
        ready.sort_by_key(committed);
        ready
    }

    /// Returns all changes in order of arrival.
    fn into_changes(self) -> Vec<KeyChange> {
        self.changes.into_iter().map(BufferedChange::into_change).collect()
    }
}

/// The changes of a keyspace as a sequence of [`Window`]s.
pub struct Feed {
    source: ChangeFeed,
    interval: Duration,
    reached: Timestamp,
    buffer: ChangeBuffer,
    buffer_bytes_max: usize,
    /// When the last complete window was returned; `None` if the next one is due immediately.
    last_window: Option<Instant>,
}

impl Feed {
    /// Opens a feed after a checkpoint. While keys change, it closes one window per `interval`.
    ///
    /// # Errors
    /// If the cluster does not respond, or has compacted the checkpoint: see
    /// [`kv_client::Error::is_position_collected`].
    pub async fn open(keyspace: Keyspace, place: Checkpoint, interval: Duration) -> Result<Self> {
        let source = ChangeFeed::open(keyspace, place.position).await?;
        Ok(Self {
            source,
            interval,
            reached: place.reached,
            buffer: ChangeBuffer::default(),
            buffer_bytes_max: BUFFER_BYTES_MAX,
            last_window: Some(Instant::now()),
        })
    }

    /// Sets the size of the buffer in bytes. A reader that is no further behind gets only complete windows.
    #[must_use]
    pub fn with_room(self, buffer_bytes_max: usize) -> Self {
        Self { buffer_bytes_max, ..self }
    }

    /// Makes the next complete window end no earlier than now, and closes it as soon as possible.
    pub fn hurry(&mut self) {
        self.last_window = None;
        self.source.clear_barrier();
    }

    /// Waits for the next window, which may be empty. Cancel safe.
    ///
    /// # Errors
    /// If the changes have been compacted, or the cluster refuses a request. A feed that is opened at the last
    /// checkpoint repeats the changes that were not returned.
    pub async fn next(&mut self) -> Result<Window> {
        self.close(|source| source.request_barrier(BARRIER_LIFETIME_MIN)).await
    }

    /// Closes a window now. If it is complete, the snapshot at its timestamp stays readable for `keep`.
    ///
    /// # Errors
    /// As for [`Feed::next`].
    pub async fn now(&mut self, keep: Duration) -> Result<Window> {
        self.hurry();
        self.close(|source| source.request_barrier(keep)).await
    }

    /// Like [`Feed::now`], but a complete window ends at the caller's snapshot.
    pub(crate) async fn now_at(&mut self, snapshot: TakeSnapshot) -> Result<Window> {
        self.hurry();
        self.close(|source| source.request_barrier_at(snapshot.clone())).await
    }

    async fn close(&mut self, request_barrier: impl Fn(&mut ChangeFeed)) -> Result<Window> {
        loop {
            if !self.source.has_barrier() && self.is_due() {
                request_barrier(&mut self.source);
            }
            self.source.poll(FEED_POLL_INTERVAL, |changes| self.buffer.extend(changes, self.reached)).await?;
            if let Some(Resolved { timestamp, position }) = self.source.resolved() {
                self.source.clear_barrier();
                self.reached = timestamp;
                self.last_window = Some(Instant::now());
                let place = Checkpoint { reached: timestamp, position };
                return Ok(Window { changes: self.buffer.up_to(place.reached), place, is_whole: true });
            }
            if self.buffer.bytes > self.buffer_bytes_max {
                let changes = std::mem::take(&mut self.buffer).into_changes();
                // The returned changes may already be later than the barrier.
                self.source.clear_barrier();
                let place = Checkpoint { reached: self.reached, position: self.source.position() };
                return Ok(Window { changes, place, is_whole: false });
            }
        }
    }

    fn is_due(&self) -> bool {
        let rest = if self.buffer.changes.is_empty() { IDLE_INTERVAL.max(self.interval) } else { self.interval };
        self.buffer.bytes > self.buffer_bytes_max / EARLY_CLOSE_FRACTION
            || self.last_window.is_none_or(|at| at.elapsed() >= rest)
    }
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Feed").field("source", &self.source).field("reached", &self.reached).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use kv_client::latest::data::{KeyValue, WatchPosition as PositionOfRange};

    use super::*;

    fn change(key: &'static str, at: u64) -> KeyChange {
        let entry = KeyValue { key: key.into(), commit_timestamp: at, ..KeyValue::default() };
        KeyChange { entry: Some(entry), ..KeyChange::default() }
    }

    #[test]
    fn the_buffer_yields_changes_up_to_a_timestamp_and_keeps_later_ones() {
        let mut buffer = ChangeBuffer::default();
        let keys = |changes: Vec<KeyChange>| -> String {
            changes.into_iter().map(|change| String::from_utf8(change.entry.unwrap().key.to_vec()).unwrap()).collect()
        };
        // Two shards, of which the second one is ahead, and a transaction that ended late in the first one.
        buffer.extend(
            vec![change("a", 10), change("b", 30), change("c", 20), change("d", 40), change("e", 20)],
            Timestamp(10),
        );
        assert_eq!(keys(buffer.up_to(Timestamp(25))), "ce", "what was there before does not come again");
        buffer.extend(vec![change("f", 25), change("b", 35)], Timestamp(25));
        assert_eq!(keys(buffer.up_to(Timestamp(50))), "bbd");
        assert_eq!((buffer.bytes, buffer.changes.len()), (0, 0));
    }

    #[test]
    fn a_checkpoint_round_trips_and_other_bytes_are_refused() {
        let reached = WatchStarted {
            positions: vec![PositionOfRange { start: "a".into(), end: "c".into(), place: 7 }],
            after_timestamp: 0,
        };
        let position = WatchPosition::from_bytes(reached.encode_to_vec()).unwrap();
        let place = Checkpoint { reached: Timestamp(5), position };
        assert_eq!(Checkpoint::from_bytes(&place.to_bytes()), Some(place));
        assert_eq!(Checkpoint::from_bytes(b"x"), None);
        assert_eq!(Checkpoint::from_bytes(&[]), None);
    }
}
