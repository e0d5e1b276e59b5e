//! Ends an execution round before its keys span more shards than one transaction may.
//!
//! Not here: a single job above the limit, or one with keys that it does not name. Its commit is refused
//! (`contention::redis_rounds`).

use std::collections::BTreeSet;

use kv_proto::ids::ShardId;
use kv_proto::keys;
use kv_proto::limits::TRANSACTION_SHARDS_MAX;
use kv_proto::pb::redis::v1::Job;
use kv_redis::node::ShardQueueId;
use kv_values::round::slots;

use crate::redis::database::Database;

/// Returns how many of these jobs a round can commit together, unless that is all of them.
pub(super) fn jobs_within_shard_limit<'j>(
    queue_id: ShardQueueId,
    database: &Database,
    jobs: impl Iterator<Item = &'j Job>,
) -> Option<usize> {
    let view = database.server.shared().view.load();
    view.shards_in_order(database.space.id).nth(TRANSACTION_SHARDS_MAX)?;
    let shard_of =
        |slot| view.shard_of_key(&keys::encode_at(database.space.id, Some(slot), b"")).map(|shard| shard.id());
    first_beyond_limit(queue_id.shard.id(), jobs.map(|job| slots(job).filter_map(shard_of)))
}

/// Returns the index of the job with which the shards exceed the limit. The queue's own shard stores the responses.
fn first_beyond_limit(
    own: Option<ShardId>,
    mut jobs: impl Iterator<Item = impl Iterator<Item = ShardId>>,
) -> Option<usize> {
    let mut shards: BTreeSet<_> = own.into_iter().collect();
    jobs.position(|job| {
        shards.extend(job);
        shards.len() > TRANSACTION_SHARDS_MAX
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_ends_before_the_job_that_needs_one_shard_too_many() {
        let jobs = |count: u64| (0..count).map(|job| [ShardId(job / 2)].into_iter());
        assert_eq!(first_beyond_limit(None, jobs(128)), None);
        assert_eq!(first_beyond_limit(None, jobs(200)), Some(128));
        assert_eq!(first_beyond_limit(Some(ShardId(999)), jobs(200)), Some(126));
    }
}
