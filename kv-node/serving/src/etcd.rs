//! Implements the traits through which the etcd frontend (kv-etcd) reaches this node.
//!
//! Invariants: a keyspace is created on first use only in an insecure cluster, and only if this process has never seen
//! it. Running clients would otherwise find an empty store in place of a deleted one, and block its restore. A keyspace
//! that only a user's record names is never created.
//!
//! Not here: the ports (`listen::etcd`); the calls to the shard (`requests::etcd`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf as _;
use futures::future::{BoxFuture, join_all};
use kv_etcd::node::{Identity, Quota};
use kv_node_base::config::etcd_address::{self, EtcdAddress};
use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::access::Access;
use kv_node_state::connections::port::Serving;
use kv_node_state::node::shared::TenantConnection;
use kv_node_state::router::{creating, tenant_of};
use kv_node_state::security::access::caller::{Caller, CallerPermissions, NamedKeyspace};
use kv_node_state::security::access::denial::AccessError;
use kv_proto::errors::ServiceError;
use kv_proto::etcd::{DEFAULT_KEYSPACE, Selection};
use kv_proto::ids::NodeId;
use kv_proto::levels::ETCD;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::admin::v1::{ListSettingsRequest, Node};
use kv_proto::pb::etcd::etcdserverpb::Member;
use kv_proto::pb::etcd::shard::{Call, Reply};
use kv_raft::panics::{Scope, contain_future};
use kv_raft::tasks::SpawnBoxed as _;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::requests::etcd::scope;
use crate::requests::local::check_level;
use crate::serve::Server;

/// How long MemberList waits for another node's addresses.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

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
    /// The last known addresses of each node that select the keyspace in the same way.
    addresses: Mutex<BTreeMap<u64, Vec<EtcdAddress>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl ServedKeyspace {
    pub(crate) fn new(server: Server, name: String, chosen_by: ChosenBy, serving: &Serving) -> Arc<Self> {
        Arc::new(Self {
            may_create: AtomicBool::new(chosen_by == ChosenBy::Address || name == DEFAULT_KEYSPACE),
            name,
            chosen_by,
            cluster_hash: digest(&SHA256, server.shared().cluster_id().as_bytes()).as_ref().get_u64(),
            creation: tokio::sync::Mutex::default(),
            addresses: Mutex::default(),
            tasks: serving.tasks().clone(),
            stop: serving.stop().clone(),
            server,
        })
    }

    /// Returns whether the catalog has the keyspace. If so, this process will never create it.
    pub(crate) fn check_existence(&self) -> bool {
        kv_etcd::node::Node::identity(self).is_ok()
    }

    /// Returns a node's `etcd_listen`, or `None` if the node does not answer.
    async fn addresses_of(&self, id: NodeId) -> Option<Vec<EtcdAddress>> {
        let shared = self.server.shared();
        if id == shared.node() {
            return Some(shared.config.etcd_listen.clone());
        }
        let listed = shared.peers.call(id, ListSettingsRequest {}, MEMBER_TIMEOUT).await?;
        let setting = listed.settings.iter().find(|setting| setting.name == "etcd_listen");
        Some(setting.and_then(|setting| etcd_address::parse(&setting.value).ok()).unwrap_or_default())
    }

    /// Returns `None` for a node that does not serve the keyspace. A node that has never answered has no client URL.
    async fn member(&self, node: &Node, scheme: &str) -> Option<Member> {
        let id = NodeId(node.node_id);
        if let Some(all) = self.addresses_of(id).await {
            let named = (self.chosen_by == ChosenBy::Address).then_some(&self.name);
            let served = all.iter().filter(|address| address.keyspace.as_ref() == named);
            self.addresses.lock().insert(id.0, served.cloned().collect());
        }
        let known = self.addresses.lock().get(&id.0).cloned();
        let served = known.iter().flatten();
        let urls: Vec<_> = served.map(|address| format!("{scheme}://{}", address.advertised(&node.address))).collect();
        (known.is_none() || !urls.is_empty()).then(|| Member {
            id: id.0,
            name: format!("node-{}", id.0),
            peer_ur_ls: vec![format!("{scheme}://{}", node.address)],
            client_ur_ls: urls,
            is_learner: false,
        })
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
            keyspace_id: keyspace.keyspace_id,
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
            Some(status) => status.message().to_owned(),
            None => "its shard is electing a leader".to_owned(),
        };
        found().unwrap_or_else(|| Err(creating(&format!("keyspace {:?} is being created: {why}", self.name))))
    }

    async fn follow_up(&self, call: Call, timeout: Duration) -> Result<Reply, ServiceError> {
        self.server.etcd_follow_up(&self.name, call, timeout).await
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

    async fn members(&self, uses_tls: bool) -> Vec<Member> {
        let view = self.server.shared().view.load_full();
        let scheme = if uses_tls { "https" } else { "http" };
        let members: Vec<_> = view.members().map(|node| self.member(node, scheme)).collect();
        join_all(members).await.into_iter().flatten().collect()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks.spawn_boxed(stop.run_until_cancelled_owned(contain_future(Scope::Job, task)));
    }

    fn count_watches(&self, change: i64) {
        self.server.metrics().etcd.watches.inc_by(change);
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
    /// Counts a long-lived stream towards the limit of the caller's tenant.
    pub(crate) _stream: Option<TenantConnection>,
}

impl EtcdCaller {
    /// Checks that the caller may still read the keys of a watch.
    fn check_watch(&self, keys: Selection<'_>) -> Result<(), AccessError> {
        let view = self.keyspace.server.shared().view.load();
        let permissions = self.caller.permissions(view.access(), now_ms)?;
        if matches!(permissions, CallerPermissions::Free) {
            return Ok(());
        }
        // The feed ends the watches of a deleted keyspace, with a better error.
        let Some(keyspace) = view.keyspace(&self.keyspace.name) else { return Ok(()) };
        let keyspace = NamedKeyspace { id: keyspace.keyspace_id, name: &keyspace.name };
        permissions.may_touch(Verb::Read, keyspace, &scope(keys))
    }

    /// Returns whether the user has been given another keyspace. Its streams must then end, or the client would combine
    /// the revisions and leases of two stores.
    fn has_moved(&self) -> bool {
        let ServedKeyspace { server, name, chosen_by, .. } = &*self.keyspace;
        *chosen_by == ChosenBy::User && keyspace_of(&self.caller, server.shared().view.load().access()) != name
    }
}

#[tonic::async_trait]
impl kv_etcd::node::Caller for EtcdCaller {
    async fn call(&self, call: Call, timeout: Duration) -> Result<Reply, ServiceError> {
        if self.has_moved() {
            return Err(refused("the user no longer has this etcd keyspace: connect again, and read the keys again"));
        }
        let server = self.keyspace.server.for_client(Some(self.address));
        server.etcd_call(&self.caller, &self.keyspace.name, call, timeout).await
    }

    fn is_revoked(&self, keys: Selection<'_>) -> bool {
        if self.has_moved() {
            return true;
        }
        let Err(error) = self.check_watch(keys) else { return false };
        let shared = self.keyspace.server.shared();
        let actor = shared.actor(&self.caller, Some(self.address));
        shared.audit_keyspace_denial(&actor, "etcd_watch", &self.keyspace.name, error);
        true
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
