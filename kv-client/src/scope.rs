//! State that all requests on one keyspace share: the client's connections, the keyspace's name and its route cache.
//!
//! Not here: the public handle (`keyspace`) and the request loop (`execute`).

use std::fmt;
use std::sync::Arc;

use crate::core::Core;
use crate::hot_keys::HotKeys;
use crate::route_cache::RouteCache;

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
}

impl Scope {
    pub(crate) fn new(core: Arc<Core>, name: Arc<str>, link: u64) -> Arc<Self> {
        let routes = Arc::new(RouteCache::new(core.clone(), name.clone()));
        Arc::new(Self { core, name, routes, hot_keys: HotKeys::default(), link })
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
