//! Decides which node creates the cluster when several start with the same seed list (`--bootstrap --join`): the first
//! in the list, once all others have confirmed that they are empty too.
//!
//! Invariants:
//! - at most one node of a list creates a cluster, and none does while a listed node is a member or unreachable. An
//!   unreachable node may hold a cluster's data, and a second cluster would look like total data loss;
//! - a single DNS name stands for all addresses that it has ever resolved to. This list only grows, so no node confirms
//!   two lists that each lack the other's first node;
//! - the decision depends only on the responses of one round.
//!
//! Not here: joining (`membership`), creating the cluster (`bootstrap`).

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::config::Config;
use kv_node_base::identity::Identity;
use kv_node_base::log;
use kv_proto::pb::raft::v1::IntroduceResponse;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{JoinError, RETRY_BACKOFF};
use crate::cluster::peers::Peers;

/// Timeout of one request to a seed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How a new node gets into a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinMode {
    /// The node creates the cluster.
    Begin,
    /// The node joins an existing cluster.
    Join,
}

/// This node's identity and seed list.
#[derive(Clone, Copy, Debug)]
struct LocalNode<'a> {
    instance_id: &'a [u8],
    address: &'a str,
    seeds: &'a [String],
    /// The number of nodes to wait for, if the seeds come from a single DNS name.
    expected: Option<usize>,
}

/// Each seed's response, in list order.
type SeedResponses = [Result<IntroduceResponse, String>];

/// Polls all seeds until it is clear whether to create or join a cluster. `waits` receives the reason for waiting.
/// `list` is the seed list that this node reports to the others.
pub async fn meet(
    peers: &Peers,
    identity: &Identity,
    config: &Config,
    list: &Mutex<Vec<String>>,
    waits: impl Fn(&str),
    cancel: &CancellationToken,
) -> Result<JoinMode, JoinError> {
    let instance_id = identity.instance_bytes();
    let name = match config.join.as_slice() {
        [only] if config.bootstrap_nodes > 1 && *only != config.advertise => Some(only),
        _ => None,
    };
    let mut said = String::new();
    let mut found = BTreeSet::new();
    loop {
        if let Some(name) = name {
            found.extend(kv_net::names::resolve(name).await);
            if !found.is_empty() {
                *list.lock() = found.iter().cloned().collect();
            }
        }
        let seeds = list.lock().clone();
        let expected = name.map(|_| config.bootstrap_nodes as usize);
        let own = LocalNode { instance_id: &instance_id, address: &config.advertise, seeds: &seeds, expected };
        let ask =
            |seed| async move { peers.introduce(seed, None, REQUEST_TIMEOUT).await.map_err(|error| error.to_string()) };
        let asked = join_all(seeds.iter().map(|seed| ask(seed)));
        let answers = cancel.run_until_cancelled(asked).await.ok_or(JoinError::Stopped)?;
        match decide(own, &answers) {
            Ok(way) => return Ok(way),
            Err(why) if why != said => {
                log::info!(why, "waiting for the other nodes in the join list");
                waits(&why);
                said = why;
            }
            Err(_) => {}
        }
        cancel.run_until_cancelled(tokio::time::sleep(RETRY_BACKOFF)).await.ok_or(JoinError::Stopped)?;
    }
}

/// Returns whether to create or join a cluster, or why that is still undecided.
fn decide(own: LocalNode<'_>, answers: &SeedResponses) -> Result<JoinMode, String> {
    let clusters: BTreeSet<&str> = answers.iter().flatten().map(|answer| answer.cluster_id.as_str()).collect();
    let clusters: Vec<&str> = clusters.into_iter().filter(|cluster| !cluster.is_empty()).collect();
    match clusters.as_slice() {
        [] => {}
        [_] => return Ok(JoinMode::Join),
        [one, other, ..] => return Err(format!("the list names nodes of two clusters, {one} and {other}")),
    }
    let nodes: BTreeSet<_> = answers.iter().flatten().map(|answer| &answer.instance_id).collect();
    if let Some(expected) = own.expected.filter(|expected| nodes.len() < *expected) {
        let why = answers.iter().find_map(|answer| answer.as_ref().err()).map(|why| format!(": {why}"));
        let seeds = own.seeds.join(",");
        return Err(format!("{} of {expected} nodes are reachable at {seeds}{}", nodes.len(), why.unwrap_or_default()));
    }
    // A name that reaches several nodes would make each of them the first of the list.
    if own.expected.is_none() && !own.seeds.iter().any(|seed| seed == own.address) {
        return Err(format!("{}, the address of this node, is not in the list", own.address));
    }
    let mut seeds = own.seeds.iter().zip(answers);
    match seeds.next() {
        Some((first, answer)) if !is_own(own, first, answer) => {
            let why = answer.as_ref().err().map(|why| format!(", or cannot be reached: {why}")).unwrap_or_default();
            return Err(format!("{first}, the first in the list, has not created the cluster yet{why}"));
        }
        Some(_) | None => {}
    }
    for (seed, answer) in seeds.filter(|(seed, answer)| !is_own(own, seed, answer)) {
        match answer {
            Err(why) => return Err(format!("{seed} is unreachable and may hold the data of a cluster: {why}")),
            Ok(answer) if !answer.seeds.is_empty() && answer.seeds != own.seeds => {
                return Err(format!("{seed} was given another list: {}", answer.seeds.join(",")));
            }
            Ok(_) => {}
        }
    }
    Ok(JoinMode::Begin)
}

/// Whether a seed is this node: by instance id, or by address if the node cannot reach itself.
fn is_own(own: LocalNode<'_>, seed: &str, answer: &Result<IntroduceResponse, String>) -> bool {
    match answer {
        Ok(answer) => answer.instance_id == own.instance_id,
        Err(_) => seed == own.address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "a:1,b:1,c:1";

    fn list(seeds: &str) -> Vec<String> {
        seeds.split(',').filter(|seed| !seed.is_empty()).map(str::to_owned).collect()
    }

    /// `way(node, answers)`: an answer is "-" for silence, "instance", "instance cluster" or "instance /list".
    fn way(node: &str, answers: [&str; 3]) -> Result<JoinMode, String> {
        let answer = |text: &str| {
            let mut words = text.split(' ');
            let instance_id = words.next().filter(|word| *word != "-").ok_or("no route")?;
            let (mut cluster_id, mut seeds) = (String::new(), list(LIST));
            for word in words {
                match word.strip_prefix('/') {
                    Some(given) => seeds = list(given),
                    None => word.clone_into(&mut cluster_id),
                }
            }
            Ok(IntroduceResponse { instance_id: instance_id.to_owned().into(), cluster_id, seeds, hello: None })
        };
        let seeds = list(LIST);
        let address = format!("{node}:1");
        let own = LocalNode { instance_id: node.as_bytes(), address: &address, seeds: &seeds, expected: None };
        decide(own, &answers.map(answer))
    }

    #[test]
    fn only_the_first_seed_bootstraps_and_only_once_all_others_are_known_to_be_empty() {
        assert_eq!(way("a", ["a", "b", "c"]), Ok(JoinMode::Begin));
        assert_eq!(way("a", ["-", "b", "c"]), Ok(JoinMode::Begin), "a node that cannot reach itself knows its address");
        assert_eq!(way("a", ["a", "b", "c /"]), Ok(JoinMode::Begin), "one that only joins may have any list");
        for node in ["b", "c"] {
            assert!(way(node, ["a", "b", "c"]).unwrap_err().contains("a:1, the first in the list"));
            assert!(way(node, ["-", "b", "c"]).unwrap_err().contains("a:1, the first in the list"));
        }
        assert!(way("a", ["a", "b", "-"]).unwrap_err().contains("c:1 is unreachable"));
        assert!(way("a", ["a", "-", "-"]).unwrap_err().contains("b:1 is unreachable"));
    }

    #[test]
    fn no_node_bootstraps_while_another_holds_the_data_of_a_cluster() {
        assert_eq!(way("a", ["a", "b x", "-"]), Ok(JoinMode::Join));
        assert_eq!(way("a", ["a", "b", "c x"]), Ok(JoinMode::Join));
        assert_eq!(way("b", ["a x", "b", "c"]), Ok(JoinMode::Join));
        assert!(way("a", ["a", "b x", "c y"]).unwrap_err().contains("two clusters, x and y"));
    }

    #[test]
    fn a_node_that_is_not_in_the_seed_list_never_bootstraps() {
        assert!(way("d", ["d", "b", "c"]).unwrap_err().contains("d:1, the address of this node, is not in the list"));
    }

    #[test]
    fn nodes_with_different_seed_lists_do_not_both_bootstrap() {
        assert!(
            way("a", ["a", "b /b:1,a:1,c:1", "c"]).unwrap_err().contains("b:1 was given another list: b:1,a:1,c:1")
        );
        assert!(
            way("a", ["d", "b", "c"]).unwrap_err().contains("a:1, the first"),
            "another node answers at its address"
        );
    }
}
