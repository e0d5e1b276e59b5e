//! Tracks the pub/sub subscribers on this node, and delivers messages to them.
//!
//! Invariants:
//! - A subscribe is confirmed before its first message, and an unsubscribe after the last.
//! - Lock order: the channel table, then a client's state.
//!
//! Not here: forwarding messages to other nodes (`relay`).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::glob::Glob;
use kv_proto::pb::redis::v1::{Publication, Subscription};
use kv_resp::Reply;
use parking_lot::RwLock;

use crate::client::{ByKind, Client, DATABASES, Port, State, SubscriptionKind, reads_all};
use crate::failure::{Result, error};

/// Fits the longest key plus the keyspace notification prefix. Together with the pattern limit, it bounds matching
/// time.
pub(crate) const CHANNEL_BYTES_MAX: usize = 8 << 10;
const PATTERN_BYTES_MAX: usize = 1 << 10;
/// The memory limit for one client's subscriptions.
const SUBSCRIPTION_BYTES_MAX: usize = 32 << 20;
/// The memory charged per subscription, in addition to its name.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 256;
/// The subscription list sent to another node is truncated to this size, so that it fits one gRPC message.
const REPORTED_BYTES_MAX: usize = 3 << 20;

/// The channels from which Sentinel clients take addresses, or which they subscribe to together with those. Only the
/// node and operators publish there, because a message can redirect the clients and credentials of other users.
const SENTINEL_CHANNELS: [&str; 10] = [
    "+switch-master",
    "+sdown",
    "-sdown",
    "+odown",
    "-odown",
    "+sentinel",
    "+slave",
    "+reboot",
    "+slave-reconf-done",
    "+replica-reconf-done",
];

#[derive(Default)]
pub(crate) struct Channels(RwLock<ByKind<BTreeMap<Bytes, Subscribers>>>);

struct Subscribers {
    glob: Option<Glob>,
    clients: BTreeMap<u64, Arc<Client>>,
}

/// The subscribers that may receive a message.
#[derive(Clone, Copy)]
enum Audience {
    /// Those that pass [`may_listen`].
    Listeners,
    /// Those that may read every key of this database.
    Readers(u32),
    /// Those that may use the SENTINEL commands.
    SentinelClients,
    /// The Sentinel clients that have connected to this local address.
    SentinelClientsAt(SocketAddr),
}

pub(crate) fn glob(pattern: &[u8]) -> Result<Glob> {
    (pattern.len() <= PATTERN_BYTES_MAX)
        .then(|| Glob::new(pattern))
        .ok_or(error("ERR the pattern exceeds the limit of 1 KiB"))
}

impl Channels {
    /// Subscribes to each name, and confirms it with a push of type `word`.
    pub(crate) fn subscribe(
        &self,
        client: &Arc<Client>,
        kind: SubscriptionKind,
        word: &'static str,
        names: &[Bytes],
    ) -> Result<()> {
        let longest = if kind == SubscriptionKind::Pattern { PATTERN_BYTES_MAX } else { CHANNEL_BYTES_MAX };
        if names.iter().any(|name| name.len() > longest) {
            return Err(error("ERR name too long: the limit is 8 KiB for a channel and 1 KiB for a pattern"));
        }
        let mut all = self.0.write();
        let mut state = client.state.lock();
        if state.subscription_bytes + names.iter().map(weight).sum::<usize>() > SUBSCRIPTION_BYTES_MAX {
            return Err(error("ERR this connection has too many subscriptions"));
        }
        for name in names {
            // Copy the name: a slice would keep the whole read buffer alive.
            let name = Bytes::copy_from_slice(name);
            if state.subscriptions.of(kind).insert(name.clone()) {
                state.subscription_bytes += weight(&name);
                let glob = (kind == SubscriptionKind::Pattern).then(|| Glob::new(&name));
                let subscribers =
                    all.of(kind).entry(name.clone()).or_insert(Subscribers { glob, clients: BTreeMap::new() });
                subscribers.clients.insert(client.id, Arc::clone(client));
            }
            confirm(client, &mut state, kind, word, Some(name));
        }
        Ok(())
    }

    /// Unsubscribes from `names`, or from all of this kind if it is empty. If `word` is set, confirms each with a push
    /// of that type.
    pub(crate) fn unsubscribe(
        &self,
        client: &Client,
        kind: SubscriptionKind,
        word: Option<&'static str>,
        names: &[Bytes],
    ) {
        let mut all = self.0.write();
        let mut state = client.state.lock();
        let names =
            if names.is_empty() { state.subscriptions.of(kind).iter().cloned().collect() } else { names.to_vec() };
        if let Some(word) = word.filter(|_| names.is_empty()) {
            confirm(client, &mut state, kind, word, None);
        }
        for name in names {
            if state.subscriptions.of(kind).remove(&name) {
                state.subscription_bytes -= weight(&name);
            }
            if let Some(subscribers) = all.of(kind).get_mut(&name) {
                subscribers.clients.remove(&client.id);
                if subscribers.clients.is_empty() {
                    all.of(kind).remove(&name);
                }
            }
            if let Some(word) = word {
                confirm(client, &mut state, kind, word, Some(name));
            }
        }
    }

    /// Removes all subscriptions of a client without sending confirmations.
    pub(crate) fn forget(&self, client: &Client) {
        if client.settings().is_subscribed {
            for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard] {
                self.unsubscribe(client, kind, None, &[]);
            }
            client.state.lock().settings.is_subscribed = false;
        }
    }

    /// Delivers a message to local subscribers, and returns the number of deliveries.
    pub(crate) fn deliver(&self, message: &Publication) -> u64 {
        let audience = match notified_database(&message.channel) {
            Some(database) => Audience::Readers(database),
            None if is_reserved(message) => Audience::SentinelClients,
            None => Audience::Listeners,
        };
        self.deliver_to(audience, message)
    }

    /// Returns the local addresses to which the possible receivers of Sentinel events have connected.
    pub(crate) fn sentinel_subscriber_addresses(&self) -> BTreeSet<SocketAddr> {
        let all = self.0.read();
        let named = SENTINEL_CHANNELS.iter().filter_map(|channel| all.channels.get(channel.as_bytes()));
        named.chain(all.patterns.values()).flat_map(|one| one.clients.values()).map(|client| client.local).collect()
    }

    /// Delivers an event to the subscribers that have connected to `local`.
    pub(crate) fn deliver_sentinel_event(&self, local: SocketAddr, channel: &'static str, payload: String) {
        let message = Publication { channel: channel.into(), payload: payload.into(), ..Publication::default() };
        self.deliver_to(Audience::SentinelClientsAt(local), &message);
    }

    /// Returns whether a Sentinel event on this channel has a receiver.
    pub(crate) fn has_sentinel_subscribers(&self, channel: &str) -> bool {
        let (all, channel) = (self.0.read(), channel.as_bytes());
        let matching = all.patterns.values().filter(|one| one.glob.as_ref().is_some_and(|glob| glob.matches(channel)));
        let mut clients = all.channels.get(channel).into_iter().chain(matching).flat_map(|one| one.clients.values());
        clients.any(|client| client.port == Port::Ordinary)
    }

    fn deliver_to(&self, audience: Audience, Publication { channel, payload, is_sharded, .. }: &Publication) -> u64 {
        let all = self.0.read();
        let (named, word) = if *is_sharded { (&all.shards, "smessage") } else { (&all.channels, "message") };
        let mut count = named.get(channel).map_or(0, |subscribers| {
            subscribers.send(audience, &[word.into(), channel.clone().into(), payload.clone().into()])
        });
        for (pattern, subscribers) in
            all.patterns.iter().take_while(|_| !is_sharded && channel.len() <= CHANNEL_BYTES_MAX)
        {
            if subscribers.glob.as_ref().is_some_and(|glob| glob.matches(channel)) {
                let words = [&Bytes::from("pmessage"), pattern, channel, payload];
                count += subscribers.send(audience, &words.map(|word| word.clone().into()));
            }
        }
        count
    }

    pub(crate) fn subscriptions(&self) -> Vec<Subscription> {
        let all = self.0.read();
        let mut bytes = 0;
        let kinds = [(&all.patterns, true, false), (&all.channels, false, false), (&all.shards, false, true)];
        let entries = kinds.into_iter().flat_map(|(names, is_pattern, is_sharded)| {
            names.iter().map(move |(name, subscribers)| Subscription {
                name: name.clone(),
                is_pattern,
                is_sharded,
                subscribers: subscribers.clients.len() as u64,
            })
        });
        entries
            .take_while(|one| {
                bytes += one.name.len() + 16;
                bytes <= REPORTED_BYTES_MAX
            })
            .collect()
    }

    /// Returns the number of channels and patterns that have local subscribers.
    pub(crate) fn counts(&self) -> ByKind<usize> {
        let all = self.0.read();
        ByKind { channels: all.channels.len(), patterns: all.patterns.len(), shards: all.shards.len() }
    }
}

impl Subscribers {
    /// Pushes a message to the subscribers. Permissions are checked for every message, because they can be revoked.
    fn send(&self, audience: Audience, items: &[Reply]) -> u64 {
        let mut count = 0;
        for client in self.clients.values() {
            let mut state = client.state.lock();
            let may_hear = match audience {
                Audience::Listeners => may_listen(&state).is_ok(),
                Audience::Readers(database) => reads_all(&*state.caller, database),
                Audience::SentinelClientsAt(local) if local != client.local => false,
                Audience::SentinelClients | Audience::SentinelClientsAt(_) => {
                    client.port == Port::Ordinary && state.caller.identity().is_ok()
                }
            };
            if may_hear && !client.is_killed() {
                client.push(&mut state, items);
                count += 1;
            } else if !may_hear && state.caller.identity().is_err() {
                // The subscriber sends nothing that could be refused, so only a disconnect makes it log in again.
                client.kill();
            }
        }
        count
    }
}

/// Checks that the client may subscribe, which requires a read permission on any part of the selected database.
pub(crate) fn may_listen(state: &State) -> Result<()> {
    let permissions = state.caller.permissions(state.settings.database)?;
    let may = permissions.is_none_or(|permissions| !permissions.read.is_empty());
    may.then_some(()).ok_or(error("NOPERM this user has no permissions to subscribe"))
}

pub(crate) fn is_sentinel_channel(channel: &[u8]) -> bool {
    SENTINEL_CHANNELS.iter().any(|reserved| reserved.as_bytes() == channel)
}

/// Returns whether only an operator may publish this message.
pub(crate) fn is_reserved(message: &Publication) -> bool {
    !message.is_sharded && is_sentinel_channel(&message.channel)
}

/// Returns the database that a keyspace notification channel refers to.
pub(crate) fn notified_database(channel: &[u8]) -> Option<u32> {
    let rest = channel.strip_prefix(b"__keyspace@").or_else(|| channel.strip_prefix(b"__keyevent@"))?;
    (0..DATABASES).find(|database| rest.starts_with(format!("{database}__:").as_bytes()))
}

fn weight(name: &Bytes) -> usize {
    name.len() + SUBSCRIPTION_OVERHEAD_BYTES
}

fn confirm(client: &Client, state: &mut State, kind: SubscriptionKind, word: &'static str, name: Option<Bytes>) {
    let ByKind { channels, patterns, shards } = &state.subscriptions;
    let ordinary = channels.len() + patterns.len();
    let sharded = shards.len();
    state.settings.is_subscribed = ordinary + sharded > 0;
    client.push(
        state,
        &[word.into(), name.into(), if kind == SubscriptionKind::Shard { sharded } else { ordinary }.into()],
    );
}
