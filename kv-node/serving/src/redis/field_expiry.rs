//! Deletes the expired fields of hashes that no command uses (active expiry), and publishes their `hexpired` events.
//!
//! A due hash gets an ordinary job that opens it, which purges a bounded number of fields. The commit of that job
//! schedules the hash again, so a large backlog is purged in steps.
//!
//! Invariants: only the job that removed a field has its event, so several nodes may purge one hash; a shard has at
//! most one batch of this node's purges in flight.
//!
//! Not here: the purge itself (kv-values, `db::field_expiry`); finding hashes that no round reported (`head_search`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_node_state::admission::DiskUse;
use kv_proto::pb::redis::v1::{Command, Job};
use kv_proto::slot::Slot;
use kv_redis::Frontend;
use kv_redis::node::{QueueShard, ShardQueueId};
use kv_resp::Reply;
use kv_values::round::JobBatch;
use kv_values::rows::keyspace;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{COMMAND_TIMEOUT, Redis};

/// The most hashes that are purged at once, in all shards together.
const HASHES_AT_ONCE: usize = 512;

/// How long a slow shard may delay the purges of the others.
const SLOW_SHARD_TIMEOUT: Duration = Duration::from_secs(1);

/// The delay of a hash whose shard is slow or has no leader.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The delay of a hash that could not be purged, as on a full node.
const STALLED_DELAY: Duration = Duration::from_secs(10);

/// Returns a transaction that purges a hash, and then asks for its next deadline. Older leaders can run it too.
fn purge_job(key: &Bytes) -> Job {
    let commands = [
        // A job that only reads would first be evaluated outside a round, in vain.
        vec!["PING".into()],
        vec!["HLEN".into(), key.clone()],
        vec!["OBJECT".into(), "FIELDTTL".into(), key.clone()],
    ];
    Job { commands: commands.map(|words| Command { words }).into(), is_transaction: true, ..Job::default() }
}

/// Returns when to purge a hash again after this reply to its [`purge_job`], or `None` if it has no deadlines.
fn next_purge(reply: &Reply) -> Option<Duration> {
    let Reply::Array(replies) = reply else { return Some(STALLED_DELAY) };
    let Some(Reply::Integer(ms)) = replies.last() else { return None };
    // Expired fields remain. If the job has removed others, its commit has already scheduled the next step.
    Some(if *ms == 0 { STALLED_DELAY } else { Duration::from_millis(ms.unsigned_abs()) })
}

impl Redis {
    pub(super) async fn expire_fields(self: Arc<Self>, frontend: Arc<Frontend>) {
        // Each token is cancelled when its batch has ended.
        let mut running = BTreeMap::<ShardQueueId, CancellationToken>::new();
        loop {
            let due = self.server.redis_deadlines().hashes.take_due(&self.shared().clock, HASHES_AT_ONCE).await;
            let began = Instant::now();
            running.retain(|_, ended| !ended.is_cancelled());
            let mut by_queue = BTreeMap::<ShardQueueId, Vec<Bytes>>::new();
            for ((database, key), ()) in due {
                let shard = self.shard(database, Slot::of(&key)).map_or(QueueShard::Unqueued, QueueShard::Shard);
                by_queue.entry(ShardQueueId::new(database, shard)).or_default().push(key);
            }
            // A promoted standby is searched, and a job would create a deleted database again.
            by_queue.retain(|queue_id, _| self.writable_space(keyspace(queue_id.database)).is_some());
            let is_full = self.shared().admission.admit_write(|| DiskUse::Adds).is_err();
            let mut started = Vec::new();
            for (queue_id, keys) in by_queue {
                if is_full || running.contains_key(&queue_id) {
                    let delay = if is_full { STALLED_DELAY } else { RETRY_DELAY };
                    keys.into_iter().for_each(|key| self.schedule_purge(queue_id.database, key, delay));
                    continue;
                }
                let ended = CancellationToken::new();
                running.insert(queue_id, ended.clone());
                started.push(ended.clone());
                let (redis, frontend) = (Arc::clone(&self), Arc::clone(&frontend));
                self.tasks.spawn(async move {
                    let _running = ended.drop_guard();
                    redis.purge(&frontend, queue_id, keys).await;
                });
            }
            for ended in started {
                let _ = timeout_at(began + SLOW_SHARD_TIMEOUT, ended.cancelled()).await;
            }
            // Leave time for client requests.
            sleep(began.elapsed() / 2).await;
        }
    }

    /// Runs one job for each hash, publishes the events, and schedules the hashes that still have deadlines.
    async fn purge(&self, frontend: &Frontend, queue_id: ShardQueueId, keys: Vec<Bytes>) {
        let job_batch = Arc::new(JobBatch { jobs: keys.iter().map(purge_job).collect(), ..JobBatch::default() });
        let Ok(responses) = self.submitter.deliver(queue_id, job_batch, Instant::now() + COMMAND_TIMEOUT).await else {
            return keys.into_iter().for_each(|key| self.schedule_purge(queue_id.database, key, RETRY_DELAY));
        };
        let mut responses = responses.into_iter();
        let mut publications = Vec::new();
        for key in keys {
            let response = responses.next().flatten();
            // A job without a response did not fit the round.
            if let Some(delay) = response.as_ref().map_or(Some(Duration::ZERO), |response| next_purge(&response.reply))
            {
                self.schedule_purge(queue_id.database, key, delay);
            }
            publications.extend(response.into_iter().flat_map(|response| response.publications));
        }
        frontend.publish(publications);
    }

    fn schedule_purge(&self, database: u32, key: Bytes, delay: Duration) {
        // Times are rounded up, so the current time would not be due at once.
        let now = if delay.is_zero() { 0 } else { self.shared().clock.millis_or_wall() };
        self.server.redis_deadlines().hashes.insert((database, key), now.saturating_add(delay.as_millis() as u64), ());
    }
}

#[cfg(test)]
mod tests {
    use kv_values::memory::Memory;
    use kv_values::round::Context;

    use super::*;

    #[test]
    fn a_purge_reports_the_next_deadline_and_does_not_spin_where_writes_are_refused() {
        let memory = Memory::default();
        for line in ["HSET h a 1 b 2 c 3", "HPEXPIREAT h 2000 FIELDS 1 a", "HPEXPIREAT h 2500 FIELDS 1 b", "SET s 1"] {
            memory.run(line);
        }
        let purge = |key: &'static str, now, refusal: Option<&str>| {
            let context = Context {
                now,
                notifications: "Eh".to_owned(),
                refusal: refusal.map(String::from),
                ..Context::default()
            };
            let response = memory.execute(purge_job(&key.into()), &context);
            (response.publications.len(), next_purge(&response.reply))
        };
        assert_eq!(purge("h", 2000, Some("READONLY")), (0, Some(STALLED_DELAY)));
        assert_eq!(purge("h", 2000, None), (1, Some(Duration::from_millis(500))));
        assert_eq!(purge("h", 2100, None), (0, Some(Duration::from_millis(400))));
        assert_eq!(purge("h", 2500, None), (1, None));
        assert_eq!([purge("s", 2500, None), purge("missing", 2500, None)], [(0, None); 2]);
    }
}
