//! Publishes Redis `expired` keyspace notifications when a shard's leader removes expired keys, if the setting
//! `redis_notifications` enables them.

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::keys::{self, Layout};
use kv_redis::Frontend;
use kv_values::db::Effects;
use kv_values::rows::{DATABASES, keyspace, user_key};
use tokio::sync::broadcast::Receiver;

use super::Redis;

impl Redis {
    pub(super) async fn notify_expired(self: Arc<Self>, frontend: Arc<Frontend>) {
        let mut catalog = self.shared().current.watch();
        let mut removed = None;
        loop {
            let flags = self.notifications();
            // Subscribe only while needed, because leaders do extra work to report the keys that they remove.
            let listens = flags.contains(['x', 'A']) && flags.contains(['K', 'E']);
            self.shared().host.context().hurry_expiry(listens);
            removed = listens.then(|| removed.take().unwrap_or_else(|| self.shared().host.context().expired_keys()));
            tokio::select! {
                Some(keys) = next(&mut removed) => self.publish_expired(&frontend, &flags, &keys),
                changed = catalog.changed() => if changed.is_err() { return },
            }
        }
    }

    fn publish_expired(&self, frontend: &Frontend, flags: &str, encoded: &[Bytes]) {
        for (database, space) in
            (0..DATABASES).filter_map(|database| Some((database, self.space(keyspace(database)).ok()?)))
        {
            let range = keys::keyspace_range(space.id);
            let own = encoded.iter().filter(|key| range.contains(key));
            let own = own.filter_map(|key| user_key(&keys::decode(Layout::Hash, key)?));
            frontend
                .publish(own.flat_map(|key| Effects::notifications(flags, database, ('x', "expired"), &key)).collect());
        }
    }
}

/// Receives the next group of expired keys. Groups that a lagging receiver has missed are skipped.
async fn next(removed: &mut Option<Receiver<Arc<[Bytes]>>>) -> Option<Arc<[Bytes]>> {
    Some(removed.as_mut()?.recv().await.unwrap_or_default())
}
