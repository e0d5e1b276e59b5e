//! Whether a cluster can be closed now without shutting anybody out by surprise.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::pb::access::v1::{SecurityMode, SetSecurityRequest, Verb};
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeListing};
use kv_proto::words;
use tokio::time::Instant;
use tonic::Request;

use super::{AdminApi, gather};
use crate::catalog::view::is_member;
use crate::security::access::caller::{Caller, Standing};
use crate::time::now_ms;

/// A node that follows the catalog knows a change within a few round trips.
const SPREAD: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(10);

/// Names the check that all callers said who they are.
const FORCE_UNKNOWN: &str = "unknown-callers";

impl AdminApi {
    /// Whether the caller may see how nodes are; everyone who is known may learn which node this is.
    pub(super) fn may_observe<T>(&self, request: &Request<T>) -> Result<bool, ServiceError> {
        Ok(self.standing(request)?.may(Verb::Observe, "").is_ok())
    }

    /// What the caller may do.
    pub(super) fn standing<T>(&self, request: &Request<T>) -> Result<Standing, ServiceError> {
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        caller.standing(self.shared.view.load().access(), now_ms)
    }

    /// Waits until every node knows this version of the catalog; names those that do not say so in time.
    pub(in crate::services) async fn spread(&self, version: u64) -> Vec<u64> {
        self.behind(version, Instant::now() + SPREAD, true).await
    }

    /// Waits until every node knows this version of the catalog, until then at most; gives those that do not. One that does not answer is
    /// asked again, or not waited for.
    pub(super) async fn behind(&self, version: u64, until: Instant, asks_again: bool) -> Vec<u64> {
        let view = self.shared.view.load_full();
        let behind = view.members().map(|node| async move {
            loop {
                let asked = GetNodeStatusRequest { brief: true, without_sizes: true };
                let status =
                    tokio::time::timeout_at(until, self.shared.peers.status(NodeId(node.node_id), asked)).await;
                let known = status.ok().and_then(Result::ok).map(|status| status.catalog_version);
                if known.is_some_and(|known| known >= version) {
                    return None;
                }
                if Instant::now() + PAUSE > until || (known.is_none() && !asks_again) {
                    return Some(node.node_id);
                }
                tokio::time::sleep(PAUSE).await;
            }
        });
        join_all(behind).await.into_iter().flatten().collect()
    }

    /// Asks all nodes whether they and their callers are ready for a mode.
    pub(in crate::services) async fn check_security(
        &self,
        request: &Request<SetSecurityRequest>,
    ) -> Result<(), ServiceError> {
        let (mode, force) = (request.get_ref().mode(), &request.get_ref().force);
        if let Some(name) = force.iter().find(|name| *name != FORCE_UNKNOWN) {
            let why = format!("no check is named {name:?}; this call has {FORCE_UNKNOWN}");
            return Err(ServiceError::invalid("force", why));
        }
        if mode != SecurityMode::Required && mode != SecurityMode::Started {
            return Ok(());
        }
        let nodes = gather::nodes(&self.shared).await;
        let members: Vec<&NodeListing> =
            nodes.iter().filter(|listing| listing.node.as_ref().is_some_and(is_member)).collect();
        let is_secured = |listing: &NodeListing| listing.status.as_ref().is_some_and(|status| status.is_secured);
        let lacking = members.iter().filter(|listing| !is_secured(listing));
        let without: Vec<u64> = lacking.filter_map(|listing| Some(listing.node.as_ref()?.node_id)).collect();
        if !without.is_empty() {
            let why = format!(
                "{} must answer and know the cluster's secret first: set cluster_secret_file and restart them one by one",
                words::nodes(&without)
            );
            return Err(refused(why, ""));
        }
        if mode == SecurityMode::Started {
            return Ok(());
        }
        if request.extensions().get::<Caller>().is_none_or(|caller| *caller == Caller::Anyone) {
            let why = "whoever closes the cluster must be known to it, or is shut out: use --cluster-secret or log in";
            return Err(refused(why.to_owned(), ""));
        }
        let statuses = members.iter().filter_map(|listing| listing.status.as_ref());
        let unknown: BTreeSet<&String> = statuses.flat_map(|status| &status.unknown_callers).collect();
        if !unknown.is_empty() && force.is_empty() {
            let callers: Vec<&str> = unknown.into_iter().map(String::as_str).collect();
            let why = format!("callers at {} did not say who they are in the last ten minutes", callers.join(", "));
            return Err(refused(why, FORCE_UNKNOWN));
        }
        Ok(())
    }
}

fn refused(why: String, force: &str) -> ServiceError {
    ServiceError::Refused { why, force: force.to_owned() }
}
