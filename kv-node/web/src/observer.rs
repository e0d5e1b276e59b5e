//! Diagnoses the cluster for the alert webhook, from the same facts as the console.
//!
//! Not here: when alerts fire, and their delivery (kv-node).

use std::sync::Arc;

use axum::http::Request;
use kv_memory::Account;
use kv_proto::pb::admin::v1::Alert;
use kv_view::doctor::alerts;

use crate::call::{Call, Node, Shared};
use crate::summary::Summary;

/// Applies the rules of `kvctl doctor` repeatedly.
pub struct Observer {
    shared: Arc<Shared>,
    /// Shows whether a lagging replica has advanced since.
    last: Option<Summary>,
}

impl Observer {
    /// Creates an observer. Its calls carry no credentials, so `node` must authenticate them.
    #[must_use]
    pub fn new(node: Arc<dyn Node>) -> Self {
        // An observer holds no HTTP bodies, and needs no memory for them.
        Self { shared: Arc::new(Shared::new(node, Account::new(0))), last: None }
    }

    /// Polls all nodes, and returns an alert for each current problem, most severe first. Needs no quorum.
    ///
    /// # Errors
    /// If the node does not return the cluster's state.
    pub async fn observe(&mut self) -> Result<Vec<Alert>, String> {
        let call = Call::new(Arc::clone(&self.shared), Request::new(()).into_parts().0);
        let summary = Summary::take(&call, self.last.as_ref()).await.map_err(|problem| problem.0.detail.clone())?;
        Ok(alerts::of(&self.last.insert(summary).findings))
    }
}
