//! The read-only SENTINEL commands. Every node accepts writes, so each acts as a sentinel that names itself as the
//! primary while it is ready. A client finds a live node by trying the sentinels in its configuration.

use kv_resp::Reply;
use kv_values::args::Args;

use super::Handler::Now;
use super::cluster::id;
use super::{commands, help};
use crate::client::Port;
use crate::failure::{Failure, Result, error};
use crate::node::NodeInfo;
use crate::session::Session;

commands! { "server":
    "sentinel|get-master-addr-by-name" 3 User => Now(address),
        "name", "Returns this node's address, or null while the node is not ready.";
    "sentinel|get-primary-addr-by-name" 3 User => Now(address), "name", "Same as SENTINEL GET-MASTER-ADDR-BY-NAME.";
    "sentinel|masters" 2 User => Now(primaries),
        "", "Describes this node as the primary of each name in the setting redis_sentinel_names.";
    "sentinel|primaries" 2 User => Now(primaries), "", "Same as SENTINEL MASTERS.";
    "sentinel|master" 3 User => Now(primary), "name", "Describes this node as the primary.";
    "sentinel|primary" 3 User => Now(primary), "name", "Same as SENTINEL MASTER.";
    "sentinel|replicas" 3 User => Now(none), "name", "Returns an empty list, because every node accepts writes.";
    "sentinel|slaves" 3 User => Now(none), "name", "Same as SENTINEL REPLICAS.";
    "sentinel|sentinels" 3 User => Now(none), "name", "Returns an empty list: configure clients with all nodes.";
    "sentinel|ckquorum" 3 User => Now(check_quorum), "name", "Fails unless this node is ready.";
    "sentinel|myid" 2 User => Now(|session, _| Ok(id(node_info(session)?.node).into())), "", "Returns this node's ID.";
    "sentinel|help" 2 User => Now(help), "", "Lists the subcommands of SENTINEL.";
}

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

/// Returns the host and port for clients. The advertised host is used only if the node listens on all its addresses.
fn endpoint(session: &Session, node_info: &NodeInfo) -> [String; 2] {
    let local = session.client.local;
    let is_advertised = node_info.listen.is_some_and(|listen| listen.ip().is_unspecified());
    let host = if is_advertised { node_info.host.trim_matches(['[', ']']).to_owned() } else { local.ip().to_string() };
    [host, local.port().to_string()]
}

fn describe(session: &Session, node_info: &NodeInfo, name: &str) -> Reply {
    let [host, port] = endpoint(session, node_info);
    Reply::record([
        ("name", name.to_owned().into()),
        ("ip", host.into()),
        ("port", port.into()),
        ("runid", format!("{:040x}", session.shared.run).into()),
        ("flags", if node_info.is_ready { "master" } else { "s_down,master" }.into()),
        ("role-reported", "master".into()),
        ("num-slaves", "0".into()),
        ("num-other-sentinels", session.shared.node.reachable_nodes().len().to_string().into()),
        ("quorum", (node_info.replicas / 2 + 1).to_string().into()),
    ])
}

fn address(session: &Session, args: Args<'_>) -> Result<Reply> {
    let (node_info, _) = service(session, args)?;
    Ok(if node_info.is_ready { Reply::array(endpoint(session, &node_info)) } else { Reply::NullArray })
}

fn primaries(session: &Session, _: Args<'_>) -> Result<Reply> {
    let node_info = node_info(session)?;
    Ok(Reply::array(node_info.sentinel_names.iter().map(|name| describe(session, &node_info, name))))
}

fn primary(session: &Session, args: Args<'_>) -> Result<Reply> {
    service(session, args).map(|(node_info, name)| describe(session, &node_info, &name))
}

fn none(session: &Session, args: Args<'_>) -> Result<Reply> {
    service(session, args).map(|_| Reply::Array(Vec::new()))
}

fn check_quorum(session: &Session, args: Args<'_>) -> Result<Reply> {
    let (node_info, _) = service(session, args)?;
    if node_info.is_ready { Ok(Reply::OK) } else { Err(error("NOQUORUM this node is not ready: see /readyz?verbose")) }
}
