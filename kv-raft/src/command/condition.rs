//! The conditions of a command, as they are encoded in the log.
//!
//! Not here: evaluating them (`state_machine::decide`).

use bincode::{BorrowDecode, Encode};
use kv_proto::timestamp::Timestamp;

#[cfg(doc)]
use super::Reply;

/// The state that a condition requires of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Expected<'a> {
    /// The key has exactly this value.
    Value(&'a [u8]),
    /// The key was last written at this commit timestamp.
    WrittenAt(Timestamp),
    /// The key exists (true) or is absent (false).
    Exists(bool),
    /// The range from the key to this bound contains only keys that other conditions name, which rules out phantoms.
    /// The bound is like the end of a [`KeyRange`](kv_proto::key_range::KeyRange). Requires feature level
    /// [`kv_proto::levels::TRANSACTIONS`].
    NoOthers(&'a [u8]),
    /// The key's encrypted value matches one of these concatenated fingerprints ([`encrypted_fingerprint`]). Requires
    /// feature level [`kv_proto::levels::ACCESS`].
    EncryptedAs(&'a [u8]),
    /// The key is absent or is a lease of this user. It is checked before all other conditions, and fails with
    /// [`Reply::NotOwner`]. Requires feature level [`kv_proto::levels::LEASE_OWNERS`].
    OwnedBy {
        /// The user's id.
        user: u64,
        /// Whether a key without an owner passes too.
        or_unowned: bool,
    },
    /// The key is absent, and its absence still has this version (`replica::absences`). This variant and the next two
    /// require feature level [`kv_proto::levels::REDIS_FENCES`].
    StillAbsent {
        /// The version that the leader compares. Replicas ignore it.
        version: u64,
        /// The shard's last commit when the leader found the version unchanged, or `None` if it did not. The condition
        /// holds only if no command has committed since.
        checked_at: Option<Timestamp>,
    },
    /// The key is absent, and the command commits no later than this. For a key that marks a write as done but expires.
    AbsentUntil(Timestamp),
    /// Like [`Expected::NoOthers`], but only the head rows of a Redis database count (`kv_proto::redis_rows`).
    NoOtherHeads(&'a [u8]),
}

impl<'a> Expected<'a> {
    /// Returns the end of the range, if the condition is about a range instead of a key.
    #[must_use]
    pub fn range_end(self) -> Option<&'a [u8]> {
        if let Self::NoOthers(before) | Self::NoOtherHeads(before) = self { Some(before) } else { None }
    }
}

/// The length of an encrypted value's fingerprint.
pub const FINGERPRINT_BYTES: usize = 24;

/// Returns the fingerprint that identifies an encrypted value, or `None` if the value is too short to be one.
///
/// It consists of the length (4 bytes, big endian), the first 4 bytes, which identify the encryption key, and the last
/// 16, the authentication tag, which depends on that key and the whole plaintext.
#[must_use]
pub fn encrypted_fingerprint(value: &[u8]) -> Option<[u8; FINGERPRINT_BYTES]> {
    let key = value.first_chunk::<4>()?;
    let tag = value.last_chunk::<16>()?;
    let length = u32::try_from(value.len()).ok()?.to_be_bytes();
    let mut mark = [0; FINGERPRINT_BYTES];
    mark.iter_mut().zip(length.iter().chain(key).chain(tag)).for_each(|(byte, from)| *byte = *from);
    Some(mark)
}

/// One condition of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Condition<'a> {
    /// The encoded key, or the start key of a range condition.
    pub key: &'a [u8],
    /// The required state.
    pub expected: Expected<'a>,
}

impl Condition<'_> {
    /// Returns the condition as its request stated it, so that it is equal in all proposals of that request.
    pub(crate) fn as_requested(mut self) -> Self {
        if let Expected::StillAbsent { checked_at, .. } = &mut self.expected {
            *checked_at = None;
        }
        self
    }
}
