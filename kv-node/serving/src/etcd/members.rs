//! The etcd addresses of the cluster's nodes, for MemberList.
//!
//! Invariants: a node is asked as soon as it is reachable, and again after each restart. Its addresses are therefore
//! known while it is down, and MemberList never waits for an unreachable node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::config::etcd_address::{self, EtcdAddress};
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{ListSettingsRequest, Node};
use kv_proto::pb::etcd::etcdserverpb::Member;
use parking_lot::Mutex;

use crate::serve::Server;

/// How long another node may take to list its addresses.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause before a node that has not answered is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The `etcd_listen` of one process.
struct Listed {
    incarnation: u64,
    addresses: Vec<EtcdAddress>,
}

/// The last known addresses of the other nodes, which all stores of this node share.
pub(crate) struct MemberDirectory {
    server: Server,
    listed: Mutex<BTreeMap<NodeId, Listed>>,
}

impl MemberDirectory {
    pub(crate) fn new(server: Server) -> Arc<Self> {
        Arc::new(Self { server, listed: Mutex::default() })
    }

    /// Keeps the directory current.
    pub(crate) async fn follow(self: Arc<Self>) {
        let mut alive = self.server.shared().host.context().transport().watch_alive();
        loop {
            if !self.refresh().await {
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if alive.changed().await.is_err() {
                return;
            }
        }
    }

    /// Asks the live nodes that have started since they last answered. Returns whether all have answered.
    async fn refresh(&self) -> bool {
        let alive = self.server.shared().host.context().transport().watch_alive().borrow().clone();
        let asked: Vec<_> = alive.into_iter().map(|(node, incarnation)| self.ask(node, incarnation)).collect();
        join_all(asked).await.iter().all(Option::is_some)
    }

    async fn ask(&self, node: NodeId, incarnation: u64) -> Option<()> {
        let is_known = self.listed.lock().get(&node).is_some_and(|listed| listed.incarnation == incarnation);
        if !is_known {
            let response = self.server.shared().peers.call(node, ListSettingsRequest {}, MEMBER_TIMEOUT).await?;
            let setting = response.settings.iter().find(|setting| setting.name == "etcd_listen");
            let addresses = setting.and_then(|setting| etcd_address::parse(&setting.value).ok()).unwrap_or_default();
            self.listed.lock().insert(node, Listed { incarnation, addresses });
        }
        Some(())
    }

    /// Lists the nodes with an address that names `keyspace`. A node that has never answered has no client URL.
    pub(super) async fn members(&self, keyspace: Option<&str>, scheme: &str) -> Vec<Member> {
        self.refresh().await;
        let shared = self.server.shared();
        let listed = self.listed.lock();
        let member = |node: &Node| {
            let id = NodeId(node.node_id);
            let own = (id == shared.node()).then_some(&shared.config.etcd_listen);
            let known = own.or_else(|| listed.get(&id).map(|listed| &listed.addresses));
            let served = known.into_iter().flatten().filter(|address| address.keyspace.as_deref() == keyspace);
            let urls: Vec<_> =
                served.map(|address| format!("{scheme}://{}", address.advertised(&node.address))).collect();
            (known.is_none() || !urls.is_empty()).then(|| Member {
                id: id.0,
                name: format!("node-{}", id.0),
                peer_ur_ls: vec![format!("{scheme}://{}", node.address)],
                client_ur_ls: urls,
                is_learner: false,
            })
        };
        shared.view.load().members().filter_map(member).collect()
    }
}
