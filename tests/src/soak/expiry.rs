//! Keys that are written once with a short TTL: each must exist until it expires, and no longer.
//!
//! The load never deletes them, so the disk stays flat only if the nodes do.
//!
//! Not here: long TTLs under clock faults (nemesis).

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

use super::tally::Tally;

pub(super) const TTL: Duration = Duration::from_secs(5);
/// The default of `clock_offset_max`.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(500);

/// The acknowledged keys of a round, each with the times of its write.
#[derive(Debug, Default)]
pub(super) struct ExpiringKeys(Mutex<Vec<(String, Range<Instant>)>>);

impl ExpiringKeys {
    /// Sends a request that writes the key with [`TTL`].
    pub(super) async fn write(&self, key: &str, request: impl Future<Output = Result<()>>) -> Result<()> {
        let sent = Instant::now();
        request.await?;
        self.0.lock().push((key.to_owned(), sent..Instant::now()));
        Ok(())
    }

    /// Reads one of the keys, and checks whether it should exist. Before the first write it reads an unused key.
    pub(super) async fn read<F>(&self, choice: u64, tally: &Tally, exists: impl FnOnce(String) -> F) -> Result<()>
    where
        F: Future<Output = Result<bool>>,
    {
        let Some((key, write)) = self.choose(choice) else { return exists("unused".to_owned()).await.map(drop) };
        let sent = Instant::now();
        let is_found = exists(key.clone()).await?;
        if let Some(expected) = must_exist(&write, &(sent..Instant::now())) {
            let state = if is_found { "still exists" } else { "is missing" };
            let violation = || format!("{key} {state} {:?} after it got a TTL of {TTL:?}", sent - write.end);
            tally.verdict("expiry", 1, (is_found != expected).then(violation));
        }
        Ok(())
    }

    fn choose(&self, choice: u64) -> Option<(String, Range<Instant>)> {
        let keys = self.0.lock();
        keys.get((choice as usize).checked_rem(keys.len())?).cloned()
    }
}

/// Whether a read must find the key; `None` if both answers are right.
fn must_exist(write: &Range<Instant>, read: &Range<Instant>) -> Option<bool> {
    if read.end + CLOCK_TOLERANCE < write.start + TTL {
        return Some(true);
    }
    (read.start > write.end + TTL + CLOCK_TOLERANCE).then_some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_that_cannot_overlap_the_expiry_are_judged() {
        let start = Instant::now();
        let span = |from, to| start + Duration::from_secs(from)..start + Duration::from_secs(to);
        let verdicts = [span(3, 4), span(3, 5), span(7, 9), span(8, 9)].map(|read| must_exist(&span(0, 2), &read));
        assert_eq!(verdicts, [Some(true), None, None, Some(false)]);
    }
}
