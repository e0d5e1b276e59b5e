//! Checks that the other nodes are stopped before a recovery, at their advertised addresses and at the IP addresses that
//! this node remembers. The latter work while DNS is down, which is when a live majority most easily looks lost.
//!
//! Invariants:
//! - a node counts as running wherever it identifies itself, because members may have exchanged their addresses;
//! - a node counts as stopped only if each of its addresses refuses connections or belongs to another node;
//! - any other node causes a warning but no refusal, because a lost machine is silent and a deleted pod has no name.
//!
//! Not here: what a running node means for the recovery (`all_shards`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kv_net::dial::{Settings, dial};
use kv_node_catalog::CatalogView;
use kv_node_state::cluster::address_book::AddressBook;
use kv_node_state::cluster::peers::timed;
use kv_node_state::unary;
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::IntroduceRequest;
use tokio::time::timeout;

use super::StoppedNode;

/// How long another node gets to accept a connection, and again to identify itself.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of checking the other nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Findings {
    /// The nodes that have responded with their old data directories.
    pub(super) running: Vec<u64>,
    /// A text for each node that could not be checked.
    pub(super) warnings: Vec<String>,
}

/// A node that must be stopped.
#[derive(Debug, Default)]
struct Target {
    node: u64,
    /// `None` if this node's catalog is older than the node.
    instance_id: Option<Vec<u8>>,
    /// The advertised address, and then the remembered one.
    addresses: Vec<String>,
}

/// The result of calling one address.
#[derive(Debug)]
enum Response {
    /// The node with this instance id runs there.
    Instance(Vec<u8>),
    /// The host has answered that nothing listens on the port.
    Refused,
    /// A node may run there. The text says why the call has failed.
    Inconclusive(String),
}

/// Looks for `nodes` at all addresses that the stopped node `own` knows.
pub(super) async fn check(own: &StoppedNode, view: &CatalogView, nodes: Vec<u64>) -> Findings {
    own.keyring.follow_mode(view);
    let saved = AddressBook::open(&own.directory.addresses_file()).saved();
    let remembered = saved.by_name();
    let target = |node: u64| {
        let Some(known) = view.node(NodeId(node)) else { return Target { node, ..Target::default() } };
        let mut addresses = vec![known.address.clone()];
        addresses.extend(remembered.get(&known.address).map(ToString::to_string));
        Target { node, instance_id: Some(known.instance_id.to_vec()), addresses }
    };
    let targets: Vec<Target> = nodes.into_iter().map(target).collect();
    // A member may be remembered under a new name that the catalog does not have yet.
    let mut addresses: BTreeSet<String> = remembered.values().map(ToString::to_string).collect();
    addresses.extend(targets.iter().flat_map(|target| &target.addresses).cloned());
    let responses = join_all(addresses.iter().map(|address| call(own, address))).await;
    evaluate(&targets, &addresses.into_iter().zip(responses).collect())
}

async fn call(own: &StoppedNode, address: &str) -> Response {
    let settings = Settings { within: Some(PROBE_TIMEOUT), tls: Some(own.keyring.connector()), ..Default::default() };
    let channel = match dial(address, settings).await {
        Ok(channel) => channel,
        Err(error) if error.is_refused() => return Response::Refused,
        Err(error) => return Response::Inconclusive(error.to_string()),
    };
    match timeout(PROBE_TIMEOUT, unary::call(channel, timed(IntroduceRequest::default(), PROBE_TIMEOUT))).await {
        Ok(Ok(found)) => Response::Instance(found.instance_id.to_vec()),
        Ok(Err(_)) | Err(_) => {
            Response::Inconclusive("it accepts connections, but does not identify itself".to_owned())
        }
    }
}

fn evaluate(targets: &[Target], responses: &BTreeMap<String, Response>) -> Findings {
    let mut findings = Findings::default();
    for Target { node, instance_id, addresses } in targets {
        let is_node =
            |response: &Response| matches!(response, Response::Instance(id) if Some(id) == instance_id.as_ref());
        if responses.values().any(is_node) {
            findings.running.push(*node);
            continue;
        }
        let failure = |address: &String| match responses.get(address)? {
            Response::Inconclusive(why) => Some(format!("{address}: {why}")),
            Response::Instance(_) | Response::Refused => None,
        };
        let mut failures: Vec<String> = addresses.iter().filter_map(failure).collect();
        if addresses.is_empty() {
            failures.push("this node does not know its address".to_owned());
        }
        if !failures.is_empty() {
            findings.warnings.push(format!(
                "could not check node {node} ({}). Make sure that it is not running, or the recovery loses the writes \
                 that it acknowledges",
                failures.join("; ")
            ));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Evaluates node 1, whose instance id is `[1]`. The address `other` is not one of its own.
    fn findings(name: Response, remembered: Response, other: Response) -> Findings {
        let target = Target { node: 1, instance_id: Some(vec![1]), addresses: vec!["name".into(), "ip".into()] };
        evaluate(
            &[target],
            &BTreeMap::from([("name".into(), name), ("ip".into(), remembered), ("other".into(), other)]),
        )
    }

    fn silent() -> Response {
        Response::Inconclusive("timed out".to_owned())
    }

    #[test]
    fn a_node_is_found_at_any_address() {
        let running = Findings { running: vec![1], warnings: Vec::new() };
        assert_eq!(findings(Response::Instance(vec![1]), silent(), silent()), running);
        assert_eq!(findings(Response::Refused, Response::Instance(vec![1]), silent()), running);
        assert_eq!(findings(silent(), Response::Instance(vec![2]), Response::Instance(vec![1])), running);
    }

    #[test]
    fn a_node_is_stopped_only_if_all_its_addresses_show_it() {
        assert_eq!(findings(Response::Refused, Response::Instance(vec![2]), silent()), Findings::default());
        let unknown = Target { node: 1, ..Target::default() };
        for (found, part) in [
            (findings(silent(), Response::Refused, silent()), "node 1 (name: timed out)"),
            (findings(Response::Refused, silent(), silent()), "node 1 (ip: timed out)"),
            (evaluate(&[unknown], &BTreeMap::new()), "node 1 (this node does not know its address)"),
        ] {
            assert!(found.running.is_empty() && found.warnings.concat().contains(part), "{found:?}");
        }
    }
}
