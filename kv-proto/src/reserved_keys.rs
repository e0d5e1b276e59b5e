//! Distinguishes users' keys from the rows that leases, locks, consumer groups, standbys and Redis store among them.
//!
//! [`Row::class`] classifies a row, and [`RowClass::handling`] says what each tool does with that class. A prefix alone
//! reserves no key: `consumer:{42}:email` is a user's. Where a name is ambiguous, as `lock:{7}` is, the row's other
//! properties decide. A property that the caller does not know counts in favour of the feature.
//!
//! Invariants: the result of [`ReservedKey::of`] never changes, because the state machine depends on it.
//!
//! Not here: the layout of Redis values (`redis_rows`).

mod forms;

use bytes::Bytes;

use self::forms::{Form, claim_id, is_claim_value, is_definition_value};
use crate::bookmark;
use crate::ids::{CONSUMER_PREFIX, LEASE_PREFIX, LOCK_PREFIX, LeaseId};
use crate::key_range::KeyRange;
use crate::keys::prefix_end;
use crate::pb::v1::KeyValue;
use crate::redis_rows::{self, Sort};

const PREFIXES: [(&str, ReservedKey); 3] =
    [(LEASE_PREFIX, ReservedKey::Lease), (LOCK_PREFIX, ReservedKey::Lock), (CONSUMER_PREFIX, ReservedKey::Consumer)];

/// Who wrote a row, and for what.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowClass {
    /// A user's key, including the head of a Redis value.
    User,
    /// A user's key that is attached to a lease.
    Attached,
    /// A user's key that its client renews like a lease.
    Renewed,
    /// The key that represents a lease.
    Lease,
    /// The empty, expiring key that all claimants of a lock write.
    Lock,
    /// The claim of a lock's holder or waiter.
    Claim,
    /// A consumer group's definition, one of its positions, or the key of one of its locks.
    Group,
    /// A claim of a consumer group's member.
    GroupClaim,
    /// A standby's bookmark, a row of its undo log, or the marker of an unfinished restore.
    Replication,
    /// A page, an owner row, a garbage row or remembered replies of a Redis database.
    RedisPart,
    /// A Redis script or function library.
    RedisScript,
    /// A row with the form of a [`RowClass::RedisPart`] in another keyspace, such as a copy that an older build made.
    StrayRedisPart,
}

/// What tools do with the rows of a class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Handling {
    /// Whether lists of keys show and count the rows.
    pub is_listed: bool,
    /// Whether backups and restores count the rows as keys.
    pub is_counted: bool,
    /// Which range deletions remove the rows.
    pub deleted: Deleted,
    /// How restore, export, import and replication copy the rows.
    pub copied: Copied,
    /// Whether consumers receive the changes of the rows.
    pub is_delivered: bool,
}

/// Which range deletions remove a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deleted {
    /// Every deletion whose range contains the row.
    InRange,
    /// Only a deletion of all keys, which does not count the row. Otherwise a remaining key may need it.
    WithAll,
    /// No range deletion.
    Never,
}

/// How a row is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    /// It replaces an existing row.
    Always,
    /// Restore and import keep an existing row, because an older position would repeat acknowledged changes.
    IfAbsent,
    /// Restore, export and import copy it only as a part of its Redis value.
    WithValue,
    /// Only an export copies it, without its lease.
    ByExport,
    /// It is valid only where it was written: no client would renew or release a copy.
    Never,
}

impl RowClass {
    /// Returns what tools do with the rows of this class.
    #[must_use]
    pub const fn handling(self) -> Handling {
        #[rustfmt::skip]
        let (is_listed, is_counted, deleted, copied, is_delivered) = match self {
            Self::User                => (true,  true,  Deleted::InRange, Copied::Always,    true),
            Self::Attached            => (true,  true,  Deleted::InRange, Copied::ByExport,  true),
            Self::Renewed             => (true,  true,  Deleted::InRange, Copied::Never,     true),
            Self::Lease | Self::Claim
            | Self::Replication       => (true,  false, Deleted::Never,   Copied::Never,     true),
            Self::Lock                => (true,  false, Deleted::Never,   Copied::Always,    true),
            Self::Group               => (true,  false, Deleted::Never,   Copied::IfAbsent,  false),
            Self::GroupClaim          => (true,  false, Deleted::Never,   Copied::Never,     false),
            Self::RedisPart           => (false, false, Deleted::WithAll, Copied::WithValue, true),
            Self::RedisScript         => (false, false, Deleted::WithAll, Copied::Always,    true),
            Self::StrayRedisPart      => (false, false, Deleted::InRange, Copied::Always,    true),
        };
        Handling { is_listed, is_counted, deleted, copied, is_delivered }
    }
}

/// How a row ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// The row's source does not say.
    Unknown,
    /// It does not expire.
    Permanent,
    /// It has a TTL.
    Expiring,
    /// It ends with a lease.
    Attached,
    /// It was written with `lease_ms`, and ends unless its client renews it.
    Renewed,
}

/// The known properties of a row.
#[derive(Clone, Copy, Debug)]
pub struct Row<'a> {
    /// The key, as a client sees it.
    pub key: &'a [u8],
    /// The value, if it was read.
    pub value: Option<&'a [u8]>,
    /// How the row ends.
    pub lifetime: Lifetime,
    /// Whether the row's [`first_position_key`] exists, if that is known.
    pub has_positions: Option<bool>,
}

impl<'a> Row<'a> {
    /// A row of which only the key is known.
    #[must_use]
    pub fn named(key: &'a [u8]) -> Self {
        Self { key, value: None, lifetime: Lifetime::Unknown, has_positions: None }
    }

    /// A row of which the key and the value are known.
    #[must_use]
    pub fn with_value(key: &'a [u8], value: &'a [u8]) -> Self {
        Self { value: Some(value), ..Self::named(key) }
    }

    /// A row that a node returned with its value.
    #[must_use]
    pub fn of(entry: &'a KeyValue) -> Self {
        Self { value: Some(&entry.value), ..Self::without_value(entry) }
    }

    /// A row that a node returned for `keys_only`.
    #[must_use]
    pub fn without_value(entry: &'a KeyValue) -> Self {
        let lifetime = match entry {
            KeyValue { lease_owner: Some(_), .. } => Lifetime::Renewed,
            KeyValue { lease_id: 1.., .. } => Lifetime::Attached,
            KeyValue { ttl_ms: Some(_), .. } => Lifetime::Expiring,
            KeyValue { .. } => Lifetime::Permanent,
        };
        Self { lifetime, ..Self::named(&entry.key) }
    }

    /// Adds which other keys exist, or changed in the same commit. A consumer group's definition is created and deleted
    /// together with its positions, which distinguishes it from a user's `consumer:{42}` with any value.
    #[must_use]
    pub fn among(self, contains: impl FnOnce(&[u8]) -> bool) -> Self {
        Self { has_positions: first_position_key(self.key).map(|key| contains(&key)), ..self }
    }

    /// Classifies the row. `holds_redis_rows` says whether its keyspace is a Redis database or a copy of one.
    #[must_use]
    pub fn class(&self, holds_redis_rows: bool) -> RowClass {
        let internal = match ReservedKey::of(self.key) {
            Some(ReservedKey::Lease) => self.may_be(Lifetime::Renewed).then_some(RowClass::Lease),
            Some(ReservedKey::Replication) => {
                self.value.is_none_or(|value| bookmark::is_bookmark(self.key, value)).then_some(RowClass::Replication)
            }
            Some(ReservedKey::Lock) if self.is_claim() => Some(RowClass::Claim),
            Some(ReservedKey::Consumer) if self.is_claim() => Some(RowClass::GroupClaim),
            // Among Redis rows, the other forms are an application's keys with a hash tag.
            Some(ReservedKey::Lock | ReservedKey::Consumer) if holds_redis_rows => None,
            Some(ReservedKey::Lock) => self.is_state().then_some(RowClass::Lock),
            Some(ReservedKey::Consumer) => self.is_state().then_some(RowClass::Group),
            None if redis_rows::is_internal(self.key) => {
                Some(if holds_redis_rows { RowClass::RedisPart } else { RowClass::StrayRedisPart })
            }
            None => (holds_redis_rows && Sort::Script.matches(self.key)).then_some(RowClass::RedisScript),
        };
        internal.unwrap_or(match self.lifetime {
            Lifetime::Renewed => RowClass::Renewed,
            Lifetime::Attached => RowClass::Attached,
            Lifetime::Unknown | Lifetime::Permanent | Lifetime::Expiring => RowClass::User,
        })
    }

    fn may_be(&self, lifetime: Lifetime) -> bool {
        [lifetime, Lifetime::Unknown].contains(&self.lifetime)
    }

    fn is_claim(&self) -> bool {
        match self.lifetime {
            // Another client may use another form of ID, or a new mode.
            Lifetime::Renewed => claim_id(self.key).is_some(),
            Lifetime::Unknown => Form::of(self.key) == Some(Form::Claim) && self.value.is_none_or(is_claim_value),
            Lifetime::Permanent | Lifetime::Expiring | Lifetime::Attached => false,
        }
    }

    /// Returns whether the row belongs to a lock or a consumer group, and is not a claim.
    fn is_state(&self) -> bool {
        match Form::of(self.key) {
            Some(Form::Lock) => self.may_be(Lifetime::Expiring) && self.value.is_none_or(<[u8]>::is_empty),
            Some(Form::Definition) => self.has_positions.unwrap_or_else(|| self.value.is_none_or(is_definition_value)),
            Some(Form::Position) => true,
            Some(Form::Claim) | None => false,
        }
    }
}

/// Returns the key of a consumer group's first position, if `key` has the form of the group's definition.
#[must_use]
pub fn first_position_key(key: &[u8]) -> Option<Bytes> {
    (key.ends_with(b"}") && Form::of(key) == Some(Form::Definition)).then(|| [key, b":part:0"].concat().into())
}

/// The feature in whose range a key lies. The key may still be a user's: see [`Row::class`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReservedKey {
    /// The key that represents a lease.
    Lease,
    /// A lock's base key, or one of its claims.
    Lock,
    /// The state of a consumer group.
    Consumer,
    /// A standby's bookmark, or a row of its undo log.
    Replication,
}

impl ReservedKey {
    /// Returns `None` for a key that no feature could have written.
    #[must_use]
    pub fn of(key: &[u8]) -> Option<Self> {
        if bookmark::is_reserved(key) {
            return Some(Self::Replication);
        }
        let (_, feature) = PREFIXES.into_iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes()))?;
        (feature != Self::Lease || LeaseId::of_key(key).is_some()).then_some(feature)
    }
}

/// Returns ranges of user keys that together contain every reserved key. They may contain users' keys too.
pub fn reserved_ranges() -> impl Iterator<Item = KeyRange> {
    let prefixes = PREFIXES.into_iter().map(|(prefix, _)| prefix.as_bytes()).chain([bookmark::UNDO_PREFIX]);
    let ranges = prefixes.filter_map(|prefix| KeyRange::new(prefix, prefix_end(prefix)?));
    ranges.chain(KeyRange::new(bookmark::KEY, [bookmark::KEY, &[0]].concat()))
}

/// Returns whether a prefix, such as `lock:`, selects the reserved keys of a feature in particular.
#[must_use]
pub fn is_reserved_prefix(prefix: &[u8]) -> bool {
    let names = |own: &str| prefix.starts_with(own.as_bytes()) || prefix == own.trim_end_matches('{').as_bytes();
    PREFIXES.into_iter().any(|(own, _)| names(own)) || bookmark::is_reserved(prefix)
}

#[cfg(test)]
mod tests;
