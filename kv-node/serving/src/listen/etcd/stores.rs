//! The stores of a node's etcd ports, and the choice among them by address or by user.
//!
//! Invariants: finding an open store takes no lock; a store without clients has no task and no timer.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kv_etcd::node::Leadership;
use kv_etcd::{Error, Frontend, HealthCheck, Settings};
use kv_node_state::connections::port::Serving;
use kv_node_state::security::access::caller::Caller;
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_proto::ids::SYSTEM_SHARD;

use crate::etcd::leadership::leadership;
use crate::etcd::members::MemberDirectory;
use crate::etcd::{ChosenBy, ServedKeyspace, keyspace_of};
use crate::serve::Server;

/// A keyspace with its frontend.
pub(super) struct Store {
    pub(super) keyspace: Arc<ServedKeyspace>,
    pub(super) frontend: Frontend,
}

impl Store {
    fn open(keyspace: Arc<ServedKeyspace>, settings: &Settings) -> Arc<Self> {
        Arc::new(Self { frontend: Frontend::new(Arc::<ServedKeyspace>::clone(&keyspace), settings.clone()), keyspace })
    }
}

/// The stores that an address serves.
pub(super) struct Stores {
    server: Server,
    settings: Settings,
    members: Arc<MemberDirectory>,
    serving: Serving,
    chosen_by: ChosenBy,
    /// The store that the address names, or else that of the users without their own.
    default: Arc<Store>,
    /// The users' own stores by name, each from its first request until its keyspace is deleted.
    of_users: ArcSwap<BTreeMap<String, Arc<Store>>>,
}

impl Stores {
    /// `keyspace` is the one that the address names.
    pub(super) fn new(
        server: Server,
        keyspace: Option<&str>,
        settings: Settings,
        members: Arc<MemberDirectory>,
        serving: Serving,
    ) -> Arc<Self> {
        let chosen_by = if keyspace.is_some() { ChosenBy::Address } else { ChosenBy::User };
        let name = keyspace.unwrap_or(DEFAULT_KEYSPACE).to_owned();
        let keyspace = ServedKeyspace::new(server.clone(), name, chosen_by, Arc::clone(&members), &serving);
        let default = Store::open(keyspace, &settings);
        Arc::new(Self { server, settings, members, serving, chosen_by, default, of_users: ArcSwap::default() })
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
        let members = Arc::clone(&self.members);
        let keyspace =
            ServedKeyspace::new(self.server.clone(), name.to_owned(), ChosenBy::User, members, &self.serving);
        let opened = Store::open(keyspace, &self.settings);
        let before = self.of_users.rcu(|stores| {
            let mut stores = BTreeMap::clone(stores);
            stores.entry(name.to_owned()).or_insert_with(|| Arc::clone(&opened));
            stores
        });
        before.get(name).cloned().unwrap_or(opened)
    }

    /// Runs a health check for a client that names no user. One unavailable store must not take the address from the
    /// others, so an address with several stores checks only whether its node reaches the catalog's quorum.
    pub(super) async fn check(&self, check: HealthCheck) -> Result<(), Error> {
        let shared = self.server.shared();
        let view = shared.view.load_full();
        if self.chosen_by == ChosenBy::Address || view.catalog().users.iter().all(|user| user.etcd_keyspace.is_empty())
        {
            return self.default.frontend.check(check).await;
        }
        let is_lost = match check {
            HealthCheck::Responsive | HealthCheck::Space | HealthCheck::SerializableRead => false,
            HealthCheck::Leader => {
                view.shard(SYSTEM_SHARD).is_some_and(|shard| leadership(shared, shard) == Leadership::Absent)
            }
            HealthCheck::LinearizableRead => shared.editor.lacks_quorum(&view),
        };
        if is_lost { Err(Error::NoLeader) } else { Ok(()) }
    }

    /// Like [`Self::check`], but also fails while the node starts or stops.
    pub(super) async fn check_ready(&self, check: HealthCheck) -> Result<(), Error> {
        if self.server.shared().readiness.is_ready() { self.check(check).await } else { Err(Error::Stopped) }
    }

    /// Fails if the node's own replica does not respond. A restart would not help a missing, closed or remote store.
    pub(super) async fn check_live(&self) -> Result<(), Error> {
        if !self.default.keyspace.has_local_voter() {
            return Ok(());
        }
        let result = self.check(HealthCheck::Responsive).await;
        if result == Err(Error::TimedOut) { result } else { Ok(()) }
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
