//! Counts the keys of each database for INFO. Clients send INFO whenever they connect, so the counts are cached, and
//! INFO waits only briefly for a refresh.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kv_proto::pb::redis::v1::{Command, Job};
use kv_proto::slot::Slot;
use kv_resp::Reply;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::node::{Node, ShardQueueId};

const CACHE_TTL: Duration = Duration::from_secs(10);
/// Once a refresh has run this long, INFO returns the previous counts.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
/// The number of keys sampled to estimate how many have a TTL, and its mean.
const SAMPLE_KEYS: usize = 100;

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

impl DatabaseSizes {
    pub(crate) async fn get(
        &self,
        node: &Arc<dyn Node>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> BTreeMap<u32, DatabaseSize> {
        let (began, mut ended) = {
            let mut counting = self.counting.lock();
            counting.take_if(|(began, ended)| began.elapsed() >= CACHE_TTL && ended.has_changed().is_err());
            let begin = || {
                let (running, ended) = watch::channel(());
                let count = count_all(Arc::clone(node), Arc::clone(&self.known), running);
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

async fn count_all(node: Arc<dyn Node>, known: Arc<Mutex<BTreeMap<u32, DatabaseSize>>>, _running: watch::Sender<()>) {
    let databases = node.databases();
    known.lock().retain(|database, _| databases.contains(database));
    for database in databases {
        if let Some(size) = count(&*node, database).await {
            known.lock().insert(database, size);
        }
    }
}

async fn count(node: &dyn Node, database: u32) -> Option<DatabaseSize> {
    let alone = ShardQueueId { database, shard: None };
    let keys = number(ask(node, alone, vec!["DBSIZE".into()]).await).filter(|keys| *keys > 0);
    let Some(keys) = keys else { return Some(DatabaseSize::default()) };
    let scan = vec!["SCAN".into(), "0".into(), "COUNT".into(), SAMPLE_KEYS.to_string().into()];
    let (_, mut sample) = page(ask(node, alone, scan).await?)?;
    sample.truncate(SAMPLE_KEYS);
    let asked =
        sample.iter().map(|key| ask(node, node.queue_id(database, Slot::of(key)), vec!["PTTL".into(), key.clone()]));
    let ttls: Vec<u64> = join_all(asked).await.into_iter().filter_map(number).collect();
    let expiring = ttls.len() as u64;
    let sum = ttls.iter().copied().fold(0, u64::saturating_add);
    let share = keys.saturating_mul(expiring) / sample.len().max(1) as u64;
    Some(DatabaseSize { keys, expiring: share, mean_ttl_ms: sum / expiring.max(1) })
}

async fn ask(node: &dyn Node, queue_id: ShardQueueId, words: Vec<Bytes>) -> Option<Reply> {
    let job = Job { commands: vec![Command { words }], ..Job::default() };
    Some(node.submit(queue_id, job).await.ok()?.ok()?.reply)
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
