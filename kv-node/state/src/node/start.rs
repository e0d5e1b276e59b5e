//! Node startup.
//!
//! In order: lock the data directory and read the identity; create or join a cluster if the directory is new; open the
//! storage engines and the Raft transport; verify the identity with peers; reopen the replicas; start the background
//! jobs.
//!
//! Not here: shutdown (`node`).

mod announce;
mod error;

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use kv_memory::Account;
use kv_node_base::config::{Config, live};
use kv_node_base::data_path::DataPath;
use kv_node_base::identity::{DataDirectory, Identity, IdentityError, Stage, random_id, starts};
use kv_node_base::log;
use kv_node_base::open_files::OpenFiles;
use kv_node_base::restarts;
use kv_node_base::time::now_ms;
use kv_node_catalog::current::CurrentCatalog;
use kv_node_catalog::{Leaders, ShardInfo};
use kv_node_planner::controller::observed::SharedObservation;
use kv_proto::ids::NodeId;
use kv_proto::levels::LINEAGE;
use kv_proto::pb::admin::v1::{Replica, ReplicaRole};
use kv_proto::phrases::REWRITE_JOB;
use kv_raft::clock::{Clock, TimeBasis};
use kv_raft::data_engine::{DataEngine, DataOptions, multi_get};
use kv_raft::failpoint;
use kv_raft::log_store::{LogEngine, LogMetrics, LogOptions};
use kv_raft::metrics::RaftMetrics;
use kv_raft::replica::{ContextParts, RaftContext};
use kv_raft::storage::Storage;
use kv_raft::timing::Timing;
use kv_raft::transport::{KnownStarts, Registry, Transport, TransportConfig};
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub use self::error::StartError;
use super::administration::Administration;
use super::clock::watch_clock;
use super::distances::watch_distances;
use super::enter::JoinContext;
use super::follow::{follow_catalog, follow_leaders};
use super::loads::follow_loads;
use super::peer_directory::PeerDirectory;
use super::shared::NodeShared;
use super::{Node, TaskGroup};
use super::{key_upkeep, restored, rewrites, settings, tenants};
use crate::admission::Admission;
use crate::cluster::address_book::AddressBook;
use crate::cluster::controller::run::Controller;
use crate::cluster::editor::Editor;
use crate::cluster::host::Host;
use crate::cluster::locator::LeaderLocator;
use crate::cluster::membership::addresses;
use crate::cluster::membership::bootstrap::{self, FIRST_NODE};
use crate::cluster::membership::members::Members;
use crate::cluster::peers::Peers;
use crate::connections::port::Port;
use crate::disk_reads::DiskReads;
use crate::observe::activity::Activity;
use crate::observe::readiness::{Check, Readiness};
use crate::read_ahead::TenantScheduler;
use crate::security::access::anonymous_clients::AnonymousClients;
use crate::security::audit::Audit;
use crate::security::audit::chain::Event;
use crate::security::audit::trail::Trail;
use crate::security::keyring::Keyring;
use crate::security::keys::store::KeyStore;
use crate::security::storage_encryption::StorageEncryption;
use crate::security::tenants::quotas::Quotas;

/// The inputs of [`Node::start`].
pub struct StartParts {
    /// The validated configuration.
    pub config: Arc<Config>,
    /// The readiness checks, which report the progress of startup.
    pub readiness: Arc<Readiness>,
    /// Raft metrics, registered by the caller.
    pub raft_metrics: Arc<RaftMetrics>,
    /// Log engine metrics, registered by the caller.
    pub log_metrics: Arc<LogMetrics>,
    /// Admission control for requests.
    pub admission: Arc<Admission>,
    /// The number of open gRPC and Redis connections.
    pub connections: Gauge,
    /// The cluster secret and TLS credentials.
    pub keyring: Arc<Keyring>,
    /// The administrative calls of the Redis and etcd frontends.
    pub administration: &'static dyn Administration<NodeShared>,
    /// The port to serve while the node waits to join. Without it, the node serves nothing until it is a member.
    pub early: Option<Port>,
    /// Cancels a start that is waiting for the cluster.
    pub cancel: CancellationToken,
}

/// The two storage engines of a node.
pub struct Engines {
    /// The logs of all replicas.
    pub log: LogEngine,
    /// The data of all replicas.
    pub data: DataEngine,
}

impl Node {
    /// Starts a node; returns once its replicas run, which does not need any other node. Only a node that joins for
    /// the first time waits for the cluster.
    pub fn start(parts: StartParts) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open_and_start(parts))
    }

    async fn open_and_start(parts: StartParts) -> Result<Self, StartError> {
        let started = Instant::now();
        let StartParts {
            config,
            readiness,
            raft_metrics,
            log_metrics,
            admission,
            connections,
            keyring,
            early,
            cancel,
            administration,
        } = parts;
        let starting = |what: &str| readiness.set("node", Check::Failed(format!("it is {what}")));
        starting("opening its data directory");
        let directory = DataDirectory::open(DataPath::root(&config))?;
        let mut identity = identity(&directory, &config)?;
        let encryption = Arc::new(StorageEncryption::open(directory.path(), &config, &keyring)?);
        let is_secured = !keyring.secrets().is_empty();
        let current = Arc::new(CurrentCatalog::open_with(directory.catalog_file(), is_secured, encryption.clone())?);
        check_catalog(&directory, &identity, &current)?;
        keyring.follow_mode(&current.load());
        check_engines(&directory, &identity, &current)?;
        let address_book = AddressBook::open(&directory.addresses_file());
        let peers = Peers::new(Arc::clone(current.view()), &config, keyring.connector(), address_book);
        let entry = JoinContext {
            config: &config,
            keyring: &keyring,
            encryption: &encryption,
            peers: &peers,
            current: &current,
            readiness: &readiness,
            cancel: &cancel,
        };
        let is_new = identity.stage == Stage::Joining;
        let is_restart = identity.stage == Stage::Member;
        let mut early = early;
        if is_new {
            identity = entry.begin(identity, &directory, early.take()).await?;
        }
        failpoint!("start.joined");
        starting("opening its engines");
        for engine in [directory.log_dir(), directory.data_dir()] {
            directory.claim(&engine, &identity)?;
        }
        failpoint!("start.claimed");
        encryption.follow(current.load().catalog())?;
        let memory = admission.memory().clone();
        let engines = open_engines(&directory, &config, encryption.storage(), log_metrics, memory).await?;
        // Below this level there are no generations, and the first releases kept no start history.
        let has_run = !is_new && identity.stage == Stage::Member && engines.data.noted_level() >= LINEAGE;
        let (past, restore_mark) = starts::begin(directory.starts_file(), engines.log.position(), has_run)?;
        let leaders = Arc::new(Leaders::default());
        let clock = Clock::new(config.clock_offset_max);
        // The node that creates a cluster has no peers to compare its clock with.
        if identity.stage != Stage::Bootstrapping {
            clock.set_basis(TimeBasis::Unknown);
        }
        kv_node_base::time::install(&clock);
        let peer_directory =
            PeerDirectory { current: Arc::clone(&current), address_book: Arc::clone(peers.address_book()) };
        let transport = transport(&identity, &config, &keyring, past, peer_directory, &clock, &raft_metrics);
        if is_restart {
            entry.rejoin(&identity, &transport, early).await?;
        }
        let Engines { log, data } = engines;
        let disk_reads = Arc::new(DiskReads::new(multi_get, config.sizing_threads(), admission.memory().clone()));
        // Replicas already read ahead while they replay their logs.
        data.enable_read_ahead(TenantScheduler::new(&disk_reads, current.view()), raft_metrics.read_ahead_keys.clone());
        let timing = timing(&config);
        let metrics = raft_metrics;
        let parts = ContextParts { log, data, transport: transport.clone(), clock: clock.clone(), metrics, timing };
        let context = RaftContext::new(parts).map_err(StartError::Other)?;
        let view = Arc::clone(current.view());
        context.filter_expired_keys(move |shard| view.load().may_hold_redis_keys(shard));
        // The feature level must be set before any replica starts.
        let (level, next) = current.load().feature_levels();
        context.follow_level(level, next).await.map_err(StartError::Other)?;
        context.data().disk().set_free_min(live::apply(&config, &current.load().catalog().settings).disk_free_min);
        let host = Arc::new(Host::new(identity.node(), context, Arc::clone(&leaders)));
        starting("opening its replicas");
        if identity.stage == Stage::Bootstrapping {
            failpoint!("bootstrap.begin");
            bootstrap::bootstrap(&host, &identity, &config).await?;
            failpoint!("bootstrap.written");
            let cluster_id = identity.cluster_id.clone();
            let node = identity.node();
            identity = identity.into_member(cluster_id, node);
            directory.write_identity(&identity)?;
        } else {
            host.reopen(&current.load()).await?;
        }
        // The simulation has no threads.
        let audit = if cfg!(feature = "sim") {
            Audit::default()
        } else {
            Audit::open(directory.path().clone(), identity.node().0)?
        };
        // Local splits must be in the view before any request is routed.
        host.publish_split_children(&current);
        let changed = Arc::new(Notify::new());
        let locator = Arc::new(LeaderLocator::new(host.clone(), leaders.clone(), current.view().clone(), &config));
        let editor = Editor::new(Arc::clone(&host), Arc::clone(&locator), peers.clone(), Arc::clone(&changed));
        let shared = Arc::new(NodeShared {
            activity: Activity::new(&config),
            consumers: parking_lot::Mutex::default(),
            unmonitored_consumer_keyspaces: parking_lot::Mutex::default(),
            standbys: parking_lot::Mutex::default(),
            forecast: parking_lot::Mutex::default(),
            full_disks: Default::default(),
            directory: directory.path().clone(),
            identity,
            restore_mark,
            config,
            started,
            is_restart,
            view: Arc::clone(current.view()),
            current,
            leaders,
            host,
            admission,
            connections,
            connection_limiter: std::sync::OnceLock::new(),
            lent_cache_bytes: Gauge::default(),
            administration,
            disk_reads,
            peers,
            editor,
            locator,
            clock,
            audit,
            encryption: encryption.into(),
            key_store: KeyStore::open(directory.path().join("tenant-keys"), &keyring.secrets())?,
            alerts: Default::default(),
            quotas: Quotas::default(),
            rewrites: rewrites::Rewrites::default(),
            keyring: keyring.into(),
            anonymous_clients: AnonymousClients::default(),
            readiness: Arc::clone(&readiness),
            observation: SharedObservation::default(),
            etcd_watches: parking_lot::Mutex::default(),
            followed: parking_lot::Mutex::default(),
            backup_runs: super::backup_runs::BackupRuns::default(),
            // Last, because a start that fails must not make the next one look like a restart after a crash.
            unclean_restarts_ms: restarts::begin(directory.path(), now_ms()),
        });
        let node =
            Self { transport, directory, controller: TaskGroup::default(), background: TaskGroup::default(), shared };
        node.begin(changed);
        node.shared.audit.record(Trail::Cluster, Event::of_node(now_ms(), "Start"));
        log::info!(node = %node.shared.node(), cluster = node.shared.cluster_id(), "node started");
        for name in ["clock", "disk"] {
            readiness.set_if_new(name, Check::Passed);
        }
        readiness.set("node", Check::Passed);
        Ok(node)
    }

    /// Spawns the background jobs.
    fn begin(&self, changed: Arc<Notify>) {
        let shared = &self.shared;
        self.controller.supervise("controller", (Arc::clone(shared), Arc::clone(&changed)), run_controller);
        // A node must not serve without the jobs that are not supervised, so their panics end the process.
        self.background.spawn(|cancel| follow_catalog(Arc::clone(shared), changed, cancel));
        self.background.spawn(|cancel| Arc::clone(&shared.disk_reads).dispatch(cancel));
        self.background.supervise("leader tracking", Arc::clone(shared), follow_leaders);
        self.background.spawn(|cancel| watch_clock(Arc::clone(shared), cancel));
        self.background.supervise("fitness", Arc::clone(shared), super::fitness::follow);
        self.background.supervise("distance measurement", Arc::clone(shared), watch_distances);
        self.background.supervise("load measurement", Arc::clone(shared), follow_loads);
        let host = Arc::clone(&shared.host);
        let current = Arc::clone(&shared.current);
        self.background.spawn(|cancel| async move { host.follow(&current, &cancel).await });
        let host = Arc::clone(&shared.host);
        let current = Arc::clone(&shared.current);
        self.background.spawn(|cancel| async move { host.follow_splits(&current, &cancel).await });
        self.background.supervise("tenants", Arc::clone(shared), tenants::follow);
        self.background.supervise("key upkeep", Arc::clone(shared), key_upkeep::run);
        self.background.supervise("audit handover", Arc::clone(shared), super::audit_handover::run);
        self.background.supervise(REWRITE_JOB, Arc::clone(shared), rewrites::job::run);
        self.background.supervise("memory release", Arc::clone(shared), super::free_memory::run);
        self.background.supervise("settings", Arc::clone(shared), settings::follow);
        self.background.spawn(|cancel| follow_mode(Arc::clone(shared), cancel));
        self.background.supervise("announcement", Arc::clone(shared), announce::run);
        let state = (Arc::clone(shared), self.directory.addresses_file());
        self.background.supervise("member discovery", state, look_for_members);
    }
}

/// Runs a new controller, which resumes all actions from the catalog.
async fn run_controller((shared, changed): (Arc<NodeShared>, Arc<Notify>), cancel: CancellationToken) {
    // The controller could make a new node a voter, which would then vouch for the undone history.
    cancel.run_until_cancelled(restored::clear_mark(&shared)).await;
    let controller = Controller::new(
        shared.cluster_id().to_owned(),
        Arc::clone(&shared.host),
        Arc::clone(&shared.current),
        shared.peers.clone(),
        changed,
    );
    controller.configured(Arc::clone(&shared.config)).publishing_to(&shared.observation).run(cancel).await;
}

/// Updates the node's connection security whenever authentication is enabled or disabled.
async fn follow_mode(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut version = shared.current.watch();
    while matches!(cancel.run_until_cancelled(version.changed()).await, Some(Ok(()))) {
        shared.keyring.follow_mode(&shared.view.load());
    }
}

/// Finds members whose address differs from the catalog's, or from that in DNS.
async fn look_for_members((shared, addresses_file): (Arc<NodeShared>, DataPath), cancel: CancellationToken) {
    let members = Members {
        identity: &shared.identity,
        config: &shared.config,
        peers: &shared.peers,
        current: &shared.current,
        transport: shared.host.context().transport(),
    };
    let follow_addresses = cancel.run_until_cancelled(addresses::follow(members, &addresses_file));
    futures::future::join(members.follow(&cancel), follow_addresses).await;
}

fn identity(directory: &DataDirectory, config: &Config) -> Result<Identity, StartError> {
    if let Some(identity) = directory.read_identity()? {
        return Ok(identity);
    }
    let is_named = |path: &Path| !path.as_os_str().is_empty();
    let is_secured = is_named(&config.cluster_secret_file) || is_named(&config.join_token_file);
    if !is_secured && !config.listen.ip().is_loopback() && !config.open_to_the_network {
        return Err(StartError::Open(config.listen));
    }
    let identity = match (config.bootstrap, config.join.is_empty()) {
        (true, true) => Identity::create(Stage::Bootstrapping, random_id(), FIRST_NODE),
        (_, false) => Identity::create(Stage::Joining, String::new(), NodeId(0)),
        (false, true) => return Err(StartError::WhichCluster(directory.path().to_string())),
    };
    directory.write_identity(&identity)?;
    Ok(identity)
}

/// Refuses a data directory whose cached catalog and identity come from different nodes or clusters.
fn check_catalog(directory: &DataDirectory, identity: &Identity, current: &CurrentCatalog) -> Result<(), StartError> {
    let view = current.load();
    if view.version() == 0 || identity.stage != Stage::Member {
        return Ok(());
    }
    let is_ours = view.node(identity.node()).is_none_or(|node| node.instance_id == identity.instance_bytes());
    if view.cluster_id() == identity.cluster_id && is_ours {
        return Ok(());
    }
    Err(StartError::Identity(IdentityError::Foreign {
        path: directory.identity_file().name().to_owned(),
        ours: identity.cluster_id.clone(),
        our_node: identity.node(),
        theirs: format!("the cluster is {} in {}", view.cluster_id(), directory.catalog_file()),
    }))
}

/// Refuses a voter's data directory that lost both engines: a voter without its votes and log could cause the loss of
/// acknowledged writes. A node that never opened its engines is not a voter.
fn check_engines(directory: &DataDirectory, identity: &Identity, current: &CurrentCatalog) -> Result<(), StartError> {
    // An unreadable engine is not lost, and opening it reports the cause.
    let is_there = |engine: DataPath| !engine.list().is_ok_and(|files| files.is_empty());
    let view = current.load();
    let is_voter = |shard: &Arc<ShardInfo>| {
        let votes = |replica: &Replica| replica.node_id == identity.node().0 && replica.role() == ReplicaRole::Voter;
        !shard.descriptor.creating && shard.descriptor.replicas.iter().any(votes)
    };
    if is_there(directory.log_dir()) || is_there(directory.data_dir()) || !view.shards().any(is_voter) {
        return Ok(());
    }
    let found = format!("a catalog with voters on this node in {}", directory.catalog_file());
    Err(IdentityError::Missing { path: directory.log_dir().name().to_owned(), found }.into())
}

/// Opens both storage engines of a data directory.
pub async fn open_engines(
    directory: &DataDirectory,
    config: &Config,
    storage: Storage,
    metrics: Arc<LogMetrics>,
    memory: Account,
) -> Result<Engines, StartError> {
    let log_dir = directory.log_dir();
    let data_dir = directory.data_dir();
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let shares = config.memory();
    let log_options = LogOptions { memory_bytes: bytes(shares.log), metrics };
    let data_options = DataOptions {
        cache_bytes: bytes(shares.data_cache),
        write_buffer_bytes: bytes(shares.data_write_buffer),
        background_threads: config.background_threads(),
        open_files: OpenFiles::of_process().tables,
        known_level: config.known_feature_level,
        memory,
        ..DataOptions::default()
    };
    let opened = kv_raft::blocking::spawn_blocking(move || -> Result<Engines, StartError> {
        // Check the data engine first: it records whether this build supports everything in the log. Modify it only
        // after the log has opened too.
        let data = DataEngine::check_on(&storage, data_dir.name(), &data_options)?;
        let log = LogEngine::open_on(&storage, log_dir.name(), log_options)?;
        let data = data.open()?;
        Ok(Engines { log, data })
    });
    opened.await.map_err(|error| StartError::Other(error.to_string()))?
}

fn timing(config: &Config) -> Timing {
    Timing {
        heartbeat: config.heartbeat_interval,
        election_min: config.election_timeout_min,
        election_max: config.election_timeout_max,
        hibernate_after: Some(config.hibernate_after.max(config.election_timeout_max)),
        flush_interval: config.flush_interval,
        flush_log_bytes: config.flush_log_bytes(),
        log_entries_kept: config.log_entries_kept,
        log_bytes_kept: config.log_bytes_kept,
        log_bytes_held: config.log_bytes_held,
        log_bytes_held_grows: config.log_bytes_held_grows(),
        snapshot_bytes_per_second: config.snapshot_bytes_per_second,
        check_interval: (!config.check_interval.is_zero()).then_some(config.check_interval),
        check_bytes_per_second: config.check_bytes_per_second,
    }
}

/// Creates the Raft transport, with the identity that this process presents to peers.
fn transport(
    identity: &Identity,
    config: &Config,
    keyring: &Keyring,
    past: KnownStarts,
    directory: PeerDirectory,
    clock: &Clock,
    metrics: &Arc<RaftMetrics>,
) -> Transport {
    let config = TransportConfig {
        cluster_id: identity.cluster_id.clone(),
        node: identity.node(),
        address: config.advertise.clone(),
        incarnation: past.starts.last().map_or_else(|| rand::random::<u64>().max(1), |start| start.incarnation),
        past,
        known_level: config.known_feature_level,
        timing: timing(config),
        tls: keyring.connector().clone(),
        compression: config.compression,
    };
    Transport::new(config, Arc::new(directory), Registry::new(), clock.clone(), Arc::clone(metrics))
}
