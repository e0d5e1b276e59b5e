//! Results of the overload benchmark.

use serde::{Deserialize, Serialize};

/// One run through all phases.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Overload {
    /// Each node's CPU limit.
    pub(crate) cores: f64,
    pub(crate) value_bytes: usize,
    /// Puts per second of a closed loop.
    pub(crate) capacity: f64,
    /// The first and the last phase are below the capacity, and those between them are the overload.
    pub(crate) phases: Vec<Phase>,
}

/// A period with a constant target rate.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Phase {
    /// The target rate as a multiple of the capacity.
    pub(crate) factor: f64,
    /// The latency of the puts that began in this phase and succeeded.
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) seconds: Vec<Second>,
}

/// One second of a phase.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Second {
    /// Puts that were handed to a client in this second.
    pub(crate) offered: u64,
    /// How many of those failed, in this second or later.
    pub(crate) failed: u64,
    /// The latency of the others.
    pub(crate) p99_ms: f64,
    /// Puts that succeeded in this second, whenever they began.
    pub(crate) completed: u64,
}
