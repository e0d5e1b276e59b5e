//! How two processes introduce themselves, and whether each takes the other for the node that it says it is.
//!
//! The first message each way on a stream says what the sender knows of its data folder. Whoever is not taken for its node
//! is told so, and the stream ends; it then takes part in nothing more.
//!
//! Invariants: no frame counts before both ends have taken each other for their nodes; of several processes that say they are
//! one node, at most one is taken for it; one that its peers refuse ends all its streams by itself.
//!
//! Not here: which folder is the newest (starts); which process is alive (peers); what a refused node does (kv-node).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_proto::ids::NodeId;
use kv_proto::levels::FIRST;
use kv_proto::pb::raft::v1::{Hello, Refusal};
use parking_lot::Mutex;

use super::peers::Presence;
use super::starts::judge;
use super::{Inner, TRANSPORT_FORMAT, Transport};

/// How often what others said of their logs is kept: what is lost with this process only matters if a node is put back to an
/// older copy that was made since.
const KEEP_EVERY: Duration = Duration::from_secs(10);

/// A refused process asks again every second or two; one that was silent for longer has gone.
const REFUSED_FOR: Duration = Duration::from_secs(10);

/// Refused processes that are remembered; there is rarely more than one.
const REFUSED_MAX: usize = 16;

/// A process that says it is a node of the cluster, and is not taken for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The node it says it is.
    pub node: NodeId,
    /// Where it says it is reached.
    pub address: String,
    /// Why.
    pub why: String,
    /// What to do about it; empty: start it with an empty data folder.
    pub help: String,
}

/// Who was refused lately, by node and address.
#[derive(Debug, Default)]
pub(super) struct RefusedLately(Mutex<BTreeMap<(NodeId, String), (Instant, Refusal)>>);

impl RefusedLately {
    fn add(&self, hello: &Hello, refusal: &Refusal) {
        let mut refused = self.0.lock();
        refused.retain(|_, (when, _)| when.elapsed() < REFUSED_FOR);
        let process = (NodeId(hello.from_node_id), hello.address.clone());
        if refused.len() < REFUSED_MAX || refused.contains_key(&process) {
            refused.insert(process, (Instant::now(), refusal.clone()));
        }
    }

    fn list(&self) -> Vec<Refused> {
        let refused = self.0.lock();
        let lately = refused.iter().filter(|(_, (when, _))| when.elapsed() < REFUSED_FOR);
        lately
            .map(|((node, address), (_, refusal))| {
                let Refusal { why, help, .. } = refusal.clone();
                Refused { node: *node, address: address.clone(), why, help }
            })
            .collect()
    }
}

impl Transport {
    /// What this process says of itself to whoever answers at an address.
    #[must_use]
    pub fn introduction(&self) -> Hello {
        self.inner().introduction(NodeId(0), 0)
    }

    /// The answer to a process that asks whether it would be taken for its node. It is remembered only if not.
    #[must_use]
    pub fn answer(&self, hello: &Hello) -> Hello {
        let refusal = self.inner().review(hello).err();
        Hello { refusal, ..self.inner().introduction(NodeId(hello.from_node_id), hello.sent_us) }
    }

    /// Processes that said lately that they are a node of the cluster, and are not taken for it.
    #[must_use]
    pub fn refused(&self) -> Vec<Refused> {
        self.inner().refused.list()
    }

    /// Nodes whose data was given up for the recovery of a shard: with it they are never taken for their nodes again.
    #[must_use]
    pub fn given_up(&self) -> Vec<NodeId> {
        self.inner().starts.given_up()
    }

    /// Whether a node's process is refused and no other one is that node: what was known of its replicas is void.
    #[must_use]
    pub fn is_refused(&self, node: NodeId) -> bool {
        !self.alive(node) && self.refused().iter().any(|refused| refused.node == node)
    }

    /// Completes once peers do not take this process for its node, with the reason. It takes part in nothing from then on.
    pub async fn outcast(&self) -> String {
        self.inner().outcast.wait().await
    }
}

impl Inner {
    /// What is said once per heartbeat; `echo_us` is what the hello it answers said of its time, or 0.
    pub(super) fn hello(&self, to: NodeId, echo_us: u64) -> Hello {
        let reading = self.clock.read();
        Hello {
            cluster_id: self.config.cluster_id.clone(),
            from_node_id: self.config.node.0,
            to_node_id: to.0,
            format: TRANSPORT_FORMAT,
            wall_ms: reading.wall_ms,
            confirmed_ms: self.clock.confirmed_millis(reading.elapsed_ms).unwrap_or(0),
            incarnation: self.config.incarnation,
            full: self.is_full(),
            position: self.starts.position(),
            sent_us: self.peers.now_us(),
            echo_us,
            ..Hello::default()
        }
    }

    /// What is said first.
    pub(super) fn introduction(&self, to: NodeId, echo_us: u64) -> Hello {
        Hello {
            starts: self.starts.own().to_vec(),
            address: self.config.address.clone(),
            known_feature_level: self.config.known_level,
            ..self.hello(to, echo_us)
        }
    }

    /// Takes a peer's word in, or says why it is not accepted; `expected` is who it must be, where that is known.
    pub(super) fn check_hello(&self, hello: &Hello, expected: Option<NodeId>) -> Result<NodeId, String> {
        let from = NodeId(hello.from_node_id);
        if hello.format != TRANSPORT_FORMAT {
            return Err(format!("transport format {} is not known, only {TRANSPORT_FORMAT}", hello.format));
        }
        if hello.cluster_id != self.config.cluster_id {
            return Err(format!(
                "cluster id is {:?}, this node belongs to {:?}",
                hello.cluster_id, self.config.cluster_id
            ));
        }
        if NodeId(hello.to_node_id) != self.config.node {
            return Err(format!("meant for node {}, this is node {}", hello.to_node_id, self.config.node));
        }
        if from == NodeId(0) || from == self.config.node {
            return Err(format!("node {from} cannot be the sender"));
        }
        if expected.is_some_and(|expected| expected != from) {
            return Err(format!("node {from} answered in place of another"));
        }
        Ok(from)
    }

    /// Takes a process that introduced itself for its node, unless that is another one. Its hello was checked.
    pub(super) async fn admit(&self, hello: &Hello) -> Result<Presence, Refusal> {
        let node = NodeId(hello.from_node_id);
        self.review(hello)?;
        let cell = self.peers.cell(node);
        let presence = cell.enter(hello.incarnation, self.config.timing.silence());
        let presence = presence.ok_or_else(|| self.refuse(hello, taken(node)))?;
        let met = self.starts.meet(node, &hello.starts, hello.position).await;
        met.map_err(|refusal| self.refuse(hello, refusal))?;
        self.note(hello, &presence);
        presence.cell().set_known_level(hello.known_feature_level.max(FIRST));
        if !hello.address.is_empty() {
            self.directory.found(node, &hello.address);
        }
        Ok(presence)
    }

    /// Takes in what a hello says besides who the sender is.
    pub(super) fn note(&self, hello: &Hello, presence: &Presence) {
        presence.cell().heard();
        presence.cell().set_full(hello.full);
        self.starts.advance(NodeId(hello.from_node_id), presence.incarnation(), hello.position);
    }

    /// Whether a process would be taken for its node.
    fn review(&self, hello: &Hello) -> Result<(), Refusal> {
        let node = NodeId(hello.from_node_id);
        if hello.cluster_id != self.config.cluster_id || hello.incarnation == self.config.incarnation {
            // Nothing of ours to judge, or this process itself, which met its own door.
            return Ok(());
        }
        self.check_level(hello).map_err(|refusal| self.refuse(hello, refusal))?;
        let (judged, is_taken) = if node == self.config.node {
            (self.starts.own().last().map_or(Ok(()), |newest| judge(node, *newest, &hello.starts)), true)
        } else {
            let is_taken = self.peers.is_taken(node, hello.incarnation, self.config.timing.silence());
            (self.starts.judge(node, hello), is_taken)
        };
        let reviewed = judged.and(if is_taken { Err(taken(node)) } else { Ok(()) });
        reviewed.map_err(|refusal| self.refuse(hello, refusal))
    }

    /// A build that does not know the cluster's feature level would not understand what it is sent.
    fn check_level(&self, hello: &Hello) -> Result<(), Refusal> {
        let (known, level) = (hello.known_feature_level.max(FIRST), self.level.load(Ordering::Relaxed));
        if known >= level {
            return Ok(());
        }
        let why = format!("its build knows feature levels up to {known}, the cluster is at {level}");
        Err(Refusal { why, outdated: false, help: "start a newer build".to_owned() })
    }

    fn refuse(&self, hello: &Hello, refusal: Refusal) -> Refusal {
        self.refused.add(hello, &refusal);
        if refusal.outdated {
            // The copy may have been made since how far the node had come was last kept.
            self.keep_now.notify_one();
        }
        refusal
    }

    /// A peer does not take this process for its node: it takes part in nothing more.
    pub(super) fn cast_out(&self, by: NodeId, refusal: &Refusal) {
        if self.outcast.set(&format!("node {by} refuses it: {}", refusal.why)) {
            self.cancel.cancel();
        }
    }
}

fn taken(node: NodeId) -> Refusal {
    Refusal { why: format!("another process is alive as node {node}"), ..Refusal::default() }
}

/// Keeps what others say of their logs now and then, and at the end.
pub(super) async fn remember(inner: Arc<Inner>) {
    let is_due = || async {
        tokio::select! {
            () = tokio::time::sleep(KEEP_EVERY) => {}
            () = inner.keep_now.notified() => {}
        }
    };
    while inner.cancel.run_until_cancelled(is_due()).await.is_some() {
        inner.starts.keep().await;
    }
    inner.starts.keep().await;
}
