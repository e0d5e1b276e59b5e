//! Checks that a linearizable read, by ReadIndex or by lease, reflects every entry that any replica had applied when
//! the read started.

use super::Verdict;

/// Checks a read that was served at index `applied`, and that started when the highest applied index was `floor`.
pub(super) fn fresh(floor: u64, applied: u64) -> Verdict {
    if applied >= floor {
        return Ok(());
    }
    Err(format!("a read saw the state at {applied}, and {floor} was applied before it began"))
}
