//! The startup phase in which a new node creates or joins a cluster, and a restarting member waits for its peers to
//! accept its identity.
//!
//! Invariants: while it waits, the node identifies itself to peers and reports why it is not ready. A new data
//! directory receives its ids once, durably.
//!
//! Not here: the requests to other nodes (`cluster::membership`), the rest of startup (`start`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_node_base::config::Config;
use kv_node_base::identity::{DataDirectory, Identity, random_id};
use kv_node_base::log;
use kv_node_catalog::current::CurrentCatalog;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::{Hello, IntroduceRequest, IntroduceResponse};
use kv_proto::phrases::WAITING_FOR;
use kv_raft::transport::Transport;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::start::StartError;
use crate::cluster::membership::bootstrap::FIRST_NODE;
use crate::cluster::membership::members::{self, Members};
use crate::cluster::membership::seeds::{self, JoinMode};
use crate::cluster::membership::waiting::{Introduce, StartupServer};
use crate::cluster::membership::{self, JoinError};
use crate::cluster::peers::Peers;
use crate::connections::port::Port;
use crate::observe::readiness::{Check, Readiness};
use crate::security::keyring::Keyring;
use crate::security::storage_encryption::StorageEncryption;

/// The parts of a starting node that are needed to join or rejoin a cluster.
#[derive(Clone, Copy)]
pub(super) struct JoinContext<'a> {
    pub(super) config: &'a Config,
    pub(super) keyring: &'a Keyring,
    pub(super) encryption: &'a StorageEncryption,
    pub(super) peers: &'a Peers,
    pub(super) current: &'a CurrentCatalog,
    pub(super) readiness: &'a Readiness,
    pub(super) cancel: &'a CancellationToken,
}

impl JoinContext<'_> {
    /// Creates or joins a cluster, and returns the new node's identity.
    pub(super) async fn begin(
        &self,
        identity: Identity,
        directory: &DataDirectory,
        port: Option<Port>,
    ) -> Result<Identity, StartError> {
        self.waits("waiting to join the cluster");
        let list = Arc::new(Mutex::new(if self.config.bootstrap { self.config.join.clone() } else { Vec::new() }));
        let own = IntroduceResponse { instance_id: identity.instance_bytes().into(), ..IntroduceResponse::default() };
        let seeds_to_report = Arc::clone(&list);
        let introduce =
            move |_: &IntroduceRequest| IntroduceResponse { seeds: seeds_to_report.lock().clone(), ..own.clone() };
        self.answering(port, Box::new(introduce), self.enter(identity, directory, &list)).await
    }

    /// Waits until all reachable peers accept this process as the member that it claims to be.
    pub(super) async fn rejoin(
        &self,
        identity: &Identity,
        transport: &Transport,
        port: Option<Port>,
    ) -> Result<(), StartError> {
        self.waits("verifying its identity with the other nodes");
        let Self { config, peers, current, .. } = *self;
        let members = Members { identity, config, peers, current, transport };
        // Clients that connect now wait, as they do during log replay. Only other starting nodes need an early
        // response.
        let asked = members.ask_all(self.cancel).await?;
        // A peer responds to a node without the secret if security was disabled while this node was down.
        if current.load().access().is_required() && self.keyring.secrets().is_empty() && !asked.has_response() {
            return Err(StartError::MissingSecret);
        }
        if asked.is_accepted() {
            return Ok(());
        }
        // The node that last rejected this process; 0 if none has.
        let refused_by = Arc::<AtomicU64>::default();
        let own = identity.clone();
        let speaks = transport.clone();
        let refuser = Arc::clone(&refused_by);
        let introduce = move |request: &IntroduceRequest| {
            let mut answer = members::answer(&own, &speaks, request);
            let refuser = refuser.load(Ordering::Relaxed);
            // If two processes with the same node id only reject each other, the incarnation decides which keeps
            // rejecting.
            let rival = request.hello.as_ref().filter(|hello| hello.from_node_id == own.node().0);
            let is_later = rival.is_some_and(|rival| rival.incarnation > speaks.introduction().incarnation);
            if refuser != 0 && !(refuser == own.node().0 && is_later) {
                // Hide the node id, so that peers do not record this address for it.
                answer.hello = Some(Hello::default());
            }
            answer
        };
        let waits = |by: NodeId, why: &str| {
            refused_by.store(by.0, Ordering::Relaxed);
            self.waits(why);
        };
        let confirmed = async { Ok(members.confirm(asked, waits, self.cancel).await?) };
        self.answering(port, Box::new(introduce), confirmed).await
    }

    fn waits(&self, what: &str) {
        self.readiness.set("node", Check::Failed(format!("it is {what}")));
    }

    /// Runs the startup server, which responds to introductions, until `done` completes.
    async fn answering<T>(
        &self,
        port: Option<Port>,
        introduce: Box<Introduce>,
        done: impl Future<Output = Result<T, StartError>>,
    ) -> Result<T, StartError> {
        let waiting = port.map(|port| StartupServer::start(port, introduce, self.config));
        let done = done.await?;
        if let Some(waiting) = waiting {
            waiting.end().await;
        }
        Ok(done)
    }

    async fn enter(
        &self,
        identity: Identity,
        directory: &DataDirectory,
        list: &Mutex<Vec<String>>,
    ) -> Result<Identity, StartError> {
        let Self { config, keyring, peers, current, cancel, .. } = self;
        if config.join.is_empty() {
            return Err(StartError::WhichCluster(directory.path().to_string()));
        }
        if config.bootstrap {
            let waits = |why: &str| self.waits(&format!("{WAITING_FOR} the other nodes in its join list: {why}"));
            if seeds::meet(peers, &identity, config, list, waits, cancel).await? == JoinMode::Begin {
                let identity = identity.into_first(random_id(), FIRST_NODE);
                directory.write_identity(&identity)?;
                log::info!(cluster = identity.cluster_id, "every node in the join list is new: creating a cluster");
                return Ok(identity);
            }
        }
        self.waits("waiting to join the cluster");
        let waits = |why: &str| self.waits(&format!("waiting to join the cluster: {why}"));
        let answer = membership::join(peers, &config.join, &identity, config, keyring, waits, cancel).await?;
        if answer.cluster_id.is_empty() || answer.node_id == 0 {
            let why = "the join response has no cluster id or node id".to_owned();
            return Err(JoinError::Refused(ServiceError::Foreign { code: tonic::Code::Unknown, message: why }).into());
        }
        if !answer.cluster_secret.is_empty() {
            // Store the secret before the identity: after a crash in between, the node joins again with the same token.
            keyring.adopt(config, &answer.cluster_secret)?;
        }
        if let Some(catalog) = &answer.catalog {
            // Also before the identity: a member that restarts without a catalog encrypts only if it has a storage key.
            self.encryption.follow(catalog)?;
        }
        let identity = identity.into_member(answer.cluster_id, NodeId(answer.node_id));
        directory.write_identity(&identity)?;
        if let Some(catalog) = answer.catalog {
            current.publish(catalog).await;
        }
        log::info!(node = %identity.node(), cluster = identity.cluster_id, "joined");
        Ok(identity)
    }
}
