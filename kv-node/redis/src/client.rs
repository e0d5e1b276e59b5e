//! The state of a Redis connection that other tasks can access, for CLIENT LIST, CLIENT KILL and pub/sub delivery.
//!
//! Not here: the connection's I/O and its in-flight commands (`connection`).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures::task::AtomicWaker;
use kv_proto::pb::v1::{KeyspaceIdentity, UserRange};
use kv_resp::{Protocol, Reply};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::failure::Failure;
use crate::node::Caller;
use crate::pushes::Pushes;

/// A subscriber with more unread bytes than this is disconnected.
pub(crate) const UNREAD_BYTES_MAX: usize = 32 << 20;

/// The number of databases that SELECT can choose from.
pub(crate) const DATABASES: u32 = 16;

/// The kind of Redis port that a client connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// For standalone clients: every node serves every key.
    Ordinary,
    /// For Redis Cluster clients, which route by hash slot.
    Cluster,
}

/// The kind of a pub/sub subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SubscriptionKind {
    Channel,
    Pattern,
    Shard,
}

/// One value per subscription kind.
#[derive(Default)]
pub(crate) struct ByKind<T> {
    pub(crate) channels: T,
    pub(crate) patterns: T,
    pub(crate) shards: T,
}

impl<T> ByKind<T> {
    pub(crate) fn of(&mut self, kind: SubscriptionKind) -> &mut T {
        match kind {
            SubscriptionKind::Channel => &mut self.channels,
            SubscriptionKind::Pattern => &mut self.patterns,
            SubscriptionKind::Shard => &mut self.shards,
        }
    }
}

/// The two ends of a client's connection.
#[derive(Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) remote: SocketAddr,
    pub(crate) local: SocketAddr,
}

pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) port: Port,
    pub(crate) address: SocketAddr,
    /// The local address that the client connected to.
    pub(crate) local: SocketAddr,
    pub(crate) since: Instant,
    /// The connection's identity before AUTH, and after RESET.
    pub(crate) initial_caller: Arc<dyn Caller>,
    /// Cancelled when reading stops: the client disconnected or was killed, or the node is shutting down.
    pub(crate) gone: CancellationToken,
    pub(crate) waker: AtomicWaker,
    pub(crate) state: Mutex<State>,
    has_pushes: AtomicBool,
    is_killed: AtomicBool,
    /// No request has waited for a rate limit since the connection was last out of work.
    pub(crate) is_new_burst: AtomicBool,
}

pub(crate) struct State {
    pub(crate) caller: Arc<dyn Caller>,
    pub(crate) settings: Settings,
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    /// Set by CLIENT CAPA REDIRECT. It is only reported, because every node accepts writes.
    pub(crate) follows_redirects: bool,
    /// The name and start time of the last command.
    pub(crate) last: (&'static str, Instant),
    /// The number of commands queued since MULTI, if a transaction is open.
    pub(crate) queued: Option<usize>,
    pub(crate) subscriptions: ByKind<BTreeSet<Bytes>>,
    pub(crate) subscription_bytes: usize,
    /// Set while the client is blocked. Unblocks it with an error, or with `None` as if it had timed out.
    pub(crate) unblock: Option<oneshot::Sender<Option<Failure>>>,
    /// The database and the keyspace of the job that was admitted last.
    pub(crate) admitted_keyspace: Option<(u32, Option<KeyspaceIdentity>)>,
    /// When two consecutive jobs of one database were last admitted for different keyspaces.
    pub(crate) keyspace_changed: Option<Instant>,
    /// The end of the current burst's waits for rate limits. Outdated while `Client::is_new_burst` is set.
    pub(crate) limit_deadline: Option<tokio::time::Instant>,
    /// The blocked client is announcing its keys to the other nodes. INFO counts it only once their commands wait for it.
    pub(crate) is_announcing: bool,
    /// Set by CLIENT CACHING until the next command or transaction starts.
    pub(crate) is_caching_set: bool,
    /// The hashes of awaited keys that the client has pushed to, outside a script, since its last handoff of them.
    pub(crate) pushed_keys: Vec<u64>,
    /// The pushes that the connection task has not collected yet.
    pushes: Pushes,
}

/// Connection settings. Only the connection's own commands change them, and RESET restores the defaults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) database: u32,
    pub(crate) protocol: Protocol,
    pub(crate) replies: ReplyMode,
    /// Set by READONLY: on the cluster port, reads are not redirected to the leader.
    pub(crate) reads_anywhere: bool,
    pub(crate) is_subscribed: bool,
    pub(crate) is_monitor: bool,
    pub(crate) tracking: Option<TrackingOptions>,
    /// The connection closes after the current reply.
    pub(crate) is_quitting: bool,
}

/// The options set by CLIENT TRACKING.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TrackingOptions {
    pub(crate) mode: TrackingMode,
    /// Set by NOLOOP.
    pub(crate) skips_own_writes: bool,
    /// The ID of the connection that receives the invalidations instead.
    pub(crate) redirect: Option<u64>,
}

/// Selects the keys for which a client receives invalidations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrackingMode {
    /// All keys that the client reads.
    Default,
    /// The keys that the client reads after CLIENT CACHING YES.
    OptIn,
    /// The keys that the client reads, except after CLIENT CACHING NO.
    OptOut,
    /// All keys that have one of the client's prefixes.
    Broadcast,
}

/// The mode set by CLIENT REPLY.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    Skip,
}

impl Settings {
    /// Returns the reply to CLIENT GETREDIR.
    pub(crate) fn redirect(&self) -> i64 {
        self.tracking.map_or(-1, |options| options.redirect.unwrap_or(0) as i64)
    }

    /// Returns whether the client is limited to subscription commands, because RESP2 cannot distinguish replies from
    /// messages.
    pub(crate) fn only_listens(&self) -> bool {
        self.is_subscribed && self.protocol == Protocol::Resp2
    }
}

impl State {
    /// Returns the `flags` field of CLIENT LIST.
    pub(crate) fn flags(&self) -> String {
        let settings = self.settings;
        let flags = [
            (settings.is_monitor, 'O'),
            (settings.is_subscribed, 'P'),
            (self.queued.is_some(), 'x'),
            (self.unblock.is_some(), 'b'),
            (settings.tracking.is_some(), 't'),
            (settings.tracking.is_some_and(|options| options.mode == TrackingMode::Broadcast), 'B'),
            (settings.reads_anywhere, 'r'),
        ];
        let flags: String = flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).collect();
        if flags.is_empty() { "N".to_owned() } else { flags }
    }

    /// Returns the `capa` field of CLIENT LIST.
    pub(crate) fn capabilities(&self) -> &'static str {
        if self.follows_redirects { "r" } else { "" }
    }
}

impl Client {
    pub(crate) fn new(
        id: u64,
        port: Port,
        addresses: Addresses,
        caller: Arc<dyn Caller>,
        gone: CancellationToken,
    ) -> Self {
        let Addresses { remote: address, local } = addresses;
        let since = Instant::now();
        let state = Mutex::new(State {
            caller: Arc::clone(&caller),
            settings: Settings::default(),
            name: String::new(),
            library: String::new(),
            library_version: String::new(),
            follows_redirects: false,
            last: ("NULL", since),
            queued: None,
            subscriptions: ByKind::default(),
            subscription_bytes: 0,
            unblock: None,
            admitted_keyspace: None,
            keyspace_changed: None,
            limit_deadline: None,
            is_announcing: false,
            is_caching_set: false,
            pushed_keys: Vec::new(),
            pushes: Pushes::default(),
        });
        let (waker, has_pushes, is_killed, is_new_burst) = Default::default();
        Self {
            id,
            port,
            address,
            local,
            since,
            initial_caller: caller,
            gone,
            waker,
            state,
            has_pushes,
            is_killed,
            is_new_burst,
        }
    }

    pub(crate) fn caller(&self) -> Arc<dyn Caller> {
        Arc::clone(&self.state.lock().caller)
    }

    pub(crate) fn settings(&self) -> Settings {
        self.state.lock().settings
    }

    /// Returns the name of the connection's user, if it is authenticated.
    pub(crate) fn user(&self) -> Option<String> {
        self.caller().identity().ok().map(|identity| identity.user)
    }

    /// Returns whether both connections are authenticated as the same user.
    pub(crate) fn has_user_of(&self, other: &Self) -> bool {
        let [own, other] = [self, other].map(|client| client.caller().identity().ok().map(|identity| identity.user_id));
        own.is_some() && own == other
    }

    /// Closes the connection, discarding unsent output.
    pub(crate) fn kill(&self) {
        self.is_killed.store(true, Ordering::Release);
        self.gone.cancel();
        self.waker.wake();
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Acquire)
    }

    /// Queues an out-of-band push. `state` must be this client's locked state.
    pub(crate) fn push(&self, state: &mut State, items: &[Reply]) {
        self.queue(state, |protocol, pushes| pushes.add(items, protocol));
    }

    /// Like `push`, for a message that is encoded as an ordinary reply.
    pub(crate) fn push_reply(&self, state: &mut State, reply: &Reply) {
        self.queue(state, |protocol, pushes| pushes.add_reply(reply, protocol));
    }

    fn queue(&self, state: &mut State, add: impl FnOnce(Protocol, &mut Pushes)) {
        if state.pushes.bytes() > UNREAD_BYTES_MAX {
            return self.kill();
        }
        add(state.settings.protocol, &mut state.pushes);
        self.has_pushes.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub(crate) fn take_pushes(&self) -> Option<Pushes> {
        self.has_pushes.load(Ordering::Acquire).then(|| {
            let mut state = self.state.lock();
            self.has_pushes.store(false, Ordering::Release);
            std::mem::take(&mut state.pushes)
        })
    }
}

/// Returns whether one of the ranges covers all keys.
pub(crate) fn has_all(ranges: &[UserRange]) -> bool {
    ranges.iter().any(|range| range.start.is_empty() && range.end.is_empty())
}

/// Returns whether the caller may read every key of a database.
pub(crate) fn reads_all(caller: &dyn Caller, database: u32) -> bool {
    caller
        .permissions(database)
        .is_ok_and(|permissions| permissions.is_none_or(|permissions| has_all(&permissions.read)))
}

/// Returns whether the caller may read any part of a database.
pub(crate) fn reads_any(caller: &dyn Caller, database: u32) -> bool {
    caller
        .permissions(database)
        .is_ok_and(|permissions| permissions.is_none_or(|permissions| !permissions.read.is_empty()))
}
