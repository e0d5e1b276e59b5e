//! Deletes the keys of expired or revoked leases in the shards that this node leads.
//!
//! A lease's own key may be in any shard of the keyspace, called its lease shard. A lease is checked there as soon as a
//! replica on this node has applied its deletion. A periodic poll of all leases covers lease shards without a local
//! replica, failed checks and new leaders.
//!
//! Invariants: no key is deleted before the lease shard has confirmed that the lease is gone; a shard that cannot
//! respond or cannot delete delays no other shard.
//!
//! Not here: expiring leases and applying the deletions (kv-raft); authorization (`lease_access`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kv_node_base::{log, stalls};
use kv_node_catalog::view::layout;
use kv_node_state::errors::internal;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{LeaseId, ShardId};
use kv_proto::keys;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{BatchGetRequest, RequestHeader};
use kv_raft::replica::Replica;
use kv_raft::ticks;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Server;

/// The poll interval grows with the number of leases, which bounds its share of the CPU: one second up to 50,000
/// leases.
const POLL_INTERVAL_PER_LEASE: Duration = Duration::from_micros(20);
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Hints are taken at most this often, because each time all replicas that are not dormant are visited.
const HINT_INTERVAL: Duration = Duration::from_millis(100);

/// Leases that one read checks.
const LEASES_PER_READ: usize = 2048;

/// Maximum number of lease shards that are read concurrently.
const CONCURRENT_LEASE_SHARDS: usize = 64;

const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Leases to check, each with a shard that has keys of it.
type Candidates = BTreeSet<(LeaseId, ShardId)>;

impl Server {
    /// Deletes the keys of ended leases in the shards that this node leads, until `stop`.
    pub async fn end_leases(self, stop: CancellationToken) {
        let hints = self.shared.host.context().data().lease_ends();
        let mut waiting: BTreeMap<ShardId, Candidates> = BTreeMap::new();
        let mut busy_shards = BTreeSet::new();
        // The lease shards whose last check has failed.
        let mut failures = BTreeMap::<ShardId, String>::new();
        let mut checks = FuturesUnordered::new();
        let mut next_poll = Instant::now() + POLL_INTERVAL_MIN;
        let mut next_hints = Instant::now();
        loop {
            let hinted = async move {
                sleep_until(next_hints).await;
                hints.added().await;
            };
            tokio::select! {
                () = stop.cancelled() => return,
                Some((lease_shard, failure)) = checks.next() => {
                    busy_shards.remove(&lease_shard);
                    match failure {
                        Some(failure) => failures.insert(lease_shard, failure),
                        None => failures.remove(&lease_shard),
                    };
                }
                () = hinted => {
                    let leases: BTreeSet<LeaseId> = hints.take().into_iter().collect();
                    self.add_candidates(&mut waiting, |replica| replica.keeping_leases_among(&leases));
                    next_hints = Instant::now() + HINT_INTERVAL;
                }
                () = sleep_until(next_poll) => {
                    let count = self.add_candidates(&mut waiting, Replica::keeping_leases);
                    failures.retain(|lease_shard, _| waiting.contains_key(lease_shard));
                    stalls::record("cleanup of ended leases", failures.values().next());
                    next_poll = ticks::deadline(poll_interval(count));
                }
            }
            let idle = waiting.keys().copied().filter(|lease_shard| !busy_shards.contains(lease_shard));
            let idle: Vec<ShardId> = idle.take(CONCURRENT_LEASE_SHARDS.saturating_sub(busy_shards.len())).collect();
            for lease_shard in idle {
                busy_shards.insert(lease_shard);
                checks.push(self.release_ended(lease_shard, waiting.remove(&lease_shard).unwrap_or_default()));
            }
        }
    }

    /// Adds the leases that `leases_of` returns for each replica, grouped by lease shard. Returns their number.
    fn add_candidates(
        &self,
        by_lease_shard: &mut BTreeMap<ShardId, Candidates>,
        leases_of: impl Fn(&Replica) -> Vec<LeaseId>,
    ) -> usize {
        let view = self.shared.view.load();
        let mut count = 0;
        for replica in self.shared.host.context().polled() {
            let leases = leases_of(&replica);
            if leases.is_empty() {
                continue;
            }
            count += leases.len();
            let keyspace = view.shard(replica.shard()).and_then(|shard| view.keyspace_by_id(shard.keyspace()));
            let Some(keyspace) = keyspace else { continue };
            // Other nodes refuse all reads of an erased tenant's keyspaces.
            if view.policies().tenant(keyspace.tenant_id).is_some_and(|tenant| tenant.is_erased) {
                continue;
            }
            for lease in leases {
                let key = keys::encode(keyspace.keyspace_id.into(), layout(keyspace), &lease.key());
                if let Some(lease_shard) = view.shard_of_key(&key) {
                    by_lease_shard.entry(lease_shard.id()).or_default().insert((lease, replica.shard()));
                }
            }
        }
        count
    }

    /// Checks leases at their lease shard and releases the keys of those that are gone. Returns `lease_shard`, and why
    /// the check has failed if it has.
    async fn release_ended(&self, lease_shard: ShardId, candidates: Candidates) -> (ShardId, Option<String>) {
        let mut leases: Vec<LeaseId> = candidates.iter().map(|(lease, _)| *lease).collect();
        leases.dedup();
        let mut parts: Vec<&[LeaseId]> = leases.chunks(LEASES_PER_READ).collect();
        while let Some(part) = parts.pop() {
            match self.gone(lease_shard, part).await {
                Ok(ended) => {
                    for (shard, ended) in by_shard(&candidates, &ended) {
                        if let Some(replica) = self.shared.host.replica(shard) {
                            replica.release(ended);
                        }
                    }
                }
                // Their values are larger than one response may be.
                Err(ServiceError::Invalid { .. }) if part.len() > 1 => {
                    let (one, other) = part.split_at(part.len() / 2);
                    parts.extend([one, other]);
                }
                Err(error) => {
                    log::debug!(shard = %lease_shard, %error, "could not check leases; the next poll retries");
                    return (lease_shard, Some(format!("the leases in shard {lease_shard} cannot be read: {error}")));
                }
            }
        }
        (lease_shard, None)
    }

    /// Returns those of `leases` that no longer exist.
    async fn gone(&self, lease_shard: ShardId, leases: &[LeaseId]) -> Result<Vec<LeaseId>, ServiceError> {
        let header = RequestHeader { shard_id: lease_shard.0, ..RequestHeader::default() };
        let keys = leases.iter().map(|lease| lease.key()).collect();
        let request = Request::BatchGet(BatchGetRequest { header: Some(header), keys, read: None });
        let Response::BatchGet(found) = self.execute_by_shard(&request, Instant::now() + READ_TIMEOUT).await? else {
            return Err(internal("a batch get had a response of another kind", Outcome::NotApplied));
        };
        let alive: BTreeSet<LeaseId> = found.entries.iter().filter_map(|entry| LeaseId::of_key(&entry.key)).collect();
        Ok(leases.iter().filter(|lease| !alive.contains(lease)).copied().collect())
    }
}

fn poll_interval(leases: usize) -> Duration {
    let interval = POLL_INTERVAL_PER_LEASE.saturating_mul(u32::try_from(leases).unwrap_or(u32::MAX));
    interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}

/// Groups ended leases by the shards that have keys of them.
fn by_shard(candidates: &Candidates, ended: &[LeaseId]) -> BTreeMap<ShardId, Vec<LeaseId>> {
    let mut shards: BTreeMap<ShardId, Vec<LeaseId>> = BTreeMap::new();
    for lease in ended {
        for (_, shard) in candidates.range((*lease, ShardId(0))..=(*lease, ShardId(u64::MAX))) {
            shards.entry(*shard).or_default().push(*lease);
        }
    }
    shards
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_releases_all_of_its_ended_leases_together() {
        let candidates =
            [(1, 7), (1, 8), (2, 7), (3, 7), (4, 9)].map(|(lease, shard)| (LeaseId(lease), ShardId(shard)));
        let grouped = by_shard(&candidates.into(), &[LeaseId(1), LeaseId(3)]);
        let expected = [(ShardId(7), vec![LeaseId(1), LeaseId(3)]), (ShardId(8), vec![LeaseId(1)])];
        assert_eq!(grouped, BTreeMap::from(expected));
    }

    #[test]
    fn the_poll_interval_grows_with_the_number_of_leases() {
        assert_eq!([0, 50_000, 100_000, usize::MAX].map(poll_interval), [1, 1, 2, 5].map(Duration::from_secs));
    }
}
