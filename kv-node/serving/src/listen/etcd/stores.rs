//! The stores of a node's etcd ports, and the choice among them by address or by user.
//!
//! Invariants: finding an open store takes no lock; a store without clients has no task and no timer.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kv_etcd::{Frontend, Settings};
use kv_node_state::connections::port::Serving;
use kv_node_state::security::access::caller::Caller;
use kv_proto::etcd::DEFAULT_KEYSPACE;

use crate::etcd::{ChosenBy, ServedKeyspace, keyspace_of};
use crate::serve::Server;

/// A keyspace with its frontend.
pub(super) struct Store {
    pub(super) keyspace: Arc<ServedKeyspace>,
    pub(super) frontend: Frontend,
}

impl Store {
    fn open(server: &Server, name: &str, chosen_by: ChosenBy, settings: &Settings, serving: &Serving) -> Arc<Self> {
        let keyspace = ServedKeyspace::new(server.clone(), name.to_owned(), chosen_by, serving);
        Arc::new(Self { frontend: Frontend::new(Arc::<ServedKeyspace>::clone(&keyspace), settings.clone()), keyspace })
    }
}

/// The stores that an address serves.
pub(super) struct Stores {
    server: Server,
    settings: Settings,
    serving: Serving,
    chosen_by: ChosenBy,
    /// The store that the address names, or else that of the users without their own.
    default: Arc<Store>,
    /// The users' own stores by name, each from its first request until its keyspace is deleted.
    of_users: ArcSwap<BTreeMap<String, Arc<Store>>>,
}

impl Stores {
    /// `keyspace` is the one that the address names.
    pub(super) fn new(server: Server, keyspace: Option<&str>, settings: Settings, serving: Serving) -> Arc<Self> {
        let chosen_by = if keyspace.is_some() { ChosenBy::Address } else { ChosenBy::User };
        let default = Store::open(&server, keyspace.unwrap_or(DEFAULT_KEYSPACE), chosen_by, &settings, &serving);
        Arc::new(Self { server, settings, serving, chosen_by, default, of_users: ArcSwap::default() })
    }

    /// Returns the store of an authenticated caller.
    pub(super) fn of(&self, caller: &Caller) -> Arc<Store> {
        if self.chosen_by == ChosenBy::Address {
            return Arc::clone(&self.default);
        }
        let view = self.server.shared().view.load();
        let name = keyspace_of(caller, view.access());
        if name == DEFAULT_KEYSPACE {
            return Arc::clone(&self.default);
        }
        if let Some(store) = self.of_users.load().get(name) {
            return Arc::clone(store);
        }
        let opened = Store::open(&self.server, name, ChosenBy::User, &self.settings, &self.serving);
        let before = self.of_users.rcu(|stores| {
            let mut stores = BTreeMap::clone(stores);
            stores.entry(name.to_owned()).or_insert_with(|| Arc::clone(&opened));
            stores
        });
        before.get(name).cloned().unwrap_or(opened)
    }

    /// Returns whether a load balancer should use the address. A probe names no user, and one unavailable store must
    /// not take the address from the others. So an address with several stores reports the health of its node.
    pub(super) async fn is_healthy(&self) -> bool {
        let shared = self.server.shared();
        let view = shared.view.load_full();
        if !shared.readiness.is_ready() {
            return false;
        }
        if self.chosen_by == ChosenBy::User && view.catalog().users.iter().any(|user| !user.etcd_keyspace.is_empty()) {
            return !shared.editor.lacks_quorum(&view);
        }
        self.default.frontend.is_healthy().await
    }

    fn apply_catalog(&self) {
        self.default.keyspace.check_existence();
        if self.of_users.load().values().any(|store| !store.keyspace.check_existence()) {
            self.of_users.rcu(|stores| {
                let mut stores = BTreeMap::clone(stores);
                stores.retain(|_, store| store.keyspace.check_existence());
                stores
            });
        }
    }
}

/// Notes the creation and the deletion of keyspaces, also on a node without clients.
pub(super) async fn follow_catalog(server: Server, all: Vec<Arc<Stores>>) {
    let mut catalog = server.shared().current.watch();
    loop {
        all.iter().for_each(|stores| stores.apply_catalog());
        if catalog.changed().await.is_err() {
            return;
        }
    }
}
