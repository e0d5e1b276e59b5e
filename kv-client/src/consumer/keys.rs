//! The keys and values that store a consumer group. No I/O.
//!
//! All keys start with `consumer:{NAME}`, whose hash tag puts them in one shard of a hash keyspace. That key itself
//! holds the definition: the number of parts, a space, and the watched prefix. `consumer:{NAME}:part:N` holds the
//! position of part N.
//!
//! Not here: the format of the lock keys that record the members (`lock`).

use std::collections::BTreeSet;

use bytes::Bytes;
use kv_proto::ids::CONSUMER_PREFIX;
use kv_proto::reserved_keys::Row;

use crate::error::{Error, Result};
use crate::requests::Event;

/// The keys of one consumer.
#[derive(Clone, Debug)]
pub(super) struct Keys(String);

impl Keys {
    /// Fails for a name whose keys could collide with those of another group.
    pub(super) fn new(name: &str) -> Result<Self> {
        if name.is_empty() || name.contains(['{', '}']) {
            return Err(Error::usage(format!(
                "invalid consumer name {name:?}: it must not be empty or contain braces"
            )));
        }
        Ok(Self(format!("{CONSUMER_PREFIX}{name}}}")))
    }

    /// Returns the key of the definition, which is also the prefix of all other keys.
    pub(super) fn definition(&self) -> &str {
        &self.0
    }

    /// Returns the key of a part's position.
    pub(super) fn part(&self, part: u16) -> String {
        format!("{}:part:{part}", self.0)
    }

    /// Returns the key of the shared lock that all members hold.
    pub(super) fn members(&self) -> String {
        format!("{}:members", self.0)
    }

    /// Returns the key of the lock that a part's reader holds.
    pub(super) fn reader(&self, part: u16) -> String {
        format!("{}:reader:{part}", self.0)
    }
}

/// Returns whether a key has a name that consumer groups use.
pub(super) fn is_consumer_state(key: &[u8]) -> bool {
    !Row::named(key).class(false).handling().is_delivered
}

/// Removes the state of consumer groups from the events of one commit, or each acknowledgement would cause a delivery.
pub(super) fn deliverable(mut events: Vec<Event>) -> Vec<Event> {
    let state: BTreeSet<Bytes> = events.iter().map(Event::key).filter(|key| is_consumer_state(key)).cloned().collect();
    events
        .retain(|event| Row::named(event.key()).among(|key| state.contains(key)).class(false).handling().is_delivered);
    events
}

/// Returns the prefix of all consumer state.
pub(super) fn all() -> &'static str {
    CONSUMER_PREFIX
}

/// The name of the consumer that the key defines, if it defines one.
pub(super) fn defined(key: &[u8]) -> Option<&str> {
    let name = std::str::from_utf8(key).ok()?.strip_prefix(CONSUMER_PREFIX)?.strip_suffix('}')?;
    (!name.contains('}')).then_some(name)
}

/// Describes a prefix for an error message.
pub(super) fn described(prefix: &[u8]) -> String {
    if prefix.is_empty() {
        "all keys".to_owned()
    } else {
        format!("keys that begin with \"{}\"", prefix.escape_ascii())
    }
}

/// The stored definition of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Definition {
    /// The prefix of the watched keys.
    pub(super) prefix: Bytes,
    /// The number of parts, at least 1.
    pub(super) parts: u16,
    /// The value of the definition's key, to which the writes of a member are bound.
    pub(super) value: Bytes,
}

impl Definition {
    pub(super) fn new(prefix: Bytes, parts: u16) -> Self {
        let value = [parts.to_string().as_bytes(), b" ", &prefix].concat().into();
        Self { prefix, parts, value }
    }

    /// Parses a stored definition.
    pub(super) fn read(value: &Bytes) -> Option<Self> {
        let blank = value.iter().position(|byte| *byte == b' ')?;
        let parts = std::str::from_utf8(value.get(..blank)?).ok()?.parse().ok().filter(|parts| *parts > 0)?;
        Some(Self { prefix: value.slice(blank + 1..), parts, value: value.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_round_trips() {
        for prefix in [&b""[..], b"order/", b" a b", b"\xff\x00"] {
            let definition = Definition::new(Bytes::copy_from_slice(prefix), 8);
            assert_eq!(Definition::read(&definition.value), Some(definition));
        }
        for other in ["", "8", "0 a", " a", "x a", "70000 a"] {
            assert_eq!(Definition::read(&Bytes::from(other)), None, "{other:?}");
        }
    }

    #[test]
    fn no_two_consumers_share_a_key() {
        assert!(["", "a}b", "{a", "a}"].iter().all(|name| Keys::new(name).is_err()));
        let keys = Keys::new("a:part:1").unwrap();
        assert_eq!(defined(keys.definition().as_bytes()), Some("a:part:1"));
        for other in [keys.part(1), keys.members(), keys.reader(1)] {
            assert!(defined(other.as_bytes()).is_none() && is_consumer_state(other.as_bytes()), "{other}");
        }
    }
}
