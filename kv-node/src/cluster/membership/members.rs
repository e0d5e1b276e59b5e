//! A member finds the others by who they are, and asks them whether they take it for the node that it is.
//!
//! Addresses are those of the catalog and those of the node's own list (`join`), since all nodes may have been given new ones
//! together. Who answers says so himself.
//!
//! Invariants: a member runs no replica before everybody who answers takes it for its node; nobody is waited for who does not
//! answer; nothing here needs a leader.
//!
//! Not here: who is taken for which node (kv-raft, transport); what the catalog is told (node, start).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::{IntroduceRequest, IntroduceResponse, Refusal};
use kv_raft::transport::Transport;
use tokio_util::sync::CancellationToken;

use super::JoinError;
use crate::catalog::CatalogView;
use crate::catalog::current::CurrentCatalog;
use crate::cluster::peers::Peers;
use crate::config::Config;
use crate::identity::Identity;

/// What to do about a process that is not taken for its node.
const EMPTY: &str = "start it with an empty data folder, and it joins as a new node";

/// What to do about two processes of one node that only have each other's word.
const RIVAL: &str = "stop one of the two";

/// Between two rounds of a node that is refused. Its peers forget it after some more.
const REFUSED: Duration = Duration::from_secs(1);

/// The same while the process before it may only seem to be alive, and for how many rounds it may.
const TAKEN: (Duration, u32) = (Duration::from_millis(50), 40);

/// Between two looks for members that are not reached.
const LOOK: Duration = Duration::from_secs(1);

/// What looking for members takes.
#[derive(Clone, Copy)]
pub struct Members<'a> {
    /// Who looks.
    pub identity: &'a Identity,
    /// Its list, and how long an answer may take.
    pub config: &'a Config,
    /// Asks.
    pub peers: &'a Peers,
    /// Says who there is, and is told where.
    pub current: &'a CurrentCatalog,
    /// Introduces this process.
    pub transport: &'a Transport,
}

/// What came of asking everybody.
pub struct Asked {
    /// Who does not take this process for its node.
    refusal: Option<(NodeId, Refusal)>,
    /// Who answered.
    answered: BTreeSet<NodeId>,
    /// The addresses at which a member did.
    taken: BTreeMap<String, NodeId>,
    /// Whether nobody was silent, who may be starting as well.
    is_complete: bool,
}

impl Asked {
    /// Whether everybody answered at once and nobody refuses this process.
    #[must_use]
    pub fn is_welcome(&self) -> bool {
        self.is_complete && self.refusal.is_none()
    }
}

impl Members<'_> {
    /// Asks all members, wherever they are, whether they take this process for its node.
    pub async fn ask_all(&self, cancel: &CancellationToken) -> Result<Asked, JoinError> {
        cancel.run_until_cancelled(self.ask(self.addresses(|_| true).await)).await.ok_or(JoinError::Stopped)
    }

    /// Asks on until nobody who answers refuses this process. One that another node called outdated waits for that node's own word:
    /// others may not know. `waits` is told by whom it is refused, and why.
    pub async fn confirm(
        &self,
        mut asked: Asked,
        waits: impl Fn(NodeId, &str),
        cancel: &CancellationToken,
    ) -> Result<(), JoinError> {
        let own = self.identity.node();
        let (mut said, mut taken, mut round, mut outdated) = (String::new(), 0, 0, None);
        loop {
            match &asked.refusal {
                Some((by, refusal)) if refusal.outdated && *by != own => outdated.clone_from(&asked.refusal),
                _ if outdated.as_ref().is_some_and(|(by, _)| asked.answered.contains(by)) => outdated = None,
                Some(_) | None => {}
            }
            if let Some((by, refusal)) = outdated.as_ref().or(asked.refusal.as_ref()) {
                let why = format!("refused by node {by}: {}", refusal.why);
                let help = match refusal.help.as_str() {
                    _ if *by == own => RIVAL,
                    "" => EMPTY,
                    help => help,
                };
                waits(*by, &format!("{why}; {help}"));
                let is_brief = !refusal.outdated && taken < TAKEN.1;
                taken += 1;
                if !is_brief && why != said {
                    tracing::error!(node = %own, why, help, "this process takes part in nothing");
                    said = why;
                }
                let pause = if is_brief { TAKEN.0 } else { REFUSED };
                cancel.run_until_cancelled(tokio::time::sleep(pause)).await.ok_or(JoinError::Stopped)?;
            } else if round > 0 {
                return Ok(());
            }
            asked = self.ask_all(cancel).await?;
            round += 1;
        }
    }

    /// Looks for members that are not reached, until cancelled.
    pub async fn follow(&self, cancel: &CancellationToken) {
        // Members that advertise names answer at the list's addresses too: while one is away, each would call all others every second.
        let (mut taken, mut were_connected) = (BTreeSet::new(), BTreeSet::new());
        while cancel.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_some() {
            let connected: BTreeSet<NodeId> =
                self.transport.peers().into_iter().filter(|peer| peer.connected).map(|peer| peer.node).collect();
            let is_missing = |node: NodeId| node != self.identity.node() && !connected.contains(&node);
            let view = self.current.load();
            if connected != were_connected {
                taken.clear();
            }
            if view.members().any(|node| is_missing(NodeId(node.node_id))) {
                // What it says of this process its links hear as well.
                let asked = cancel.run_until_cancelled(self.ask(&self.addresses(is_missing).await - &taken)).await;
                let answers = asked.into_iter().flat_map(|asked| asked.taken);
                taken.extend(answers.filter(|(_, node)| connected.contains(node)).map(|(address, _)| address));
            }
            were_connected = connected;
        }
    }

    /// Where a member may be: all addresses known of those that are looked for, and those of the list where no other one is.
    async fn addresses(&self, looked_for: impl Fn(NodeId) -> bool) -> BTreeSet<String> {
        let list = super::expand(&self.config.join).await;
        addresses(&self.current.load(), &list, &self.config.advertise, looked_for)
    }

    /// Asks who is there and takes in where they are.
    async fn ask(&self, addresses: BTreeSet<String>) -> Asked {
        let within = self.config.election_timeout_max;
        let ask = |address: String| async move {
            let asked = self.peers.introduce(&address, Some(self.transport.introduction()), within);
            let answer = tokio::time::timeout(within, asked).await.ok()?;
            Some(answer.ok().map(|answer| (address, answer)))
        };
        let in_time = join_all(addresses.into_iter().map(ask)).await;
        let is_complete = in_time.iter().all(Option::is_some);
        let answers: Vec<_> = in_time.into_iter().flatten().flatten().collect();
        for (node, address) in whereabouts(&self.current.load(), self.identity, &answers) {
            self.current.found(node, &address);
        }
        let by = |(address, answer): &(String, IntroduceResponse)| {
            Some((address.clone(), NodeId(answer.hello.as_ref()?.from_node_id)))
        };
        let taken = answers.iter().filter_map(by).collect();
        let hellos: Vec<_> = answers.into_iter().filter_map(|(_, answer)| answer.hello).collect();
        let answered = hellos.iter().map(|hello| NodeId(hello.from_node_id)).collect();
        let refusals = hellos.into_iter().filter_map(|hello| Some((NodeId(hello.from_node_id), hello.refusal?)));
        // Others know better than another process of this node; then what stays so is said first.
        let refusal = refusals.max_by_key(|(by, refusal)| (*by != self.identity.node(), refusal.outdated));
        Asked { refusal, answered, taken, is_complete }
    }
}

/// What a member answers whoever asks who it is.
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
    let (mut missing, mut reached) = (BTreeSet::from_iter(list.iter().map(String::as_str)), BTreeSet::from([own]));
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

/// Where the other members are, by what was answered at these addresses. What a member says of itself counts; one of a build
/// that does not say is where it answered, unless it answered where it was known to be as well.
fn whereabouts(
    view: &CatalogView,
    own: &Identity,
    answers: &[(String, IntroduceResponse)],
) -> BTreeMap<NodeId, String> {
    let mut found: BTreeMap<NodeId, String> = BTreeMap::new();
    for (address, answer) in answers.iter().filter(|(_, answer)| answer.cluster_id == own.cluster_id) {
        let Some(node) = view.members().find(|node| node.instance_id == answer.instance_id) else { continue };
        let id = NodeId(node.node_id);
        let said = match &answer.hello {
            _ if id == own.node() => continue,
            // It is refused itself, so the node is elsewhere.
            Some(hello) if hello.from_node_id == 0 => continue,
            Some(hello) => &hello.address,
            None => address,
        };
        if answer.hello.is_some() || view.address(id) == Some(said) || !found.contains_key(&id) {
            found.insert(id, said.clone());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Catalog, Node};
    use kv_proto::pb::raft::v1::Hello;

    use super::*;
    use crate::identity::Stage;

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
        let format = crate::catalog::records::FORMAT;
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
    fn a_member_is_where_it_says_whoever_was_there_before() {
        let (view, own) = cluster();
        let found = |answers: &[_]| {
            let found = whereabouts(&view, &own, answers);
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
    fn members_are_looked_for_where_no_other_one_is() {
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
