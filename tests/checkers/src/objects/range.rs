//! A key range with one owner: counts, reverse scans, range deletions and a watch agree with the owner's writes.
//!
//! In each round the owner fills the empty range, reads it, and deletes it while one batch adds keys. The owner then
//! lists the survivors, starts a watch after the version of the first write, and deletes the range again.

use crate::history::Change;

/// An acknowledged batch of puts.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The keys, in ascending order.
    pub keys: Vec<String>,
    /// The commit timestamp.
    pub version: u64,
}

/// The result of a range deletion.
#[derive(Clone, Copy, Debug)]
pub struct Deletion {
    /// The number of deleted keys.
    pub deleted: usize,
    /// Whether it was one transaction.
    pub atomic: bool,
    /// The timestamp of the last commit.
    pub version: u64,
}

/// The results of a round in which every call succeeded.
#[derive(Clone, Debug)]
pub struct Round {
    /// The first write.
    pub initial: Batch,
    /// The count after the first write.
    pub count: usize,
    /// The reverse scan after the first write. `None` in a hash keyspace, where a deletion may also miss a new key.
    pub reversed: Option<Vec<String>>,
    /// The write of new keys during the deletion.
    pub concurrent: Batch,
    /// The first deletion.
    pub deletion: Deletion,
    /// The keys that were left after both.
    pub survivors: Vec<String>,
    /// The deletion of the survivors.
    pub cleanup: Deletion,
    /// The events of the watch.
    pub events: Vec<Change>,
}

impl Round {
    /// The number of changes after the first write.
    #[must_use]
    pub fn changes(&self) -> usize {
        self.initial.keys.len() + 2 * self.concurrent.keys.len()
    }

    fn is_isolated(&self) -> bool {
        if self.survivors.is_empty() {
            return self.concurrent.version < self.deletion.version;
        }
        let may_survive = self.reversed.is_none() || self.concurrent.version > self.deletion.version;
        may_survive && self.survivors.len() == self.concurrent.keys.len()
    }

    fn is_watched(&self, key: &String) -> bool {
        let deletion = if self.survivors.contains(key) { self.cleanup } else { self.deletion };
        let is_put = |event: &Change| event.value.is_some() && event.version == self.concurrent.version;
        let is_delete =
            |event: &Change| event.value.is_none() && (!deletion.atomic || event.version == deletion.version);
        let mut events = self.events.iter().filter(|event| event.key == *key);
        (self.initial.keys.contains(key) || events.next().is_some_and(is_put)) && events.next().is_some_and(is_delete)
    }
}

/// Returns the violations of a round.
#[must_use]
pub fn judge(round: &Round) -> Vec<&'static str> {
    let Round { initial, concurrent, deletion, survivors, .. } = round;
    let all_keys = || initial.keys.iter().chain(&concurrent.keys);
    let rules = [
        (round.count == initial.keys.len(), "the count is wrong"),
        (round.reversed.iter().all(|keys| keys.iter().rev().eq(&initial.keys)), "the reverse scan is wrong"),
        (survivors.iter().all(|key| concurrent.keys.contains(key)), "an earlier key survived the deletion"),
        (deletion.deleted + survivors.len() == all_keys().count(), "the deletion miscounted"),
        (round.cleanup.deleted == survivors.len(), "the cleanup miscounted"),
        (!deletion.atomic || round.is_isolated(), "an atomic deletion was not isolated"),
        (all_keys().all(|key| round.is_watched(key)), "the watch missed or misplaced a change"),
        (round.events.len() <= round.changes(), "the watch has extra events"),
    ];
    rules.into_iter().filter(|(holds, _)| !holds).map(|(_, violation)| violation).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    /// The deletion commits at 20, and the concurrent batch survives it.
    fn round(concurrent_version: u64) -> Round {
        let commits = [("ab", None, 20), ("xy", Some("v"), concurrent_version), ("xy", None, 40)];
        let events = commits.into_iter().flat_map(|(letters, value, version)| {
            keys(letters).into_iter().map(move |key| Change { key, value: value.map(str::to_owned), version })
        });
        Round {
            initial: Batch { keys: keys("ab"), version: 10 },
            count: 2,
            reversed: Some(keys("ba")),
            concurrent: Batch { keys: keys("xy"), version: concurrent_version },
            deletion: Deletion { deleted: 2, atomic: true, version: 20 },
            survivors: keys("xy"),
            cleanup: Deletion { deleted: 2, atomic: true, version: 40 },
            events: events.collect(),
        }
    }

    #[test]
    fn a_key_from_before_an_atomic_deletion_may_survive_only_in_a_hash_keyspace() {
        assert_eq!(judge(&round(30)), [""; 0]);
        assert_eq!(judge(&round(15)), ["an atomic deletion was not isolated"]);
        assert_eq!(judge(&Round { reversed: None, ..round(15) }), [""; 0]);
    }

    #[test]
    fn each_wrong_result_of_a_round_is_found() {
        let finds = |violation: &str, damage: fn(&mut Round)| {
            let mut damaged = round(30);
            damage(&mut damaged);
            assert!(judge(&damaged).concat().contains(violation), "{violation}: {damaged:?}");
        };
        finds("count is wrong", |round| round.count += 1);
        finds("reverse", |round| round.reversed = Some(keys("ab")));
        finds("survived", |round| round.survivors = keys("ax"));
        finds("deletion miscounted", |round| round.deletion.deleted = 0);
        finds("cleanup miscounted", |round| round.cleanup.deleted = 0);
        finds("isolated", |round| round.survivors = keys("x"));
        finds("isolated", |round| round.survivors.clear());
        finds("missed", |round| round.events.truncate(5));
        finds("misplaced", |round| round.events.reverse());
        finds("misplaced", |round| round.events[0].version += 1);
        finds("extra", |round| round.events.extend_from_within(..1));
    }
}
