//! A readiness check that fails after a start while the other nodes have a different cluster secret, so that a rolling
//! restart stops at the first node with a wrong file.
//!
//! Invariants: unreachable nodes are not waited for; once its peers have accepted a node, the check ends, so a peer
//! with a wrong secret cannot make that node unready.
//!
//! Not here: a node without any secret, which does not start (`enter`); reloading the file (`security::keyring`).

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use kv_net::tls::connector::NOT_TRUSTED;
use kv_node_base::log;
use kv_node_base::refusals::not_ready;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::words;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::cluster::peers::{ProbeError, STATUS_TIMEOUT};
use crate::observe::readiness::Check;

const CHECK: &str = "secret";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Fails the readiness check immediately, and returns a future that updates it. An insecure node has no such check.
pub fn check(shared: Arc<NodeShared>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    if shared.keyring.secrets().is_empty() && !shared.view.load().access().is_required() {
        return Box::pin(async {});
    }
    shared.readiness.set(CHECK, Check::Failed("it is checking whether the other nodes accept it".to_owned()));
    Box::pin(async move {
        cancel.run_until_cancelled(until_accepted(&shared)).await;
    })
}

async fn until_accepted(shared: &NodeShared) {
    let mut is_logged = false;
    loop {
        let others: Vec<u64> =
            shared.view.load().members().map(|node| node.node_id).filter(|node| *node != shared.node().0).collect();
        let answers = join_all(others.iter().map(|node| connect(shared, NodeId(*node)))).await;
        let accepted = answers.iter().flatten().count();
        let refusing: Vec<u64> = (others.iter().zip(&answers))
            .filter_map(|(node, answer)| answer.as_ref().is_err_and(is_mismatch).then_some(*node))
            .collect();
        if refusing.len() > accepted {
            let why = format!(
                "it does not have the cluster secret of {}: restart it with a copy of that file as cluster_secret_file",
                words::nodes(&refusing)
            );
            if !std::mem::replace(&mut is_logged, true) {
                log::error!(why, "this node cannot authenticate to the other nodes");
            }
            shared.readiness.set(CHECK, Check::Failed(why));
        } else {
            shared.readiness.set(CHECK, Check::Passed);
            if accepted > 0 || others.is_empty() {
                return;
            }
        }
        ticks::sleep(RETRY_INTERVAL).await;
    }
}

/// Makes a call that only a node may make, on a new connection.
async fn connect(shared: &NodeShared, node: NodeId) -> Result<(), ServiceError> {
    let address = shared.peers.address(node)?;
    // The outer timeout must come first, because that of a call looks like a broken connection.
    let call = || async {
        shared.peers.probe(&address, 2 * STATUS_TIMEOUT).await.map_err(|error| match error {
            ProbeError::Dial(error) => not_ready(error.to_string(), RETRY_INTERVAL),
            ProbeError::Call(error) => error,
        })
    };
    let calls = async {
        match call().await {
            // A peer that has just stopped breaks one connection, but completes no further handshake.
            Err(error) if error.is_broken_connection() => call().await,
            answer => answer,
        }
    };
    let answer = tokio::time::timeout(STATUS_TIMEOUT, calls).await;
    answer.map_err(|_| not_ready("it does not answer", RETRY_INTERVAL))?.map(drop)
}

/// Returns whether either side has rejected the other's certificate. A connection error has its cause only as text.
/// In TLS 1.3 a server rejects a certificate after the client's handshake has ended, which breaks the first call.
fn is_mismatch(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Unauthenticated { .. } | ServiceError::PermissionDenied { .. })
        || error.is_broken_connection()
        || error.to_string().contains(NOT_TRUSTED)
}
