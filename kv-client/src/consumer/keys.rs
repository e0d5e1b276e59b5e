//! The keys that a consumer is made of, and what their values mean. Pure.
//!
//! All begin with `consumer:{NAME}`, so that in a hash keyspace they lie in one shard. That key alone says what the consumer follows:
//! the number of its parts, a blank, and what the keys begin with. `consumer:{NAME}:part:N` holds the position of a part.
//!
//! Not here: the keys below these that say who its members are (lock).

use bytes::Bytes;
use kv_proto::ids::CONSUMER_PREFIX;

use crate::error::{Error, Result};

/// The keys of one consumer.
#[derive(Clone, Debug)]
pub(super) struct Keys(String);

impl Keys {
    /// Fails if the name would make them those of another consumer.
    pub(super) fn new(name: &str) -> Result<Self> {
        if name.is_empty() || name.contains(['{', '}']) {
            return Err(Error::usage(format!(
                "the name of a consumer is not empty and holds no braces: {name:?} is none"
            )));
        }
        Ok(Self(format!("{CONSUMER_PREFIX}{name}}}")))
    }

    /// What it follows. All others begin so.
    pub(super) fn definition(&self) -> &str {
        &self.0
    }

    /// Of a part's position.
    pub(super) fn part(&self, part: u16) -> String {
        format!("{}:part:{part}", self.0)
    }

    /// Of the lock that all members share.
    pub(super) fn members(&self) -> String {
        format!("{}:members", self.0)
    }

    /// Of the lock that the member holds which reads a part.
    pub(super) fn reader(&self, part: u16) -> String {
        format!("{}:reader:{part}", self.0)
    }
}

/// Whether a key is of some consumer. None is told of those: each acknowledgement would be a change to acknowledge.
pub(super) fn is_of_a_consumer(key: &[u8]) -> bool {
    key.starts_with(CONSUMER_PREFIX.as_bytes())
}

/// What keys of consumers begin with.
pub(super) fn all() -> &'static str {
    CONSUMER_PREFIX
}

/// The name of the consumer that the key defines, if it defines one.
pub(super) fn defined(key: &[u8]) -> Option<&str> {
    let name = std::str::from_utf8(key).ok()?.strip_prefix(CONSUMER_PREFIX)?.strip_suffix('}')?;
    (!name.contains('}')).then_some(name)
}

/// Keys that begin so, for people.
pub(super) fn described(prefix: &[u8]) -> String {
    if prefix.is_empty() {
        "all keys".to_owned()
    } else {
        format!("keys that begin with \"{}\"", prefix.escape_ascii())
    }
}

/// What a consumer follows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Definition {
    /// What its keys begin with.
    pub(super) prefix: Bytes,
    /// At least one.
    pub(super) parts: u16,
}

impl Definition {
    pub(super) fn to_value(&self) -> Vec<u8> {
        [self.parts.to_string().as_bytes(), b" ", &self.prefix].concat()
    }

    /// None for what is no definition.
    pub(super) fn read(value: &Bytes) -> Option<Self> {
        let blank = value.iter().position(|byte| *byte == b' ')?;
        let parts = std::str::from_utf8(value.get(..blank)?).ok()?.parse().ok().filter(|parts| *parts > 0)?;
        Some(Self { prefix: value.slice(blank + 1..), parts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_is_read_as_it_was_written() {
        for prefix in [&b""[..], b"order/", b" a b", b"\xff\x00"] {
            let definition = Definition { prefix: Bytes::copy_from_slice(prefix), parts: 8 };
            assert_eq!(Definition::read(&definition.to_value().into()), Some(definition));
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
            assert!(defined(other.as_bytes()).is_none() && is_of_a_consumer(other.as_bytes()), "{other}");
        }
    }
}
