//! Diagnoses the cluster periodically on the sending node, and updates its alerts.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::BoxStream;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_node_base::time::now_ms;
use kv_node_state::cluster::peers::STATUS_TIMEOUT;
use kv_node_state::node::NodeShared;
use kv_node_state::observe::alerts::hold::{Hold, Observation};
use kv_node_state::unary::call_encoded;
use kv_web::Observer;
use tonic::{Request, Status};

/// A diagnosis asks every node for the status of all its replicas.
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Runs until it is dropped.
pub(super) async fn run(shared: &Arc<NodeShared>, hold_time: Duration) -> Infallible {
    let mut observer = Observer::new(Arc::new(OwnServices(Arc::clone(shared))));
    let mut hold = Hold::new(hold_time);
    loop {
        let observed = observer.observe().await;
        stalls::record("alert diagnosis", observed.as_ref().err());
        match observed {
            Ok(alerts) => {
                let has_quorum = !shared.editor.lacks_quorum(&shared.view.load());
                let observation = Observation { alerts, has_quorum, at: Instant::now(), at_ms: now_ms() };
                hold.observe(&mut shared.alerts.lock().ledger, observation);
            }
            Err(error) => log::warn!(error, "cannot diagnose the cluster for the alert webhook"),
        }
        tokio::time::sleep((hold_time / 3).min(INTERVAL_MAX)).await;
    }
}

/// Calls this node's own services, with the identity of a node.
struct OwnServices(Arc<NodeShared>);

#[tonic::async_trait]
impl kv_web::Node for OwnServices {
    async fn call(&self, path: &'static str, request: Request<Bytes>) -> Result<Bytes, Status> {
        let peers = &self.0.peers;
        let channel = peers.channel(&peers.address(self.0.node())?, STATUS_TIMEOUT).await?;
        Ok(call_encoded(channel, path, request).await?.into_inner())
    }

    async fn stream(
        &self,
        _: &'static str,
        _: Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        Err(Status::unimplemented("a diagnosis opens no streams"))
    }

    fn answers_to(&self, _: &str) -> bool {
        false
    }
}
