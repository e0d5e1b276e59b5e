//! Submits WATCH, in one part for each shard if its keys are in several.
//!
//! The versions of its keys need not belong to one state. WATCH takes effect when it reads the last of them, unless another
//! has changed by then, and that aborts the transaction as it would have in Redis.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::try_join_all;
use kv_proto::pb::redis::v1::{Command, Job};
use kv_resp::Reply;
use kv_values::round::JobResponse;

use super::RequestState;
use crate::failure::{Result, UNANSWERED};
use crate::node::{PendingJobs, ShardQueueId};
use crate::pipeline::Dependency;
use crate::session::Session;

/// WATCH with more keys is one job, whose reads are batched.
pub(super) const DIVIDED_KEYS_MAX: usize = 16;

/// Submits an admitted WATCH of these keys. It is divided if no other job of its connection is in flight.
pub(super) fn submit(
    session: &Session,
    database: u32,
    dependency: Dependency,
    job: Job,
    keys: Vec<Bytes>,
) -> RequestState {
    let node = &session.shared.node;
    if let Dependency::Job(queue_id) = dependency {
        return RequestState::Watch(response(node.submit(queue_id, vec![job])).boxed(), keys);
    }
    let mut parts = BTreeMap::<_, Vec<_>>::new();
    for key in keys {
        let queue_id = ShardQueueId { only_reads: true, ..session.shared.queue_id(database, Some(&key)) };
        parts.entry(queue_id).or_default().push(key);
    }
    let submit_part = |(queue_id, keys): (&ShardQueueId, &Vec<Bytes>)| {
        let words = [&[Bytes::from_static(b"WATCH")][..], keys].concat();
        response(node.submit(*queue_id, vec![Job { commands: vec![Command { words }], ..job.clone() }]))
    };
    let responses = try_join_all(parts.iter().map(submit_part).collect::<Vec<_>>());
    let joined = responses.map(|responses| Ok(responses?.into_iter().fold(Reply::Array(Vec::new()).into(), join)));
    RequestState::Watch(joined.boxed(), parts.into_values().flatten().collect())
}

async fn response(pending: PendingJobs) -> Result<JobResponse> {
    Ok(pending.await.map_err(|_| UNANSWERED)??.into_single())
}

/// Appends the versions of a part. The first error replaces all versions.
fn join(mut all: JobResponse, part: JobResponse) -> JobResponse {
    match (&mut all.reply, part.reply) {
        (Reply::Array(versions), Reply::Array(more)) => versions.extend(more),
        (reply @ Reply::Array(_), error) => *reply = error,
        _ => {}
    }
    all.publications.extend(part.publications);
    all.lookups.hits += part.lookups.hits;
    all.lookups.misses += part.lookups.misses;
    all
}
