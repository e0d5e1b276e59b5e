//! Results of the large-data benchmark.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The measurements of one phase.
pub(crate) type Figures = BTreeMap<Figure, f64>;
/// Each phase's figures, or the reason why it failed. A phase that did not run is absent.
pub(crate) type Phases = BTreeMap<Phase, Result<Figures, String>>;

/// One run on all data sets.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LargeData {
    /// The name of the other build, if one was measured.
    pub(crate) baseline: Option<String>,
    /// The name and version of Kvrocks, if it was measured.
    pub(crate) kvrocks: Option<String>,
    pub(crate) data_sets: Vec<DataSetResults>,
}

/// The results of all systems on one data set.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DataSetResults {
    /// The size and kind of a value, such as "1 KiB of text".
    pub(crate) values: String,
    pub(crate) keys: u64,
    /// The size of all values, before replication.
    pub(crate) mib: u64,
    /// The size of [`Phase::LargerLoad`], if it was requested.
    pub(crate) larger_mib: Option<u64>,
    pub(crate) this: Phases,
    pub(crate) baseline: Phases,
    pub(crate) kvrocks: Phases,
}

/// In the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    Load,
    Get,
    Replace,
    Overwrite,
    Backup,
    Restore,
    Delete,
    FirstKey,
    LargerLoad,
}

/// A quantity that a phase measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Figure {
    MibPerSecond,
    /// The CPU time of the mean server, including the compactions that follow.
    CpuMsPerMib,
    /// The mean server's disk writes, including its log, divided by the size of the values that it was sent.
    WriteAmplification,
    /// The highest resident memory of any server.
    PeakMib,
    /// The mean node's SST and blob files divided by the size of the values.
    StoredRatio,
    /// The new node's SST and blob files divided by the mean of its peers'.
    PeerRatio,
    /// CPU time of all nodes per get.
    CachedCpuUs,
    DiskCpuUs,
    Milliseconds,
}

impl LargeData {
    /// Returns whether a phase failed on this build or on Kvrocks.
    pub(crate) fn has_failed(&self) -> bool {
        self.data_sets.iter().flat_map(|set| set.this.values().chain(set.kvrocks.values())).any(Result::is_err)
    }
}

impl Phase {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::Get => "get",
            Self::Backup => "backup",
            Self::Replace => "replacing a node",
            Self::Overwrite => "overwrite",
            Self::Delete => "deleting 90 % of the keys",
            Self::FirstKey => "the first key after that",
            Self::Restore => "restore",
            Self::LargerLoad => "larger load",
        }
    }
}
