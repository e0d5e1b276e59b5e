//! The read-only SENTINEL commands. Every node accepts writes, so each acts as a sentinel that names an available
//! peer as the primary, and itself if there is none or the client may be unable to reach it. A client finds a live node by
//! trying the sentinels in its configuration.
//!
//! Not here: the events that move connected clients (`failover`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_resp::Reply;
use kv_values::args::Args;
use tokio::time::{sleep, timeout};

use super::Handler::Now;
use super::cluster::id;
use super::{commands, help, later};
use crate::client::{Port, SubscriptionKind};
use crate::failover::{Address, receives_events};
use crate::failure::{Failure, Result, error};
use crate::node::{Availability, NodeInfo};
use crate::session::{FrontendState, Session};

commands! { "server":
    "sentinel|get-master-addr-by-name" 3 User => later!(address),
        "name", "Returns the primary's address: an available peer's, or else this node's, or null.";
    "sentinel|get-primary-addr-by-name" 3 User => later!(address), "name", "Same as SENTINEL GET-MASTER-ADDR-BY-NAME.";
    "sentinel|masters" 2 User => later!(primaries),
        "", "Describes the primary of each name in the setting redis_sentinel_names.";
    "sentinel|primaries" 2 User => later!(primaries), "", "Same as SENTINEL MASTERS.";
    "sentinel|master" 3 User => later!(primary), "name", "Describes the primary.";
    "sentinel|primary" 3 User => later!(primary), "name", "Same as SENTINEL MASTER.";
    "sentinel|replicas" 3 User => Now(none), "name", "Returns an empty list, because every node accepts writes.";
    "sentinel|slaves" 3 User => Now(none), "name", "Same as SENTINEL REPLICAS.";
    "sentinel|sentinels" 3 User => Now(none), "name", "Returns an empty list: configure clients with all nodes.";
    "sentinel|ckquorum" 3 User => Now(check_quorum), "name", "Fails unless this node is ready.";
    "sentinel|myid" 2 User => Now(|session, _| Ok(id(node_info(session)?.node).into())), "", "Returns this node's ID.";
    "sentinel|help" 2 User => Now(help), "", "Lists the subcommands of SENTINEL.";
}

/// How long a reply waits for the poll that confirms the named peer. Clients often give a sentinel only 100 ms.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(50);
const RESTART_DELAY: Duration = Duration::from_secs(1);
const UNKNOWN_NAME: Failure = error("ERR No such master with that name: add it to the setting redis_sentinel_names");

fn node_info(session: &Session) -> Result<NodeInfo> {
    if session.client.port == Port::Cluster {
        return Err(error("ERR SENTINEL is not available on the cluster port: use the port of redis_listen"));
    }
    Ok(session.shared.node.node_info())
}

/// Returns the node's properties and the service name in `args`, which must be configured.
fn service(session: &Session, mut args: Args<'_>) -> Result<(NodeInfo, String)> {
    let node_info = node_info(session)?;
    let asked = args.take()?;
    let name = node_info.sentinel_names.iter().find(|name| asked == *name).cloned().ok_or(UNKNOWN_NAME)?;
    Ok((node_info, name))
}

/// The node that this sentinel names.
struct Primary {
    address: Address,
    run_id: String,
    is_down: bool,
}

async fn find_primary(Session { shared, client }: &Session, node_info: &NodeInfo) -> Primary {
    let itself = |is_down: bool| Primary {
        address: Address::new(client.local, &node_info.host),
        run_id: format!("{:040x}", shared.run),
        is_down,
    };
    if !shared.failover.reaches_peers(client.local) && shared.node.availability() == Availability::Available {
        return itself(false);
    }
    let state = Arc::clone(shared);
    // The task finishes a slow poll after the reply, for the next one.
    let mut update = shared.tasks.spawn(async move { state.failover.update_named_peer().await });
    if timeout(CONFIRMATION_TIMEOUT, &mut update).await.is_err() && shared.failover.named_peer().is_none() {
        let _ = update.await;
    }
    if let Some((node, address)) = shared.failover.named_peer() {
        return Primary { address, run_id: id(node), is_down: false };
    }
    shared.failover.note_named_itself();
    itself(shared.node.availability() == Availability::Unavailable)
}

fn describe(session: &Session, node_info: &NodeInfo, primary: &Primary, name: &str) -> Reply {
    Reply::record([
        ("name", name.to_owned().into()),
        ("ip", primary.address.host.clone().into()),
        ("port", primary.address.port.to_string().into()),
        ("runid", primary.run_id.clone().into()),
        ("flags", if primary.is_down { "s_down,master" } else { "master" }.into()),
        ("role-reported", "master".into()),
        ("num-slaves", "0".into()),
        ("num-other-sentinels", session.shared.node.reachable_nodes().len().to_string().into()),
        ("quorum", (node_info.replicas / 2 + 1).to_string().into()),
    ])
}

async fn address(session: &Session, args: Args<'_>) -> Result<Reply> {
    let (node_info, _) = service(session, args)?;
    let Primary { address, is_down, .. } = find_primary(session, &node_info).await;
    Ok(if is_down { Reply::NullArray } else { Reply::array([address.host, address.port.to_string()]) })
}

async fn primaries(session: &Session, _: Args<'_>) -> Result<Reply> {
    let node_info = node_info(session)?;
    let primary = find_primary(session, &node_info).await;
    Ok(Reply::array(node_info.sentinel_names.iter().map(|name| describe(session, &node_info, &primary, name))))
}

async fn primary(session: &Session, args: Args<'_>) -> Result<Reply> {
    let (node_info, name) = service(session, args)?;
    let primary = find_primary(session, &node_info).await;
    Ok(describe(session, &node_info, &primary, &name))
}

fn none(session: &Session, args: Args<'_>) -> Result<Reply> {
    service(session, args).map(|_| Reply::Array(Vec::new()))
}

fn check_quorum(session: &Session, args: Args<'_>) -> Result<Reply> {
    let (node_info, _) = service(session, args)?;
    if node_info.is_ready { Ok(Reply::OK) } else { Err(error("NOQUORUM this node is not ready: see /readyz?verbose")) }
}

/// Starts to monitor the nodes if a new subscription to `names` is the first that receives Sentinel events.
pub(super) fn monitor_if_needed(shared: &Arc<FrontendState>, kind: SubscriptionKind, names: &[Bytes]) {
    if !names.iter().any(|name| receives_events(kind, name)) || !shared.failover.claim_monitor(&shared.channels) {
        return;
    }
    let monitor = |shared: Arc<FrontendState>| async move {
        shared.stop.run_until_cancelled(shared.failover.monitor(&shared.channels)).await;
    };
    let state = Arc::clone(shared);
    // No other task is started while this one holds the claim, so it continues after a panic.
    shared.tasks.spawn(async move {
        while !state.node.contain(Box::pin(monitor(Arc::clone(&state)))).await {
            sleep(RESTART_DELAY).await;
        }
    });
}
