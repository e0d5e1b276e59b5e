//! Computes a checksum of a replica's data, which is equal on all replicas that applied the same entries.
//!
//! Replicas compare it to detect corruption, so the algorithm is versioned
//! ([`CHECKSUM_ALGORITHM`](crate::command::CHECKSUM_ALGORITHM)).
//!
//! Invariants: the checksum covers everything that a read, a retry or a watch can observe. It excludes local details:
//! key prefixes, and obsolete versions, which each replica garbage-collects independently.
//!
//! Not here: the comparison (`replica::checks`); checksums of blocks (RocksDB) and of snapshot files
//! (`state_machine::sink`).

use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::{DBRawIterator, ReadOptions};
use tokio::sync::Notify;

use super::DataEngine;
use super::error::DataError;
use super::format1;
use super::layout::parts::RowKind;
use super::mvcc::gc::SafepointGuard;
use super::replica_state::{LocalReplicaState, Progress};
use super::rows::MembershipRow;
use super::store::{DbSnapshot, Store};

/// The bytes read between calls to the rate limiter.
const PACED_BYTES: usize = 256 << 10;

/// FNV-1a, 64 bits.
struct Digest(u64);

impl Digest {
    fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    fn add(&mut self, bytes: &[u8]) {
        let length = u64::try_from(bytes.len()).unwrap_or(u64::MAX).to_be_bytes();
        for byte in length.iter().chain(bytes) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}

/// A replica's content as of one applied entry, kept until its checksum is taken.
pub(crate) struct CheckView {
    pinned: DbSnapshot,
    pub(super) progress: Arc<Progress>,
    /// Dropped after the view.
    _held: SafepointGuard,
}

impl CheckView {
    pub(crate) fn take(engine: &DataEngine, replica_state: &LocalReplicaState) -> Result<Self, DataError> {
        let (pinned, progress, held) = engine.pin(replica_state)?;
        Ok(Self { pinned, progress, _held: held })
    }

    /// Returns the view's applied index.
    pub(crate) fn index(&self) -> u64 {
        self.progress.applied.map_or(0, |applied| applied.index)
    }

    /// Computes the checksum. `pace` receives the number of bytes read, and cancels by returning false, which yields
    /// `None`. Blocking; reads the whole replica.
    pub(crate) fn digest(&self, pace: &mut dyn FnMut(usize) -> bool) -> Result<Option<u64>, DataError> {
        of(self.pinned.borrow_owner(), &self.pinned, &self.progress, pace)
    }
}

/// The slot for the next view to checksum. Only the newest check matters, so a new view replaces a waiting one.
#[derive(Default)]
pub(crate) struct NewestView {
    view: Mutex<Option<CheckView>>,
    came: Notify,
}

impl NewestView {
    pub(crate) fn put(&self, view: CheckView) {
        let replaced = self.view.lock().replace(view);
        drop(replaced);
        self.came.notify_one();
    }

    /// Waits for a view and removes it. Supports one consumer.
    pub(crate) async fn take(&self) -> CheckView {
        loop {
            let waiting = self.view.lock().take();
            if let Some(view) = waiting {
                return view;
            }
            self.came.notified().await;
        }
    }
}

fn of(
    store: &Store,
    pinned: &DbSnapshot,
    progress: &Progress,
    pace: &mut dyn FnMut(usize) -> bool,
) -> Result<Option<u64>, DataError> {
    let mut digest = Digest::new();
    let membership = MembershipRow::from(progress.membership.as_ref());
    digest.add(&format1::encode(&format1::AppliedRow::from(&progress.applied_row())));
    digest.add(&format1::encode(&format1::MembershipRow::from(&membership)));
    digest.add(progress.range.start());
    digest.add(progress.range.end());
    progress.revisions.iter().for_each(|revisions| digest.add(&super::rows::encode(revisions)));
    for part in RowKind::ALL.into_iter().filter(|part| !matches!(part, RowKind::Headers | RowKind::KeyIndex)) {
        if !add_rows(part, store, pinned, progress, &mut digest, pace)? {
            return Ok(None);
        }
    }
    Ok(Some(digest.0))
}

/// Adds the rows of one kind to the digest. Returns false if `pace` cancelled.
fn add_rows(
    part: RowKind,
    store: &Store,
    pinned: &DbSnapshot,
    progress: &Progress,
    digest: &mut Digest,
    pace: &mut dyn FnMut(usize) -> bool,
) -> Result<bool, DataError> {
    let mut is_named = part.is_always_named();
    if is_named {
        digest.add(part.table().name().as_bytes());
    }
    let open = |(start, end): (Vec<u8>, Vec<u8>)| {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_iterate_lower_bound(start);
        options.set_iterate_upper_bound(end);
        let mut rows = pinned.borrow_dependent().raw_iterator_cf_opt(store.table(part.table()), options);
        rows.seek_to_first();
        rows
    };
    let mut areas: Vec<_> = part.bounds(progress).into_iter().map(open).collect();
    // Merge the rows into the order that they would have in a single extent.
    let sort_key = |rows: &DBRawIterator<'_>| part.content(rows.key().unwrap_or_default()).to_vec();
    let mut read = 0;
    loop {
        let at = match areas.as_slice() {
            [_] => 0,
            areas => {
                let left = areas.iter().enumerate().filter(|(_, rows)| rows.valid());
                left.min_by_key(|(_, rows)| sort_key(rows)).map_or(0, |(at, _)| at)
            }
        };
        let Some(rows) = areas.get_mut(at) else { break };
        let (Some(key), Some(value)) = (rows.key(), rows.value()) else { break };
        if part.counts(key, progress) {
            if !std::mem::replace(&mut is_named, true) {
                digest.add(part.table().name().as_bytes());
            }
            digest.add(part.content(part.checksummed(key)));
            digest.add(value);
        }
        read += key.len() + value.len();
        if read >= PACED_BYTES {
            if !pace(read) {
                return Ok(false);
            }
            read = 0;
        }
        rows.next();
    }
    areas.iter().try_for_each(|rows| store.checked(rows.status()))?;
    Ok(pace(read))
}
