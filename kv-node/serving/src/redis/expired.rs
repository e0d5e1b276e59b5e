//! Reports the expired Redis keys that this node removes as a shard's leader: counts them for INFO, and publishes
//! `expired` keyspace notifications if the setting `redis_notifications` enables them.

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
        let config = &self.shared().config;
        let has_port = config.redis_listen.is_some() || config.redis_cluster_listen.is_some();
        let mut removed = None;
        loop {
            let flags = super::notifications(self.shared());
            let has_database = self.has_database();
            let notifies = has_database && flags.contains(['x', 'A']) && flags.contains(['K', 'E']);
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

    fn report_expired(&self, frontend: &Frontend, flags: &str, encoded: &[Bytes]) {
        for (database, space) in
            (0..DATABASES).filter_map(|database| Some((database, self.databases.space(keyspace(database)).ok()?)))
        {
            let range = keys::keyspace_range(space.id);
            let own = encoded.iter().filter(|key| range.contains(key));
            let own: Vec<_> = own.filter_map(|key| user_key(&keys::decode(Layout::Hash, key)?)).collect();
            frontend.count_expired_keys(own.len());
            let notifications = |key| Effects::notifications(flags, database, ('x', "expired"), key);
            frontend.publish(own.iter().flat_map(notifications).collect());
        }
    }
}

/// Receives the next group of expired keys. Groups that a lagging receiver has missed are skipped.
async fn next(removed: &mut Option<Receiver<Arc<[Bytes]>>>) -> Option<Arc<[Bytes]>> {
    Some(removed.as_mut()?.recv().await.unwrap_or_default())
}
