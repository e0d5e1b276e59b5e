//! Waits for the nodes' copies of the catalog to catch up with a change.
//!
//! Not here: the wait after a change that a request commits, which the receiving node does itself.

use std::time::Duration;

use kv_proto::pb::admin::v1::NodeListing;
use kv_view::human;
use tokio::time::{Instant, sleep};

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::exit::Failure;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Context {
    /// Waits until the reachable nodes know a change that the controller has made, because the next command may go to
    /// any of them. The change stands either way, so a timeout or an error only causes a note.
    pub(super) async fn await_catalog(&self) {
        match self.lagging_nodes().await {
            Ok(nodes) if nodes.is_empty() => {}
            Ok(nodes) => self.output.alert(&format!("the change has not reached {} yet", human::nodes(&nodes))),
            Err(failure) => self.output.alert(&format!("the change may not have reached all nodes yet: {failure}")),
        }
    }

    /// Returns the reachable nodes that have not caught up with the catalog within the timeout.
    async fn lagging_nodes(&self) -> Result<Vec<u64>, Failure> {
        let until = Instant::now() + self.global.timeout;
        let version = self.catalog().await?.version;
        let lags = |node: &&NodeListing| node.status.as_ref().is_some_and(|status| status.catalog_version < version);
        loop {
            let nodes: Vec<u64> = self.members().await?.iter().filter(lags).map(id).collect();
            if nodes.is_empty() || Instant::now() + POLL_INTERVAL > until {
                return Ok(nodes);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
