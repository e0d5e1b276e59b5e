//! [`Client`] and its builder: connects to a cluster and creates handles for keyspaces.
//!
//! Not here: the request builders (`requests`) and administration (`admin`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kv_net::tls::connector::Connector;
use kv_proto::errors::{Outcome, ServiceError};
use parking_lot::Mutex;

use crate::admin::Admin;
use crate::cached::CacheRequest;
use crate::connection::{ConnectionOptions, Credentials, NodePool};
use crate::consumer::ConsumerRequest;
use crate::core::{Core, Timeouts};
use crate::data::Data;
use crate::election::Election;
use crate::error::{Error, Result};
use crate::execute::Deadline;
use crate::keyspace::Keyspace;
use crate::lease::LeaseRequest;
use crate::lock::LockRequest;
use crate::redis::Redis;
use crate::requests::{
    Batch, BatchGet, CompareAndSet, Delete, DeleteRange, Expire, Get, GetTimeToLive, Increment, Put, RunTransaction,
    Scan, TakeSnapshot, Watch,
};
use crate::routes::Routes;
use crate::scope::DEFAULT;

/// The pause between rounds of connection attempts. Each circuit breaker decides when its node is dialled again.
const CONNECT_BACKOFF: Duration = Duration::from_millis(50);

/// How long `close` waits for the releases of dropped locks and leases.
const RELEASE_TIMEOUT_AT_CLOSE: Duration = Duration::from_secs(1);

/// The default timeout of a request, long enough for several leader elections.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The default timeout of an attempt: well above a slow response, and below the request timeout.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of keyspace handles that the client caches, with their routes.
const KEYSPACES_KEPT_MAX: usize = 1024;

/// A connection to a cluster. Cheap to clone; clones share connections, routes and the retry budget.
///
/// ```no_run
/// use kv_client::Client;
///
/// # async fn run() -> Result<(), kv_client::Error> {
/// let client = Client::connect(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]).await?;
/// client.put("greeting", "hello").await?;
/// let entry = client.get("greeting").await?.expect("just written");
/// assert_eq!(entry.value, "hello");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Client {
    core: Arc<Core>,
    default: Keyspace,
    keyspaces: Arc<Mutex<BTreeMap<Arc<str>, Keyspace>>>,
}

/// Connection options, created by [`Client::builder`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    timeouts: Timeouts,
    connection: ConnectionOptions,
    cluster_id: Option<Arc<str>>,
    keyspace: Arc<str>,
}

impl ClientBuilder {
    /// Sets the addresses of nodes, as `host:port`. One reachable node is enough to discover the others.
    pub fn endpoints<E: Into<String>>(mut self, endpoints: impl IntoIterator<Item = E>) -> Self {
        self.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the default timeout of a request, including retries. Default 5 s, at most 60 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.request = timeout;
        self
    }

    /// Sets the timeout of one attempt, after which the client tries another node. Default 2 s. It doubles after each
    /// timeout, up to 30 s, and is longer for a large request and while bulk data moves on the connection.
    pub fn attempt_timeout(mut self, timeout: Duration) -> Self {
        self.timeouts.attempt = timeout;
        self
    }

    /// Sets the timeout for connecting to a node. Default 1 s. It doubles after each timeout, up to 8 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connection.connect_timeout = timeout;
        self
    }

    /// Sets the interval and timeout of keepalive pings. Default 500 ms and 1 s.
    pub fn keepalive(mut self, interval: Duration, timeout: Duration) -> Self {
        self.connection.keepalive_interval = interval;
        self.connection.keepalive_timeout = timeout;
        self
    }

    /// Compresses large requests and responses with zstd, where the node agrees. This trades CPU time for bandwidth.
    /// Off by default.
    pub fn compression(mut self, is_enabled: bool) -> Self {
        self.connection.compression = is_enabled;
        self
    }

    /// Names the program in the `User-Agent` of its requests, as in `billing/1.4`.
    pub fn user_agent(mut self, name: impl Into<String>) -> Self {
        self.connection.user_agent = name.into();
        self
    }

    /// Enables TLS; see [`crate::tls`]. Connections are unencrypted by default.
    pub fn tls(mut self, tls: Connector) -> Self {
        self.connection.tls = tls;
        self
    }

    /// Sets the credentials for a cluster that requires authentication.
    pub fn credentials(mut self, credentials: Credentials) -> Self {
        self.connection.credentials = credentials;
        self
    }

    /// Refuses nodes of any other cluster. By default the client adopts the cluster id of the first response.
    pub fn cluster_id(mut self, id: impl AsRef<str>) -> Self {
        self.cluster_id = Some(Arc::from(id.as_ref()));
        self
    }

    /// Sets the keyspace that the client's own request methods use. Default `default`.
    pub fn keyspace(mut self, name: impl AsRef<str>) -> Self {
        self.keyspace = Arc::from(name.as_ref());
        self
    }

    /// Builds a client that connects on first use.
    ///
    /// # Errors
    /// [`Error::Usage`] if there is no endpoint, or an endpoint is not `host:port`.
    pub fn build_lazy(self) -> Result<Client> {
        let endpoints = kv_proto::address::list(self.endpoints.iter().map(String::as_str));
        let endpoints = endpoints.map_err(|fault| Error::usage(format!("endpoint {fault}")))?;
        if endpoints.is_empty() {
            return Err(Error::usage("at least one endpoint is needed: host:port of any node"));
        }
        let endpoints = endpoints.into_iter().map(Arc::from).collect();
        let pool = NodePool::new(self.connection);
        let core = Arc::new(Core::new(pool, endpoints, self.timeouts, self.cluster_id));
        let default = Keyspace::new(core.clone(), self.keyspace.clone());
        let keyspaces = Arc::new(Mutex::new(BTreeMap::from([(self.keyspace, default.clone())])));
        Ok(Client { core, default, keyspaces })
    }

    /// Builds a client and connects to the cluster.
    ///
    /// # Errors
    /// As [`ClientBuilder::build_lazy`], or if all endpoints refuse, or none answers within the timeout, or a token
    /// file or provider gives no token.
    pub async fn build(self) -> Result<Client> {
        let client = self.build_lazy()?;
        client.reach().await?;
        Ok(client)
    }

    /// An alias of [`ClientBuilder::build`].
    ///
    /// # Errors
    /// See [`ClientBuilder::build`].
    pub async fn connect(self) -> Result<Client> {
        self.build().await
    }
}

impl Client {
    /// Connects with default options.
    ///
    /// # Errors
    /// If no endpoint answers.
    pub async fn connect<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Result<Self> {
        Self::builder().endpoints(endpoints).build().await
    }

    /// Returns a builder with default options.
    pub fn builder() -> ClientBuilder {
        ClientBuilder {
            endpoints: vec![],
            timeouts: Timeouts { request: REQUEST_TIMEOUT, attempt: ATTEMPT_TIMEOUT },
            connection: ConnectionOptions::default(),
            cluster_id: None,
            keyspace: Arc::from(DEFAULT),
        }
    }

    /// Returns a handle for a keyspace. The keyspace need not exist yet; requests fail until it does.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Keyspace {
        let mut keyspaces = self.keyspaces.lock();
        if let Some(keyspace) = keyspaces.get(name) {
            return keyspace.clone();
        }
        let name: Arc<str> = Arc::from(name);
        let keyspace = Keyspace::new(self.core.clone(), name.clone());
        if keyspaces.len() < KEYSPACES_KEPT_MAX {
            keyspaces.insert(name, keyspace.clone());
        }
        keyspace
    }

    /// Returns a handle for Redis commands on a database, 0 to 15.
    #[must_use]
    pub fn redis(&self, database: u32) -> Redis {
        Redis::new(self.core.clone(), database)
    }

    /// Returns the administration client.
    #[must_use]
    pub fn admin(&self) -> Admin {
        Admin::new(self.core.clone())
    }

    /// Returns the cluster's id, once it is known.
    #[must_use]
    pub fn cluster_id(&self) -> Option<&str> {
        self.core.cluster().map(|id| &**id)
    }

    /// Reads a key; see [`Keyspace::get`].
    pub fn get(&self, key: impl Into<Data>) -> Get {
        self.default.get(key)
    }

    /// Writes a key; see [`Keyspace::put`].
    pub fn put(&self, key: impl Into<Data>, value: impl Into<Data>) -> Put {
        self.default.put(key, value)
    }

    /// Deletes a key; see [`Keyspace::delete`].
    pub fn delete(&self, key: impl Into<Data>) -> Delete {
        self.default.delete(key)
    }

    /// Deletes the keys with a prefix; see [`Keyspace::delete_prefix`].
    pub fn delete_prefix(&self, prefix: impl Into<Data>) -> DeleteRange {
        self.default.delete_prefix(prefix)
    }

    /// Deletes the keys from `start` to before `end`; see [`Keyspace::delete_range`].
    pub fn delete_range(&self, start: impl Into<Data>, end: impl Into<Data>) -> DeleteRange {
        self.default.delete_range(start, end)
    }

    /// Deletes every key; see [`Keyspace::delete_all`].
    pub fn delete_all(&self) -> DeleteRange {
        self.default.delete_all()
    }

    /// Atomically adds to a counter; see [`Keyspace::increment`].
    pub fn increment(&self, key: impl Into<Data>, delta: i64) -> Increment {
        self.default.increment(key, delta)
    }

    /// Reads a key's remaining TTL; see [`Keyspace::ttl`].
    pub fn ttl(&self, key: impl Into<Data>) -> GetTimeToLive {
        self.default.ttl(key)
    }

    /// Sets a key's TTL; see [`Keyspace::expire`].
    pub fn expire(&self, key: impl Into<Data>, ttl: Duration) -> Expire {
        self.default.expire(key, ttl)
    }

    /// Sets a key's expiry time; see [`Keyspace::expire_at`].
    pub fn expire_at(&self, key: impl Into<Data>, time: SystemTime) -> Expire {
        self.default.expire_at(key, time)
    }

    /// Removes a key's TTL; see [`Keyspace::persist`].
    pub fn persist(&self, key: impl Into<Data>) -> Expire {
        self.default.persist(key)
    }

    /// Writes or deletes a key conditionally; see [`Keyspace::compare_and_set`].
    pub fn compare_and_set(&self, key: impl Into<Data>) -> CompareAndSet {
        self.default.compare_and_set(key)
    }

    /// Reads many keys; see [`Keyspace::batch_get`].
    pub fn batch_get<K: Into<Data>>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet {
        self.default.batch_get(keys)
    }

    /// Starts an atomic batch of writes; see [`Keyspace::batch`].
    pub fn batch(&self) -> Batch {
        self.default.batch()
    }

    /// Runs a function as a serializable transaction; see [`RunTransaction`].
    pub fn transaction<F>(&self, run: F) -> RunTransaction<F> {
        self.default.transaction(run)
    }

    /// Takes a snapshot for consistent reads at one timestamp; see [`TakeSnapshot`].
    pub fn snapshot(&self) -> TakeSnapshot {
        self.default.snapshot()
    }

    /// Reads ranges of keys; see [`Keyspace::scan`].
    pub fn scan(&self) -> Scan {
        self.default.scan()
    }

    /// Streams changes as they are committed; see [`Keyspace::watch`].
    pub fn watch(&self) -> Watch {
        self.default.watch()
    }

    /// Caches keys in memory; see [`Keyspace::cached`].
    pub fn cached(&self) -> CacheRequest {
        self.default.cached()
    }

    /// Joins a consumer group; see [`Keyspace::consumer`].
    pub fn consumer(&self, name: impl Into<String>) -> ConsumerRequest {
        self.default.consumer(name)
    }

    /// Acquires a lock; see [`Keyspace::lock`].
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        self.default.lock(name)
    }

    /// Returns a named leader election; see [`Keyspace::election`].
    pub fn election(&self, name: impl Into<String>) -> Election {
        self.default.election(name)
    }

    /// Grants a lease; see [`Keyspace::lease`].
    pub fn lease(&self, ttl: Duration) -> LeaseRequest {
        self.default.lease(ttl)
    }

    /// Returns the routes to the keyspace's shards.
    ///
    /// # Errors
    /// See [`Keyspace::routes`].
    pub async fn routes(&self) -> Result<Arc<Routes>> {
        self.default.routes().await
    }

    /// Fails requests in flight, closes all connections and waits until they are closed. Releases of dropped locks and
    /// leases first get up to a second to finish. Dropping all clones also closes the connections, without waiting.
    pub async fn close(&self) {
        // A claim or lease that is not deleted in time expires.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT_AT_CLOSE, self.finish_releases()).await;
        self.core.pool.close().await;
    }

    /// Waits for the requests that release dropped locks, leases and snapshot guards, and that withdraw the claims of
    /// cancelled waits for a lock. Each of these requests has at most the client's timeout.
    pub async fn finish_releases(&self) {
        self.core.pool.finish_releases().await;
    }

    /// Waits until a node responds. Most errors count as a response, because a starting cluster has no keyspace yet.
    async fn reach(&self) -> Result<()> {
        let deadline = Deadline::after(self.core.timeouts.request);
        let loaded = self.core.pool.load_first_token(deadline.at).await;
        loaded.map_err(|error| Error::from_call(error, Outcome::NotApplied, 0))?;
        loop {
            let Err(error) = self.default.0.routes.refresh(deadline.at).await else { return Ok(()) };
            match error.service() {
                // This process may be the slow one, so fail before the deadline only if every endpoint refuses.
                None if !self.core.pool.all_refuse(self.core.endpoints()) && deadline.remaining() > CONNECT_BACKOFF => {
                    tokio::time::sleep(CONNECT_BACKOFF).await
                }
                Some(ServiceError::ClusterMismatch { .. } | ServiceError::Invalid { .. }) | None => {
                    return Err(Error::from_call(error, Outcome::NotApplied, 1));
                }
                Some(_) => return Ok(()),
            }
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.core.endpoints()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::pb::ListNodesRequest;
    use std::future::IntoFuture as _;

    fn sent<T: Send>(_: &T) {}

    #[test]
    fn every_request_can_move_between_threads() {
        let client = Client::builder().endpoints(["127.0.0.1:1"]).build_lazy().unwrap();
        sent(&client.put("a", "b").into_future());
        sent(&client.scan().stream());
        let admin = client.admin();
        sent(&admin.list_nodes(ListNodesRequest {}));
        sent(&client.routes());
    }

    #[test]
    fn an_endpoint_is_host_and_port() {
        let build = |endpoint: &str| Client::builder().endpoints([endpoint]).build_lazy();
        for good in ["127.0.0.1:7001", "localhost:1", "http://node.example:80/", "[::1]:7001"] {
            assert!(build(good).is_ok(), "{good}");
        }
        for bad in ["", "7001", ":7001", "host", "host:port", "host:70000"] {
            assert!(matches!(build(bad), Err(Error::Usage { .. })), "{bad}");
        }
        assert!(Client::builder().build_lazy().is_err());
        let client = Client::builder().endpoints(["a:1, b:2,", ""]).build_lazy().unwrap();
        assert_eq!(client.core.endpoints().len(), 2);
    }
}
