//! Chooses one executor for the Redis jobs that span shards and conflict with each other (docs/adr/0135). Pure.
//!
//! A job normally goes to the shard of its first key. Jobs that share a later key, such as a counter, then run in the
//! rounds of several shards, which defeat each other. So the node remembers the slots in which its jobs' rounds have
//! conflicted, and sends a job that names one to the shard of that slot. The contended slots of one job are linked to the
//! lowest of them, so that nodes with similar jobs agree without a message.
//!
//! Invariants: the choice is only a hint. Any shard's leader can evaluate any job.
//!
//! Not here: how an executor notices a conflict (`other_writers`).

use std::collections::BTreeMap;
use std::time::Duration;

use kv_proto::slot::Slot;
use tokio::time::Instant;

/// How long a slot stays contended after a conflict. Jobs that share an executor have none, so a lasting contention
/// costs a few repeated rounds this often.
const CONTENDED_FOR: Duration = Duration::from_secs(30);

/// A further slot replaces the highest.
const SLOTS_MAX: usize = 4096;

/// The slots in which the jobs of this node have recently conflicted, by database.
#[derive(Default)]
pub struct ContendedSlots {
    slots: BTreeMap<(u32, Slot), Contended>,
    /// No slot expires before this time.
    next_expiry: Option<Instant>,
}

struct Contended {
    /// The slot whose shard evaluates the jobs.
    executor: Slot,
    until: Instant,
}

impl ContendedSlots {
    /// Records that a round has met another writer of a key in this slot.
    pub fn record(&mut self, database: u32, slot: Slot, now: Instant) {
        self.expire(now);
        let until = now + CONTENDED_FOR;
        if self.slots.len() == SLOTS_MAX {
            self.slots.pop_last();
        }
        // An earlier link has not prevented the conflict. The next job renews it if its cause still holds.
        self.slots.insert((database, slot), Contended { executor: slot, until });
        self.next_expiry.get_or_insert(until);
    }

    /// Returns the slot whose shard should evaluate jobs with keys in these slots, if any is contended.
    pub fn executor(&mut self, database: u32, slots: impl Iterator<Item = Slot>, now: Instant) -> Option<Slot> {
        self.expire(now);
        if self.slots.is_empty() {
            return None;
        }
        let contended: Vec<_> = slots.map(|slot| (database, slot)).filter(|id| self.slots.contains_key(id)).collect();
        let executor = contended.iter().filter_map(|id| self.slots.get(id)).map(|slot| slot.executor).min()?;
        for id in contended {
            self.slots.entry(id).and_modify(|slot| slot.executor = executor);
        }
        Some(executor)
    }

    fn expire(&mut self, now: Instant) {
        if self.next_expiry.is_some_and(|next| next <= now) {
            self.slots.retain(|_, slot| now < slot.until);
            self.next_expiry = self.slots.values().map(|slot| slot.until).min();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(table: &mut ContendedSlots, slot: u16, now: Instant) {
        table.record(0, Slot::new(slot).unwrap(), now);
    }

    fn executor(table: &mut ContendedSlots, slots: &[u16], now: Instant) -> Option<u16> {
        table.executor(0, slots.iter().filter_map(|slot| Slot::new(*slot)), now).map(Slot::get)
    }

    #[test]
    fn a_job_goes_to_its_contended_slot_until_the_conflicts_have_ended() {
        let (mut table, now) = (ContendedSlots::default(), Instant::now());
        record(&mut table, 500, now);
        assert_eq!(executor(&mut table, &[1, 500, 900], now), Some(500));
        assert_eq!(executor(&mut table, &[1, 900], now), None);
        assert_eq!(table.executor(1, Slot::new(500).into_iter(), now), None);
        record(&mut table, 500, now + CONTENDED_FOR / 2);
        assert_eq!(executor(&mut table, &[500], now + CONTENDED_FOR), Some(500));
        assert_eq!(executor(&mut table, &[500], now + 2 * CONTENDED_FOR), None);
    }

    #[test]
    fn slots_that_share_a_job_share_an_executor_and_others_keep_their_own() {
        let (mut table, now) = (ContendedSlots::default(), Instant::now());
        [100, 500, 900].into_iter().for_each(|slot| record(&mut table, slot, now));
        assert_eq!(executor(&mut table, &[500, 100], now), Some(100));
        assert_eq!(executor(&mut table, &[7, 500], now), Some(100));
        assert_eq!(executor(&mut table, &[7, 900], now), Some(900));
        record(&mut table, 500, now);
        assert_eq!(executor(&mut table, &[7, 500], now), Some(500));
    }

    #[test]
    fn the_table_is_bounded() {
        let (mut table, now) = (ContendedSlots::default(), Instant::now());
        (0..=SLOTS_MAX as u16).for_each(|slot| record(&mut table, slot, now));
        assert_eq!(table.slots.len(), SLOTS_MAX);
        record(&mut table, 9000, now + CONTENDED_FOR);
        assert_eq!(table.slots.len(), 1);
    }
}
