//! The soak's etcd load, which begins after the upgrade.
//!
//! The checker explains every revision of a keyspace, so overlapping rounds cannot share one. The rounds take turns on
//! a few keyspaces, which live for the whole run.
//!
//! Not here: the requests and the watchers (`kv_workloads::registry::etcd::paced`); pacing (load).

use std::sync::Arc;

use anyhow::{Context as _, Result};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::context::{Context, Judgement};
use kv_workloads::etcd::EtcdClient;
use kv_workloads::recorder::Recorder;
use kv_workloads::registry::etcd::NAME;
use kv_workloads::registry::etcd::paced::{Choices, PacedRun};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use tonic::transport::Endpoint;

use super::round::{RETENTION_SECONDS, Round, Ticket, value};
use super::tally::Tally;
use crate::cluster::Cluster;
use crate::load::workloads::RealCluster;
use crate::wait;

/// With three, a round has the length of two others for its leases to end.
pub(super) const KEYSPACES: [&str; 3] = ["etcd0", "etcd1", "etcd2"];

/// One etcd keyspace.
pub(super) struct Store {
    /// The keyspace's port on each node.
    addresses: Vec<String>,
    /// Held by a round until it is judged.
    turn: Mutex<()>,
}

/// Creates the keyspaces. Compact frees no space, so only their short retention keeps the disk flat.
pub(super) async fn prepare(cluster: &Cluster) -> Result<Vec<Arc<Store>>> {
    let mut stores = Vec::new();
    for name in KEYSPACES {
        let request = CreateKeyspaceRequest {
            name: name.to_owned(),
            kind: KeyspaceKind::Range.into(),
            etcd: true,
            retention_seconds: RETENTION_SECONDS,
            ..CreateKeyspaceRequest::default()
        };
        cluster.admin().await?.create_keyspace(request).await?;
        let addresses = cluster.nodes().map(|node| cluster.etcd_address(node.number(), name)).collect();
        stores.push(Arc::new(Store { addresses, turn: Mutex::default() }));
    }
    cluster.voters(3).await?;
    Ok(stores)
}

pub(super) struct EtcdRound {
    number: u64,
    environment: Arc<RealCluster>,
    /// `None` until the keyspace is empty. Requests wait for that within their timeout.
    run: watch::Receiver<Option<Arc<PacedRun>>>,
    judgement: JoinSet<Result<Judgement>>,
    tally: Arc<Tally>,
}

impl EtcdRound {
    pub(super) fn new(number: u64, stores: &[Arc<Store>], endpoints: &[String], tally: Arc<Tally>) -> Self {
        let store = stores.get(number as usize % stores.len()).expect("the index is below the length");
        let mut environment = RealCluster::new(number, endpoints.to_vec(), Arc::new(Recorder::new(number)));
        environment.etcd_addresses.clone_from(&store.addresses);
        let environment = Arc::new(environment);
        let (begun, run) = watch::channel(None);
        let mut judgement = JoinSet::new();
        judgement.spawn(take_turn(Arc::clone(store), Context::new(environment.clone(), NAME), begun));
        Self { number, environment, run, judgement, tally }
    }
}

async fn take_turn(
    store: Arc<Store>,
    context: Context,
    begun: watch::Sender<Option<Arc<PacedRun>>>,
) -> Result<Judgement> {
    let _turn = store.turn.lock().await;
    let mut clients = Vec::new();
    for address in &store.addresses {
        clients.push(EtcdClient::new(Endpoint::from_shared(format!("http://{address}"))?.connect_lazy()));
    }
    let begin = || PacedRun::begin(context.clone(), clients.clone());
    let run = Arc::new(wait::until("the previous round's keys to be deleted", HANG_TIMEOUT, begin).await?);
    begun.send_replace(Some(Arc::clone(&run)));
    Box::pin(run.watch_and_judge()).await
}

impl Round for EtcdRound {
    const PROTOCOL: &'static str = "etcd";

    async fn request(&self, Ticket { number, percentile, choice, deadline }: Ticket) -> Result<()> {
        let mut begun = self.run.clone();
        let run = timeout_at(deadline, async { begun.wait_for(Option::is_some).await.ok()?.clone() }).await;
        let run = run.ok().flatten().context("the round could not begin")?;
        run.request(Choices { number, percentile, key: choice, value: value(number).into() }, deadline).await
    }

    async fn finish(mut self) -> Result<()> {
        self.environment.stop();
        let judgement = self.judgement.join_next().await.context("the round has no task")???;
        self.tally.judged(judgement.operations, &Vec::from_iter(judgement.checkers));
        for violation in judgement.violations {
            self.tally.violation(&format!("round {} of etcd: {violation}", self.number));
        }
        Ok(())
    }
}
