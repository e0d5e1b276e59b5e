//! Runs the shared workloads on real nodes: those of the registry, and the lock and lease holders of a storm.
//!
//! Invariants: the workloads stop when [`Workloads`] is dropped, also after an error.
//!
//! Not here: the workloads themselves (kv-workloads); the storm's main load (mixed).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use kv_client::{Client, Keyspace};
use kv_proto::levels::NEWEST;
use kv_workloads::context::{Context, Judgement};
use kv_workloads::environment::{Environment, KeyspaceKind, Phase};
use kv_workloads::etcd::EtcdClient;
use kv_workloads::recorder::Recorder;
use kv_workloads::registry::{self, leases};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Endpoint;

use super::lock_holders;
use super::mixed::{self, ORDERED};
use crate::clients::language::Language;
use crate::clients::secured;

const LEASE_HOLDERS: usize = 4;
const LEASES: leases::Settings = leases::Settings {
    prefix: "leased ",
    ttl: Duration::from_secs(5),
    renewals_max: 7,
    renewal_interval: Duration::from_millis(1500),
    read_interval: Duration::from_millis(200),
    // A slow machine may elect several leaders in a row, and each gives the owners of leases time to reconnect.
    expiry_timeout: Duration::from_secs(120),
};
/// From the stop signal until every workload of the registry has returned its judgement. The length of the run is
/// added, because the final reads and the checkers take longer after a long one.
const JUDGEMENT_TIMEOUT: Duration = Duration::from_secs(180);
/// The HTTP/2 window of an etcd stream. It is so small that a watcher that stops reading soon blocks the node's sends.
const ETCD_WINDOW_BYTES: u32 = 16 << 10;

/// The environment of a cluster that runs the current build and has the keyspaces of the mixed load.
pub(crate) struct RealCluster {
    seed: u64,
    endpoints: Vec<String>,
    recorder: Arc<Recorder>,
    is_stopped: AtomicBool,
    /// Empty unless the nodes have etcd ports.
    pub(crate) etcd_addresses: Vec<String>,
}

impl RealCluster {
    pub(crate) fn new(seed: u64, endpoints: Vec<String>, recorder: Arc<Recorder>) -> Self {
        Self { seed, endpoints, recorder, is_stopped: AtomicBool::new(false), etcd_addresses: Vec::new() }
    }

    /// Ends the load.
    pub(crate) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

impl Environment for RealCluster {
    fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    fn seed(&self) -> u64 {
        self.seed
    }

    /// A storm stops its load only after the cluster has served again.
    fn phase(&self) -> Phase {
        if self.is_stopped.load(Ordering::Relaxed) { Phase::Healed } else { Phase::Load }
    }

    fn feature_level(&self) -> u32 {
        NEWEST
    }

    fn addresses(&self) -> Vec<String> {
        self.endpoints.clone()
    }

    fn connect(&self, kind: KeyspaceKind) -> Result<Keyspace> {
        Ok(mixed::client(&self.endpoints).build_lazy()?.keyspace(keyspace_name(&self.endpoints, kind)))
    }

    fn api_key(&self) -> Option<String> {
        load_key(&self.endpoints)
    }

    fn connect_etcd(&self, node: usize) -> BoxFuture<'_, Result<EtcdClient>> {
        Box::pin(async move {
            let address = self.etcd_addresses.get(node).context("the node has no etcd port")?;
            let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
            Ok(EtcdClient::new(endpoint.initial_stream_window_size(ETCD_WINDOW_BYTES).connect().await?))
        })
    }
}

fn load_key(endpoints: &[String]) -> Option<String> {
    secured::of(endpoints.first()?)?.load_key
}

/// The keyspace of workloads that ask for this kind. The limited role of a secure storm may write any key only in the
/// range keyspace, so all its workloads use that one.
pub(crate) fn keyspace_name(endpoints: &[String], kind: KeyspaceKind) -> &'static str {
    if kind == KeyspaceKind::Range || load_key(endpoints).is_some() { ORDERED } else { "default" }
}

/// The running workloads of a storm.
pub(crate) struct Workloads {
    environment: Arc<RealCluster>,
    registered: Vec<(&'static str, JoinSet<Result<Judgement>>)>,
    holders: JoinSet<Result<()>>,
}

impl Workloads {
    /// Starts the workloads. The holders use `client` and `recorder`; each other workload has a client and a history.
    pub(crate) fn start(
        seed: u64,
        client: &Client,
        endpoints: Vec<String>,
        recorder: &Arc<Recorder>,
        languages: &[Arc<Language>],
    ) -> Self {
        let environment = Arc::new(RealCluster::new(seed, endpoints, Arc::clone(recorder)));
        let context = |name| Context::new(environment.clone(), name);
        let mut registered = Vec::new();
        for workload in registry::ALL.iter().filter(|workload| workload.in_storms) {
            let mut task = JoinSet::new();
            task.spawn((workload.run)(context(workload.name)));
            registered.push((workload.name, task));
        }
        let mut holders = JoinSet::new();
        let keyspace = client.keyspace("default");
        lock_holders::spawn(&mut holders, &context("lock holders"), &keyspace, languages);
        for _ in 0..LEASE_HOLDERS {
            holders.spawn(hold_leases(context("lease holders"), keyspace.clone()));
        }
        Self { environment, registered, holders }
    }

    /// Stops the workloads on a healed cluster, and returns the judgement of each workload of the registry.
    pub(crate) async fn finish(mut self) -> Result<BTreeMap<&'static str, Judgement>> {
        self.environment.stop();
        let deadline = Instant::now() + JUDGEMENT_TIMEOUT + Duration::from_nanos(self.environment.recorder.now());
        let mut judgements = BTreeMap::new();
        for (name, task) in &mut self.registered {
            let ended =
                async { timeout_at(deadline, task.join_next()).await.context("it does not end")?.context("no task")?? };
            judgements.insert(*name, ended.await.unwrap_or_else(Judgement::of_error));
        }
        while let Some(ended) = self.holders.join_next().await {
            ended.context("the holder of a lock or a lease panicked")??;
        }
        Ok(judgements)
    }
}

impl Drop for Workloads {
    fn drop(&mut self) {
        // Some lock holders have threads, which cannot be aborted and which the runtime waits for.
        self.environment.stop();
    }
}

async fn hold_leases(context: Context, keyspace: Keyspace) -> Result<()> {
    let recorder = context.main_recorder();
    let process = recorder.process();
    leases::Holder { context: &context, keyspace: &keyspace, recorder, process, settings: LEASES }.run().await;
    Ok(())
}
