//! Parses the keys and values of locks and consumer groups, as docs/reference/grpc.md specifies them.
//!
//! Not here: deciding whether a row of such a form belongs to the feature or to a user (`reserved_keys`).

use crate::ids::{CONSUMER_PREFIX, LOCK_PREFIX};

/// The hexadecimal digits that end the key of a claim.
const CLAIM_ID_DIGITS: usize = 16;

/// The form of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// `lock:{NAME}`, `consumer:{NAME}:members` or `consumer:{NAME}:reader:N`.
    Lock,
    /// The key of a lock, a colon and an ID.
    Claim,
    /// `consumer:{NAME}`.
    Definition,
    /// `consumer:{NAME}:part:N`.
    Position,
}

impl Form {
    pub(super) fn of(key: &[u8]) -> Option<Self> {
        match group_suffix(key) {
            Some(b"") => Some(Self::Definition),
            Some(suffix) if suffix.strip_prefix(b":part:").is_some_and(is_number) => Some(Self::Position),
            Some(_) | None if is_lock(key) => Some(Self::Lock),
            Some(_) | None => claim_id(key).filter(|id| is_standard_id(id)).map(|_| Self::Claim),
        }
    }
}

/// Returns the part of a key after `consumer:{NAME}`. The name is not empty and has no braces.
fn group_suffix(key: &[u8]) -> Option<&[u8]> {
    let rest = key.strip_prefix(CONSUMER_PREFIX.as_bytes())?;
    let brace = rest.iter().position(|byte| b"{}".contains(byte)).filter(|at| *at > 0)?;
    rest.get(brace..)?.strip_prefix(b"}")
}

fn is_lock(key: &[u8]) -> bool {
    let is_group_lock =
        |suffix: &[u8]| suffix == b":members" || suffix.strip_prefix(b":reader:").is_some_and(is_number);
    matches!(key.strip_prefix(LOCK_PREFIX.as_bytes()), Some([_, .., b'}']))
        || group_suffix(key).is_some_and(is_group_lock)
}

/// Returns the part of a key after its last colon, if the key of a lock precedes that colon.
pub(super) fn claim_id(key: &[u8]) -> Option<&[u8]> {
    let colon = key.iter().rposition(|byte| *byte == b':')?;
    key.get(..colon).filter(|lock| is_lock(lock)).and(key.get(colon + 1..))
}

fn is_standard_id(id: &[u8]) -> bool {
    id.len() == CLAIM_ID_DIGITS && id.iter().all(u8::is_ascii_hexdigit)
}

fn is_number(digits: &[u8]) -> bool {
    !digits.is_empty() && digits.iter().all(u8::is_ascii_digit)
}

/// Returns whether a value starts with a lock mode.
pub(super) fn is_claim_value(value: &[u8]) -> bool {
    ["exclusive ", "shared ", "among:"].iter().any(|mode| value.starts_with(mode.as_bytes()))
}

/// Returns whether a value starts with a number of parts and a space.
pub(super) fn is_definition_value(value: &[u8]) -> bool {
    value.iter().position(|byte| *byte == b' ').and_then(|space| value.get(..space)).is_some_and(is_number)
}
