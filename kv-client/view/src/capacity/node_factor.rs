//! How the CPU cost of a request grows with the number of nodes, for each kind of client.
//!
//! A node of a larger cluster has more peers, so fewer requests share each message. The node factor is the cost of a
//! request divided by its cost on three nodes, at the same load per node.
//!
//! Not here: the effect of more load on the same nodes (`growth`).

use super::report::ClientKind;

/// The node factors on twelve nodes, from the benchmark `scale-out`. A test compares them with docs/sizing.md.
pub(super) const MEASURED: [NodeFactor; 5] = [
    NodeFactor { client: ClientKind::SharedClient, on_twelve: 1.5 },
    NodeFactor { client: ClientKind::ClientPerNode, on_twelve: 3.0 },
    NodeFactor { client: ClientKind::Unary, on_twelve: 1.5 },
    NodeFactor { client: ClientKind::Redis, on_twelve: 2.1 },
    NodeFactor { client: ClientKind::RedisToLeader, on_twelve: 1.2 },
];

const BASELINE_NODES: usize = 3;
const MEASURED_NODES: usize = 12;
/// The cost is assumed not to grow beyond this size, because a message cannot carry less than one request.
const EXTRAPOLATED_NODES_MAX: usize = 24;

/// The growth of the cost for one kind of client. Each doubling of the nodes multiplies the cost by the same number.
#[derive(Clone, Copy)]
pub(super) struct NodeFactor {
    pub(super) client: ClientKind,
    pub(super) on_twelve: f64,
}

impl NodeFactor {
    /// Returns the factor by which the cost grows from `present` nodes to `planned` ones. Fewer nodes are not expected
    /// to lower it, because a light load may not fill the messages of a smaller cluster either.
    pub(super) fn between(self, present: usize, planned: usize) -> f64 {
        let size = |nodes: usize| nodes.clamp(BASELINE_NODES, EXTRAPOLATED_NODES_MAX) as f64;
        let growth = (size(planned) / size(present)).max(1.0);
        self.on_twelve.powf(growth.log(MEASURED_NODES as f64 / BASELINE_NODES as f64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_doubling_from_3_to_24_nodes_multiplies_the_cost() {
        let factor = NodeFactor { client: ClientKind::Redis, on_twelve: 4.0 };
        for (present, planned, expected) in
            [(3, 3, 1.0), (3, 6, 2.0), (3, 12, 4.0), (6, 12, 2.0), (1, 3, 1.0), (12, 3, 1.0), (3, 100, 8.0)]
        {
            assert!((factor.between(present, planned) - expected).abs() < 1e-9, "{present} to {planned}");
        }
    }
}
