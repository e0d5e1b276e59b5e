//! What every service of a node needs: one `Arc` of this is all they take.
//!
//! Not here: who makes these parts and stops them (node).

use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use kv_client::connection::NodePool;
use kv_proto::errors::{Explained, ServiceError};
use kv_proto::ids::{NodeId, SYSTEM_SHARD, ShardId};
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::DiskForecast;
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::admission::Admission;
use crate::catalog::current::CurrentCatalog;
use crate::catalog::{CatalogView, Leaders};
use crate::cluster::controller::observed::Sight;
use crate::cluster::editor::Editor;
use crate::cluster::host::Host;
use crate::cluster::peers::Peers;
use crate::config::Config;
use crate::contention::lock_queue::LockQueue;
use crate::contention::reservations::Reservations;
use crate::contention::retry_queue::Turns;
use crate::errors::cause;
use crate::identity::Identity;
use crate::observe::activity::Activity;
use crate::observe::readiness::Readiness;
use crate::router::Situation;
use crate::security::access::caller::{Caller, Standing, UNCHECKED};
use crate::security::access::strangers::Strangers;
use crate::security::audit::Audit;
use crate::security::keyring::Keyring;
use crate::security::tenants::quotas::Quotas;
use crate::security::tenants::ring::Ring;
use crate::security::tenants::sealer::Sealer;
use crate::time::now_ms;

/// Reads that wait for the disk at once. Far fewer than the threads of the runtime's pool (512), since consensus must
/// always find one there.
pub(super) const DISK_READS_MAX: usize = 128;

/// Another connection may end soon.
const CONNECTION: Duration = Duration::from_secs(1);

/// A node that lacks a tenant's key asks others for it at once.
const KEYS: Duration = Duration::from_millis(200);

/// The shared parts of a running node.
pub struct NodeShared {
    /// Who this node is.
    pub identity: Identity,
    /// As it was started.
    pub config: Arc<Config>,
    /// When this process began.
    pub started: Instant,
    /// The catalog as this node knows it.
    pub view: Arc<ArcSwap<CatalogView>>,
    /// The same, to wait for newer versions.
    pub current: Arc<CurrentCatalog>,
    /// Who leads each shard, as far as this node knows.
    pub leaders: Arc<Leaders>,
    /// The replicas of this node.
    pub host: Arc<Host>,
    /// Connections to other nodes.
    pub pool: NodePool,
    /// What this node takes on.
    pub admission: Arc<Admission>,
    /// Whose turn it is among transactions that had to begin again.
    pub turns: Turns,
    /// Keys that are held for them.
    pub reservations: Reservations,
    /// Transactions that wait for locks at shards led here.
    pub lock_queue: LockQueue,
    /// Places for reads that wait for the disk.
    pub disk_reads: Arc<Semaphore>,
    /// Questions to other nodes.
    pub peers: Peers,
    /// Changes of the catalog.
    pub editor: Editor,
    /// This node's clock.
    pub clock: Clock,
    /// What it answered lately.
    pub activity: Activity,
    /// What becomes of its disk.
    pub forecast: Mutex<Option<DiskForecast>>,
    /// Who did what here.
    pub audit: Audit,
    /// The keys of sealed tenants.
    pub ring: Ring,
    /// What tenants have left here.
    pub quotas: Quotas,
    /// What it proves itself with.
    pub keyring: Arc<Keyring>,
    /// Who called lately without saying who it is.
    pub strangers: Strangers,
    /// What keeps this node from being ready.
    pub readiness: Arc<Readiness>,
    /// What the placement controller observes while it runs here.
    pub sight: Sight,
    /// Shards whose changes are followed here.
    pub followed: Mutex<Vec<u64>>,
}

/// A connection among those of a tenant, while it lasts.
pub struct Counted {
    shared: Arc<NodeShared>,
    tenant: u64,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.shared.quotas.note_stream(self.tenant, false);
    }
}

/// What a tenant's keys make, if they are here and may be used.
fn ready<T>(tenant: &Tenant, made: Option<T>) -> Result<T, ServiceError> {
    if tenant.is_erased {
        let why = format!("tenant {:?} was erased: nobody can read its keys any more", tenant.name);
        return Err(ServiceError::Refused { why, force: String::new() });
    }
    made.ok_or_else(|| {
        let why = format!("it asks other nodes for the key of tenant {:?}", tenant.name);
        ServiceError::NotReady { why, retry_after: KEYS }
    })
}

impl NodeShared {
    /// What requests are routed by, with this catalog.
    #[must_use]
    pub fn situation<'a>(&'a self, view: &'a CatalogView) -> Situation<'a> {
        Situation { view, leaders: &self.leaders, node: self.node() }
    }

    /// What a client is told that it has seen; 0 if that is the time of a wild clock, which nobody follows.
    #[must_use]
    pub fn told(&self, seen: Timestamp) -> u64 {
        if self.clock.observe(seen).is_ok() { seen.0 } else { 0 }
    }

    /// Notes whose changes are followed here, which other nodes are told.
    pub fn note_followed(&self, shards: impl Iterator<Item = ShardId>) {
        *self.followed.lock() = shards.map(|shard| shard.0).collect();
    }

    /// What opens the values of a keyspace; None if they are not sealed.
    pub fn sealer(&self, keyspace: u32) -> Result<Option<Arc<Sealer>>, ServiceError> {
        let view = self.view.load();
        let tenant = view.policies().of(keyspace).and_then(|policy| policy.tenant.as_ref());
        let Some(tenant) = tenant.filter(|tenant| tenant.is_sealed) else { return Ok(None) };
        ready(tenant, self.ring.sealer(tenant.tenant_id, &tenant.key_ids, keyspace)).map(Some)
    }

    /// What seals keys of files for a sealed tenant, and opens them.
    pub fn sealer_of_files(&self, tenant: &Tenant) -> Result<Sealer, ServiceError> {
        ready(tenant, self.ring.sealer_of_files(tenant.tenant_id, &tenant.key_ids))
    }

    /// The caller's permissions, for a request that a client can repeat at another node.
    ///
    /// A node that is cut off from the catalog cannot tell new credentials from deleted ones. It answers `NOT_READY`, because clients
    /// take `UNAUTHENTICATED` as final.
    pub fn authenticate(&self, caller: &Caller, view: &CatalogView) -> Result<Standing, ServiceError> {
        caller.standing(view.access(), now_ms).map_err(|refusal| {
            let answers = |node| self.host.context().transport().alive(node);
            let no_quorum =
                view.shard(SYSTEM_SHARD).and_then(|catalog| cause::no_quorum(catalog, self.node(), answers));
            if no_quorum.is_none() || !caller.may_be_newer_than(view.access()) {
                return refusal;
            }
            ServiceError::NotReady { why: UNCHECKED.to_owned(), retry_after: Duration::ZERO }
        })
    }

    /// Counts a connection among those of its user's tenant, if it has one; refuses it if there are too many.
    pub fn count_connection(self: &Arc<Self>, caller: &Caller) -> Result<Option<Counted>, ServiceError> {
        let view = self.view.load();
        let Ok(Standing::Bound(principal)) = caller.standing(view.access(), now_ms) else { return Ok(None) };
        let Some(tenant) = view.policies().tenant(principal.user.tenant_id) else { return Ok(None) };
        let now = Instant::now();
        if tenant.connections > 0 && self.quotas.streams(tenant.tenant_id, now) >= tenant.connections {
            let queue = format!("tenant {:?} has {} connections, which", tenant.name, tenant.connections);
            return Err(ServiceError::Overloaded { queue, retry_after: CONNECTION });
        }
        self.quotas.note_stream(tenant.tenant_id, true);
        Ok(Some(Counted { shared: Arc::clone(self), tenant: tenant.tenant_id }))
    }

    /// This node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.identity.node()
    }

    /// The cluster's id.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.identity.cluster_id
    }

    /// An error told with what this node knows of its cause; `asked` is the shard that was asked, where the error names none.
    #[must_use]
    pub fn explain(&self, error: ServiceError, asked: Option<ShardId>) -> Explained {
        let named = if let ServiceError::NoLeader { shard, .. } | ServiceError::OutcomeUnknown { shard, .. } = &error {
            Some(*shard)
        } else {
            asked
        };
        let view = self.view.load();
        let Some(shard) = named.and_then(|shard| view.shard(shard)) else { return error.into() };
        let answers = |node| self.host.context().transport().alive(node);
        let cause = if matches!(error, ServiceError::NoLeader { .. }) {
            Some(cause::no_leader(shard, self.node(), answers))
        } else {
            cause::no_quorum(shard, self.node(), answers)
        };
        error.because(cause.unwrap_or_default())
    }

    /// Whether this node takes no writes for lack of disk space.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.admission.read_only().is_some()
    }
}
