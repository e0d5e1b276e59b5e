//! Has everything deleted that lived as long as a lease which has ended: the lease's own key may lie in any shard of the keyspace.
//!
//! Invariants: nothing is deleted before the shard of the lease has said that it is gone.
//!
//! Not here: how a lease ends (kv-raft, replica, leases).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::keys;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{BatchGetRequest, RequestHeader};
use kv_raft::replica::Replica;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::Server;
use crate::catalog::view::layout;

/// Between two looks, and how often as long as the last one took: with many leases they take no more than a tenth of the time.
const LOOK: Duration = Duration::from_secs(1);
const REST: u32 = 9;
const LOOK_MAX: Duration = Duration::from_secs(5);

/// Leases that one question is of, and questions at once.
const AT_ONCE: usize = 512;
const QUESTIONS: usize = 16;

/// How long a shard may take to say whether a lease is there.
const ANSWER: Duration = Duration::from_secs(2);

/// For one shard's leases. What was not deleted by then is at the next look.
const WITHIN: Duration = Duration::from_secs(5);

/// Where something lives as long as a lease.
type Keeping = BTreeMap<LeaseId, Vec<Arc<Replica>>>;

impl Server {
    /// Looks after what the shards led here keep for leases, until `stop`.
    pub async fn end_leases(self, stop: CancellationToken) {
        let mut took = Duration::ZERO;
        while stop.run_until_cancelled(sleep((took * REST).clamp(LOOK, LOOK_MAX))).await.is_some() {
            let begun = Instant::now();
            // Those of a shard that cannot answer, or not delete, wait for the next look alone.
            let looks =
                self.keeping().into_iter().map(|(home, keeping)| timeout(WITHIN, self.release_ended(home, keeping)));
            let looks: Vec<_> = looks.collect();
            let look = stream::iter(looks).buffer_unordered(QUESTIONS).map(drop).collect::<Vec<()>>();
            stop.run_until_cancelled(look).await;
            took = begun.elapsed();
        }
    }

    /// By the shard that holds the key of each lease.
    fn keeping(&self) -> BTreeMap<ShardId, Keeping> {
        let view = self.shared.view.load();
        let mut homes: BTreeMap<ShardId, Keeping> = BTreeMap::new();
        for replica in self.shared.host.replicas() {
            for lease in replica.keeping_leases() {
                let keyspace = view.shard(replica.shard()).and_then(|shard| view.keyspace_by_id(shard.keyspace()));
                let key =
                    keyspace.map(|keyspace| keys::encode(keyspace.keyspace_id.into(), layout(keyspace), &lease.key()));
                let Some(home) = key.and_then(|key| view.shard_of_key(&key)) else { continue };
                homes.entry(home.id()).or_default().entry(lease).or_default().push(Arc::clone(&replica));
            }
        }
        homes
    }

    async fn release_ended(&self, home: ShardId, keeping: Keeping) {
        let leases: Vec<LeaseId> = keeping.keys().copied().collect();
        let mut parts: Vec<&[LeaseId]> = leases.chunks(AT_ONCE).collect();
        while let Some(part) = parts.pop() {
            match self.gone(home, part).await {
                Ok(ended) => {
                    for lease in ended {
                        for replica in keeping.get(&lease).into_iter().flatten() {
                            // What fails is tried again at the next look, by whoever leads then.
                            let released = replica.release(lease).await;
                            tracing::debug!(shard = %replica.shard(), %lease, ?released, "a lease has ended");
                        }
                    }
                }
                // Their values may be more than one answer takes.
                Err(ServiceError::Invalid { .. }) if part.len() > 1 => {
                    let (one, other) = part.split_at(part.len() / 2);
                    parts.extend([one, other]);
                }
                Err(error) => tracing::debug!(shard = %home, %error, "whether leases have ended is not known"),
            }
        }
    }

    /// Those of some leases that are gone.
    async fn gone(&self, home: ShardId, leases: &[LeaseId]) -> Result<Vec<LeaseId>, ServiceError> {
        let header = RequestHeader { shard_id: home.0, ..RequestHeader::default() };
        let keys = leases.iter().map(|lease| lease.key()).collect();
        let request = Request::BatchGet(BatchGetRequest { header: Some(header), keys, read: None });
        let Response::BatchGet(answer) = self.placed(&request, Instant::now() + ANSWER, Vec::new()).await? else {
            return Ok(Vec::new());
        };
        let there = answer.entries.iter().filter_map(|entry| LeaseId::of_key(&entry.key)).collect::<Vec<_>>();
        Ok(leases.iter().filter(|lease| !there.contains(lease)).copied().collect())
    }
}
