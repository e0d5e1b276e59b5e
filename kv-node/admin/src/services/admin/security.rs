//! Checks that authentication or encryption at rest can be enabled without locking out a node or a client, and waits
//! for access changes to reach all nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::config::live;
use kv_node_base::refusals::{refused, refused_unless_forced};
use kv_node_base::time::now_ms;
use kv_node_catalog::view::is_member;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::pb::access::v1::{SecurityMode, SetSecurityRequest, Verb};
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeListing, UpdateSettingsRequest};
use kv_proto::words;
use tokio::time::Instant;
use tonic::Request;

use super::{AdminApi, gather};

/// Maximum wait for a catalog change to reach all nodes. It normally takes a few round trips.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(1);
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The `force` value that skips the check for anonymous clients.
const FORCE_UNKNOWN: &str = "unknown-callers";

impl AdminApi {
    /// Returns whether the caller may see node status. Any authenticated caller may see the node's identity.
    pub(super) fn may_observe<T>(&self, request: &Request<T>) -> Result<bool, ServiceError> {
        Ok(self.permissions(request)?.may(Verb::Observe, "").is_ok())
    }

    /// Returns the caller's permissions.
    pub(super) fn permissions<T>(&self, request: &Request<T>) -> Result<CallerPermissions, ServiceError> {
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        caller.permissions(self.shared.view.load().access(), now_ms)
    }

    /// Waits for every node to reach a catalog version. Returns the nodes that did not confirm it in time.
    pub(in crate::services) async fn propagate(&self, version: u64) -> Vec<u64> {
        self.behind(version, Instant::now() + PROPAGATION_TIMEOUT, true).await
    }

    /// Waits up to `until` for every node to reach a catalog version, and returns those that did not. Unreachable nodes
    /// are retried only if `asks_again` is set.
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
                if Instant::now() + VERSION_POLL_INTERVAL > until || (known.is_none() && !asks_again) {
                    return Some(node.node_id);
                }
                tokio::time::sleep(VERSION_POLL_INTERVAL).await;
            }
        });
        join_all(behind).await.into_iter().flatten().collect()
    }

    /// Returns the members, all of which must be reachable and have the cluster secret.
    async fn secured_members(&self) -> Result<Vec<NodeListing>, ServiceError> {
        let mut members = gather::nodes(&self.shared).await;
        members.retain(|listing| listing.node.as_ref().is_some_and(is_member));
        let is_secured = |listing: &NodeListing| listing.status.as_ref().is_some_and(|status| status.is_secured);
        let lacking = members.iter().filter(|listing| !is_secured(listing));
        let without: Vec<u64> = lacking.filter_map(|listing| Some(listing.node.as_ref()?.node_id)).collect();
        if !without.is_empty() {
            let why = format!(
                "{} must be reachable and have the cluster secret first: set cluster_secret_file and restart \
                 them one by one",
                words::nodes(&without)
            );
            return Err(refused(why));
        }
        Ok(members)
    }

    /// Checks that all nodes can follow a request that turns encryption at rest on. A node that missed the change would
    /// store the writes that it catches up on in plaintext.
    pub(super) async fn check_encryption(&self, request: &UpdateSettingsRequest) -> Result<(), ServiceError> {
        let view = self.shared.view.load_full();
        let before = &view.catalog().settings;
        let enabled = live::encryption_enabled();
        let ends_enabled =
            live::update(&self.shared.config, before, request).is_ok_and(|(after, _)| after.contains(&enabled));
        if ends_enabled && !before.contains(&enabled) {
            self.secured_members().await?;
        }
        Ok(())
    }

    /// Checks that all nodes and their clients are ready for the requested security mode.
    pub(in crate::services) async fn check_security(
        &self,
        request: &Request<SetSecurityRequest>,
    ) -> Result<(), ServiceError> {
        let mode = request.get_ref().mode();
        let force = &request.get_ref().force;
        if let Some(name) = force.iter().find(|name| *name != FORCE_UNKNOWN) {
            let why = format!("no check is named {name:?}; this call has {FORCE_UNKNOWN}");
            return Err(ServiceError::invalid("force", why));
        }
        if mode != SecurityMode::Required && mode != SecurityMode::Started {
            return Ok(());
        }
        let members = self.secured_members().await?;
        if mode == SecurityMode::Started {
            return Ok(());
        }
        if request.extensions().get::<Caller>().is_none_or(|caller| *caller == Caller::Anonymous) {
            let why = "requiring authentication would lock you out, because you are not authenticated: use \
             --cluster-secret or log in";
            return Err(refused(why));
        }
        let statuses = members.iter().filter_map(|listing| listing.status.as_ref());
        let unknown: BTreeSet<&String> = statuses.flat_map(|status| &status.unknown_callers).collect();
        if !unknown.is_empty() && force.is_empty() {
            let callers: Vec<&str> = unknown.into_iter().map(String::as_str).collect();
            let why =
                format!("clients at {} connected without credentials in the last ten minutes", callers.join(", "));
            return Err(refused_unless_forced(why, FORCE_UNKNOWN));
        }
        Ok(())
    }
}
