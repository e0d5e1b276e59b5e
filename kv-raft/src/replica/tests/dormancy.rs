//! Tests of which hibernated replicas the periodic tasks poll.

use std::sync::atomic::{AtomicU64, Ordering};

use kv_proto::ids::LeaseId;

use super::*;
use crate::clock::millis;
use crate::command::Expiry;

/// A clock that a test can advance by this many milliseconds.
#[derive(Default)]
struct Advanced(SystemClock, AtomicU64);

impl TimeSource for Advanced {
    fn wall_millis(&self) -> u64 {
        self.0.wall_millis() + self.1.load(Ordering::SeqCst)
    }

    fn elapsed_millis(&self) -> u64 {
        self.0.elapsed_millis() + self.1.load(Ordering::SeqCst)
    }
}

/// Starts a leader that hibernates soon, and writes a key with this expiry.
async fn lead_with_key(folder: &Path, expiry: Expiry) -> (RaftContext, Arc<Replica>, Arc<Advanced>) {
    let time = Arc::new(Advanced::default());
    let clock = Clock::with_source(Arc::clone(&time) as Arc<dyn TimeSource>, CLOCK_OFFSET_MAX);
    let timing = Timing { hibernate_after: Some(Timing::default().election_max), ..Timing::default() };
    let context = context_at(&engines(folder), &timing, clock);
    context.follow_level(NEWEST, NEWEST).await.unwrap();
    let range = KeyRange::new("a", "m").unwrap();
    let replica = Replica::start(&context, ReplicaSpec { range, ..spec(1, 1) }).await.unwrap();
    until("it leads", || replica.is_leader()).await;
    let operations = vec![Operation::PutUntil { key: b"expiring", value: b"v", expiry }];
    replica.propose(EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations })).await.unwrap();
    (context, replica, time)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_replica_is_not_polled_until_it_has_a_write_a_retention_change_or_an_expired_key() {
    let folder = tempfile::tempdir().unwrap();
    let (context, replica, time) = lead_with_key(folder.path(), Expiry::After(millis(HOUR))).await;
    let dormant = || until("it is dormant", || context.polled().is_empty());
    dormant().await;
    let listing = context.replicas_since(0);
    assert_eq!((listing.replicas.len(), context.replicas_since(listing.version).replicas.len()), (1, 0));

    replica.propose(put()).await.unwrap();
    assert_eq!(context.replicas_since(listing.version).replicas.len(), 1, "the write is reported");
    dormant().await;

    let retention = Duration::from_secs(5);
    replica.set_retention(retention, 1);
    assert!(!context.polled().is_empty() || context.data().replicas()[0].retention == retention);
    until("the retention changes", || context.data().replicas()[0].retention == retention).await;
    dormant().await;

    time.1.store(millis(2 * HOUR), Ordering::SeqCst);
    until("the key is removed", || context.shared().metrics.expired.get() == 1).await;
    end(context, replica).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hibernated_leader_stays_polled_while_it_has_a_lease_or_a_key_that_expires_soon() {
    let lease = Expiry::Lease(millis(HOUR));
    for expiry in [Expiry::After(10_000), lease, Expiry::With(LeaseId(1))] {
        let folder = tempfile::tempdir().unwrap();
        let (context, replica, _) = lead_with_key(folder.path(), expiry).await;
        // A shard that starts later becomes dormant in a poll that finds the first one hibernated.
        until("it hibernates", || replica.is_hibernated()).await;
        let other = ReplicaSpec { shard: ShardId(8), range: KeyRange::new("m", "z").unwrap(), ..spec(1, 1) };
        let other = Replica::start(&context, other).await.unwrap();
        let polled = || context.polled().iter().map(|replica| replica.shard()).collect::<Vec<_>>();
        until("the other shard is dormant", || !polled().contains(&other.shard())).await;
        assert!(polled() == [replica.shard()] || context.shared().metrics.expired.get() == 1, "{expiry:?}");
        other.stop().await;
        end(context, replica).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hibernated_replica_is_polled_while_reads_cause_load() {
    let folder = tempfile::tempdir().unwrap();
    let (context, replica, _) = lead_with_key(folder.path(), Expiry::After(millis(HOUR))).await;
    until("it is dormant", || context.polled().is_empty()).await;
    replica.count_read(&[Bytes::from_static(b"k")], 100_000, 0);
    context.measure(Duration::from_secs(5), None);
    assert_eq!((context.polled().len(), context.awake().len()), (1, 0));
    context.measure(HOUR, None);
    until("it is dormant again", || context.polled().is_empty()).await;
    end(context, replica).await;
}
