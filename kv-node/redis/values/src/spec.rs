//! What is known of a command without running it: how many arguments it takes, which are keys, what it does to them.
//!
//! Not here: the commands (commands; those about a connection or a node are kv-redis's).

use std::collections::HashMap;

use bytes::Bytes;

use crate::args::{integer, quoted, wrong_number};
use crate::fault::Result;

/// One command, or one subcommand.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// In small letters; of a subcommand as in `xinfo|stream`.
    pub name: &'static str,
    /// Its words, with the name; if negative, at least so many.
    pub arity: i32,
    /// What it does.
    pub effect: Effect,
    /// Properties that do not follow from the effect.
    pub flags: &'static [Flag],
    /// Where its keys stand.
    pub keys: Keys,
    /// Its arguments as a manual shows them: `key value [NX|XX] [EX seconds]`, `key [key ...]`; `<A|B>` where one is needed.
    pub syntax: &'static str,
    /// One sentence, for `help` in redis-cli.
    pub summary: &'static str,
}

/// A property that a command declares in its table row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// The command may use more storage, so it is refused while the tenant is over its storage quota. This is the
    /// counterpart of Redis's `denyoom`.
    DenyOom,
}

/// How a command accesses keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Touches no key.
    None,
    /// Reads keys.
    Reads,
    /// Reads all of a database, so other commands had better not wait behind it.
    Scans,
    /// May change keys.
    Writes,
    /// Reads keys, and may wait for them.
    BlocksToRead,
    /// Changes keys, and may wait for them.
    BlocksToWrite,
    /// Runs or stores a script; scripts cannot call it.
    Script,
}

impl Effect {
    /// Whether it is known to be for changing keys.
    #[must_use]
    pub fn writes(self) -> bool {
        matches!(self, Self::Writes | Self::BlocksToWrite)
    }

    /// Whether it may wait.
    #[must_use]
    pub fn blocks(self) -> bool {
        matches!(self, Self::BlocksToRead | Self::BlocksToWrite)
    }
}

/// Where keys stand among the words of a command, whose name is word 0.
#[derive(Clone, Copy, Debug)]
pub enum Keys {
    /// It names none.
    None,
    /// The first, the last (-1 is the last word) and the step.
    Range(usize, i32, usize),
    /// One word says how many follow it.
    Counted {
        /// Keys right after the name.
        before: usize,
        /// The word with the count.
        at: usize,
    },
    /// Only the words tell.
    Found(fn(&[Bytes]) -> Vec<&Bytes>),
}

impl Keys {
    /// The word after the name.
    pub const FIRST: Self = Self::Range(1, 1, 1);
    /// The two after the name.
    pub const TWO: Self = Self::Range(1, 2, 1);
    /// All after the name.
    pub const ALL: Self = Self::Range(1, -1, 1);

    /// The keys, as far as the words make sense.
    #[must_use]
    pub fn of(self, words: &[Bytes]) -> Vec<&Bytes> {
        match self {
            Self::None => Vec::new(),
            Self::Range(first, last, step) => {
                let last = usize::try_from(last).unwrap_or(words.len().saturating_sub(last.unsigned_abs() as usize));
                words.iter().take(last + 1).skip(first).step_by(step).collect()
            }
            Self::Counted { before, at } => {
                let count = words.get(at).and_then(|count| usize::try_from(integer(count)?).ok()).unwrap_or(0);
                words.iter().skip(1).take(before).chain(words.iter().skip(at + 1).take(count)).collect()
            }
            Self::Found(find) => find(words),
        }
    }

    /// The first of them.
    #[must_use]
    pub fn first(self, words: &[Bytes]) -> Option<&Bytes> {
        if let Self::Range(first, ..) = self { words.get(first) } else { self.of(words).first().copied() }
    }
}

impl Spec {
    /// How many words its name takes.
    #[must_use]
    pub fn name_words(&self) -> usize {
        1 + usize::from(self.name.contains('|'))
    }
}

/// No command has a longer name, with its subcommand.
const NAME_BYTES_MAX: usize = 48;

/// Finds commands by their words.
pub struct Table<T> {
    /// None under the name of a command that has subcommands.
    by_name: HashMap<&'static [u8], Option<(Spec, T)>, foldhash::fast::RandomState>,
}

impl<T> FromIterator<(Spec, T)> for Table<T> {
    fn from_iter<I: IntoIterator<Item = (Spec, T)>>(commands: I) -> Self {
        let mut by_name = HashMap::default();
        for (spec, with) in commands {
            if let Some((container, _)) = spec.name.split_once('|') {
                by_name.entry(container.as_bytes()).or_insert(None);
            }
            by_name.insert(spec.name.as_bytes(), Some((spec, with)));
        }
        Self { by_name }
    }
}

impl<T> Table<T> {
    /// The command that these words are, if their number is right; else the error that Redis gives.
    pub fn find(&self, words: &[Bytes]) -> Result<&(Spec, T)> {
        let (name, rest) = words.split_first().map_or((&[][..], &[][..]), |(name, rest)| (name, rest));
        let found = match (self.get(&[name]), rest.first()) {
            (None, _) => return Err(unknown(name, rest).into()),
            (Some(None), None) => return Err(wrong_number(&quoted(name).to_lowercase())),
            (Some(None), Some(sub)) => self.get(&[name, b"|", sub]).flatten().ok_or_else(|| {
                format!("ERR unknown subcommand '{}'. Try {} HELP.", quoted(sub), quoted(name).to_uppercase())
            })?,
            (Some(Some(found)), _) => found,
        };
        let (arity, count) = (found.0.arity, i32::try_from(words.len()).unwrap_or(i32::MAX));
        if count == arity || (arity < 0 && count >= -arity) { Ok(found) } else { Err(wrong_number(found.0.name)) }
    }

    fn get(&self, parts: &[&[u8]]) -> Option<Option<&(Spec, T)>> {
        if parts.first()?.contains(&b'|') {
            return None;
        }
        let (mut name, length) = ([0; NAME_BYTES_MAX], parts.iter().map(|part| part.len()).sum());
        name.iter_mut().zip(parts.iter().copied().flatten()).for_each(|(to, from)| *to = from.to_ascii_lowercase());
        self.by_name.get(name.get(..length)?).map(Option::as_ref)
    }
}

fn unknown(name: &[u8], rest: &[Bytes]) -> String {
    let mut shown = String::new();
    for word in rest {
        let Some(room @ 1..) = 128_usize.checked_sub(shown.len()) else { break };
        shown += &format!("'{}' ", quoted(word.get(..room).unwrap_or(word)));
    }
    format!("ERR unknown command '{}', with args beginning with: {shown}", quoted(name))
}
