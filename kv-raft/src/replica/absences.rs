//! Turns the version of a key's absence, which only the leader knows, into a condition that every replica can evaluate.
//!
//! Just before it proposes a command with [`Expected::StillAbsent`], the leader compares the version, and writes into
//! the condition the last commit that it has applied. The condition fails if any other command commits in between,
//! whichever leader proposed it. The proposal queue avoids that by making such a command the first of an entry that no
//! other entry is ahead of.
//!
//! Not here: keeping the versions (`data_engine::absences`).

use super::Replica;
use crate::command::{Command, EncodedCommand, Expected};

impl Replica {
    /// Returns the version of an encoded key's absence, which changes with every write of the key. The caller must then
    /// read the key, because the version means nothing if it exists. Returns `None` if the shard does not serve the key.
    #[must_use]
    pub fn absence_version(&self, key: &[u8]) -> Option<u64> {
        let replica_state = self.context.data.replica_state(self.shard).ok()?;
        let mut absences = replica_state.absences.lock();
        let progress = replica_state.progress();
        let is_served = progress.range.contains(key) && !progress.frozen;
        is_served.then(|| absences.version(self.context.data.store().absences(), key))
    }

    /// Fills in the conditions on absence versions. One whose version has changed is made to fail, and the command is
    /// still proposed, because its session may hold the reply to an earlier attempt.
    pub(super) fn check_absences(&self, encoded: EncodedCommand) -> EncodedCommand {
        if !encoded.needs_absence_check() {
            return encoded;
        }
        let Ok(mut command) = Command::decode(encoded.as_bytes()) else { return encoded };
        // Read the commit first: the versions then reflect at least the writes up to it.
        let last_commit = self.last_commit();
        for condition in &mut command.conditions {
            if let Expected::StillAbsent { version, checked_at } = &mut condition.expected {
                *checked_at = (self.absence_version(condition.key) == Some(*version)).then_some(last_commit);
            }
        }
        EncodedCommand::new(&command)
    }
}
