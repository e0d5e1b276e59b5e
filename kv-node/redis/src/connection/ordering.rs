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
use kv_values::spec::{Effect, Flag};

use super::Connection;
use crate::awaited::{Handoff, Location, Push, key_hash};
use crate::commands::{Command, Handler};
use crate::session::Session;

/// A handoff covers at most this many keys, so that they fit one relay request.
const HANDOFF_KEYS_MAX: usize = 512;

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

    pub(super) fn note_input(&mut self, has_read: bool) {
        self.has_barrier &= !has_read;
    }
}

/// Returns whether the command may concern a key that clients block on.
fn concerns_queues(command: &Command) -> bool {
    matches!(command.group, "list" | "sorted-set" | "stream" | "generic") || command.spec.effect == Effect::Script
}

/// Returns the keys to which a command may add elements. A blocking command has none, since it may never complete.
fn pushed_keys<'w>(command: &Command, words: &'w [Bytes]) -> Vec<&'w Bytes> {
    match command.spec.name {
        "lmove" | "rpoplpush" | "rename" | "renamenx" => words.get(2).into_iter().collect(),
        _ if command.spec.flags.contains(&Flag::DenyOom) && !command.spec.effect.blocks() => {
            command.spec.keys.of(words)
        }
        _ => Vec::new(),
    }
}

/// Returns whether a command waits for a handoff of its keys. Those that producers and workers send for every job do
/// not, which keeps their pipelines full. `has_pushed` is set if the connection itself has pushed outside a script.
fn awaits_handoff(command: &Command, has_pushed: bool) -> bool {
    match command.spec.name {
        "lpush" | "rpush" | "lpushx" | "rpushx" | "zadd" | "zincrby" | "xadd" | "xack" | "expire" | "pexpire" => false,
        _ => has_pushed || !(command.spec.effect.blocks() || command.spec.effect == Effect::Script),
    }
}

async fn hand_off(Session { shared, .. }: Session, handoff: Handoff, ready_keys: Vec<DatabaseKey>) {
    let reachable = shared.node.reachable_nodes();
    let serve = async |node: &Location| match *node {
        Location::Local => shared.waits.serve(&ready_keys).await,
        Location::Peer(peer) if reachable.contains(&peer) => {
            shared.node.relay(peer, RelayRequest { ready_keys: ready_keys.clone(), ..RelayRequest::default() }).await;
        }
        Location::Peer(_) => {}
    };
    let served: Vec<_> = handoff.nodes.iter().map(|node| serve(node).boxed()).collect();
    join_all(served).await;
    shared.awaited.complete(&handoff);
}

impl Connection {
    /// Returns whether a request must wait for other connections. It is offered again once that may have changed.
    pub(super) fn must_yield(&mut self, command: &'static Command, words: &[Bytes]) -> bool {
        let publishes = |command: &Command| matches!(command.run, Handler::Publish);
        if !self.gate.has_barrier
            && (publishes(command) || self.transaction.run_by(command).any(|(queued, _)| publishes(queued)))
        {
            self.gate.has_barrier = true;
            self.gate.wait = Some(self.session.shared.arrivals.barrier().boxed());
            return true;
        }
        !self.gate.has_handed_off && self.session.shared.awaited.is_active() && self.needs_handoff(command, words)
    }

    /// Starts a handoff if the request needs one, as soon as the connection's own pushes have completed.
    fn needs_handoff(&mut self, command: &'static Command, words: &[Bytes]) -> bool {
        let database = self.settings.database;
        let has_pushed = || self.session.client.state.lock().has_pushed;
        let keys: Vec<&Bytes> = (self.queue_commands(command, words))
            .filter(|(command, _)| awaits_handoff(command, has_pushed()))
            .flat_map(|(command, words)| command.spec.keys.of(words))
            .collect();
        if keys.is_empty() {
            return false;
        }
        let hashes: Vec<u64> = keys.iter().map(|key| key_hash(database, key)).collect();
        let handoff = self.session.shared.awaited.plan_handoff(&hashes);
        let Some(handoff) = handoff.filter(|_| self.session.identity().is_ok()) else { return false };
        if self.in_flight.iter().all(|request| request.push.is_none()) {
            let ready = keys.into_iter().zip(hashes).filter(|(_, hash)| handoff.hashes.contains(hash));
            let ready: BTreeSet<&Bytes> = ready.map(|(key, _)| key).collect();
            let ready = ready.into_iter().take(HANDOFF_KEYS_MAX).map(|key| DatabaseKey { database, key: key.clone() });
            let ready = ready.collect();
            self.gate.wait = Some(hand_off(self.session.clone(), handoff, ready).boxed());
            self.gate.has_handed_off = true;
            self.session.client.state.lock().has_pushed = false;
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
            let keys = pushed_keys(command, words);
            is_outside_script |= !keys.is_empty() && command.spec.effect != Effect::Script;
            hashes.extend(keys.into_iter().map(|key| key_hash(self.settings.database, key)));
        }
        let push =
            Some(hashes).filter(|hashes| !hashes.is_empty()).and_then(|hashes| shared.awaited.begin_push(hashes))?;
        client.state.lock().has_pushed |= is_outside_script;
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
