//! Static metadata of Redis commands (arity, key positions, effect and flags), and lookup by name.
//!
//! Not here: the implementations (`commands`, and kv-redis for connection and server commands).

use bytes::Bytes;

use crate::args::{integer, quoted, wrong_number};
use crate::errors::Result;

/// The metadata of one command or subcommand.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    /// The lower-case name. A subcommand is written as in `xinfo|stream`.
    pub name: &'static str,
    /// The number of words, including the name. A negative arity `-n` means at least `n`.
    pub arity: i32,
    /// How the command accesses keys.
    pub effect: Effect,
    /// Properties that do not follow from the effect.
    pub flags: &'static [Flag],
    /// The positions of the key arguments.
    pub keys: Keys,
    /// The argument syntax, such as `key value [NX|XX] [EX seconds]`. `<A|B>` is a required choice.
    pub syntax: &'static str,
    /// A short description, for COMMAND DOCS and `docs/redis/commands.md`.
    pub summary: &'static str,
}

/// A property that a command declares in its table row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// The command may use more storage, so it is refused while the tenant is over its storage quota. This is the
    /// counterpart of Redis's `denyoom`.
    DenyOom,
    /// `DenyOom` applies only if a STORE option names a second key.
    OptionalStore,
    /// The command runs a script, and `DenyOom` applies to each command that the script calls instead.
    CallsCommands,
    /// The command takes a few microseconds for each argument, so it needs no thread of its own. Commands on hashes
    /// and sets do not qualify: they decode different pages each time, and may purge expired fields.
    Fast,
}

/// How a command accesses keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Touches no key.
    None,
    /// Reads keys.
    Reads,
    /// May read the whole database, so other commands should not queue behind it.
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
    /// Returns whether this is a write command. Scripts do not count.
    #[must_use]
    pub fn writes(self) -> bool {
        matches!(self, Self::Writes | Self::BlocksToWrite)
    }

    /// Returns whether the command may block.
    #[must_use]
    pub fn blocks(self) -> bool {
        matches!(self, Self::BlocksToRead | Self::BlocksToWrite)
    }
}

/// The positions of a command's keys. The command name is word 0.
#[derive(Clone, Copy, Debug)]
pub enum Keys {
    /// The command has no keys.
    None,
    /// The first position, the last position (-1 is the last word) and the step.
    Range(usize, i32, usize),
    /// A `numkeys` argument gives the number of keys that follow it.
    Counted {
        /// The number of additional keys directly after the name.
        before: usize,
        /// The position of `numkeys`.
        at: usize,
    },
    /// A function finds the keys by parsing the arguments.
    Found(fn(&[Bytes]) -> Vec<&Bytes>),
}

impl Keys {
    /// The first argument.
    pub const FIRST: Self = Self::Range(1, 1, 1);
    /// The first two arguments.
    pub const TWO: Self = Self::Range(1, 2, 1);
    /// All arguments.
    pub const ALL: Self = Self::Range(1, -1, 1);

    /// Returns the keys among `words`, on a best-effort basis if the arguments are malformed.
    #[must_use]
    pub fn of(self, words: &[Bytes]) -> Vec<&Bytes> {
        match self {
            Self::None => Vec::new(),
            Self::Range(first, last, step) => in_range(words, first, last, step).collect(),
            Self::Counted { before, at } => {
                let count = words.get(at).and_then(|count| usize::try_from(integer(count)?).ok()).unwrap_or(0);
                words.iter().skip(1).take(before).chain(words.iter().skip(at + 1).take(count)).collect()
            }
            Self::Found(find) => find(words),
        }
    }

    /// Like [`Self::of`], but allocates nothing for a range.
    pub fn iter(self, words: &[Bytes]) -> impl Iterator<Item = &Bytes> {
        let (ranged, others) = if let Self::Range(first, last, step) = self {
            (Some(in_range(words, first, last, step)), Vec::new())
        } else {
            (None, self.of(words))
        };
        ranged.into_iter().flatten().chain(others)
    }

    /// Returns the first key among `words`.
    #[must_use]
    pub fn first(self, words: &[Bytes]) -> Option<&Bytes> {
        if let Self::Range(first, ..) = self { words.get(first) } else { self.of(words).first().copied() }
    }
}

fn in_range(words: &[Bytes], first: usize, last: i32, step: usize) -> impl Iterator<Item = &Bytes> {
    let last = usize::try_from(last).unwrap_or(words.len().saturating_sub(last.unsigned_abs() as usize));
    words.iter().take(last + 1).skip(first).step_by(step)
}

impl Spec {
    /// Returns whether this call is refused while the tenant is over its storage quota.
    #[must_use]
    pub fn needs_storage(&self, words: &[Bytes]) -> bool {
        self.flags.contains(&Flag::DenyOom)
            && (!self.flags.contains(&Flag::OptionalStore) || self.keys.of(words).len() > 1)
    }

    /// Returns the number of words in the name: 2 for a subcommand, otherwise 1.
    #[must_use]
    pub fn name_words(&self) -> usize {
        1 + usize::from(self.name.bytes().any(|byte| byte == b'|'))
    }
}

/// More than there are commands, so that most have a bucket to themselves.
const BUCKETS: usize = 1024;

/// A case-insensitive command lookup table. Each command is looked up several times, so a name is hashed by its length
/// and three of its letters, and is not copied.
pub struct Table<T> {
    buckets: Vec<Vec<(&'static str, Named<T>)>>,
}

/// What the first word of a command names.
enum Named<T> {
    Command((Spec, T)),
    /// A container command, such as XINFO, with its subcommands.
    Container(Vec<(&'static str, (Spec, T))>),
}

fn bucket_of(name: &[u8]) -> usize {
    let letter = |at: usize| name.get(at).map_or(0, |letter| usize::from(letter & 0x1f));
    let letters = [0, name.len() / 2, name.len().saturating_sub(1)].map(letter);
    letters.into_iter().fold(name.len() % BUCKETS, |hash, letter| hash * 31 + letter) % BUCKETS
}

/// Returns the value of the last entry with this name, in any case.
fn named<'e, V>(entries: &'e [(&str, V)], name: &[u8]) -> Option<&'e V> {
    entries.iter().rfind(|(own, _)| own.as_bytes().eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

/// Of two commands with the same name, the later one counts.
impl<T> FromIterator<(Spec, T)> for Table<T> {
    fn from_iter<I: IntoIterator<Item = (Spec, T)>>(commands: I) -> Self {
        let mut buckets: Vec<Vec<_>> = std::iter::repeat_with(Vec::new).take(BUCKETS).collect();
        for command in commands {
            let full_name = command.0.name;
            let (name, sub) = full_name.split_once('|').map_or((full_name, None), |(name, sub)| (name, Some(sub)));
            let bucket = buckets.get_mut(bucket_of(name.as_bytes())).expect("the index is below BUCKETS");
            match (sub, bucket.iter_mut().rfind(|(own, _)| *own == name)) {
                (Some(sub), Some((_, Named::Container(subs)))) => subs.push((sub, command)),
                (Some(sub), _) => bucket.push((name, Named::Container(vec![(sub, command)]))),
                (None, _) => bucket.push((name, Named::Command(command))),
            }
        }
        Self { buckets }
    }
}

impl<T> Table<T> {
    /// Looks up a command and checks its arity. Errors match those of Redis.
    pub fn find(&self, words: &[Bytes]) -> Result<&(Spec, T)> {
        let (name, rest) = words.split_first().map_or((&[][..], &[][..]), |(name, rest)| (name, rest));
        let found = match (self.get(name), rest.first()) {
            (None, _) => return Err(unknown(name, rest).into()),
            (Some(Named::Container(_)), None) => return Err(wrong_number(&quoted(name).to_lowercase())),
            (Some(Named::Container(subs)), Some(sub)) => named(subs, sub).ok_or_else(|| {
                format!("ERR unknown subcommand '{}'. Try {} HELP.", quoted(sub), quoted(name).to_uppercase())
            })?,
            (Some(Named::Command(found)), _) => found,
        };
        let arity = found.0.arity;
        let count = i32::try_from(words.len()).unwrap_or(i32::MAX);
        if count == arity || (arity < 0 && count >= -arity) { Ok(found) } else { Err(wrong_number(found.0.name)) }
    }

    /// Returns whether `words` invoke a command of the table, with any number of arguments. A container without its
    /// subcommand counts, because it only lacks an argument.
    #[must_use]
    pub fn contains(&self, words: &[Bytes]) -> bool {
        let Some((name, rest)) = words.split_first() else { return false };
        match (self.get(name), rest.first()) {
            (Some(Named::Container(subs)), Some(sub)) => named(subs, sub).is_some(),
            (found, _) => found.is_some(),
        }
    }

    fn get(&self, name: &[u8]) -> Option<&Named<T>> {
        named(self.buckets.get(bucket_of(name))?, name)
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
