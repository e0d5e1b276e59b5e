//! Implements the traits through which the etcd frontend (kv-etcd) reaches this node.
//!
//! Invariants: a keyspace is created on first use only in an insecure cluster, and only if neither this process nor the
//! catalog remembers it. Running clients would otherwise find an empty store in place of a deleted one, and block its
//! restore. A keyspace that only a user's record names is never created.
//!
//! Not here: the ports (`listen::etcd`); the calls to the shard (`requests::etcd`).

pub(crate) mod leadership;
pub(crate) mod members;
mod scratch;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf as _;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use kv_client::latest::WriteSequencer;
use kv_etcd::node::{Identity, Leadership, NumberedWrite, PinChange, Quota, ScratchFile};
use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::access::Access;
use kv_node_catalog::policies::Policy;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_state::connections::port::Serving;
use kv_node_state::node::shared::TenantConnection;
use kv_node_state::router::{creating, tenant_of};
use kv_node_state::security::access::caller::{Caller, CallerPermissions, KeyScope, NamedKeyspace};
use kv_node_state::security::access::denial::AccessError;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::errors::ServiceError;
use kv_proto::etcd::{DEFAULT_KEYSPACE, Selection};
use kv_proto::ids::KeyspaceId;
use kv_proto::levels::{ETCD, ETCD_SESSIONS};
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::ReplicaRole;
use kv_proto::pb::etcd::etcdserverpb::Member;
use kv_proto::pb::etcd::shard::{Call, Reply};
use kv_proto::pb::v1::Session;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::tasks::SpawnBoxed as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::members::MemberDirectory;
use crate::requests::etcd::scope;
use crate::requests::local::check_level;
use crate::serve::{Requester, Server};

/// The least time between two checks of a stream's access, however often the catalog changes.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the keyspace that serves a caller at an address that names none.
pub(crate) fn keyspace_of<'a>(caller: &Caller, access: &'a Access) -> &'a str {
    let chosen = caller.records(access).map(|(user, _)| user.etcd_keyspace.as_str());
    chosen.filter(|name| !name.is_empty()).unwrap_or(DEFAULT_KEYSPACE)
}

/// Returns whether a retry cannot create a keyspace either. The node chooses the replica count itself, so the count is
/// refused only while too few nodes are reachable.
fn is_permanent(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Invalid { violations } if violations.iter().any(|found| found.field != "replicas"))
}

/// What selects the keyspace of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ChosenBy {
    Address,
    User,
}

/// A keyspace that this node serves to etcd clients. It is looked up by name for every request.
pub(crate) struct ServedKeyspace {
    server: Server,
    name: String,
    chosen_by: ChosenBy,
    /// A hash of the cluster's id.
    cluster_hash: u64,
    may_create: AtomicBool,
    /// Lets one of the many first requests create the keyspace.
    creation: tokio::sync::Mutex<()>,
    members: Arc<MemberDirectory>,
    /// Numbers the writes of all clients, because etcd's protocol has no sessions.
    sequencer: Arc<WriteSequencer>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl ServedKeyspace {
    pub(crate) fn new(
        server: Server,
        name: String,
        chosen_by: ChosenBy,
        members: Arc<MemberDirectory>,
        serving: &Serving,
    ) -> Arc<Self> {
        Arc::new(Self {
            may_create: AtomicBool::new(chosen_by == ChosenBy::Address || name == DEFAULT_KEYSPACE),
            name,
            chosen_by,
            cluster_hash: digest(&SHA256, server.shared().cluster_id().as_bytes()).as_ref().get_u64(),
            creation: tokio::sync::Mutex::default(),
            members,
            sequencer: WriteSequencer::new(),
            tasks: serving.tasks().clone(),
            stop: serving.stop().clone(),
            server,
        })
    }

    /// Returns whether the catalog has the keyspace. If so, this process will never create it.
    pub(crate) fn check_existence(&self) -> bool {
        kv_etcd::node::Node::identity(self).is_ok()
    }

    /// Returns whether this node has a voter of the keyspace, and so can read it without other nodes.
    pub(crate) fn has_local_voter(&self) -> bool {
        let Some(shard) = self.shard() else { return false };
        let own = self.server.shared().node().0;
        let replica = self.server.shared().host.replica(shard.id());
        let is_usable = replica.is_some_and(|replica| !replica.is_quarantined() && replica.has_data());
        is_usable
            && shard.descriptor.replicas.iter().any(|one| one.node_id == own && one.role() != ReplicaRole::Learner)
    }

    fn shard(&self) -> Option<Arc<ShardInfo>> {
        let view = self.server.shared().view.load();
        view.shards_of(KeyspaceId(view.keyspace(&self.name)?.keyspace_id)).pop()
    }
}

#[tonic::async_trait]
impl kv_etcd::node::Node for ServedKeyspace {
    fn identity(&self) -> Result<Identity, ServiceError> {
        let shared = self.server.shared();
        let view = shared.view.load();
        let name = &self.name;
        let Some(keyspace) = view.keyspace(name) else {
            if !self.may_create.load(Ordering::Relaxed) || view.access().is_required() {
                return Err(refused(format!(
                    "keyspace {name:?} does not exist: restore it, or run `kvctl keyspace create {name} --etcd`"
                )));
            }
            return Err(ServiceError::KeyspaceNotFound { name: name.clone() });
        };
        if keyspace.etcd.is_none() {
            let or_user = if self.chosen_by == ChosenBy::User { ", or with `kvctl user update`" } else { "" };
            return Err(refused(format!(
                "keyspace {name:?} is not an etcd keyspace: name another one in etcd_listen, as \
                 ADDRESS=KEYSPACE{or_user}"
            )));
        }
        // A store on every request would make the CPUs contend for the cache line.
        if self.may_create.load(Ordering::Relaxed) {
            self.may_create.store(false, Ordering::Relaxed);
        }
        // Clients expect the Raft term to grow under one cluster id, and a new lineage may start at a lower term.
        let lineage = keyspace.lineage.as_ref().map_or(0, |lineage| lineage.generation);
        let cluster_id = self.cluster_hash ^ u64::from(keyspace.keyspace_id).reverse_bits() ^ lineage;
        Ok(Identity {
            // Streams outlive a replacement, which they see as a compaction.
            keyspace_id: keyspace.store_id(),
            cluster_id,
            member_id: shared.node().0,
            tenant: tenant_of(keyspace),
        })
    }

    async fn create_keyspace(&self) -> Result<Identity, ServiceError> {
        let _creating = self.creation.lock().await;
        let found =
            || Some(self.identity()).filter(|found| !matches!(found, Err(ServiceError::KeyspaceNotFound { .. })));
        if let Some(found) = found() {
            return found;
        }
        let shared = self.server.shared();
        check_level(shared, &shared.view.load(), ETCD)?;
        let why = match shared.administration.create_on_first_use(Arc::clone(shared), &self.name, true).await? {
            Some(status) if is_permanent(&ServiceError::from_status(&status)) => {
                return Err(refused(format!("keyspace {:?} cannot be created: {}", self.name, status.message())));
            }
            Some(status) if matches!(ServiceError::from_status(&status), ServiceError::KeyspaceNotFound { .. }) => {
                self.may_create.store(false, Ordering::Relaxed);
                return self.identity();
            }
            Some(status) => status.message().to_owned(),
            None => "its shard is electing a leader".to_owned(),
        };
        found().unwrap_or_else(|| Err(creating(&format!("keyspace {:?} is being created: {why}", self.name))))
    }

    async fn follow_up(&self, store: Identity, call: Call, timeout: Duration) -> Result<Reply, ServiceError> {
        self.server.etcd_follow_up(&self.name, store.keyspace_id, call, timeout).await
    }

    fn number_write(&self) -> Option<NumberedWrite> {
        let write = (self.server.shared().host.context().level() >= ETCD_SESSIONS).then(|| self.sequencer.begin())?;
        Some(NumberedWrite { session: write.session(), pending: Box::new(write) })
    }

    fn is_cut_off(&self) -> bool {
        self.server.shared().locator.is_cut_off()
    }

    fn quota(&self) -> Quota {
        let shared = self.server.shared();
        let view = shared.view.load();
        let tenant = view.keyspace(&self.name).and_then(|keyspace| view.policies().tenant(keyspace.tenant_id));
        tenant.map_or_else(Quota::default, |tenant| Quota {
            bytes: tenant.bytes,
            is_exceeded: shared.quotas.is_full(tenant, Instant::now()),
        })
    }

    fn leadership(&self) -> Leadership {
        self.shard().map_or(Leadership::Doubtful, |shard| leadership::leadership(self.server.shared(), &shard))
    }

    fn election_timeout(&self) -> Duration {
        leadership::election_timeout(self.server.shared())
    }

    /// The simulation's store has few keys.
    #[cfg(feature = "sim")]
    fn large_deletion_keys_min(&self) -> i64 {
        2
    }

    async fn pin(&self, store: Identity, id: u64, change: PinChange, timeout: Duration) -> Result<(), ServiceError> {
        self.server.etcd_pin(&self.name, store.keyspace_id, id, change, timeout).await
    }

    async fn scratch_file(&self) -> Option<Box<dyn ScratchFile>> {
        scratch::create(self.server.shared().host.context().data().clone()).await
    }

    async fn members(&self, uses_tls: bool) -> Vec<Member> {
        let named = (self.chosen_by == ChosenBy::Address).then_some(self.name.as_str());
        self.members.members(named, if uses_tls { "https" } else { "http" }).await
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks.spawn_boxed(stop.run_until_cancelled_owned(contain_future(Scope::Job, task)));
    }

    fn count_watches(&self, change: i64) {
        self.server.metrics().etcd.watches.inc_by(change);
        let mut counts = self.server.shared().etcd_watches.lock();
        let count = counts.remove(&self.name).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            counts.insert(self.name.clone(), count);
        }
    }

    fn count_slow_watch(&self) {
        self.server.metrics().etcd.slow_watches.inc();
    }
}

/// The authenticated client of one etcd request or stream.
pub(crate) struct EtcdCaller {
    pub(crate) keyspace: Arc<ServedKeyspace>,
    pub(crate) caller: Caller,
    /// The client's address, for the audit log.
    pub(crate) address: IpAddr,
    /// False if the last call or check found that the keyspace does not audit reads, so that the request has no event.
    pub(crate) is_audited: AtomicBool,
    /// Counts a long-lived stream towards the limit of the caller's tenant.
    pub(crate) _stream: Option<TenantConnection>,
}

impl EtcdCaller {
    fn check_grants(&self, verb: Verb, keys: Option<Selection<'_>>) -> Result<(), AccessError> {
        let view = self.keyspace.server.shared().view.load();
        let permissions = self.caller.permissions(view.access(), now_ms)?;
        if matches!(permissions, CallerPermissions::Free) {
            return Ok(());
        }
        // The feed ends the watches of a deleted keyspace, with a better error.
        let Some(keyspace) = view.keyspace(&self.keyspace.name) else { return Ok(()) };
        let keyspace = NamedKeyspace { id: keyspace.keyspace_id, name: &keyspace.name };
        permissions.may_touch(verb, keyspace, &keys.map_or(KeyScope::Some, scope))
    }

    /// Returns the keyspace's policy if it has begun to audit reads since the last call of this method.
    fn newly_audited<'v>(&self, view: &'v CatalogView) -> Option<&'v Policy> {
        let keyspace = view.policies().is_any().then(|| view.keyspace(&self.keyspace.name)).flatten();
        let policy = keyspace.and_then(|keyspace| view.policies().auditing_reads(keyspace.keyspace_id));
        let was_audited = self.is_audited.swap(policy.is_some(), Ordering::Relaxed);
        policy.filter(|_| !was_audited)
    }

    /// Records a stream that was already running when its keyspace began to audit reads.
    fn audit_running(&self, action: &str) {
        let shared = self.keyspace.server.shared();
        let view = shared.view.load();
        if let Some(policy) = self.newly_audited(&view) {
            shared.audit_read(Actor::of(&self.caller, Some(self.address), &view), policy, action, None);
        }
    }

    /// Fails if the user has been given another keyspace. Its streams must then end, or the client would combine the
    /// revisions and leases of two stores.
    fn check_keyspace(&self) -> Result<(), ServiceError> {
        let ServedKeyspace { server, name, chosen_by, .. } = &*self.keyspace;
        if *chosen_by == ChosenBy::User && keyspace_of(&self.caller, server.shared().view.load().access()) != name {
            return Err(refused("the user no longer has this etcd keyspace: connect again, and read the keys again"));
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl kv_etcd::node::Caller for EtcdCaller {
    async fn call(&self, call: Call, session: Option<Session>, timeout: Duration) -> Result<Reply, ServiceError> {
        self.check_keyspace()?;
        let server = &self.keyspace.server;
        // The call gets an event of its own.
        self.newly_audited(&server.shared().view.load());
        let requester = Requester::of_etcd(self.caller.clone(), self.address);
        server.etcd_call(&requester, &self.keyspace.name, call, session, timeout).await
    }

    fn check(&self, verb: Verb, keys: Option<Selection<'_>>, audit_as: Option<&str>) -> Result<(), ServiceError> {
        let Err(error) = self.check_grants(verb, keys) else {
            if let Some(action) = audit_as.filter(|_| verb == Verb::Read && keys.is_some()) {
                self.audit_running(action);
            }
            return self.check_keyspace();
        };
        if let Some(action) = audit_as {
            let shared = self.keyspace.server.shared();
            let actor = shared.actor(&self.caller, Some(self.address));
            shared.audit_keyspace_denial(&actor, action, &self.keyspace.name, error.clone());
        }
        Err(error.into())
    }

    fn count_operation(&self) -> Option<Duration> {
        self.keyspace.server.count_operation(&self.caller, &self.keyspace.name).err()?.retry_after()
    }

    fn access_changes(&self) -> BoxStream<'static, ()> {
        let shared = Arc::clone(self.keyspace.server.shared());
        let start = (shared.current.watch(), self.caller.clone(), shared, false);
        let changes = stream::unfold(start, |(mut catalog, caller, shared, has_checked)| async move {
            if has_checked {
                tokio::time::sleep(ACCESS_CHECK_INTERVAL).await;
            }
            let lapsed = caller.lapsed(shared.view.load().access(), now_ms);
            tokio::select! {
                biased;
                changed = catalog.changed() => changed.ok()?,
                () = lapsed => {}
            }
            Some(((), (catalog, caller, shared, true)))
        });
        changes.boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_that_outlasts_a_partition_is_permanent() {
        assert!(is_permanent(&ServiceError::invalid("name", "is reserved")));
        assert!(!is_permanent(&ServiceError::invalid("replicas", "is 3, but too few nodes are reachable")));
        assert!(!is_permanent(&creating("the catalog has no leader")));
    }
}
