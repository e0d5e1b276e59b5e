//! Keeps the audit log of a node that leaves the cluster. From the start of its drain, the newest active nodes (the
//! *keepers*) fetch what its files have gained, and also the copies that it holds of earlier nodes' logs.
//!
//! Invariants:
//! - a copy is complete only if its files were listed after the node's removal;
//! - a failed transfer never fails a drain or a removal, and the next one resumes it.
//!
//! Not here: the files (`security::audit::copies`); reporting missing logs (kv-node-admin, `services::admin::audit`).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::log;
use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::CatalogView;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::levels::AUDIT_TRAILS;
use kv_proto::pb::access::v1::AuditCopy;
use kv_proto::pb::admin::v1::{Node, NodeState};
use kv_proto::pb::raft::v1::{CopyAuditRequest, CopyAuditResponse, FetchAuditRequest, FetchAuditResponse};
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::disk::node_space;
use super::shared::NodeShared;
use crate::cluster::peers::timed;
use crate::security::audit::copies::StoredLogs;
use crate::security::audit::trail::Trail;
use crate::unary;

/// The number of nodes that keep a copy.
const KEEPERS: usize = 3;

/// Interval between transfers from a node that is leaving.
const TRANSFER_INTERVAL: Duration = Duration::from_secs(1);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for one listing or one chunk.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A removed node counts as stopped after this many failed transfers in a row.
const FAILURES_MAX: u32 = 5;

/// Returns the active nodes with the highest ids, which a rolling replacement reaches last.
fn keepers(view: &CatalogView) -> Vec<u64> {
    if view.feature_levels().0 < AUDIT_TRAILS {
        return Vec::new();
    }
    let active = view.members().filter(|node| node.state() == NodeState::Active);
    let mut ids: Vec<u64> = active.map(|node| node.node_id).collect();
    ids.sort_unstable();
    ids.split_off(ids.len().saturating_sub(KEEPERS))
}

/// Copies the logs of leaving nodes, and keeps the log's count of tenants current, until cancelled.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    if shared.audit.logs().is_some() {
        cancel.run_until_cancelled(follow(&shared)).await;
    }
}

async fn follow(shared: &Arc<NodeShared>) {
    let mut version = None;
    // The nodes to copy from, with their consecutive failures. A removed node records events for as long as it runs.
    let mut sources: BTreeMap<u64, u32> = BTreeMap::new();
    loop {
        let view = shared.view.load_full();
        if version.replace(view.version()) != Some(view.version()) {
            shared.audit.set_tenants(view.policies().tenants().count() as u64);
            let unfinished = review_copies(shared).await.unwrap_or_default();
            let leaving = view.members().filter(|node| node.state() != NodeState::Active).map(|node| node.node_id);
            leaving.chain(unfinished).for_each(|node| _ = sources.entry(node).or_default());
            let is_keeper = keepers(&view).contains(&shared.node().0);
            sources.retain(|node, _| is_keeper && state(&view, *node) != NodeState::Active);
        }
        for (node, failures) in &mut sources {
            if *failures >= FAILURES_MAX && !is_member(&view, *node) {
                continue;
            }
            let Err(error) = copy_from(shared, *node).await else {
                *failures = 0;
                continue;
            };
            *failures = failures.saturating_add(1);
            if *failures == FAILURES_MAX {
                log::info!(node = *node, %error, "the audit log of a leaving node can no longer be copied");
            }
        }
        drop(view);
        ticks::sleep(TRANSFER_INTERVAL).await;
    }
}

fn state(view: &CatalogView, node: u64) -> NodeState {
    view.node(NodeId(node)).map_or(NodeState::Unspecified, Node::state)
}

fn is_member(view: &CatalogView, node: u64) -> bool {
    view.members().any(|member| member.node_id == node)
}

/// Deletes the copies of nodes whose drain was cancelled. Returns the nodes whose copies are incomplete.
async fn review_copies(shared: &NodeShared) -> Result<Vec<u64>, ServiceError> {
    let _transfer = shared.audit.lock_transfers().await;
    let view = shared.view.load_full();
    on_disk(shared, move |logs| {
        let is_incomplete = |node: &u64| !logs.copy(*node).is_some_and(|copy| copy.is_complete);
        let incomplete = logs.copied_nodes().into_iter().filter(is_incomplete);
        let (staying, leaving): (Vec<u64>, Vec<u64>) =
            incomplete.partition(|node| state(&view, *node) == NodeState::Active);
        staying.into_iter().try_for_each(|node| logs.discard(node))?;
        Ok(leaving)
    })
    .await
}

/// Asks the keepers to finish their copies of a removed node's log. Returns those that did so in time.
pub async fn finish(shared: &NodeShared, node_id: u64, within: Duration) -> Vec<u64> {
    let keepers = if shared.audit.logs().is_some() { keepers(&shared.view.load()) } else { Vec::new() };
    let ask = |keeper: u64| async move {
        let response = shared.peers.call(NodeId(keeper), CopyAuditRequest { node_id }, within).await?;
        response.is_complete.then_some(keeper)
    };
    join_all(keepers.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Serves `CopyAudit`.
pub(crate) async fn serve_copy(shared: &Arc<NodeShared>, node: u64) -> Result<CopyAuditResponse, ServiceError> {
    if !keepers(&shared.view.load()).contains(&shared.node().0) {
        return Err(refused("this node keeps no copies of audit logs"));
    }
    if let Err(error) = copy_from(shared, node).await {
        log::info!(node, %error, "the audit log of a removed node was not copied");
    }
    let copy = on_disk(shared, move |logs| Ok(logs.copy(node))).await?;
    Ok(CopyAuditResponse { is_complete: copy.is_some_and(|copy| copy.is_complete) })
}

/// Serves `FetchAudit`.
pub(crate) async fn serve_fetch(
    shared: &NodeShared,
    request: FetchAuditRequest,
) -> Result<FetchAuditResponse, ServiceError> {
    let FetchAuditRequest { instance_id, node_id, file, offset, flush } = request;
    if instance_id != shared.identity.instance_bytes() {
        return Err(refused("another node has this address now"));
    }
    if flush {
        shared.audit.flush().await;
    }
    on_disk(shared, move |logs| {
        Ok(if file.is_empty() {
            FetchAuditResponse { copies: logs.copies(), files: logs.list(node_id)?, ..Default::default() }
        } else {
            FetchAuditResponse { chunk: logs.read(node_id, &file, offset)?.into(), ..Default::default() }
        })
    })
    .await
}

/// Brings this node's copies up to date with all logs that a leaving node holds.
async fn copy_from(shared: &Arc<NodeShared>, node_id: u64) -> Result<(), ServiceError> {
    let view = shared.view.load_full();
    let node = view.node(NodeId(node_id)).filter(|node| node.state() != NodeState::Active);
    let node = node.ok_or_else(|| refused(format!("node {node_id} is not leaving the cluster")))?;
    let source = Source { shared, node, address: view.address(NodeId(node_id)).unwrap_or(&node.address) };
    // Outside the lock, so that an unreachable node delays no transfer from another.
    let held = source.fetch(FetchAuditRequest { node_id, ..Default::default() }).await?.copies;
    let _transfer = shared.audit.lock_transfers().await;
    // The node's own log goes last, so that a complete copy of it vouches for the others.
    for copy in held.into_iter().filter(|copy| !is_member(&view, copy.node_id) && copy.node_id != shared.node().0) {
        source.copy(copy).await?;
    }
    source.copy(AuditCopy { node_id, copied_ms: now_ms(), is_complete: node.state() == NodeState::Removed }).await
}

/// A leaving node from which this node copies.
struct Source<'a> {
    shared: &'a Arc<NodeShared>,
    node: &'a Node,
    address: &'a str,
}

impl Source<'_> {
    async fn fetch(&self, request: FetchAuditRequest) -> Result<FetchAuditResponse, ServiceError> {
        let channel = self.shared.peers.channel(self.address, CONNECT_TIMEOUT).await?;
        let request = FetchAuditRequest { instance_id: self.node.instance_id.clone(), ..request };
        unary::call(channel, timed(request, FETCH_TIMEOUT)).await.map_err(|status| ServiceError::from_status(&status))
    }

    /// Copies one log, unless this node's copy is as recent as `manifest`.
    async fn copy(&self, manifest: AuditCopy) -> Result<(), ServiceError> {
        let node_id = manifest.node_id;
        let known = on_disk(self.shared, move |logs| Ok(logs.copy(node_id))).await?.unwrap_or_default();
        if (known.is_complete, known.copied_ms) >= (manifest.is_complete, manifest.copied_ms) {
            return Ok(());
        }
        let flush = manifest.is_complete && !known.is_complete;
        let mut original = self.fetch(FetchAuditRequest { node_id, flush, ..Default::default() }).await?.files;
        let listed = original.clone();
        let present = on_disk(self.shared, move |logs| logs.prepare(node_id, &listed)).await?;
        // Checkpoints were listed first and are copied last, so that they never name a line that the copy lacks.
        original.sort_by_key(|file| file.name.starts_with(&Trail::Checkpoints.name()));
        for file in original {
            let copied_bytes = present.iter().find(|own| own.name == file.name).map_or(0, |own| own.bytes);
            self.copy_file(node_id, &file.name, copied_bytes, file.bytes).await?;
        }
        on_disk(self.shared, move |logs| logs.commit(manifest)).await
    }

    async fn copy_file(&self, node_id: u64, name: &str, mut offset: u64, end: u64) -> Result<(), ServiceError> {
        while offset < end {
            let request = FetchAuditRequest { node_id, file: name.to_owned(), offset, ..Default::default() };
            let mut chunk = self.fetch(request).await?.chunk;
            chunk.truncate(usize::try_from(end - offset).unwrap_or(usize::MAX));
            if chunk.is_empty() {
                break;
            }
            let (bytes, name, shared) = (chunk.len() as u64, name.to_owned(), Arc::clone(self.shared));
            on_disk(self.shared, move |logs| {
                // A copy must not make the node read-only.
                if node_space(&shared)?.free < shared.disk_free_min().saturating_mul(2) {
                    return Err(io::Error::other("the disk has less than twice disk_free_min free"));
                }
                logs.append(node_id, &name, offset, &chunk)
            })
            .await?;
            offset += bytes;
        }
        Ok(())
    }
}

async fn on_disk<T: Send + 'static>(
    shared: &NodeShared,
    work: impl FnOnce(&StoredLogs) -> io::Result<T> + Send + 'static,
) -> Result<T, ServiceError> {
    let logs = shared.audit.logs().filter(|_| !shared.config.is_in_memory());
    let logs = logs.ok_or_else(|| refused("this node has no audit log on disk"))?;
    let done = kv_raft::blocking::spawn_blocking(move || work(&logs)).await;
    done.unwrap_or_else(|error| Err(io::Error::other(error.to_string())))
        .map_err(|error| refused(format!("cannot copy an audit log: {error}")))
}
