//! Sends the cluster's findings to its alert webhook: one node diagnoses the cluster and delivers notifications, and
//! all nodes keep a copy of what it has sent.
//!
//! Invariants: nothing here needs a quorum or a successful write to disk; without a webhook, the job only waits for a
//! new catalog; no log line contains the URL or the token.
//!
//! Not here: the decisions (`observe::alerts`); the rules (kv-view, `doctor`); storing the webhook (kv-node-planner).

pub(crate) mod delivery;
mod backoff;
mod diagnosis;
mod payload;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::future::join_all;
use kv_node_base::time::now_ms;
use kv_node_base::{atomic_file, log};
use kv_node_state::node::NodeShared;
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{AlertList, AlertWebhook, ExchangeAlertsRequest};
use kv_raft::blocking::spawn_blocking;
use prost::Message as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The node's copy of the alerts in its data directory, for a restart of all nodes.
const FILE: &str = "alerts";

const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(2);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

/// Nodes take over one after another, in the order of their ids. From this position on, they do so together.
const TAKEOVER_RANK_MAX: u32 = 8;

/// Serves the webhook that the catalog names, until cancelled.
pub fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut version = shared.current.watch();
        loop {
            let webhook = configured(&shared);
            shared.alerts.lock().select_webhook(webhook.as_ref().map_or(0, |webhook| webhook.webhook_id));
            let changed = async {
                while version.changed().await.is_ok() {
                    if configured(&shared) != webhook {
                        return true;
                    }
                }
                false
            };
            let serve = async {
                let Some(webhook) = &webhook else { match std::future::pending::<Infallible>().await {} };
                let hold = Duration::from_secs(webhook.hold_seconds.max(1).into());
                let interval = (hold / 4).min(HEARTBEAT_INTERVAL_MAX);
                tokio::select! {
                    never = keep_file(&shared, interval) => never,
                    never = send_in_turn(&shared, webhook, hold, interval) => never,
                }
            };
            let goes_on = tokio::select! {
                () = cancel.cancelled() => false,
                is_changed = changed => is_changed,
                never = serve => match never {},
            };
            if !goes_on {
                return;
            }
        }
    })
}

/// Returns the webhook, unless this node is no longer a member.
fn configured(shared: &NodeShared) -> Option<AlertWebhook> {
    let view = shared.view.load();
    let webhook = view.catalog().alert_webhook.as_ref()?;
    let is_member = view.members().any(|node| node.node_id == shared.node().0);
    is_member.then(|| webhook.clone())
}

fn other_members(shared: &NodeShared) -> Vec<u64> {
    shared.view.load().members().map(|node| node.node_id).filter(|node| *node != shared.node().0).collect()
}

/// Acts as the sender whenever no other node does.
async fn send_in_turn(
    shared: &Arc<NodeShared>,
    webhook: &AlertWebhook,
    hold: Duration,
    interval: Duration,
) -> Infallible {
    let own = shared.node().0;
    loop {
        let rank = other_members(shared).into_iter().filter(|node| *node < own).count();
        let rank = u32::try_from(rank).unwrap_or(u32::MAX).min(TAKEOVER_RANK_MAX);
        let silence = 2 * (interval + HEARTBEAT_TIMEOUT) + (1 + 2 * rank) * interval;
        if !shared.alerts.lock().take_over(own, silence, Instant::now()) {
            sleep(interval).await;
            continue;
        }
        log::info!("this node now sends the alerts");
        // Another node may know of deliveries that this one has missed.
        exchange(shared).await;
        let heartbeats = async {
            while shared.alerts.lock().sender == own {
                sleep(interval).await;
                exchange(shared).await;
            }
        };
        tokio::select! {
            biased;
            () = heartbeats => log::info!("another node now sends the alerts"),
            never = diagnosis::run(shared, hold) => match never {},
            never = delivery::run(shared, webhook, interval) => match never {},
        }
    }
}

/// Sends a heartbeat with this node's alerts to all other nodes, and merges theirs.
async fn exchange(shared: &NodeShared) {
    let request = {
        let state = shared.alerts.lock();
        ExchangeAlertsRequest {
            cluster_id: shared.cluster_id().to_owned(),
            sender_node_id: shared.node().0,
            alerts: Some(state.ledger.list()),
            failure: state.failure.clone(),
        }
    };
    let call = |node| shared.peers.call(NodeId(node), request.clone(), HEARTBEAT_TIMEOUT);
    for response in join_all(other_members(shared).into_iter().map(call)).await.into_iter().flatten() {
        shared.alerts.lock().ledger.merge(response.alerts.unwrap_or_default(), now_ms());
    }
}

/// Loads the stored alerts, and then stores each change. A failure can only cause a repeated or missing notification
/// after a restart of all nodes.
async fn keep_file(shared: &NodeShared, interval: Duration) -> Infallible {
    let file = shared.directory.join(FILE);
    let source = file.clone();
    let content = spawn_blocking(move || source.read()).await.ok().and_then(Result::ok).flatten();
    let mut stored = AlertList::decode(content.unwrap_or_default().as_slice()).unwrap_or_default();
    shared.alerts.lock().ledger.merge(stored.clone(), now_ms());
    loop {
        sleep(interval).await;
        let list = shared.alerts.lock().ledger.list();
        if list == stored {
            continue;
        }
        let target = file.clone();
        let content = list.encode_to_vec();
        match spawn_blocking(move || target.replace(&content, atomic_file::DEFAULT_MODE)).await {
            Ok(Ok(())) => stored = list,
            failed => log::debug!(?failed, "cannot store the alerts"),
        }
    }
}
