//! Peer discovery, and the identity check of a restarting member. Peers reject a process that duplicates a running node
//! or runs on an outdated copy of its data directory.
//!
//! The node tries the addresses in the catalog and in its `join` setting, since all nodes may have changed their
//! addresses at once. At its start, it also tries the IP addresses that it remembers for the members' names. Peers are
//! recognized by the instance id in their response, not by their address.
//!
//! Invariants: a member starts no replica until every reachable peer accepts it; unreachable peers are not waited for;
//! nothing here needs a leader.
//!
//! Not here: deciding whether to accept a peer (`kv_raft::transport`), updating the catalog's addresses
//! (`node::start`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::config::Config;
use kv_node_base::identity::Identity;
use kv_node_base::log;
use kv_node_catalog::CatalogView;
use kv_node_catalog::current::CurrentCatalog;
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::{IntroduceRequest, IntroduceResponse, Refusal};
use kv_raft::ticks;
use kv_raft::transport::Transport;
use tokio_util::sync::CancellationToken;

use super::JoinError;
use crate::cluster::address_book::Source;
use crate::cluster::peers::{Peers, ProbeError};

/// Default advice for a process that its peers reject.
const EMPTY_DIRECTORY_HELP: &str = "start it with the node's newest data directory; if that is lost, keep this one \
                                    and start it with another, empty data directory, and it joins as a new node";

/// Advice for two processes with the same node id that only reject each other.
const DUPLICATE_PROCESS_HELP: &str = "stop one of the two";

/// Retry interval of a rejected node. Its peers forget it after a few missed intervals.
const REJECTED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Retry interval while peers may merely not have noticed that the previous process has exited.
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// How many retries use [`FAST_RETRY_INTERVAL`].
const FAST_RETRIES_MAX: u32 = 40;

/// Interval between searches for disconnected members.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// Finds the other members and introduces this process to them.
#[derive(Clone, Copy)]
pub struct Members<'a> {
    /// This node's identity.
    pub identity: &'a Identity,
    /// Provides the `join` list and the response timeout.
    pub config: &'a Config,
    /// Sends the requests.
    pub peers: &'a Peers,
    /// Lists the members and records their discovered addresses.
    pub current: &'a CurrentCatalog,
    /// Provides this process's handshake.
    pub transport: &'a Transport,
}

/// The result of one round of introductions.
pub struct Introductions {
    /// A node that rejects this process, and its reason.
    refusal: Option<(NodeId, Refusal)>,
    /// The nodes that responded.
    answered: BTreeSet<NodeId>,
    /// The node that responded at each address.
    taken: BTreeMap<String, NodeId>,
    /// Whether no request timed out. A node that timed out may be starting too.
    is_complete: bool,
}

impl Introductions {
    /// Whether any node has responded, which shows that it accepts this process's credentials.
    #[must_use]
    pub fn has_response(&self) -> bool {
        !self.answered.is_empty()
    }

    /// Whether no request timed out and no node rejects this process.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        self.is_complete && self.refusal.is_none()
    }
}

impl Members<'_> {
    /// Introduces this process to all members, at all their known addresses.
    pub async fn ask_all(&self, cancel: &CancellationToken) -> Result<Introductions, JoinError> {
        let view = self.current.load();
        let remembered = view.members().flat_map(|node| self.peers.address_book().candidates(&node.address));
        let mut addresses: BTreeSet<String> = remembered.map(|address| address.to_string()).collect();
        addresses.extend(self.addresses(|_| true).await);
        cancel.run_until_cancelled(self.ask(addresses)).await.ok_or(JoinError::Stopped)
    }

    /// Repeats the introductions until no reachable node rejects this process. A rejection for outdated data stands
    /// until the same node withdraws it, since others may not know. `waits` receives the rejecting node and the reason.
    pub async fn confirm(
        &self,
        mut asked: Introductions,
        waits: impl Fn(NodeId, &str),
        cancel: &CancellationToken,
    ) -> Result<(), JoinError> {
        let own = self.identity.node();
        let mut said = String::new();
        let mut taken = 0;
        let mut round = 0;
        let mut outdated = None;
        loop {
            match &asked.refusal {
                Some((by, refusal)) if refusal.outdated && *by != own => outdated.clone_from(&asked.refusal),
                _ if outdated.as_ref().is_some_and(|(by, _)| asked.answered.contains(by)) => outdated = None,
                Some(_) | None => {}
            }
            if let Some((by, refusal)) = outdated.as_ref().or(asked.refusal.as_ref()) {
                let why = format!("refused by node {by}: {}", refusal.why);
                let help = match refusal.help.as_str() {
                    _ if *by == own => DUPLICATE_PROCESS_HELP,
                    "" => EMPTY_DIRECTORY_HELP,
                    help => help,
                };
                waits(*by, &format!("{why}; {help}"));
                let is_brief = !refusal.outdated && taken < FAST_RETRIES_MAX;
                taken += 1;
                if !is_brief && why != said {
                    log::error!(node = %own, why, help, "this process is excluded from the cluster");
                    said = why;
                }
                let pause = if is_brief { FAST_RETRY_INTERVAL } else { REJECTED_RETRY_INTERVAL };
                cancel.run_until_cancelled(tokio::time::sleep(pause)).await.ok_or(JoinError::Stopped)?;
            } else if round > 0 {
                return Ok(());
            }
            asked = self.ask_all(cancel).await?;
            round += 1;
        }
    }

    /// Searches for disconnected members until cancelled.
    pub async fn follow(&self, cancel: &CancellationToken) {
        // Members that advertise DNS names also respond at the `join` addresses. Remember those addresses, or every
        // node would call all others each second while one is down.
        let mut taken = BTreeSet::new();
        let mut were_connected = BTreeSet::new();
        while cancel.run_until_cancelled(ticks::sleep(DISCOVERY_INTERVAL)).await.is_some() {
            let connected = self.connected();
            let is_missing = |node: NodeId| node != self.identity.node() && !connected.contains(&node);
            let view = self.current.load();
            if connected != were_connected {
                taken.clear();
            }
            if view.members().any(|node| is_missing(NodeId(node.node_id))) {
                // Rejections can be ignored here: the Raft transport receives them too.
                let asked = cancel.run_until_cancelled(self.ask(&self.addresses(is_missing).await - &taken)).await;
                let answers = asked.into_iter().flat_map(|asked| asked.taken);
                taken.extend(answers.filter(|(_, node)| connected.contains(node)).map(|(address, _)| address));
            }
            were_connected = connected;
        }
    }

    /// Returns the addresses to try: those of the missing members, and the `join` addresses that no other member uses.
    async fn addresses(&self, looked_for: impl Fn(NodeId) -> bool) -> BTreeSet<String> {
        let view = self.current.load();
        // A member's own name stands for one node, so it needs no lookup, which would hang while DNS does.
        let (mut list, shared_names): (Vec<String>, Vec<String>) =
            self.config.join.iter().cloned().partition(|seed| view.members().any(|node| node.address == *seed));
        list.extend(super::expand(&shared_names).await);
        addresses(&self.current.load(), &list, &self.config.advertise, looked_for)
    }

    /// Introduces this process at each address, and records which member responds there.
    async fn ask(&self, addresses: BTreeSet<String>) -> Introductions {
        let ask = |address: String| async move {
            let answer = self.introduce(&address).await?;
            Some(answer.ok().map(|answer| (address, answer)))
        };
        let in_time = join_all(addresses.into_iter().map(ask)).await;
        let is_complete = in_time.iter().all(Option::is_some);
        let answers: Vec<_> = in_time.into_iter().flatten().flatten().collect();
        for (node, address) in locate_members(&self.current.load(), self.identity, &answers) {
            self.current.found(node, &address);
        }
        for (address, answer) in &answers {
            if let (Ok(address), Some(node)) = (address.parse(), responder(&self.current.load(), self.identity, answer))
            {
                self.confirm_address(node, address, Source::Hint);
            }
        }
        let by = |(address, answer): &(String, IntroduceResponse)| {
            Some((address.clone(), NodeId(answer.hello.as_ref()?.from_node_id)))
        };
        let taken = answers.iter().filter_map(by).collect();
        let hellos: Vec<_> = answers.into_iter().filter_map(|(_, answer)| answer.hello).collect();
        let answered = hellos.iter().map(|hello| NodeId(hello.from_node_id)).collect();
        let refusals = hellos.into_iter().filter_map(|hello| Some((NodeId(hello.from_node_id), hello.refusal?)));
        // Prefer a peer's rejection to that of a duplicate of this node, and then a permanent reason.
        let refusal = refusals.max_by_key(|(by, refusal)| (*by != self.identity.node(), refusal.outdated));
        Introductions { refusal, answered, taken, is_complete }
    }

    /// Introduces this process at one address. Returns `None` on a timeout.
    pub(super) async fn introduce(&self, address: &str) -> Option<Result<IntroduceResponse, ProbeError>> {
        let within = self.config.election_timeout_max;
        let asked = self.peers.introduce(address, Some(self.transport.introduction()), within);
        tokio::time::timeout(within, asked).await.ok()
    }

    /// Returns the members to which this node's link is up.
    pub(super) fn connected(&self) -> BTreeSet<NodeId> {
        self.transport.peers().into_iter().filter(|peer| peer.connected).map(|peer| peer.node).collect()
    }

    /// Sends the calls for a member's name to an IP address at which it has just answered. A hint does not replace the
    /// verified address of a connected member.
    pub(super) fn confirm_address(&self, node: NodeId, address: SocketAddr, source: Source) {
        let view = self.current.load();
        let Some(name) = view.address(node) else { return };
        let book = self.peers.address_book();
        let is_settled = source == Source::Hint && book.verified(name).is_some() && self.connected().contains(&node);
        if !is_settled && book.confirm(name, address, source) {
            log::info!(%node, name, %address, "found the IP address of a node");
        }
    }
}

/// Builds a member's response to an introduction.
#[must_use]
pub fn answer(identity: &Identity, transport: &Transport, request: &IntroduceRequest) -> IntroduceResponse {
    IntroduceResponse {
        instance_id: identity.instance_bytes().into(),
        cluster_id: identity.cluster_id.clone(),
        seeds: Vec::new(),
        hello: request.hello.as_ref().map(|hello| transport.answer(hello)),
    }
}

fn addresses(view: &CatalogView, list: &[String], own: &str, looked_for: impl Fn(NodeId) -> bool) -> BTreeSet<String> {
    let mut missing = BTreeSet::from_iter(list.iter().map(String::as_str));
    let mut reached = BTreeSet::from([own]);
    for node in view.members() {
        let id = NodeId(node.node_id);
        let now = view.address(id).unwrap_or(&node.address);
        if looked_for(id) {
            missing.extend([now, &node.address]);
        } else {
            reached.insert(now);
        }
    }
    missing.difference(&reached).map(|address| (*address).to_owned()).collect()
}

/// Whether the other nodes reject the responding process, so that the real member is elsewhere or down.
#[must_use]
pub fn is_rejected(answer: &IntroduceResponse) -> bool {
    answer.hello.as_ref().is_some_and(|hello| hello.from_node_id == 0)
}

/// Returns the other member that has sent a response, if it is one.
pub(super) fn responder(view: &CatalogView, own: &Identity, answer: &IntroduceResponse) -> Option<NodeId> {
    let node = NodeId(view.members().find(|node| node.instance_id == answer.instance_id)?.node_id);
    (answer.cluster_id == own.cluster_id && node != own.node() && !is_rejected(answer)).then_some(node)
}

/// Returns the other members' addresses. A member's advertised address wins. An older build that reports none is
/// located where it responded, unless it also responded at its known address.
fn locate_members(
    view: &CatalogView,
    own: &Identity,
    answers: &[(String, IntroduceResponse)],
) -> BTreeMap<NodeId, String> {
    let mut found: BTreeMap<NodeId, String> = BTreeMap::new();
    for (address, answer) in answers {
        let Some(id) = responder(view, own, answer) else { continue };
        let said = answer.hello.as_ref().map_or(address, |hello| &hello.address);
        if answer.hello.is_some() || view.address(id) == Some(said) || !found.contains_key(&id) {
            found.insert(id, said.clone());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use kv_node_base::identity::Stage;
    use kv_proto::pb::admin::v1::{Catalog, Node};
    use kv_proto::pb::raft::v1::Hello;

    use super::*;

    /// Nodes 1 to 3 at a:1, b:1 and c:1, seen by node 1.
    fn cluster() -> (CatalogView, Identity) {
        let own = Identity::create(Stage::Member, "x".to_owned(), NodeId(1));
        let node = |(node_id, address): (u64, &str)| Node {
            node_id,
            address: address.to_owned(),
            state: 1,
            instance_id: if node_id == 1 { own.instance_bytes().into() } else { instance(node_id) },
            ..Default::default()
        };
        let nodes = [(1, "a:1"), (2, "b:1"), (3, "c:1")].map(node).to_vec();
        let format = kv_node_catalog::records::FORMAT;
        (CatalogView::new(Catalog { format, version: 1, nodes, ..Default::default() }).unwrap(), own)
    }

    fn instance(node: u64) -> bytes::Bytes {
        vec![u8::try_from(node).unwrap(); 16].into()
    }

    /// `at` an address a node answers; it says that it is reached at `said`, or nothing if its build does not.
    fn answer(at: &str, node: u64, said: Option<&str>) -> (String, IntroduceResponse) {
        let hello = said.map(|said| Hello { from_node_id: node, address: said.to_owned(), ..Default::default() });
        let cluster_id = "x".to_owned();
        (at.to_owned(), IntroduceResponse { instance_id: instance(node), cluster_id, seeds: Vec::new(), hello })
    }

    #[test]
    fn a_member_is_located_at_its_reported_address_even_if_another_had_it_before() {
        let (view, own) = cluster();
        let found = |answers: &[_]| {
            let found = locate_members(&view, &own, answers);
            found.into_iter().map(|(node, address)| format!("{node} {address}")).collect::<Vec<_>>().join(", ")
        };
        assert_eq!(
            found(&[answer("b:1", 3, Some("b:1")), answer("c:1", 2, Some("c:1"))]),
            "2 c:1, 3 b:1",
            "they swapped"
        );
        assert_eq!(found(&[answer("alias:1", 2, Some("b:1"))]), "2 b:1");
        assert_eq!(found(&[answer("d:1", 2, None)]), "2 d:1", "an earlier build");
        assert_eq!(found(&[answer("alias:1", 2, None), answer("b:1", 2, None)]), "2 b:1");
        assert_eq!(found(&[answer("b:1", 2, None), answer("z:1", 2, None)]), "2 b:1");
        let (at, mut refused) = answer("d:1", 3, Some("d:1"));
        refused.hello.as_mut().unwrap().from_node_id = 0;
        let mut foreign = answer("d:1", 3, Some("d:1"));
        foreign.1.cluster_id = "y".to_owned();
        assert_eq!(found(&[(at, refused), foreign, answer("e:1", 9, Some("e:1"))]), "");
    }

    #[test]
    fn members_are_searched_only_at_addresses_that_no_other_member_holds() {
        let (view, _) = cluster();
        let view = view.with_moved(NodeId(2), "n:2").unwrap();
        let list = ["n:1", "n:2", "n:3"].map(str::to_owned);
        let asked = |looked_for: &[u64]| {
            let asked = addresses(&view, &list, "n:1", |node| looked_for.contains(&node.0));
            asked.into_iter().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(asked(&[2, 3]), "b:1 c:1 n:2 n:3");
        assert_eq!(asked(&[3]), "c:1 n:3");
    }
}
