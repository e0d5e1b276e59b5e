//! The state that all services and background jobs of a node share through one `Arc`.
//!
//! Not here: creating and stopping these parts (`start`, `node`).

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use kv_node_base::config::{Config, live};
use kv_node_base::data_path::DataPath;
use kv_node_base::identity::Identity;
use kv_node_base::identity::starts::RestoreMark;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_base::time::now_ms;
use kv_node_catalog::current::CurrentCatalog;
use kv_node_catalog::{CatalogView, Leaders};
use kv_node_planner::controller::observed::SharedObservation;
use kv_node_planner::edits::keyspaces::default_replicas;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::{ConsumerStatus, DiskForecast, DiskLevel, StandbyStatus};
use kv_proto::pb::raft::v1::FetchCatalogRequest;
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::opaque::Opaque;
use kv_raft::replica::Replica;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;

use super::administration::Administration;
use super::backup_runs::BackupRuns;
use crate::admission::Admission;
use crate::cluster::editor::Editor;
use crate::cluster::host::Host;
use crate::cluster::locator::LeaderLocator;
use crate::cluster::peers::Peers;
use crate::connections::limits::ConnectionLimiter;
use crate::disk_reads::DiskReads;
use crate::errors::cause;
use crate::observe::activity::Activity;
use crate::observe::alerts::AlertState;
use crate::observe::readiness::Readiness;
use crate::router::{RoutingState, Space, replaced};
use crate::security::access::anonymous_clients::AnonymousClients;
use crate::security::access::caller::{Caller, CallerPermissions};
use crate::security::access::denial::AccessError;
use crate::security::audit::Audit;
use crate::security::keyring::Keyring;
use crate::security::keys::store::KeyStore;
use crate::security::storage_encryption::StorageEncryption;
use crate::security::tenants::cipher::TenantCipher;
use crate::security::tenants::quotas::Quotas;

/// How long a new watch waits for a shard's leader to start buffering changes.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(250);

/// Retry hint for a tenant at its connection limit: another connection may close soon.
const CONNECTION_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Retry hint while a tenant's encryption key is missing. The node fetches it from peers at once.
const KEY_FETCH_RETRY_AFTER: Duration = Duration::from_millis(200);

/// The shared parts of a running node.
pub struct NodeShared {
    /// The data directory.
    pub directory: DataPath,
    /// The node's persistent ids.
    pub identity: Identity,
    /// Set from a restore of the data directory until earlier positions have ended.
    pub(super) restore_mark: RestoreMark,
    /// The configuration at startup, without cluster settings.
    pub config: Arc<Config>,
    /// When this process began.
    pub started: Instant,
    /// Whether an earlier process has run as this node.
    pub is_restart: bool,
    /// When this node last started after a crash, in Unix milliseconds, oldest first.
    pub unclean_restarts_ms: Vec<u64>,
    /// The catalog as this node knows it.
    pub view: Arc<ArcSwap<CatalogView>>,
    /// The owner of `view`, which also signals new versions.
    pub current: Arc<CurrentCatalog>,
    /// The cache of shard leaders.
    pub leaders: Arc<Leaders>,
    /// Finds leaders for requests, and holds requests during elections.
    pub locator: Arc<LeaderLocator>,
    /// The replicas of this node.
    pub host: Arc<Host>,
    /// Admission control for requests.
    pub admission: Arc<Admission>,
    /// The number of open gRPC and Redis connections.
    pub connections: Gauge,
    /// The limits on connections, once the node serves clients.
    pub connection_limiter: OnceLock<Arc<ConnectionLimiter>>,
    /// The memory that the caches have given up for connections beyond their share of the budget.
    pub lent_cache_bytes: Gauge,
    /// Runs the reads that need the disk.
    pub disk_reads: Arc<DiskReads>,
    /// The client for RPCs to other nodes.
    pub peers: Peers,
    /// Applies changes to the catalog.
    pub editor: Editor,
    /// This node's clock.
    pub clock: Clock,
    /// Records of recent requests.
    pub activity: Activity,
    /// The alerts of the webhook.
    pub alerts: Mutex<AlertState>,
    /// The consumer groups that this node monitors.
    pub consumers: Mutex<Vec<ConsumerStatus>>,
    /// Some of the keyspaces with groups that the monitor omits.
    pub unmonitored_consumer_keyspaces: Mutex<Vec<String>>,
    /// The standby keyspaces that this node monitors.
    pub standbys: Mutex<Vec<StandbyStatus>>,
    /// The prediction of when the disk will be full.
    pub forecast: Mutex<Option<DiskForecast>>,
    /// The nodes that are short of disk space, which may include this one.
    pub(super) full_disks: ArcSwap<BTreeMap<NodeId, DiskLevel>>,
    /// This node's audit log.
    pub audit: Audit,
    /// The keys of this node's files.
    pub encryption: Opaque<StorageEncryption>,
    /// The keys of encrypted tenants, and the backup keys.
    pub key_store: KeyStore,
    /// Tenants' usage and rate limits.
    pub quotas: Quotas,
    /// The job that rewrites files.
    pub rewrites: super::rewrites::Rewrites,
    /// The cluster secret and TLS credentials.
    pub keyring: Opaque<Keyring>,
    /// Clients that recently connected without credentials.
    pub anonymous_clients: AnonymousClients,
    /// The readiness checks.
    pub readiness: Arc<Readiness>,
    /// The placement controller's latest observation, while it is active on this node.
    pub observation: SharedObservation,
    /// Shards that this node's watchers follow.
    pub followed: Mutex<Vec<u64>>,
    /// The open watches of etcd clients, by the keyspace's name. No count is 0.
    pub etcd_watches: Mutex<BTreeMap<String, u64>>,
    /// The backups that users requested while this node led the catalog shard.
    pub backup_runs: BackupRuns,
    /// The administrative calls of the Redis and etcd frontends.
    pub administration: &'static dyn Administration<Self>,
}

/// Counts a connection towards its tenant's limit until dropped.
pub struct TenantConnection {
    shared: Arc<NodeShared>,
    tenant: u64,
}

impl Drop for TenantConnection {
    fn drop(&mut self) {
        self.shared.quotas.note_stream(self.tenant, false);
    }
}

/// Fails if the tenant was erased.
pub fn check_not_erased(tenant: &Tenant) -> Result<(), ServiceError> {
    if tenant.is_erased {
        return Err(refused(format!("tenant {:?} was erased: its data can no longer be read", tenant.name)));
    }
    Ok(())
}

impl NodeShared {
    /// Returns the input for routing a request with this catalog view.
    #[must_use]
    #[inline]
    pub fn routing<'a>(&'a self, view: &'a CatalogView) -> RoutingState<'a> {
        RoutingState { view, leaders: &self.leaders, node: self.node() }
    }

    /// Returns the timestamp to send to the client, or 0 if it is too far ahead of this node's clock.
    #[must_use]
    #[inline]
    pub fn response_timestamp(&self, seen: Timestamp) -> u64 {
        if self.clock.observe(seen).is_ok() { seen.0 } else { 0 }
    }

    /// Records the shards that this node's watchers follow, to be gossiped to other nodes.
    pub fn note_followed(&self, shards: impl Iterator<Item = ShardId>) {
        *self.followed.lock() = shards.map(|shard| shard.0).collect();
    }

    /// Asks another node to buffer a shard's changes at once. If the request fails, the next gossip repeats it.
    pub async fn announce_followed(&self, shard: ShardId, node: NodeId) {
        let request = FetchCatalogRequest {
            cluster_id: self.cluster_id().to_owned(),
            have_version: self.view.load().version(),
            from_node_id: self.node().0,
            takes_difference: true,
            followed_shards: vec![shard.0],
            have_replicas_version: self.leaders.version(node),
            ..FetchCatalogRequest::default()
        };
        let _ = tokio::time::timeout(ANNOUNCE_TIMEOUT, self.peers.fetch_catalog(node, request)).await;
    }

    /// Returns the cipher for the values of the keyspace that has this id now; `None` if they are not encrypted.
    pub fn cipher(&self, keyspace: u32) -> Result<Option<Arc<TenantCipher>>, ServiceError> {
        let view = self.view.load();
        self.cipher_for(&Space::of(view.keyspace_by_id(keyspace.into()).ok_or_else(replaced)?, &view))
    }

    /// Returns the cipher for the values of a resolved keyspace; `None` if they are not encrypted.
    pub fn cipher_for(&self, space: &Space) -> Result<Option<Arc<TenantCipher>>, ServiceError> {
        if space.tenant_id == 0 {
            return Ok(None);
        }
        let view = self.view.load();
        let Some(tenant) = view.policies().tenant(space.tenant_id) else {
            // Only a keyspace that releases up to 0.1.1 created for a deleted tenant outlives it, and is not encrypted.
            let keyspace =
                view.keyspace_by_id(space.id).filter(|keyspace| keyspace.lasting_identity() == space.identity());
            return keyspace.map(|_| None).ok_or_else(replaced);
        };
        if !tenant.is_sealed {
            return Ok(None);
        }
        self.usable(tenant, self.key_store.cipher(tenant.tenant_id, &tenant.key_ids, space.id.0)).map(Some)
    }

    /// Returns the cipher that wraps and unwraps the file keys of an encrypted tenant.
    pub fn data_key_cipher(&self, tenant: &Tenant) -> Result<TenantCipher, ServiceError> {
        self.usable(tenant, self.key_store.data_key_cipher(tenant.tenant_id, &tenant.key_ids))
    }

    /// Returns the tenant's cipher, or an error if the tenant was or may have been erased, or its keys have not
    /// arrived.
    fn usable<T>(&self, tenant: &Tenant, cipher: Option<T>) -> Result<T, ServiceError> {
        check_not_erased(tenant)?;
        if self.current.is_unverified() {
            return Err(not_ready("it has just started, and is fetching the catalog", KEY_FETCH_RETRY_AFTER));
        }
        cipher.ok_or_else(|| {
            let why = format!("it is fetching the encryption key of tenant {:?} from other nodes", tenant.name);
            not_ready(why, KEY_FETCH_RETRY_AFTER)
        })
    }

    /// Returns the caller's permissions, for a request that a client can retry at another node.
    ///
    /// A node that is partitioned from the catalog cannot distinguish new credentials from deleted ones. It returns
    /// [`AccessError::Unchecked`] for both.
    #[inline]
    pub fn authenticate(&self, caller: &Caller, view: &CatalogView) -> Result<CallerPermissions, AccessError> {
        caller.permissions(view.access(), now_ms).map_err(|refusal| {
            if !self.editor.lacks_quorum(view) || !caller.may_be_newer_than(view.access()) {
                return refusal.into();
            }
            AccessError::Unchecked
        })
    }

    /// Returns the replica count for a keyspace that is created on first use, or `None` until the initial nodes have
    /// joined. The count is explicit, because the default of earlier releases is 1 while one of three nodes is down.
    pub fn first_use_replicas(&self) -> Option<u32> {
        let view = self.view.load();
        let replicas = default_replicas(view.members().count());
        // The keyspace `default` is created once the initial nodes have joined.
        (replicas > 1 || view.catalog().keyspaces.len() > 1).then_some(replicas)
    }

    /// Counts a connection towards the limit of its user's tenant, if any. Fails if the limit is reached.
    pub fn count_connection(self: &Arc<Self>, caller: &Caller) -> Result<Option<TenantConnection>, ServiceError> {
        let view = self.view.load();
        let Ok(CallerPermissions::Bound(principal)) = caller.permissions(view.access(), now_ms) else {
            return Ok(None);
        };
        let Some(tenant) = view.policies().tenant(principal.user.tenant_id) else { return Ok(None) };
        let now = Instant::now();
        if tenant.connections > 0 && self.quotas.streams(tenant.tenant_id, now) >= tenant.connections {
            let message = format!(
                "tenant {:?} reached its limit of {} connections: close a connection or retry later",
                tenant.name, tenant.connections
            );
            return Err(ServiceError::quota_exceeded(message, CONNECTION_RETRY_AFTER));
        }
        self.quotas.note_stream(tenant.tenant_id, true);
        Ok(Some(TenantConnection { shared: Arc::clone(self), tenant: tenant.tenant_id }))
    }

    /// Runs file I/O of a background job on a blocking thread.
    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let shared = Arc::clone(self);
        kv_raft::blocking::spawn_blocking(move || work(&shared)).await?
    }

    /// Returns whether a write to this replica would now copy the value that it replaces to the old versions.
    #[must_use]
    pub fn keeps_history(&self, replica: &Replica) -> bool {
        let now = self.clock.stamp().unwrap_or_else(|| replica.last_commit());
        self.host.context().data().keeps_history(replica.shard(), now)
    }

    /// Returns the current value of `disk_free_min`, which a cluster setting may override.
    #[must_use]
    pub fn disk_free_min(&self) -> u64 {
        live::apply(&self.config, &self.view.load().catalog().settings).disk_free_min
    }

    /// Returns the current limit on client connections, which a cluster setting may override.
    #[must_use]
    pub fn connection_limit(&self) -> u32 {
        live::apply(&self.config, &self.view.load().catalog().settings).connection_limit()
    }

    /// This node's id.
    #[must_use]
    #[inline]
    pub fn node(&self) -> NodeId {
        self.identity.node()
    }

    /// The cluster's id.
    #[must_use]
    #[inline]
    pub fn cluster_id(&self) -> &str {
        &self.identity.cluster_id
    }

    /// Adds the cause, as far as this node knows it, to an error. `asked` is the request's shard, for errors that name
    /// none.
    #[must_use]
    pub fn explain(&self, error: ServiceError, asked: Option<ShardId>) -> Explained {
        let named = cause::affected_shard(&error, asked);
        let view = self.view.load();
        let Some(shard) = named.and_then(|shard| view.shard(shard)) else { return error.into() };
        let answers = |node| self.host.context().transport().alive(node);
        let cause = if matches!(error, ServiceError::NoLeader { .. }) {
            Some(cause::no_leader(shard, self.node(), answers))
        } else {
            cause::no_quorum(shard, self.node(), answers).or_else(|| self.lack_of_space(shard))
        };
        error.because(cause.unwrap_or_default())
    }

    /// Whether this node refuses writes for lack of disk space.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.admission.read_only().is_some()
    }
}
