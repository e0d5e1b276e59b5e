//! Keeps two orders between connections that Redis has because it runs on one thread:
//!
//! - A message reaches a subscription whose request arrived earlier.
//! - A blocked client takes a pushed element before another command sees it. The push itself does not wait. A later
//!   command on the key first makes the nodes serve their blocked clients: a *handoff*.
//!
//! Invariants: a request waits for at most one handoff, so continuous pushes cannot starve it.
//!
//! Not here: the order within a connection (`pipeline`); the bookkeeping (`arrivals`, `awaited`).

use std::collections::BTreeSet;
use std::task::Context;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use kv_proto::pb::redis::v1::{DatabaseKey, RelayRequest};
use kv_values::db::allows;
use kv_values::spec::{Effect, Flag, Keys};

use super::Connection;
use crate::awaited::{Handoff, Location, Push, key_hash};
use crate::commands::{Command, Handler};
use crate::session::Session;

/// A handoff covers at most this many keys, so that they fit one relay request.
const HANDOFF_KEYS_MAX: usize = 512;

/// A connection remembers its own pushes to this many keys.
const PUSHED_KEYS_MAX: usize = 32;

/// Holds back a connection's next request.
#[derive(Default)]
pub(super) struct Gate {
    wait: Option<BoxFuture<'static, ()>>,
    /// The next request has had its handoff.
    has_handed_off: bool,
    /// A barrier was started after the last read from the socket. It covers all messages in the buffer.
    has_barrier: bool,
}

impl Gate {
    pub(super) fn is_closed(&self) -> bool {
        self.wait.is_some()
    }

    /// Returns whether the gate has just opened.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> bool {
        self.wait.take_if(|wait| wait.poll_unpin(context).is_ready()).is_some()
    }

    /// Returns whether the connection may read. Input that arrives during a barrier would need another one, so a steady
    /// publisher would never get ahead.
    pub(super) fn allows_input(&self) -> bool {
        !self.is_closed() || self.has_handed_off
    }

    pub(super) fn note_input(&mut self, has_read: bool) {
        self.has_barrier &= !has_read;
    }
}

/// Returns whether the command may concern a key that clients block on.
fn concerns_queues(command: &Command) -> bool {
    matches!(command.group, "list" | "sorted-set" | "stream" | "generic") || command.spec.effect == Effect::Script
}

/// Returns the keys to which a command may add elements. A blocking command has none, since it may never complete.
fn pushed_keys<'w>(command: &Command, words: &'w [Bytes]) -> impl Iterator<Item = &'w Bytes> + use<'w> {
    let keys = match command.spec.name {
        "lmove" | "rpoplpush" | "rename" | "renamenx" => Keys::Range(2, 2, 1),
        _ if command.spec.flags.contains(&Flag::DenyOom) && !command.spec.effect.blocks() => command.spec.keys,
        _ => Keys::None,
    };
    keys.iter(words)
}

/// The pushes whose handoff a command waits for.
#[derive(PartialEq, Eq)]
enum AwaitedPushes {
    None,
    /// Those of its own connection, outside scripts.
    Own,
    All,
}

/// The commands that producers and workers send for every job wait for less, which keeps their pipelines full.
fn awaited_pushes(command: &Command) -> AwaitedPushes {
    match command.spec.name {
        "lpush" | "rpush" | "lpushx" | "rpushx" | "zadd" | "zincrby" | "xadd" => AwaitedPushes::None,
        "ltrim" | "xtrim" | "xack" | "xackdel" | "xdel" | "xdelex" | "expire" | "pexpire" => AwaitedPushes::None,
        _ if command.spec.effect.blocks() || command.spec.effect == Effect::Script => AwaitedPushes::Own,
        _ => AwaitedPushes::All,
    }
}

async fn hand_off(Session { shared, .. }: Session, handoff: Handoff, ready_keys: Vec<DatabaseKey>) {
    let reachable = shared.node.reachable_nodes();
    let serve = async |node: Location| {
        let unawaited = match node {
            Location::Local => shared.waits.serve(&ready_keys).await,
            Location::Peer(peer) if reachable.contains(&peer) => {
                let request = RelayRequest { ready_keys: ready_keys.clone(), ..RelayRequest::default() };
                shared.node.relay(peer, request).await.map(|response| response.unawaited_keys).unwrap_or_default()
            }
            Location::Peer(_) => Vec::new(),
        };
        shared.awaited.withdraw(&handoff, node, &unawaited);
    };
    let served: Vec<_> = handoff.nodes.iter().map(|node| serve(*node).boxed()).collect();
    join_all(served).await;
    shared.awaited.complete(&handoff);
}

impl Connection {
    /// Returns whether a request must wait for other connections. It is offered again once that may have changed.
    pub(super) fn must_yield(&mut self, command: &'static Command, words: &[Bytes]) -> bool {
        let publishes = |command: &Command| matches!(command.run, Handler::Publish);
        // A request that has had its handoff had its barrier before.
        if self.gate.has_handed_off {
            return false;
        }
        if !self.gate.has_barrier
            && (publishes(command) || self.transaction.run_by(command).any(|(queued, _)| publishes(queued)))
        {
            self.gate.has_barrier = true;
            self.gate.wait = Some(self.session.shared.arrivals.barrier().boxed());
            return true;
        }
        self.session.shared.awaited.is_active() && self.needs_handoff(command, words)
    }

    /// Starts a handoff if the request needs one, as soon as the connection's own pushes have completed.
    fn needs_handoff(&mut self, command: &'static Command, words: &[Bytes]) -> bool {
        let database = self.settings.database;
        let Session { shared, client } = &self.session;
        let mut keys = Vec::new();
        for (command, words) in self.queue_commands(command, words) {
            let pushes = awaited_pushes(command);
            if pushes != AwaitedPushes::None {
                let named = command.spec.keys.iter(words).map(|key| (key_hash(database, key), key));
                keys.extend(named.filter(|(hash, _)| {
                    pushes == AwaitedPushes::All || client.state.lock().pushed_keys.contains(hash)
                }));
            }
        }
        if keys.is_empty() {
            return false;
        }
        let Some(handoff) = shared.awaited.plan_handoff(keys.iter().map(|(hash, _)| *hash)) else { return false };
        let ready: BTreeSet<&Bytes> =
            keys.into_iter().filter_map(|(hash, key)| handoff.hashes.contains(&hash).then_some(key)).collect();
        // A command that will be refused must neither wake the clients of a key nor reveal them.
        let Ok(permissions) = client.caller().permissions(database) else { return false };
        if permissions.is_some_and(|permissions| !ready.iter().all(|key| allows(&permissions.read, key))) {
            return false;
        }
        if self.in_flight.iter().all(|request| request.push.is_none()) {
            client.state.lock().pushed_keys.retain(|hash| !handoff.hashes.contains(hash));
            let ready = ready.into_iter().take(HANDOFF_KEYS_MAX).map(|key| DatabaseKey { database, key: key.clone() });
            let ready = ready.collect();
            self.gate.wait = Some(hand_off(self.session.clone(), handoff, ready).boxed());
            self.gate.has_handed_off = true;
        }
        true
    }

    /// Records that a request starts. The result must be kept until the request has completed.
    pub(super) fn record_push(&mut self, command: &'static Command, words: &[Bytes]) -> Option<Box<Push>> {
        self.gate.has_handed_off = false;
        let Session { shared, client } = &self.session;
        if !shared.awaited.is_active() {
            return None;
        }
        let mut is_outside_script = false;
        let mut hashes = Vec::new();
        for (command, words) in self.queue_commands(command, words) {
            for key in pushed_keys(command, words) {
                is_outside_script |= command.spec.effect != Effect::Script;
                hashes.push(key_hash(self.settings.database, key));
            }
        }
        let push =
            Some(hashes).filter(|hashes| !hashes.is_empty()).and_then(|hashes| shared.awaited.begin_push(hashes))?;
        if is_outside_script {
            let own = &mut client.state.lock().pushed_keys;
            for hash in push.hashes().iter().take(PUSHED_KEYS_MAX) {
                own.retain(|earlier| earlier != hash);
                own.push(*hash);
            }
            own.drain(..own.len().saturating_sub(PUSHED_KEYS_MAX));
        }
        Some(Box::new(push))
    }

    /// Returns the commands of a request that may concern awaited keys.
    fn queue_commands<'a>(
        &'a self,
        command: &'static Command,
        words: &'a [Bytes],
    ) -> impl Iterator<Item = (&'static Command, &'a [Bytes])> {
        self.transaction.run_by(command).chain([(command, words)]).filter(|(command, _)| concerns_queues(command))
    }
}
