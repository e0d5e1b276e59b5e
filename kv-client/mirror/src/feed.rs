//! What changes in a keyspace, from one moment to the next.
//!
//! Shards tell of their changes each by itself. A moment is closed by a snapshot that keeps nothing: once the watch is past it, every
//! transaction has ended that may have committed before.
//!
//! Invariants: a whole window has all that was committed after the last one and up to its own moment, and nothing else.

use std::time::Duration;

use kv_client::latest::changefeed::{BARRIER_LIFETIME_MIN, ChangeFeed, Resolved};
use kv_client::latest::data::KeyChange;
use kv_client::{Keyspace, Result, Timestamp, WatchPosition};
use prost::Message;
use tokio::time::Instant;

/// Between two looks at how far the watch is, while nothing comes.
const FEED_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// While nothing changes moments are closed this often: each costs every shard an entry.
const IDLE: Duration = Duration::from_secs(10);

/// Whoever is further behind than this gets changes that are not whole, until it has caught up; unless it has more room.
const ROOM: usize = 32 << 20;

/// Once one part in so many of the room is taken a moment is closed, however soon that is: before it is too much to be held.
const DUE_PART: usize = 4;

/// Where a copy has come to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// All that was committed up to this moment is there.
    pub reached: Timestamp,
    /// Before anything that came later.
    position: WatchPosition,
}

#[derive(Clone, PartialEq, Message)]
struct Stored {
    #[prost(uint64, tag = "1")]
    reached: u64,
    #[prost(bytes = "vec", tag = "2")]
    position: Vec<u8>,
}

impl Place {
    /// Before all that is committed from now on, and that a snapshot taken after this does not have.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub async fn now(keyspace: &Keyspace) -> Result<Self> {
        let position = keyspace.watch().keys_only().await?.position();
        Ok(Self { reached: Timestamp(0), position })
    }

    /// The same, for whoever has copied all keys as they were at a moment.
    #[must_use]
    pub fn with_all_up_to(self, reached: Timestamp) -> Self {
        Self { reached, ..self }
    }

    /// To be stored with what was copied.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        Stored { reached: self.reached.0, position: self.position.to_bytes() }.encode_to_vec()
    }

    /// From bytes that [`Place::to_bytes`] gave; None for others.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let Stored { reached, position } = Stored::decode(bytes).ok()?;
        Some(Self { reached: Timestamp(reached), position: WatchPosition::from_bytes(position)? })
    }
}

/// Changes to be taken over together, in their order.
#[derive(Clone, Debug, PartialEq)]
pub struct Window {
    /// By when they were committed, which the version of their entry tells; what one transaction did stands together. Keys may be there
    /// several times.
    pub changes: Vec<KeyChange>,
    /// To be stored once they are taken over.
    pub place: Place,
    /// Whether nothing is missing that was committed up to the place's moment. Otherwise so much is to be caught up with that it comes in
    /// pieces, which show no moment: each key has an order, and transactions come apart.
    pub is_whole: bool,
}

/// What came and was not given yet.
#[derive(Debug, Default)]
struct Held {
    changes: Vec<Told>,
    bytes: usize,
}

/// A change, and when it was told.
#[derive(Debug)]
struct Told {
    change: KeyChange,
    at: Instant,
}

impl Told {
    /// As it would be told now: its key ends at the same moment.
    fn now(mut self) -> KeyChange {
        if let Some(ttl) = self.change.entry.as_mut().and_then(|entry| entry.ttl_ms.as_mut()) {
            *ttl = ttl.saturating_sub(u64::try_from(self.at.elapsed().as_millis()).unwrap_or(u64::MAX));
        }
        self.change
    }
}

fn committed(change: &KeyChange) -> Timestamp {
    Timestamp(change.entry.as_ref().map_or(0, |entry| entry.commit_timestamp))
}

impl Held {
    fn take_in(&mut self, changes: Vec<KeyChange>, reached: Timestamp) {
        let at = Instant::now();
        for change in changes.into_iter().filter(|change| committed(change) > reached) {
            self.bytes += change.encoded_len();
            self.changes.push(Told { change, at });
        }
    }

    /// What was committed up to a moment, in that order.
    fn up_to(&mut self, at: Timestamp) -> Vec<KeyChange> {
        let is_in = |told: &Told| committed(&told.change) <= at;
        let (given, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.changes).into_iter().partition(is_in);
        self.bytes = kept.iter().map(|told| told.change.encoded_len()).sum();
        self.changes = kept;
        let mut given: Vec<_> = given.into_iter().map(Told::now).collect();
        // The order of what a key became is kept.
        given.sort_by_key(committed);
        given
    }

    /// All of it, as it came.
    fn given(self) -> Vec<KeyChange> {
        self.changes.into_iter().map(Told::now).collect()
    }
}

/// Changes of a keyspace.
pub struct Feed {
    source: ChangeFeed,
    interval: Duration,
    reached: Timestamp,
    held: Held,
    room: usize,
    /// When the last moment was given; None if the next one is to be closed at once.
    given: Option<Instant>,
}

impl Feed {
    /// All that comes after a place. While something changes, moments are as far apart as the interval.
    ///
    /// # Errors
    /// If the cluster does not answer, or does not know any more what changed since: see [`kv_client::Error::is_position_collected`].
    pub async fn open(keyspace: Keyspace, place: Place, interval: Duration) -> Result<Self> {
        let source = ChangeFeed::open(keyspace, place.position).await?;
        Ok(Self {
            source,
            interval,
            reached: place.reached,
            held: Held::default(),
            room: ROOM,
            given: Some(Instant::now()),
        })
    }

    /// Holds so many bytes of changes, so that it gives whole windows to whoever is that far behind.
    #[must_use]
    pub fn with_room(self, room: usize) -> Self {
        Self { room, ..self }
    }

    /// Has the next whole window reach at least up to now, and come as soon as it can.
    pub fn hurry(&mut self) {
        self.given = None;
        self.source.clear_barrier();
    }

    /// Waits for the next moment; nothing may have changed. Nothing is lost if it is not waited for to the end.
    ///
    /// # Errors
    /// If changes are not known any more. What was not given comes again from a feed that is opened at the last place.
    pub async fn next(&mut self) -> Result<Window> {
        self.close(BARRIER_LIFETIME_MIN).await
    }

    /// The moment of now, at which everything can be read for so long if the window is whole.
    ///
    /// # Errors
    /// As [`Feed::next`].
    pub async fn now(&mut self, keep: Duration) -> Result<Window> {
        self.hurry();
        self.close(keep).await
    }

    async fn close(&mut self, keep: Duration) -> Result<Window> {
        loop {
            if !self.source.has_barrier() && self.is_due() {
                self.source.request_barrier(keep);
            }
            self.source.poll(FEED_POLL_INTERVAL, |changes| self.held.take_in(changes, self.reached)).await?;
            if let Some(Resolved { timestamp, position }) = self.source.resolved() {
                self.source.clear_barrier();
                self.reached = timestamp;
                self.given = Some(Instant::now());
                let place = Place { reached: timestamp, position };
                return Ok(Window { changes: self.held.up_to(place.reached), place, is_whole: true });
            }
            if self.held.bytes > self.room {
                let changes = std::mem::take(&mut self.held).given();
                // What was given is past it already.
                self.source.clear_barrier();
                let place = Place { reached: self.reached, position: self.source.position() };
                return Ok(Window { changes, place, is_whole: false });
            }
        }
    }

    fn is_due(&self) -> bool {
        let rest = if self.held.changes.is_empty() { IDLE.max(self.interval) } else { self.interval };
        self.held.bytes > self.room / DUE_PART || self.given.is_none_or(|given| given.elapsed() >= rest)
    }
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Feed").field("source", &self.source).field("reached", &self.reached).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use kv_client::latest::data::{KeyValue, WatchPosition as PositionOfRange, WatchStarted};

    use super::*;

    fn change(key: &'static str, at: u64) -> KeyChange {
        let entry = KeyValue { key: key.into(), commit_timestamp: at, ..KeyValue::default() };
        KeyChange { entry: Some(entry), ..KeyChange::default() }
    }

    #[test]
    fn a_moment_has_what_was_committed_by_then_and_what_is_later_comes_with_the_next() {
        let mut held = Held::default();
        let keys = |changes: Vec<KeyChange>| -> String {
            changes.into_iter().map(|change| String::from_utf8(change.entry.unwrap().key.to_vec()).unwrap()).collect()
        };
        // Two shards, of which the second one is ahead, and a transaction that ended late in the first one.
        held.take_in(
            vec![change("a", 10), change("b", 30), change("c", 20), change("d", 40), change("e", 20)],
            Timestamp(10),
        );
        assert_eq!(keys(held.up_to(Timestamp(25))), "ce", "what was there before does not come again");
        held.take_in(vec![change("f", 25), change("b", 35)], Timestamp(25));
        assert_eq!(keys(held.up_to(Timestamp(50))), "bbd");
        assert_eq!((held.bytes, held.changes.len()), (0, 0));
    }

    #[test]
    fn a_place_is_stored_and_read_and_other_bytes_are_none() {
        let reached =
            WatchStarted { positions: vec![PositionOfRange { start: "a".into(), end: "c".into(), place: 7 }] };
        let position = WatchPosition::from_bytes(reached.encode_to_vec()).unwrap();
        let place = Place { reached: Timestamp(5), position };
        assert_eq!(Place::from_bytes(&place.to_bytes()), Some(place));
        assert_eq!(Place::from_bytes(b"x"), None);
        assert_eq!(Place::from_bytes(&[]), None);
    }
}
