//! Counts the keys of each database for INFO. Clients send INFO whenever they connect, so the counts are cached, and
//! INFO waits only briefly for a refresh.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use kv_proto::pb::redis::v1::{Command, Job};
use kv_proto::slot::Slot;
use kv_resp::Reply;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::node::{Node, QueueShard, ShardQueueId};

const CACHE_TTL: Duration = Duration::from_secs(10);
/// Counts are cached for one `CACHE_TTL` per this many keys, because counting reads up to a million of them.
const KEYS_PER_CACHE_TTL: u64 = 100_000;
const CACHE_TTLS_MAX: u64 = 10;
/// Once a refresh has run this long, INFO returns the previous counts.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
/// The number of keys sampled to estimate how many have a TTL, and its mean.
const SAMPLE_KEYS: usize = 100;
/// A page of SCAN may be short or empty, so a sample may need several.
const SAMPLE_PAGES_MAX: usize = 64;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatabaseSize {
    pub(crate) keys: u64,
    pub(crate) expiring: u64,
    pub(crate) mean_ttl_ms: u64,
}

#[derive(Default)]
pub(crate) struct DatabaseSizes {
    /// When the last count began; the channel closes when it ends.
    counting: Mutex<Option<(Instant, watch::Receiver<()>)>>,
    known: Arc<Mutex<BTreeMap<u32, DatabaseSize>>>,
}

/// Counts the keys of the part of database 0 that this node leads.
type LocalCount = BoxFuture<'static, Option<u64>>;

impl DatabaseSizes {
    /// Returns the sizes of all databases or, with `local`, only that of this node's part of database 0.
    pub(crate) async fn get(
        &self,
        node: &Arc<dyn Node>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
        local: Option<LocalCount>,
    ) -> BTreeMap<u32, DatabaseSize> {
        let keys: u64 = self.known.lock().values().map(|size| size.keys).sum();
        let ttl = CACHE_TTL * (keys / KEYS_PER_CACHE_TTL).clamp(1, CACHE_TTLS_MAX) as u32;
        let (began, mut ended) = {
            let mut counting = self.counting.lock();
            counting.take_if(|(began, ended)| began.elapsed() >= ttl && ended.has_changed().is_err());
            let begin = || {
                let (running, ended) = watch::channel(());
                let count = count_all(Arc::clone(node), Arc::clone(&self.known), local, running);
                tasks.spawn(stop.clone().run_until_cancelled_owned(node.contain(Box::pin(count))));
                (Instant::now(), ended)
            };
            counting.get_or_insert_with(begin).clone()
        };
        if let Some(left) = REFRESH_TIMEOUT.checked_sub(began.elapsed()) {
            let _ = timeout(left, ended.changed()).await;
        }
        self.known.lock().clone()
    }
}

async fn count_all(
    node: Arc<dyn Node>,
    known: Arc<Mutex<BTreeMap<u32, DatabaseSize>>>,
    mut local: Option<LocalCount>,
    _running: watch::Sender<()>,
) {
    let mut databases = node.databases();
    databases.retain(|database| local.is_none() || *database == 0);
    known.lock().retain(|database, _| databases.contains(database));
    for database in databases {
        if let Some(size) = count(&*node, database, local.take()).await {
            known.lock().insert(database, size);
        }
    }
}

/// Returns `None` if the database cannot be read now, in which case its previous size remains.
async fn count(node: &dyn Node, database: u32, local: Option<LocalCount>) -> Option<DatabaseSize> {
    let alone = ShardQueueId::new(database, QueueShard::Unqueued);
    let keys = match local {
        Some(local) => local.await?,
        None => number(ask(node, alone, vec!["DBSIZE".into()]).await)?,
    };
    if keys == 0 {
        return Some(DatabaseSize::default());
    }
    let (mut cursor, mut sample) = (Bytes::from("0"), Vec::new());
    for _ in 0..SAMPLE_PAGES_MAX {
        let scan = vec!["SCAN".into(), cursor, "COUNT".into(), SAMPLE_KEYS.to_string().into()];
        let found = page(ask(node, alone, scan).await?)?;
        let Some(next) = extend_sample(&mut sample, found) else { break };
        cursor = next;
    }
    let asked =
        sample.iter().map(|key| ask(node, node.queue_id(database, Slot::of(key)), vec!["PTTL".into(), key.clone()]));
    let ttls: Vec<u64> = join_all(asked).await.into_iter().filter_map(number).collect();
    let expiring = ttls.len() as u64;
    let sum = ttls.iter().copied().fold(0, u64::saturating_add);
    let share = keys.saturating_mul(expiring) / sample.len().max(1) as u64;
    Some(DatabaseSize { keys, expiring: share, mean_ttl_ms: sum / expiring.max(1) })
}

/// Adds a page of SCAN to a sample. Returns the cursor of the next page if the sample needs it.
fn extend_sample(sample: &mut Vec<Bytes>, (next, keys): (Bytes, Vec<Bytes>)) -> Option<Bytes> {
    sample.extend(keys);
    sample.truncate(SAMPLE_KEYS);
    (next != "0" && sample.len() < SAMPLE_KEYS).then_some(next)
}

/// Runs a command with the node's own permissions.
pub(crate) async fn ask(node: &dyn Node, queue_id: ShardQueueId, words: Vec<Bytes>) -> Option<Reply> {
    let job = Job { commands: vec![Command { words }], ..Job::default() };
    Some(node.submit(queue_id, vec![job]).await.ok()?.ok()?.into_single().reply)
}

/// Returns the value of a non-negative integer reply.
pub(crate) fn number(reply: Option<Reply>) -> Option<u64> {
    if let Some(Reply::Integer(number)) = reply { number.try_into().ok() } else { None }
}

/// Returns the cursor and the keys of a SCAN reply.
pub(crate) fn page(reply: Reply) -> Option<(Bytes, Vec<Bytes>)> {
    let Reply::Array(parts) = reply else { return None };
    let Ok([Reply::Bulk(cursor), Reply::Array(keys)]) = <[Reply; 2]>::try_from(parts) else { return None };
    Some((
        cursor,
        keys.into_iter().filter_map(|key| if let Reply::Bulk(key) = key { Some(key) } else { None }).collect(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_continues_after_a_short_page_until_it_is_full_or_the_scan_ends() {
        let mut sample = Vec::new();
        let mut add = |next: &'static str, keys| extend_sample(&mut sample, (next.into(), vec![Bytes::new(); keys]));
        assert_eq!(add("7", 0), Some(Bytes::from("7")));
        assert_eq!(add("0", 1), None);
        assert_eq!(add("9", SAMPLE_KEYS), None);
        assert_eq!(sample.len(), SAMPLE_KEYS);
    }
}
