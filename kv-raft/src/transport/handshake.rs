//! The handshake between nodes, which rejects a duplicate process or an outdated copy of a node's data directory.
//!
//! The first message in each direction describes the sender's data directory. A rejected process gets the reason, its
//! stream ends, and it stops participating in the cluster.
//!
//! Invariants: no Raft frame is processed before both sides accept each other; at most one process is accepted per node
//! id; a rejected process closes all its streams.
//!
//! Not here: detecting outdated directories (`starts`); liveness (`peers`); how a rejected node reacts (kv-node).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_net::compression::Compression;
use kv_proto::ids::NodeId;
use kv_proto::levels::FIRST;
use kv_proto::pb::raft::v1::{Hello, Refusal};
use parking_lot::Mutex;

use super::fitness::FitnessReport;
use super::peers::PeerStreamGuard;
use super::starts::check_starts;
use super::{Inner, TRANSPORT_FORMAT, Transport};
use crate::clock::millis;
use crate::flow::WriteRates;

/// How often the peers' log positions are persisted. Losing an update matters only if a peer is restored from a copy
/// made since the last save.
const PERSIST_INTERVAL: Duration = Duration::from_secs(10);

/// How long a rejection is listed. A rejected process retries every second or two, so after this time it has stopped.
const REFUSED_FOR: Duration = Duration::from_secs(10);

/// The maximum rejections listed. There is rarely more than one.
const REFUSED_MAX: usize = 16;

/// A process that claimed to be a cluster node and was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The node id that it claimed.
    pub node: NodeId,
    /// Its advertised address.
    pub address: String,
    /// The reason for the rejection.
    pub why: String,
    /// The remedy. If empty, start the process with an empty data directory.
    pub help: String,
}

/// Recent rejections, by node and address.
#[derive(Debug, Default)]
pub(super) struct RecentRefusals(Mutex<BTreeMap<(NodeId, String), (Instant, Refusal)>>);

impl RecentRefusals {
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
        let recent = refused.iter().filter(|(_, (when, _))| when.elapsed() < REFUSED_FOR);
        recent
            .map(|((node, address), (_, refusal))| {
                let Refusal { why, help, .. } = refusal.clone();
                Refused { node: *node, address: address.clone(), why, help }
            })
            .collect()
    }
}

impl Transport {
    /// Returns this process's handshake for a peer whose node id is unknown.
    #[must_use]
    pub fn introduction(&self) -> Hello {
        self.inner().introduction(NodeId(0), 0)
    }

    /// Responds to a process that asks whether it would be accepted. Only a rejection is recorded.
    #[must_use]
    pub fn answer(&self, hello: &Hello) -> Hello {
        let refusal = self.inner().review(hello).err();
        Hello { refusal, ..self.inner().introduction(NodeId(hello.from_node_id), hello.sent_us) }
    }

    /// Returns the recently rejected processes.
    #[must_use]
    pub fn refused(&self) -> Vec<Refused> {
        self.inner().refused.list()
    }

    /// Returns the nodes whose data was abandoned in a forced recovery. They are never accepted again with that data.
    #[must_use]
    pub fn given_up(&self) -> Vec<NodeId> {
        self.inner().starts.given_up()
    }

    /// Returns whether a node has a rejected process and no live one, which invalidates the known state of its
    /// replicas.
    #[must_use]
    pub fn is_refused(&self, node: NodeId) -> bool {
        !self.alive(node) && self.refused().iter().any(|refused| refused.node == node)
    }

    /// Waits until a peer rejects this process, and returns the reason. The transport has then stopped.
    pub async fn outcast(&self) -> String {
        self.inner().outcast.wait().await
    }
}

impl Inner {
    /// Builds a heartbeat. `echo_us` is the send time of the heartbeat that it responds to, or 0.
    pub(super) fn hello(&self, to: NodeId, echo_us: u64) -> Hello {
        let reading = self.clock.read();
        let [write_rate, bulk_write_rate] = self.peers.own_rates().to_wire();
        let FitnessReport { unfitness, probation_ms } = self.fitness.own();
        Hello {
            cluster_id: self.config.cluster_id.clone(),
            from_node_id: self.config.node.0,
            to_node_id: to.0,
            format: TRANSPORT_FORMAT,
            wall_ms: reading.wall_ms,
            confirmed_ms: self.clock.confirmed_millis(reading.elapsed_ms).unwrap_or(0),
            incarnation: self.config.incarnation,
            full: self.is_full(),
            free_bytes: self.free_bytes(),
            sync_ms: millis(self.own_sync_time()),
            write_rate,
            bulk_write_rate,
            unfitness,
            probation_ms,
            position: self.starts.position(),
            sent_us: self.peers.now_us(),
            echo_us,
            ..Hello::default()
        }
    }

    /// Builds the first message of a stream.
    pub(super) fn introduction(&self, to: NodeId, echo_us: u64) -> Hello {
        Hello {
            starts: self.starts.own().to_vec(),
            address: self.config.address.clone(),
            known_feature_level: self.config.known_level,
            accepts_zstd: self.config.compression != Compression::Off,
            ..self.hello(to, echo_us)
        }
    }

    /// Validates the format, cluster and node ids of a message, and returns its sender, which must be `expected` if
    /// that is set.
    pub(super) fn check_hello(&self, hello: &Hello, expected: Option<NodeId>) -> Result<NodeId, String> {
        let from = NodeId(hello.from_node_id);
        if hello.format != TRANSPORT_FORMAT {
            return Err(format!("unsupported transport format {}, expected {TRANSPORT_FORMAT}", hello.format));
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

    /// Accepts a process as its node, unless it is outdated or a duplicate. `hello` must have passed
    /// [`Inner::check_hello`].
    pub(super) async fn admit(&self, hello: &Hello) -> Result<PeerStreamGuard, Refusal> {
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

    /// Records a peer's liveness, disk state and log position.
    pub(super) fn note(&self, hello: &Hello, presence: &PeerStreamGuard) {
        presence.cell().heard();
        presence.cell().set_disk(hello.full, hello.free_bytes);
        presence.cell().set_sync_ms(hello.sync_ms);
        self.peers.set_rates(Some(presence.cell()), WriteRates::from_wire([hello.write_rate, hello.bulk_write_rate]));
        self.starts.advance(NodeId(hello.from_node_id), presence.incarnation(), hello.position);
    }

    /// Checks whether a process would be accepted as its node.
    fn review(&self, hello: &Hello) -> Result<(), Refusal> {
        let node = NodeId(hello.from_node_id);
        if hello.cluster_id != self.config.cluster_id || hello.incarnation == self.config.incarnation {
            // The sender belongs to another cluster, or this process has connected to itself.
            return Ok(());
        }
        self.check_level(hello).map_err(|refusal| self.refuse(hello, refusal))?;
        let (checked, is_taken) = if node == self.config.node {
            (self.starts.own().last().map_or(Ok(()), |newest| check_starts(node, *newest, &hello.starts)), true)
        } else {
            let is_taken = self.peers.is_taken(node, hello.incarnation, self.config.timing.silence());
            (self.starts.check_starts(node, hello), is_taken)
        };
        let reviewed = checked.and(if is_taken { Err(taken(node)) } else { Ok(()) });
        reviewed.map_err(|refusal| self.refuse(hello, refusal))
    }

    /// Rejects a build that does not support the cluster's feature level, because it could not decode its messages.
    fn check_level(&self, hello: &Hello) -> Result<(), Refusal> {
        let known = hello.known_feature_level.max(FIRST);
        let level = self.level.load(Ordering::Relaxed);
        if known >= level {
            return Ok(());
        }
        let why = format!("its build supports feature levels up to {known}, but the cluster is at {level}");
        Err(Refusal { why, outdated: false, help: "start a newer build".to_owned() })
    }

    fn refuse(&self, hello: &Hello, refusal: Refusal) -> Refusal {
        self.refused.add(hello, &refusal);
        if refusal.outdated {
            // The copy may be newer than the node's last persisted position.
            self.keep_now.notify_one();
        }
        refusal
    }

    /// Stops the transport because a peer has rejected this process.
    pub(super) fn cast_out(&self, by: NodeId, refusal: &Refusal) {
        if self.outcast.set(&format!("node {by} rejected it: {}", refusal.why)) {
            self.cancel.cancel();
        }
    }
}

fn taken(node: NodeId) -> Refusal {
    Refusal { why: format!("another process is running as node {node}"), ..Refusal::default() }
}

/// Persists the peers' log positions periodically and at shutdown.
pub(super) async fn remember(inner: Arc<Inner>) {
    let is_due = || async {
        tokio::select! {
            () = tokio::time::sleep(PERSIST_INTERVAL) => {}
            () = inner.keep_now.notified() => {}
        }
    };
    while inner.cancel.run_until_cancelled(is_due()).await.is_some() {
        inner.starts.keep().await;
    }
    inner.starts.keep().await;
}
