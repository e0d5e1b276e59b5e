//! Waits for the nodes' copies of the catalog to catch up with a change.
//!
//! Not here: the wait after a change that a request commits, which the receiving node does itself.

use std::time::Duration;

use kv_proto::pb::admin::v1::{NodeListing, NodeStatus};
use kv_view::human;
use tokio::time::{Instant, sleep};

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::exit::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The longest wait for a node to follow a change that is already made, whatever `--timeout` allows.
const FOLLOW_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Returns whether a node can follow the catalog, which it cannot with a hung disk or cut links.
pub(super) fn follows_catalog(status: &NodeStatus) -> bool {
    status.unfitness.is_none_or(|unfitness| !unfitness.cause().is_out_of_service())
}

impl Context {
    /// Returns the deadline of a wait for the nodes to follow a change.
    pub(super) fn follow_deadline(&self) -> Instant {
        Instant::now() + self.global.timeout.min(FOLLOW_TIMEOUT_MAX)
    }

    /// Waits until the reachable nodes know a change that the controller has made, because the next command may go to
    /// any of them. The change stands either way, so a timeout or an error only causes a note.
    pub(super) async fn await_catalog(&self) {
        match self.lagging_nodes().await {
            Ok(nodes) if nodes.is_empty() => {}
            Ok(nodes) => self.output.alert(&format!("the change has not reached {} yet", human::nodes(&nodes))),
            Err(failure) => self.output.alert(&format!("the change may not have reached all nodes yet: {failure}")),
        }
    }

    /// Returns the reachable nodes that have not caught up with the catalog in time. Waits for no sick node.
    async fn lagging_nodes(&self) -> Result<Vec<u64>, Failure> {
        let until = self.follow_deadline();
        let version = self.catalog().await?.version;
        let lags = |node: &&NodeListing| node.status.as_ref().is_some_and(|status| status.catalog_version < version);
        loop {
            let members = self.members().await?;
            let is_awaited = members.iter().filter(lags).any(|node| node.status.as_ref().is_some_and(follows_catalog));
            if !is_awaited || Instant::now() + POLL_INTERVAL > until {
                return Ok(members.iter().filter(lags).map(id).collect());
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
