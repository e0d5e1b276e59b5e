//! State that all requests on one keyspace share: the client's connections, the keyspace's name and its route cache.
//!
//! Not here: the public handle (`keyspace`) and the request loop (`execute`).

use std::fmt;
use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::v1::KeyspaceIdentity;

use crate::core::Core;
use crate::hot_keys::HotKeys;
use crate::route_cache::RouteCache;
use crate::routes::Routes;

/// The keyspace every cluster has.
pub(crate) const DEFAULT: &str = "default";

/// Shared by all handles of a keyspace and their requests.
pub(crate) struct Scope {
    pub(crate) core: Arc<Core>,
    pub(crate) name: Arc<str>,
    pub(crate) routes: Arc<RouteCache>,
    pub(crate) hot_keys: HotKeys,
    /// The id of the cross-cluster replication link that writes belong to, or 0 for ordinary writes.
    pub(crate) link: u64,
    /// The only keyspace that may serve requests. Without one, they follow the name.
    pub(crate) identity: Option<Identity>,
}

/// Distinguishes a keyspace from others that have had its name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Identity {
    id: KeyspaceId,
    /// `None` if the routes are from a node that does not report it.
    generation: Option<u64>,
}

impl Identity {
    pub(crate) fn of(routes: &Routes) -> Self {
        Self { id: routes.keyspace(), generation: routes.generation() }
    }

    /// Returns the identity for a request header, which is valid only with the generation.
    pub(crate) fn to_pb(self) -> Option<KeyspaceIdentity> {
        self.generation.map(|generation| KeyspaceIdentity { id: self.id.0, generation })
    }
}

impl Scope {
    pub(crate) fn new(core: Arc<Core>, name: Arc<str>, link: u64, identity: Option<Identity>) -> Arc<Self> {
        let routes = Arc::new(RouteCache::new(core.clone(), name.clone()));
        Arc::new(Self { core, name, routes, hot_keys: HotKeys::default(), link, identity })
    }

    /// Returns a scope that shares the route cache, and whose requests fail once a later keyspace has the name.
    pub(crate) fn bound_to_known_routes(&self) -> Arc<Self> {
        Arc::new(Self {
            core: Arc::clone(&self.core),
            name: Arc::clone(&self.name),
            routes: Arc::clone(&self.routes),
            hot_keys: HotKeys::default(),
            link: self.link,
            identity: self.identity.or_else(|| self.routes.known().map(|routes| Identity::of(&routes))),
        })
    }

    /// Fails if the routes are of a later keyspace than `bound`. Nodes would refuse the request until its deadline.
    #[cold]
    pub(crate) fn check_not_replaced(&self, bound: Identity, routes: &Routes) -> Result<(), ServiceError> {
        if routes.keyspace() > bound.id || (bound.generation.is_some() && routes.generation() > bound.generation) {
            let why = format!("keyspace {:?} was deleted and created again, or recovered", self.name);
            return Err(ServiceError::Refused { why, force: String::new() });
        }
        Ok(())
    }

    /// Returns the name for a request header: empty for the default keyspace, which keeps common requests short.
    pub(crate) fn wire_name(&self) -> String {
        if *self.name == *DEFAULT { String::new() } else { self.name.to_string() }
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyspace").field("name", &self.name).finish_non_exhaustive()
    }
}
