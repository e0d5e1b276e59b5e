//! The capacity model behind `kvctl capacity`, its REST route and its console page: a pure function from the nodes'
//! reports to the headroom now, after a failure, and under more load.
//!
//! Invariants: no I/O and no clock; a figure that cannot be derived from measurements is absent, and a note says why.
//!
//! Not here: current problems (`doctor`); gathering the reports and printing the result (kvctl, kv-web).

mod notes;
mod growth;
mod node_factor;
mod failure;
mod usage;
mod report;
#[cfg(test)]
mod tests;

use std::str::FromStr;

use kv_proto::pb::admin::v1::{Keyspace, NodeListing, ShardListing, ShardLoad};

pub use self::report::{
    CapacityBasis, CapacityFigure, CapacityNote, CapacityScenario, CapacityView, ClientKind, ClientSizing, NodeCount,
    NodeUse, Pressure, Resource, ResourceSizing, Sizing,
};
use self::usage::ClusterUsage;

/// The reports from which [`plan`] works.
#[derive(Clone, Copy, Debug)]
pub struct Observations<'a> {
    /// Each node's catalog record and status.
    pub nodes: &'a [NodeListing],
    /// Each shard's descriptor and the status of its replicas.
    pub shards: &'a [ShardListing],
    /// The keyspaces in the catalog.
    pub keyspaces: &'a [Keyspace],
    /// The busiest shards.
    pub loads: &'a [ShardLoad],
}

/// The factor by which requests, data and connections grow: from 1 to 1,000, and 2 by default.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LoadFactor(f64);

impl Default for LoadFactor {
    fn default() -> Self {
        Self(2.0)
    }
}

impl TryFrom<f64> for LoadFactor {
    type Error = &'static str;

    fn try_from(times: f64) -> Result<Self, Self::Error> {
        if (1.0..=1000.0).contains(&times) { Ok(Self(times)) } else { Err("must be a number from 1 to 1000") }
    }
}

impl FromStr for LoadFactor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::try_from(text.parse().unwrap_or(f64::NAN))
    }
}

/// Computes the cluster's headroom, and the nodes that it needs for `times` the load.
#[must_use]
pub fn plan(observations: Observations<'_>, LoadFactor(times): LoadFactor) -> CapacityView {
    let cluster = ClusterUsage::of(observations);
    CapacityView {
        times,
        requests_per_second: cluster.requests,
        now: failure::now(&cluster),
        node_lost: failure::worst_node(&cluster),
        zone_lost: failure::worst_zone(&cluster),
        grown: growth::on_same_nodes(&cluster, times),
        sizing: growth::sizing(&cluster, times, &node_factor::MEASURED),
        notes: notes::caveats(&cluster, times),
        basis: notes::basis(&cluster),
    }
}
