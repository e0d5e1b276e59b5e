//! Reports the expired Redis keys that this node removes as a shard's leader: counts them for INFO, and publishes
//! keyspace notifications if the setting `redis_notifications` enables them.
//!
//! The row of a hash expires with its last field. As in Redis, that is `hexpired` and `del`, and not an expired key.

use std::sync::Arc;

use bytes::Bytes;
use kv_node_state::node::NodeShared;
use kv_proto::keys::{self, Layout};
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::ExpiredKey;
use kv_redis::Frontend;
use kv_values::db::Effects;
use kv_values::deadlines::ends_with_last_field;
use kv_values::rows::{DATABASES, keyspace, user_key};
use tokio::sync::broadcast::Receiver;

use super::Redis;

/// Keyspace events, each with its class.
const EXPIRED: &[(char, &str)] = &[('x', "expired")];
const EMPTIED: &[(char, &str)] = &[('h', "hexpired"), ('g', "del")];

impl Redis {
    pub(super) async fn notify_expired(self: Arc<Self>, frontend: Arc<Frontend>) {
        let node = Arc::downgrade(self.shared());
        self.shared().host.context().classify_expired_keys(move |key, value, expires| {
            node.upgrade().and_then(|node| is_emptied_hash(&node, key, value, expires)).unwrap_or(false)
        });
        let mut catalog = self.shared().current.watch();
        let config = &self.shared().config;
        let has_port = config.redis_listen.is_some() || config.redis_cluster_listen.is_some();
        let mut removed = None;
        loop {
            let flags = super::notifications(self.shared());
            let has_database = self.has_database();
            let notifies = has_database && flags.contains(['x', 'h', 'g', 'A']) && flags.contains(['K', 'E']);
            self.shared().host.context().hurry_expiry(notifies);
            // Subscribe only while needed, because leaders then read each expired Redis key once more.
            let listens = (has_port && has_database) || notifies;
            removed = listens.then(|| removed.take().unwrap_or_else(|| self.shared().host.context().expired_keys()));
            tokio::select! {
                Some(keys) = next(&mut removed) => self.report_expired(&frontend, &flags, &keys),
                changed = catalog.changed() => if changed.is_err() { return },
            }
        }
    }

    fn has_database(&self) -> bool {
        let view = self.shared().view.load();
        (0..DATABASES).any(|database| view.keyspace(&keyspace(database)).is_some())
    }

    fn report_expired(&self, frontend: &Frontend, flags: &str, removed: &[ExpiredKey]) {
        for (database, space) in
            (0..DATABASES).filter_map(|database| Some((database, self.databases.space(keyspace(database)).ok()?)))
        {
            let range = keys::keyspace_range(space.id);
            let mut publications = Vec::new();
            for row in removed.iter().filter(|row| range.contains(&row.key)) {
                let Some(key) = keys::decode(Layout::Hash, &row.key).and_then(|key| user_key(&key)) else { continue };
                frontend.count_expired_keys(usize::from(!row.is_emptied));
                let events = if row.is_emptied { EMPTIED } else { EXPIRED };
                publications.extend(
                    events.iter().flat_map(|event| Effects::notifications(flags, database, space.id.0, *event, &key)),
                );
            }
            frontend.publish(publications);
        }
    }
}

/// Returns whether a row is a hash that has lost its last field, or `None` if the row cannot be read.
fn is_emptied_hash(node: &NodeShared, encoded: &Bytes, stored: &Bytes, expires: Timestamp) -> Option<bool> {
    // An encoded key begins with the id of its keyspace.
    let head = match node.cipher(u32::from_be_bytes(*encoded.first_chunk()?)).ok()? {
        Some(cipher) => cipher.decrypt(&keys::decode(Layout::Hash, encoded)?, stored)?,
        None => stored.clone(),
    };
    Some(ends_with_last_field(&head, expires.millis()))
}

/// Receives the next group of expired keys. Groups that a lagging receiver has missed are skipped.
async fn next(removed: &mut Option<Receiver<Arc<[ExpiredKey]>>>) -> Option<Arc<[ExpiredKey]>> {
    Some(removed.as_mut()?.recv().await.unwrap_or_default())
}
