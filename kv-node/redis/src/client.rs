//! What others see of a connection, and how they reach it.
//!
//! Not here: its bytes and its unanswered commands (connection).

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use futures::task::AtomicWaker;
use kv_proto::pb::v1::UserRange;
use kv_resp::{Protocol, Reply, encode_push};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::node::Caller;

/// A subscriber that has not read so much is disconnected.
pub(crate) const UNREAD_BYTES_MAX: usize = 32 << 20;

/// SELECT takes the numbers below.
pub(crate) const DATABASES: u32 = 16;

/// Which clients a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Any key on any node.
    Ordinary,
    /// Those that route by slots.
    Cluster,
}

/// What can be subscribed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Channel,
    Pattern,
    Shard,
}

/// One of something for each kind.
#[derive(Default)]
pub(crate) struct ByKind<T> {
    pub(crate) channels: T,
    pub(crate) patterns: T,
    pub(crate) shards: T,
}

impl<T> ByKind<T> {
    pub(crate) fn of(&mut self, kind: Kind) -> &mut T {
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shards,
        }
    }
}

pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) port: Port,
    pub(crate) address: SocketAddr,
    /// The address that it connected to.
    pub(crate) local: SocketAddr,
    pub(crate) since: Instant,
    /// Who it is without a login.
    pub(crate) stranger: Arc<dyn Caller>,
    /// No more is read from it: it has hung up or was killed, or the node stops.
    pub(crate) gone: CancellationToken,
    pub(crate) waker: AtomicWaker,
    pub(crate) state: Mutex<State>,
    has_mail: AtomicBool,
    is_killed: AtomicBool,
}

pub(crate) struct State {
    pub(crate) caller: Arc<dyn Caller>,
    pub(crate) settings: Settings,
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    /// Its last command, and when that began.
    pub(crate) last: (&'static str, Instant),
    /// How many commands its transaction has, if one is open.
    pub(crate) queued: Option<usize>,
    pub(crate) subscriptions: ByKind<BTreeSet<Bytes>>,
    pub(crate) subscription_bytes: usize,
    /// Set while it waits for keys; takes whether the wait ends with an error.
    pub(crate) unblock: Option<oneshot::Sender<bool>>,
    /// Pushes that its connection has not taken yet.
    mail: BytesMut,
}

/// What only its own commands change, and RESET takes back.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    pub(crate) database: u32,
    pub(crate) protocol: Protocol,
    pub(crate) replies: Replies,
    /// On the cluster port: it is not sent to the leader for reading.
    pub(crate) reads_anywhere: bool,
    pub(crate) is_subscribed: bool,
    /// It ends after this reply.
    pub(crate) is_quitting: bool,
}

/// As CLIENT REPLY says.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Replies {
    #[default]
    On,
    Off,
    Skip,
}

impl Settings {
    /// Whether replies could not be told from messages, so that it may only change its subscriptions.
    pub(crate) fn only_listens(&self) -> bool {
        self.is_subscribed && self.protocol == Protocol::Resp2
    }
}

impl Client {
    pub(crate) fn new(
        (id, port): (u64, Port),
        (address, local): (SocketAddr, SocketAddr),
        caller: Arc<dyn Caller>,
        gone: CancellationToken,
    ) -> Self {
        let since = Instant::now();
        let state = Mutex::new(State {
            caller: Arc::clone(&caller),
            settings: Settings::default(),
            name: String::new(),
            library: String::new(),
            library_version: String::new(),
            last: ("NULL", since),
            queued: None,
            subscriptions: ByKind::default(),
            subscription_bytes: 0,
            unblock: None,
            mail: BytesMut::new(),
        });
        let (waker, has_mail, is_killed) = Default::default();
        Self { id, port, address, local, since, stranger: caller, gone, waker, state, has_mail, is_killed }
    }

    pub(crate) fn caller(&self) -> Arc<dyn Caller> {
        Arc::clone(&self.state.lock().caller)
    }

    pub(crate) fn settings(&self) -> Settings {
        self.state.lock().settings
    }

    /// Ends its connection, without what it has not been sent yet.
    pub(crate) fn kill(&self) {
        self.is_killed.store(true, Ordering::Release);
        self.gone.cancel();
        self.waker.wake();
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Acquire)
    }

    /// Sends what answers no command; `state` is its own.
    pub(crate) fn push(&self, state: &mut State, items: &[Reply]) {
        if state.mail.len() > UNREAD_BYTES_MAX {
            return self.kill();
        }
        encode_push(items, state.settings.protocol, &mut state.mail);
        self.has_mail.store(true, Ordering::Release);
        self.waker.wake();
    }

    pub(crate) fn take_mail(&self) -> Option<BytesMut> {
        self.has_mail.load(Ordering::Acquire).then(|| {
            let mut state = self.state.lock();
            self.has_mail.store(false, Ordering::Release);
            std::mem::take(&mut state.mail)
        })
    }
}

/// Whether one of these ranges holds every key.
pub(crate) fn has_all(ranges: &[UserRange]) -> bool {
    ranges.iter().any(|range| range.start.is_empty() && range.end.is_empty())
}

/// Whether it may read every key of a database.
pub(crate) fn reads_all(caller: &dyn Caller, database: u32) -> bool {
    caller.rights(database).is_ok_and(|rights| rights.is_none_or(|rights| has_all(&rights.read)))
}
