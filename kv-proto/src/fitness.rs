//! The meaning of the causes for which a running node is unfit, shared by the nodes and the tools that display them.
//!
//! Not here: detecting them (kv-raft, `transport::fitness`).

use crate::pb::admin::v1::UnfitCause;

impl UnfitCause {
    /// All causes that this build detects.
    pub const ALL: [Self; 4] = [Self::HungDisk, Self::SlowDisk, Self::NoInboundLinks, Self::NoOutboundLinks];

    /// Returns whether the node cannot serve requests. Its readiness check then fails, and the time counts as downtime.
    #[must_use]
    pub fn is_out_of_service(self) -> bool {
        match self {
            Self::HungDisk | Self::NoInboundLinks | Self::NoOutboundLinks => true,
            Self::Unspecified | Self::SlowDisk => false,
        }
    }

    /// Returns the name in metrics and JSON.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Unspecified => "unknown",
            Self::HungDisk => "hung_disk",
            Self::SlowDisk => "slow_disk",
            Self::NoInboundLinks => "no_inbound_links",
            Self::NoOutboundLinks => "no_outbound_links",
        }
    }

    /// Returns a clause about the node, such as "its disk hangs".
    #[must_use]
    pub fn description(self) -> &'static str {
        match self {
            Self::Unspecified => "it reports a fault that this build does not know",
            Self::HungDisk => "its disk hangs",
            Self::SlowDisk => "its disk is much slower than those of the other nodes",
            Self::NoInboundLinks => "the other nodes cannot connect to it",
            Self::NoOutboundLinks => "it cannot connect to the other nodes",
        }
    }
}
