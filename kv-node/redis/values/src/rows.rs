//! The storage interface of the Redis data types: a trait for reading key-value rows, and the conditional batch that
//! writes them.
//!
//! Not here: the layout of row keys (kv-proto, `redis_rows`).

use bytes::Bytes;
use kv_proto::redis_rows::HEADS_END;
pub use kv_proto::redis_rows::{DATABASES, head_key, user_key};
pub(crate) use kv_proto::redis_rows::{Sort, ValueId};
use kv_proto::slot::Slot;

use crate::errors::Result;

/// Returns the name of the keyspace that holds a database.
#[must_use]
pub fn keyspace(database: u32) -> String {
    format!("redis{database}")
}

/// Returns whether this row key belongs to a stored script.
#[must_use]
pub fn is_script(key: &[u8]) -> bool {
    Sort::Script.matches(key)
}

#[cfg(test)]
thread_local! {
    /// If set, new ids count up from it. The sweep goes by the order of ids, so a seeded test must not draw them at
    /// random.
    pub(crate) static NEXT_ID_NUMBER: std::cell::Cell<Option<u64>> = const { std::cell::Cell::new(None) };
}

/// Returns a new random value ID in the slot of `key`.
pub(crate) fn new_value_id(key: &[u8]) -> ValueId {
    #[cfg(test)]
    if let Some(number) = NEXT_ID_NUMBER.get() {
        NEXT_ID_NUMBER.set(Some(number + 1));
        return ValueId { slot: Slot::of(key), number };
    }
    ValueId { slot: Slot::of(key), number: rand::random() }
}

/// A stored row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The row's value.
    pub value: Bytes,
    /// The commit timestamp of the last write.
    pub version: u64,
    /// The expiry time, as Unix time in milliseconds.
    pub expires: Option<u64>,
}

/// A position in the scan order of a hash keyspace.
pub type Position = (Slot, Bytes);

/// The inclusive start and exclusive end of the keys to scan within each slot.
pub type Among = (Bytes, Bytes);

/// Returns the bounds of all head rows.
pub(crate) fn heads() -> Among {
    (Bytes::new(), Bytes::from_static(HEADS_END))
}

/// Returns the bounds of the rows that start with `prefix`.
pub(crate) fn below(prefix: Bytes) -> Among {
    let end = kv_proto::keys::prefix_end(&prefix).unwrap_or_default();
    (prefix, end)
}

/// A source of rows. Reads may be stale or mutually inconsistent; the batch's conditions detect that.
pub trait Rows {
    /// Reads one row, which may have expired.
    fn get(&self, key: &Bytes) -> Result<Option<Row>>;

    /// Hints that these rows are about to be read, so that remote reads can run concurrently.
    fn prefetch(&self, _keys: &mut dyn Iterator<Item = Bytes>) {}

    /// Hints that these pages are read next, so that disk reads can run concurrently. It replaces the previous hint.
    fn expect_pages(&self, _keys: Vec<Bytes>) {}

    /// Returns whether [`Self::get`] may read this row from a replica that is behind, instead of linearizably.
    fn may_be_stale(&self, _key: &Bytes) -> bool {
        true
    }

    /// Reserves memory for a round that holds `bytes` in total. Returns how much the round may now hold, or `None` if
    /// the job must be aborted.
    fn reserve_memory(&self, _bytes: usize) -> Option<usize> {
        Some(usize::MAX)
    }

    /// Reports that a job was aborted because it outgrew the round's reservation, so that the round is repeated with a
    /// larger one.
    fn repeat_with_more_memory(&self) {}

    /// Returns the version of each row, or `None` for a row that does not exist.
    fn versions(&self, keys: &[Bytes]) -> Result<Vec<Option<u64>>> {
        keys.iter().map(|key| Ok(self.get(key)?.map(|row| row.version))).collect()
    }

    /// Returns a version for each of these rows, which the caller has found missing. It changes whenever the row is
    /// written, and may change at other times. A row that exists by now gets a number that is never returned again. 0
    /// means that this source has no such versions.
    fn absence_versions(&self, keys: &[Bytes]) -> Result<Vec<u64>> {
        Ok(vec![0; keys.len()])
    }

    /// Hints that the round is about to depend on all keys of the database, so that other writers should wait.
    fn reserve_all_keys(&self) {}

    /// Returns up to `most` keys, possibly none, and the position to continue from unless the scan is complete.
    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)>;

    /// Returns how many stored keys all calls of [`Rows::keys`] have visited, including those outside their bounds.
    fn examined_keys(&self) -> u64 {
        0
    }
}

/// A put or delete of one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    /// The row's key.
    pub key: Bytes,
    /// The new value, or `None` to delete the row.
    pub value: Option<Bytes>,
    /// The expiry time, as Unix time in milliseconds.
    pub expires: Option<u64>,
}

impl Edit {
    pub(crate) fn put(key: Bytes, value: impl Into<Bytes>) -> Self {
        Self { key, value: Some(value.into()), expires: None }
    }

    pub(crate) fn delete(key: Bytes) -> Self {
        Self { key, value: None, expires: None }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A condition that the version of a stored row cannot express. Needs feature level [`kv_proto::levels::REDIS_FENCES`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fence {
    /// The row is absent, and has not been written since [`Rows::absence_versions`] returned this version.
    StillAbsent {
        /// The row's key.
        key: Bytes,
        /// The version of its absence.
        version: u64,
    },
    /// The row is absent, and the batch commits in time.
    AbsentUntil {
        /// The row's key.
        key: Bytes,
        /// The latest commit, as Unix time in milliseconds.
        expires: u64,
    },
    /// The database has no keys except those that the batch's conditions name.
    NoOtherKeys,
}

impl Fence {
    fn key_bytes(&self) -> usize {
        match self {
            Self::StillAbsent { key, .. } | Self::AbsentUntil { key, .. } => key.len(),
            Self::NoOtherKeys => 0,
        }
    }
}

/// Edits that apply atomically if the rows that were read have not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    /// Row keys with their expected versions. `None` requires the row to be absent.
    pub conditions: Vec<(Bytes, Option<u64>)>,
    /// Further conditions.
    pub fences: Vec<Fence>,
    /// The edits, in order.
    pub edits: Vec<Edit>,
}

impl Batch {
    /// Returns whether only a commit can validate the batch's round.
    #[must_use]
    pub fn needs_commit(&self) -> bool {
        !self.edits.is_empty() || self.fences.contains(&Fence::NoOtherKeys)
    }

    /// Returns whether the batch fits one request.
    pub(crate) fn fits(&self) -> bool {
        self.fits_with(0)
    }

    /// Returns whether the batch also fits one request after encryption, which enlarges each value.
    #[must_use]
    pub fn fits_encrypted(&self) -> bool {
        self.fits_with(self.edits.len() * kv_proto::limits::ENTRY_OVERHEAD_BYTES)
    }

    fn fits_with(&self, extra_bytes: usize) -> bool {
        use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
        let conditions: usize = self.conditions.iter().map(|(key, _)| key.len()).sum();
        let conditions = conditions + self.fences.iter().map(Fence::key_bytes).sum::<usize>();
        (self.conditions.len() + self.fences.len()).max(self.edits.len()) <= BATCH_OPERATIONS_MAX
            && extra_bytes + conditions + self.edits.iter().map(Edit::bytes).sum::<usize>() <= BATCH_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::slot::SLOTS;

    use super::*;

    #[test]
    fn a_row_lies_in_its_intended_slot_regardless_of_the_bytes_after_its_tag() {
        for slot in (0..SLOTS).filter_map(Slot::new) {
            assert_eq!(Slot::of(&Sort::Page.key(slot, &[b"}{x}"])), slot);
        }
    }

    #[test]
    fn every_key_has_a_head_in_its_own_slot_and_no_other_row_is_one() {
        for key in [&b""[..], b"a", b"\xff", b"\xffp{ab}", b"{tag}x"].map(Bytes::from_static) {
            let head = head_key(&key);
            assert!(!head.is_empty() && head < heads().1 && Slot::of(&head) == Slot::of(&key));
            assert_eq!(user_key(&head), Some(key));
        }
        assert_eq!(user_key(&Sort::Owner.key(Slot::of(b"a"), &[b"a"])), None);
    }

    #[test]
    fn row_keys_keep_their_stored_format() {
        assert_eq!(
            &ValueId { slot: Slot::of(b"a"), number: 1 }.key(Sort::Owner, None)[..],
            b"\xffo{\xccy}\0\0\0\0\0\0\0\x01"
        );
    }
}
