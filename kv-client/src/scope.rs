//! State that all requests on one keyspace share: the client's connections, the keyspace's name and its route cache.
//!
//! Not here: the public handle (`keyspace`) and the request loop (`execute`).

use std::fmt;
use std::sync::Arc;

use kv_proto::errors::ServiceError;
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
    pub(crate) identity: Option<KeyspaceIdentity>,
}

impl Scope {
    pub(crate) fn new(core: Arc<Core>, name: Arc<str>, link: u64, identity: Option<KeyspaceIdentity>) -> Arc<Self> {
        let routes = Arc::new(RouteCache::new(core.clone(), name.clone()));
        Arc::new(Self { core, name, routes, hot_keys: HotKeys::default(), link, identity })
    }

    /// Fails if the routes are of a later keyspace than `bound`. Nodes would refuse the request until its deadline.
    #[cold]
    pub(crate) fn check_not_replaced(&self, bound: KeyspaceIdentity, routes: &Routes) -> Result<(), ServiceError> {
        if routes.keyspace().0 > bound.id || routes.generation() > Some(bound.generation) {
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
