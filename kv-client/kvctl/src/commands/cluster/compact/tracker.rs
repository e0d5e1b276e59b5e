//! Derives the state of one node's requested compaction from the node's reports. No I/O and no clock.

use std::time::Duration;

use kv_proto::pb::admin::v1::{MissingNode, NodeCompaction};

/// How long a node may be stalled or silent. A stall may precede the request, and end because of it.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of a requested compaction. All but `Running` are final.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompactionState {
    Running,
    Finished,
    Stalled,
    Restarted,
    Unavailable,
    Older,
}

impl CompactionState {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Finished => "finished",
            Self::Stalled => "stalled",
            Self::Restarted => "restarted",
            Self::Unavailable => "unavailable",
            Self::Older => "older",
        }
    }

    pub(super) fn is_failure(self) -> bool {
        !matches!(self, Self::Running | Self::Finished)
    }
}

/// Follows one node.
pub(super) struct Tracker {
    /// The node's response to the request.
    first: NodeCompaction,
    /// The time from the request to the last report that showed no stall.
    last_progress: Duration,
    pub(super) state: CompactionState,
    /// Explains a failure.
    pub(super) problem: String,
    pub(super) pending_bytes: u64,
    /// Since the request.
    pub(super) rewritten_bytes: u64,
}

impl Tracker {
    pub(super) fn started(first: NodeCompaction) -> Self {
        Self {
            pending_bytes: first.pending_bytes,
            first,
            last_progress: Duration::ZERO,
            state: CompactionState::Running,
            problem: String::new(),
            rewritten_bytes: 0,
        }
    }

    pub(super) fn missing(missing: &MissingNode) -> Self {
        Self {
            state: if missing.is_older { CompactionState::Older } else { CompactionState::Unavailable },
            problem: missing.reason.clone(),
            ..Self::started(NodeCompaction { node_id: missing.node_id, ..Default::default() })
        }
    }

    pub(super) fn node(&self) -> u64 {
        self.first.node_id
    }

    /// Takes the node's report, or its absence, at `elapsed` after the request.
    pub(super) fn observe(&mut self, status: Option<&NodeCompaction>, elapsed: Duration) {
        if self.state != CompactionState::Running {
            return;
        }
        let is_overdue = elapsed >= self.last_progress + PROGRESS_TIMEOUT;
        let Some(status) = status else {
            if is_overdue {
                self.state = CompactionState::Unavailable;
                self.problem = "it stopped responding, and may not have finished: see `kvctl doctor`".into();
            }
            return;
        };
        if status.run_id != self.first.run_id {
            self.state = CompactionState::Restarted;
            self.problem = format!("a restart dropped the request: run `kvctl compact --node {}`", self.node());
            return;
        }
        self.pending_bytes = status.pending_bytes;
        self.rewritten_bytes = status.rewritten_bytes.saturating_sub(self.first.rewritten_bytes);
        if status.completed >= self.first.requested {
            self.state = CompactionState::Finished;
        } else if status.stall_reason.is_empty() {
            self.last_progress = elapsed;
        } else if is_overdue {
            self.state = CompactionState::Stalled;
            self.problem = format!("{}; the node keeps trying", status.stall_reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a report, ten seconds after the one before it.
    fn state_after(reports: &str) -> &'static str {
        let working = || NodeCompaction { run_id: 7, requested: 2, completed: 1, ..Default::default() };
        let mut tracker = Tracker::started(working());
        for (count, letter) in (1..).zip(reports.chars()) {
            let status = match letter {
                'w' => Some(working()),
                's' => Some(NodeCompaction { stall_reason: "no space".into(), ..working() }),
                'f' => Some(NodeCompaction { requested: 3, completed: 2, ..working() }),
                'r' => Some(NodeCompaction { run_id: 8, completed: 2, ..working() }),
                _ => None,
            };
            tracker.observe(status.as_ref(), Duration::from_secs(10 * count));
        }
        assert_eq!(tracker.problem.is_empty(), !tracker.state.is_failure());
        tracker.state.name()
    }

    #[test]
    fn only_a_lasting_stall_or_outage_or_a_restart_fails_a_compaction() {
        for (reports, state) in [
            ("wwww", "running"),
            ("sw-wsf--", "finished"),
            ("wss", "stalled"),
            ("w--", "unavailable"),
            ("w-r", "restarted"),
        ] {
            assert_eq!(state_after(reports), state, "{reports}");
        }
    }
}
