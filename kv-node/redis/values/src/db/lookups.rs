//! Counts key lookups as hits and misses, for INFO. Counting reads no row, so it adds no condition to the commit.
//!
//! Not here: which keys of a command count (`commands::lookups`).

use bytes::Bytes;

use super::Db;

/// How many of the keys that a job looked up existed, and how many did not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    /// Lookups of existing keys.
    pub hits: u64,
    /// Lookups of missing keys.
    pub misses: u64,
}

/// The first access to a key by the last command that read it.
#[derive(Default)]
pub(super) struct Access {
    /// The value of `Db::commands` during that command.
    command: u32,
    existed: bool,
}

impl Db {
    pub(crate) fn begin_command(&mut self) {
        self.commands = self.commands.wrapping_add(1);
    }

    pub(super) fn note_access(&mut self, index: usize) {
        if let Some((_, head)) = self.heads.get_mut(index)
            && head.access.command != self.commands
        {
            head.access = Access { command: self.commands, existed: head.value.is_some() };
        }
    }

    /// Counts a key as the running command first found it. Does nothing if the command has not read the key.
    pub(crate) fn count_lookup(&mut self, key: &Bytes) {
        if let Some((_, head)) = self.head_indexes.get(key).and_then(|index| self.heads.get(*index))
            && head.access.command == self.commands
        {
            self.effects.lookups.hits += u64::from(head.access.existed);
            self.effects.lookups.misses += u64::from(!head.access.existed);
        }
    }
}
