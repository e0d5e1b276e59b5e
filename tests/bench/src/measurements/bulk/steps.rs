//! The terms in which a benchmark of large data lists its steps. No I/O.
//!
//! Not here: running a step (runner), the work of a phase (nodes, requests).

use std::time::Duration;

use crate::rounds::Rounds;

/// One kind of work on a cluster.
#[derive(Clone, Copy, Debug)]
pub(super) enum Phase {
    Load,
    /// Waits for automatic splits and for compactions.
    Settle,
    /// Does nothing for this long, so that the background load runs alone.
    Pause(Duration),
    /// Gets of a few keys, and then of all keys without the page cache, each for this long.
    Get(Duration),
    /// Rounds of gets, scans and puts. The model does not know the values of these puts.
    Requests(Rounds),
    /// The checked requests of the mixed load and keys that soon expire, as fast as the nodes respond, for this long.
    Saturate(Duration),
    Overwrite,
    Backup,
    VerifyBackup,
    Restore,
    Replace,
    Restart,
    /// Kills a node, and starts it again after this time.
    Crash(Duration),
    Delete,
    FirstKey,
    VerifyKeys,
    CompareReplicas,
}

/// The conditions under which a phase runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Background {
    Idle,
    /// The data files are evicted from the page cache before the phase.
    ColdStart,
    /// The data files are evicted at intervals, so that the machine's spare memory does not stand in for the disk.
    Eviction,
    /// Checked gets, puts and scans at a fixed rate.
    MixedLoad,
}

/// A figure that any phase can report.
#[derive(Clone, Copy, Debug)]
pub(super) enum Measure {
    Time,
    /// The values that the phase handled, per second.
    Rate,
    /// The keys of all keyspaces, per second.
    KeyRate,
    /// The CPU time of all servers.
    Cpu,
    /// The CPU time of the mean server per MiB of values.
    CpuPerReplica,
    /// The mean server's disk writes, including its log, divided by the size of the values that it was sent.
    WriteAmplification,
    /// The highest resident memory of any server.
    PeakMemory,
    /// The mean node's SST and blob files.
    Stored,
    /// [`Measure::Stored`] divided by the size of all values.
    StoredPerValue,
    /// The replaced node's SST and blob files divided by the mean of its peers'.
    StoredPerPeer,
    Shards,
}

/// A phase, and the way in which it is measured.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) phase: Phase,
    /// The load of its rows.
    pub(super) name: &'static str,
    pub(super) measures: &'static [Measure],
    pub(super) background: Background,
    /// Whether its costs include the flush and the compactions that follow. Its time and rate never do.
    pub(super) settles: bool,
    /// Whether samples of the keys are verified afterwards.
    pub(super) verifies: bool,
    /// Whether its peak memory includes that of the step before.
    pub(super) keeps_peak: bool,
}

impl Phase {
    const fn name(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::Settle => "remaining compactions",
            Self::Pause(_) => "no other work",
            Self::Get(_) => "get",
            Self::Requests(_) => "requests",
            Self::Saturate(_) => "saturation from disk",
            Self::Overwrite => "overwrite",
            Self::Backup => "backup",
            Self::VerifyBackup => "verifying the backup",
            Self::Restore => "restore",
            Self::Replace => "replacing a node",
            Self::Restart => "rolling restart",
            Self::Crash(_) => "a killed node",
            Self::Delete => "deleting 90 % of the keys",
            Self::FirstKey => "the first key after that",
            Self::VerifyKeys => "verifying every key",
            Self::CompareReplicas => "comparing the replicas",
        }
    }

    /// Whether its failure leaves the data or the cluster in an unknown state.
    pub(super) fn changes_state(self) -> bool {
        match self {
            Self::Load
            | Self::Requests(_)
            | Self::Saturate(_)
            | Self::Overwrite
            | Self::Restore
            | Self::Replace
            | Self::Restart
            | Self::Crash(_)
            | Self::Delete => true,
            Self::Settle
            | Self::Pause(_)
            | Self::Get(_)
            | Self::Backup
            | Self::VerifyBackup
            | Self::FirstKey
            | Self::VerifyKeys
            | Self::CompareReplicas => false,
        }
    }
}

impl Step {
    pub(super) const fn new(phase: Phase, measures: &'static [Measure]) -> Self {
        Self {
            phase,
            name: phase.name(),
            measures,
            background: Background::Idle,
            settles: false,
            verifies: false,
            keeps_peak: false,
        }
    }

    pub(super) const fn under(self, background: Background) -> Self {
        Self { background, ..self }
    }

    pub(super) const fn settled(self) -> Self {
        Self { settles: true, ..self }
    }

    pub(super) const fn verified(self) -> Self {
        Self { verifies: true, ..self }
    }
}
