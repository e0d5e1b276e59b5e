//! Results of the benchmark `large`.

use serde::{Deserialize, Serialize};

use super::most;

/// One run through all phases on one cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Large {
    /// The size of all values, before replication.
    pub(crate) data_mib: f64,
    pub(crate) keys: u64,
    pub(crate) budget_mib: f64,
    pub(crate) feature_level: u32,
    /// The phases that ran, in their order.
    pub(crate) phases: Vec<PhaseResults>,
    pub(crate) restarts: Vec<Restart>,
}

/// In the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Phase {
    Load,
    Settle,
    /// The mixed load alone.
    Baseline,
    Backup,
    VerifyBackup,
    Replace,
    Restart,
    VerifyKeys,
    CompareReplicas,
}

/// The measurements of a phase, whether or not it succeeded.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PhaseResults {
    pub(crate) phase: Phase,
    pub(crate) seconds: f64,
    /// The CPU time of all nodes. Absent if a node was restarted.
    pub(crate) cpu_seconds: Option<f64>,
    /// Peak resident memory by node.
    pub(crate) peak_mib: Vec<f64>,
    /// The mean node's SST and blob files at the end.
    pub(crate) stored_mib: f64,
    /// The shards of the benchmark's keyspaces at the end, if the cluster listed them.
    pub(crate) shards: Option<usize>,
    /// The mixed load, by kind of request. Empty if the phase has none.
    pub(crate) requests: Vec<Requests>,
    /// Why the phase's own work failed.
    pub(crate) error: Option<String>,
}

/// The requests of one kind during one phase. Latencies include those of failed requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Requests {
    pub(crate) kind: String,
    pub(crate) count: u64,
    /// Requests that returned an error or wrong data.
    pub(crate) failed: u64,
    pub(crate) first_failure: Option<String>,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
    /// The p99 of each interval of the phase.
    #[serde(default)]
    pub(crate) interval_p99_ms: Vec<f64>,
}

/// One node's part of the rolling restart.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Restart {
    /// From SIGTERM until the process has exited.
    pub(crate) stop_seconds: f64,
    /// From the start of the process until it is ready and its replicas have caught up.
    pub(crate) start_seconds: f64,
}

impl Large {
    /// Returns the results of a phase, if its work succeeded.
    pub(crate) fn completed(&self, phase: Phase) -> Option<&PhaseResults> {
        self.phases.iter().find(|results| results.phase == phase && results.error.is_none())
    }

    /// Returns the highest resident memory of any node at any time.
    pub(crate) fn peak_mib(&self) -> f64 {
        self.phases.iter().map(|results| most(&results.peak_mib)).fold(0.0, f64::max)
    }

    /// Returns the requests of the mixed load in all phases.
    pub(crate) fn requests(&self) -> impl Iterator<Item = &Requests> {
        self.phases.iter().flat_map(|results| &results.requests)
    }

    /// Returns every reason why the run has failed. It has passed if there is none.
    pub(crate) fn failures(&self) -> Vec<String> {
        self.phases.iter().flat_map(|results| results.failures(self.budget_mib)).collect()
    }
}

impl PhaseResults {
    /// Returns the phase's error, its failed requests, and its memory if that exceeded the budget.
    pub(crate) fn failures(&self, budget_mib: f64) -> Vec<String> {
        let requests = self.requests.iter().filter_map(|Requests { kind, count, failed, first_failure, .. }| {
            Some(format!("{failed} of {count} {kind}s failed, the first with: {}", first_failure.as_ref()?))
        });
        let peak_mib = most(&self.peak_mib);
        let memory = (peak_mib > budget_mib)
            .then(|| format!("a node used {peak_mib:.1} MiB, which exceeds its budget of {budget_mib:.0} MiB"));
        let reasons = self.error.clone().into_iter().chain(requests).chain(memory);
        reasons.map(|reason| format!("{}: {reason}", self.phase.name())).collect()
    }
}

impl Phase {
    pub(crate) const ALL: [Self; 9] = [
        Self::Load,
        Self::Settle,
        Self::Baseline,
        Self::Backup,
        Self::VerifyBackup,
        Self::Replace,
        Self::Restart,
        Self::VerifyKeys,
        Self::CompareReplicas,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Load => "load",
            Self::Settle => "remaining compactions",
            Self::Baseline => "no other work",
            Self::Backup => "backup",
            Self::VerifyBackup => "verifying the backup",
            Self::Replace => "replacing a node",
            Self::Restart => "rolling restart",
            Self::VerifyKeys => "verifying every key",
            Self::CompareReplicas => "comparing the replicas",
        }
    }
}
