//! Makes the simulated world the environment of the shared workloads.
//!
//! Not here: the workloads that a seed runs (workloads).

use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use kv_client::{Client, Keyspace};
use kv_workloads::environment::{Environment, KeyspaceKind, Phase};
use kv_workloads::etcd::EtcdClient;
use kv_workloads::recorder::Recorder;

use crate::node::{ETCD_PORT, PORT, name};
use crate::plan::RANGE_KEYSPACE;
use crate::world::World;

/// Outlasts an election, but leaves some outcomes unknown.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(2_000);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);

/// Creates a client of the whole cluster, whose default keyspace is that of the register clients.
pub(crate) fn connect(world: &World) -> kv_client::Result<Client> {
    let builder = Client::builder().endpoints(world.addresses()).keyspace(world.plan.keyspace());
    builder.timeout(REQUEST_TIMEOUT).attempt_timeout(ATTEMPT_TIMEOUT).build_lazy()
}

impl Environment for World {
    fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    fn seed(&self) -> u64 {
        self.plan.seed
    }

    fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    fn is_paused(&self) -> bool {
        let state = self.state.lock();
        state.silent || state.only_reads
    }

    fn feature_level(&self) -> u32 {
        World::feature_level(self)
    }

    fn addresses(&self) -> Vec<String> {
        (0..self.plan.nodes).map(|node| format!("{}:{PORT}", name(node))).collect()
    }

    fn connect(&self, kind: KeyspaceKind) -> Result<Keyspace> {
        Ok(connect(self)?.keyspace(match kind {
            KeyspaceKind::Hash => self.plan.keyspace(),
            KeyspaceKind::Range => RANGE_KEYSPACE,
        }))
    }

    fn connect_etcd(&self, node: usize) -> BoxFuture<'_, Result<EtcdClient>> {
        Box::pin(async move { EtcdClient::connect(&format!("{}:{ETCD_PORT}", name(node)), None).await })
    }

    /// The operator splits a range keyspace at the key that was offered last.
    fn offer_split_key(&self, keyspace: &str, key: &str) {
        self.state.lock().hot_keys.insert(keyspace.to_owned(), key.to_owned());
    }
}
