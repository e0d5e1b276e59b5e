//! Whether this node's clock is too far from the others' for it to lead. Pure.
//!
//! No safety property depends on clocks, but commit timestamps, leases and snapshots are only as good as they are.
//!
//! Not here: measuring offsets (kv-raft, transport).

use std::time::Duration;

/// A peer's clock as this node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerClock {
    /// How far it is ahead of ours, in milliseconds.
    pub offset_ms: i64,
    /// Whether it was compared, and its node heard of lately.
    pub is_current: bool,
}

/// For so long a second node may take to answer before anybody is told that this one waits for it.
const QUIETLY: Duration = Duration::from_secs(2);

/// For so long a node waits for a third clock. Without one nobody can tell which of two is wrong, and both go on.
const PATIENCE: Duration = Duration::from_secs(30);

/// What a node holds of its own clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// Nothing yet. A machine that has just booted may be off by years, and what it stamps is never taken back.
    #[default]
    Open,
    /// It may stamp commits.
    Trusted,
    /// It may not, for this reason.
    Off(String),
}

/// The verdict after another look at the others. `members` counts this node too, and is 0 if they are not known;
/// `alone_with_one` is for how long just one other node has been heard.
#[must_use]
pub fn judge(
    before: Verdict,
    peers: &[PeerClock],
    members: usize,
    alone_with_one: Duration,
    max_offset: Duration,
) -> Verdict {
    let offsets: Vec<i64> = peers.iter().filter(|peer| peer.is_current).map(|peer| peer.offset_ms).collect();
    let max = i64::try_from(max_offset.as_millis()).unwrap_or(i64::MAX);
    let far = offsets.iter().filter(|offset| offset.saturating_abs() > max).count();
    let off = |whom: &str| {
        Verdict::Off(format!("its clock differs from {whom} by more than {max} ms (up to {} ms)", furthest(peers)))
    };
    match offsets.len() {
        heard @ 2.. if far * 2 > heard => off(&format!("{far} of {heard} nodes")),
        2.. => Verdict::Trusted,
        _ if matches!(members, 1 | 2) => Verdict::Trusted,
        0 if before == Verdict::Trusted => before,
        0 => Verdict::Open,
        _ if far == 0 || before == Verdict::Trusted || alone_with_one >= PATIENCE => Verdict::Trusted,
        _ if alone_with_one >= QUIETLY => off("the only node that answers"),
        _ => before,
    }
}

/// The largest offset of a peer that was heard of lately, in milliseconds.
#[must_use]
pub fn furthest(peers: &[PeerClock]) -> i64 {
    let offsets = peers.iter().filter(|peer| peer.is_current).map(|peer| peer.offset_ms);
    offsets.max_by_key(|offset| offset.saturating_abs()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Off, Open, Trusted};
    use super::*;

    fn judged(before: Verdict, offsets: &[i64], members: usize, seconds: u64) -> Verdict {
        let peers: Vec<_> =
            offsets.iter().map(|offset_ms| PeerClock { offset_ms: *offset_ms, is_current: true }).collect();
        judge(before, &peers, members, Duration::from_secs(seconds), Duration::from_millis(500))
    }

    #[test]
    fn a_node_far_from_the_majority_refuses_to_lead() {
        assert!(matches!(judged(Trusted, &[900, 950], 3, 0), Off(_)));
        assert!(matches!(judged(Open, &[-900, 0, -700], 4, 0), Off(_)));
        assert_eq!(judged(Open, &[900, 10], 3, 0), Trusted, "the other one is off");
        assert_eq!(judged(Off(String::new()), &[10, -20], 3, 0), Trusted);
    }

    #[test]
    fn of_two_nodes_neither_refuses() {
        assert_eq!(judged(Open, &[100_000], 2, 0), Trusted);
        assert_eq!(judged(Open, &[], 1, 0), Trusted);
    }

    #[test]
    fn a_clock_is_trusted_once_another_one_agrees() {
        assert_eq!(judged(Open, &[], 3, 0), Open);
        assert_eq!(judged(Open, &[], 0, 0), Open);
        assert_eq!(judged(Off(String::new()), &[], 3, 0), Open);
        assert_eq!(judged(Trusted, &[], 3, 0), Trusted);
        assert_eq!(judged(Open, &[10], 3, 0), Trusted);
    }

    #[test]
    fn of_two_clocks_that_differ_one_that_was_not_trusted_waits_for_a_third_but_not_for_ever() {
        assert_eq!(judged(Open, &[900], 3, 0), Open);
        assert!(matches!(judged(Open, &[900], 3, 2), Off(_)));
        assert!(matches!(judged(Off(String::new()), &[900], 3, 0), Off(_)));
        assert_eq!(judged(Off(String::new()), &[900], 3, 30), Trusted);
        assert_eq!(judged(Trusted, &[900], 3, 2), Trusted);
    }
}
