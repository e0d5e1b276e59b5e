//! Registers that are made of Redis values, so that the linearizability checker also judges atomicity.
//!
//! A write puts one unique value into every element of every key of a register, as `VALUE:INDEX:PADDING`. A read that
//! finds anything else has seen part of a write. It returns a description instead, which no client has written.
//!
//! Not here: sending the commands (`connection`).

use kv_resp::Reply;

/// The length of a collection's elements. Collections need several pages from [`PAGED`] elements on.
const ELEMENT_BYTES: usize = 120;
const PAGED: usize = 20;

/// The number of keys of a write that a simulated node stages, with several parts in a shard.
const STAGED: usize = 16;

/// Keys that one command reads.
#[derive(Clone, Copy, Debug)]
pub(super) enum Part {
    /// This many keys, which lie in different slots.
    Strings(usize),
    /// One key with this many elements.
    Hash(usize),
    List(usize),
    Set(usize),
    SortedSet(usize),
}

/// Keys that are always written together.
#[derive(Clone, Copy, Debug)]
pub(super) struct Register {
    pub(super) name: &'static str,
    pub(super) parts: &'static [Part],
}

pub(super) const REGISTERS: [Register; 5] = [
    Register { name: "string", parts: &[Part::Strings(1)] },
    Register { name: "strings", parts: &[Part::Strings(3)] },
    Register { name: "collections", parts: &[Part::Hash(2), Part::List(2), Part::Set(2), Part::SortedSet(2)] },
    Register { name: "staged", parts: &[Part::Strings(STAGED)] },
    Register { name: "paged", parts: &[Part::Hash(PAGED), Part::Strings(STAGED)] },
];

impl Part {
    fn keys(self, register: &str) -> Vec<String> {
        let (kind, count) = match self {
            Self::Strings(count) => ("string", count),
            Self::Hash(_) => ("hash", 1),
            Self::List(_) => ("list", 1),
            Self::Set(_) => ("set", 1),
            Self::SortedSet(_) => ("zset", 1),
        };
        (0..count).map(|index| format!("{index}/{kind}/{register}")).collect()
    }

    /// Returns the elements that represent a value, in ascending order.
    fn elements(self, value: &str) -> Vec<String> {
        let (count, bytes) = match self {
            Self::Strings(count) => (count, 0),
            Self::Hash(count) | Self::List(count) | Self::Set(count) | Self::SortedSet(count) => (count, ELEMENT_BYTES),
        };
        (0..count).map(|index| format!("{:.<bytes$}", format!("{value}:{index:02}:"))).collect()
    }

    fn read(self, register: &str) -> String {
        let keys = self.keys(register).join(" ");
        match self {
            Self::Strings(1) => format!("GET {keys}"),
            Self::Strings(_) => format!("MGET {keys}"),
            Self::Hash(_) => format!("HVALS {keys}"),
            Self::List(_) => format!("LRANGE {keys} 0 -1"),
            Self::Set(_) => format!("SMEMBERS {keys}"),
            Self::SortedSet(_) => format!("ZRANGE {keys} 0 -1"),
        }
    }

    fn write(self, register: &str, value: &str) -> Vec<String> {
        let keys = self.keys(register);
        let key = keys.join(" ");
        let elements = self.elements(value);
        let plain = elements.join(" ");
        let numbered: String = elements.iter().enumerate().map(|(index, one)| format!(" {index} {one}")).collect();
        match self {
            Self::Strings(1) => vec![format!("SET {key} {plain}")],
            Self::Strings(_) => {
                let pairs: String = keys.iter().zip(&elements).map(|(key, one)| format!(" {key} {one}")).collect();
                vec![format!("MSET{pairs}")]
            }
            Self::Hash(_) => vec![format!("HSET {key}{numbered}")],
            Self::List(count) => vec![format!("RPUSH {key} {plain}"), format!("LTRIM {key} -{count} -1")],
            Self::Set(_) => vec![format!("DEL {key}"), format!("SADD {key} {plain}")],
            Self::SortedSet(_) => vec![format!("ZREMRANGEBYRANK {key} 0 -1"), format!("ZADD {key}{numbered}")],
        }
    }
}

impl Register {
    /// Returns the registers that consist of one part of this one, or of its first string. They hold the same value.
    pub(super) fn views(self) -> Vec<Self> {
        let has_strings = self.parts.iter().any(|part| matches!(part, Part::Strings(_)));
        let first_string: &[Part] = &[Part::Strings(1)];
        self.parts.chunks(1).chain(has_strings.then_some(first_string)).map(|parts| Self { parts, ..self }).collect()
    }

    pub(super) fn keys(self) -> Vec<String> {
        self.parts.iter().flat_map(|part| part.keys(self.name)).collect()
    }

    /// Returns one command for each part.
    pub(super) fn read(self) -> Vec<String> {
        self.parts.iter().map(|part| part.read(self.name)).collect()
    }

    pub(super) fn write(self, value: &str) -> Vec<String> {
        self.parts.iter().flat_map(|part| part.write(self.name, value)).collect()
    }

    /// Returns the value in the replies to [`Self::read`], or `None` if no key exists. Further replies are ignored.
    pub(super) fn value(self, replies: &[Reply]) -> Option<String> {
        let mut found: Vec<_> = replies.iter().take(self.parts.len()).map(texts).collect();
        for (part, elements) in self.parts.iter().zip(&mut found) {
            if matches!(part, Part::Hash(_) | Part::Set(_)) {
                elements.sort();
            }
        }
        let value = found.iter().flatten().next()?.split(':').next()?;
        let expected: Vec<_> = self.parts.iter().map(|part| part.elements(value)).collect();
        Some(if found == expected { value.to_owned() } else { format!("torn {found:?}").replace(['.', '"'], "") })
    }
}

/// Returns the strings in a reply.
fn texts(reply: &Reply) -> Vec<String> {
    if let Reply::Array(items) = reply {
        items.iter().flat_map(texts).collect()
    } else if let Reply::Bulk(bytes) = reply {
        vec![String::from_utf8_lossy(bytes).into_owned()]
    } else {
        Vec::from_iter((*reply != Reply::Null).then(|| format!("{reply:?}")))
    }
}
