//! The tracking state of one client, and the delivery of its invalidation messages.
//!
//! Invariants: an invalidation that overtakes the reply to a read of its key is repeated after that reply. The client
//! would otherwise cache the old value for good.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use kv_resp::{Protocol, Reply};

use crate::client::Client;

/// The channel on which a RESP2 connection receives redirected invalidations.
const CHANNEL: &str = "__redis__:invalidate";

pub(super) struct Tracker {
    pub(super) client: Arc<Client>,
    /// The ID of the connection that receives the messages instead, and that connection.
    pub(super) redirect: Option<(u64, Weak<Client>)>,
    /// Empty unless the client is in broadcast mode. No prefix begins with another.
    pub(super) prefixes: BTreeSet<Bytes>,
    /// The tracked keys with their databases.
    pub(super) keys: HashSet<(u32, Bytes)>,
    /// The memory charged for `keys`.
    pub(super) bytes: usize,
    reads: BTreeMap<Bytes, InFlightReads>,
}

/// A client's unanswered reads of one key.
#[derive(Default)]
struct InFlightReads {
    count: usize,
    /// How many of the oldest reads may return a value that has already been invalidated.
    stale: usize,
}

impl Tracker {
    pub(super) fn new(client: Arc<Client>) -> Self {
        let (redirect, prefixes, keys, bytes, reads) = Default::default();
        Self { client, redirect, prefixes, keys, bytes, reads }
    }

    pub(super) fn has_prefix_of(&self, key: &Bytes) -> bool {
        self.prefixes.range::<Bytes, _>(..=key).next_back().is_some_and(|prefix| key.starts_with(prefix))
    }

    pub(super) fn begin_read(&mut self, key: Bytes, is_watched: bool) {
        let reads = self.reads.entry(key).or_default();
        reads.count += 1;
        if !is_watched {
            reads.stale = reads.count;
        }
    }

    pub(super) fn end_read(&mut self, key: &Bytes) {
        let Some(reads) = self.reads.get_mut(key) else { return };
        let is_stale = reads.stale > 0;
        reads.stale = reads.stale.saturating_sub(1);
        reads.count -= 1;
        if reads.count == 0 {
            self.reads.remove(key);
        }
        if is_stale {
            self.send(Reply::array([key.clone()]));
        }
    }

    /// Invalidates keys with one message.
    pub(super) fn invalidate(&mut self, keys: &[Bytes]) {
        for key in keys {
            if let Some(reads) = self.reads.get_mut(key) {
                reads.stale = reads.count;
            }
        }
        self.send(Reply::array(keys.iter().cloned()));
    }

    /// Invalidates the client's whole cache.
    pub(super) fn flush(&mut self) {
        self.reads.values_mut().for_each(|reads| reads.stale = reads.count);
        self.send(Reply::Null);
    }

    fn send(&self, keys: Reply) {
        let Some((id, target)) = &self.redirect else { return push_resp3(&self.client, &["invalidate".into(), keys]) };
        // Either connection may have logged in as another user since tracking began.
        let target = target.upgrade().filter(|target| !target.gone.is_cancelled() && target.has_user_of(&self.client));
        match target {
            None => push_resp3(&self.client, &["tracking-redir-broken".into(), (*id).into()]),
            Some(target) => {
                let mut state = target.state.lock();
                if state.settings.protocol == Protocol::Resp3 {
                    target.push(&mut state, &["invalidate".into(), keys]);
                } else if state.settings.is_subscribed {
                    target.push(&mut state, &["message".into(), CHANNEL.into(), keys]);
                }
            }
        }
    }
}

/// Pushes a message unless the client uses RESP2, where it would be mistaken for a reply.
fn push_resp3(client: &Client, items: &[Reply]) {
    let mut state = client.state.lock();
    if state.settings.protocol == Protocol::Resp3 {
        client.push(&mut state, items);
    }
}
