//! The shard of an etcd keyspace: equal replicas, equal sources of events, and the limits of its history.
//! `tests/etcd` compares the meaning of requests with a real etcd.

mod key_index;
mod large_deletion;
mod retries;

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{self, Call, EventPosition, EventsRequest, LeaseRequest, PageRequest, Refusal};

use super::*;
use crate::command::{EtcdOperation, Reply};
use crate::data_engine::{HistoryTrim, RowKind, StoreSize, Table};
use crate::state_machine::SnapshotData;

/// 2027-01-01.
const START_MS: u64 = 1_798_761_600_000;
const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

struct Shard {
    engine: DataEngine,
    machine: StateMachine,
    entries: Vec<Entry>,
    now_ms: u64,
    /// The commit timestamp of each revision.
    commits: BTreeMap<i64, Timestamp>,
    directory: tempfile::TempDir,
}

impl Shard {
    fn new() -> Self {
        Self::at_level(kv_proto::levels::NEWEST)
    }

    fn at_level(level: u32) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let engine = open(directory.path());
        raise_level(&engine, level);
        engine.create(NewReplica { counts_revisions: true, ..new_replica(SHARD, 1, HOUR) }).unwrap();
        let machine = machine(&engine, SHARD);
        Self { machine, engine, entries: Vec::new(), now_ms: START_MS, commits: BTreeMap::new(), directory }
    }

    fn apply(&mut self, command: EncodedCommand) -> Reply {
        self.now_ms += 1;
        let payload = EntryPayload::Normal(CommandBatch::new(Timestamp::from_millis(self.now_ms), &[command]));
        self.entries.push(Entry { log_id: log_id(self.entries.len() as u64 + 1), payload });
        let reply = reply_to(&self.machine, self.entries.last().unwrap()).0.remove(0);
        let view = self.engine.view(SHARD).unwrap();
        self.commits.entry(view.revision().unwrap()).or_insert(reply.commit().unwrap_or(view.last_commit()));
        reply
    }

    fn native(&mut self, operations: Vec<Operation<'_>>) {
        self.apply(EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations }));
    }

    fn write(&mut self, kind: Kind) -> shard::Reply {
        let Reply::Etcd { reply, .. } = self.apply(EncodedCommand::etcd(&kind.into(), 0)) else { panic!("no reply") };
        *reply
    }

    fn write_large(&mut self, kind: Kind) -> shard::Reply {
        let encoded = &prost::Message::encode_to_vec(&Call::from(kind));
        let command = EtcdOperation::LargeDeletion { encoded, generation: 0, disk_bytes: 0 }.command();
        let Reply::Etcd { reply, .. } = self.apply(command) else { panic!("no reply") };
        *reply
    }

    fn read(&self, kind: Kind) -> shard::Reply {
        self.engine.view(SHARD).unwrap().etcd_read(&kind.into(), Timestamp(0)).unwrap()
    }

    /// Returns the first `limit` keys at a revision, and the number of all.
    fn range(&self, revision: i64, limit: u64) -> Result<(Vec<KeyValue>, i64), Refusal> {
        self.pages(PageRequest { revision, limit, ..all_keys() })
    }

    /// Returns the keys and the count of a request and its continuations.
    fn pages(&self, mut request: PageRequest) -> Result<(Vec<KeyValue>, i64), Refusal> {
        let (mut kvs, mut count) = (Vec::new(), 0);
        while !request.key.is_empty() {
            let reply = self.read(Kind::Page(request.clone()));
            let page = reply.page.clone().ok_or(reply.refusal())?;
            request.limit -= page.kvs.len() as u64;
            request.key = page.next_key;
            count += page.count;
            kvs.extend(page.kvs);
        }
        Ok((kvs, count))
    }

    fn events(&self, revision: i64, is_buffered: bool) -> Result<Vec<Event>, Refusal> {
        let view = self.engine.view(SHARD).unwrap();
        let mut start = Some(EventPosition { revision, offset: 0, commit: 0 });
        let mut all = Vec::new();
        while start.map(|start| start.revision) <= view.revision() {
            let kind = Kind::Events(EventsRequest { range_end: UNBOUNDED, start, prev_kv: true, ..Default::default() });
            let reply =
                if is_buffered { view.etcd_read_cached(&kind.into()).unwrap().unwrap() } else { self.read(kind) };
            let page = reply.events.clone().ok_or(reply.refusal())?;
            all.extend(page.events);
            start = page.next;
        }
        Ok(all)
    }

    fn count_earlier(&self) -> EtcdOperation<'static> {
        self.engine.view(SHARD).unwrap().count_earlier(&self.engine).unwrap().unwrap()
    }

    fn count(&mut self) {
        self.apply(EtcdOperation::BeginCounting.command());
        self.apply(self.count_earlier().command());
    }

    fn size(&self) -> StoreSize {
        self.engine.store_size(SHARD).unwrap().unwrap()
    }

    async fn copy_by_snapshot(&mut self) -> Self {
        let (meta, view) = snapshots::current(&mut self.machine).await;
        let mut copy =
            Self { entries: self.entries.clone(), now_ms: self.now_ms, commits: self.commits.clone(), ..Self::new() };
        copy.machine.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
        assert_eq!(copy.engine.checksum(SHARD).unwrap(), self.engine.checksum(SHARD).unwrap());
        copy
    }
}

fn all_keys() -> PageRequest {
    PageRequest { key: UNBOUNDED, range_end: UNBOUNDED, ..Default::default() }
}

fn txn(operations: impl IntoIterator<Item = Request>) -> Kind {
    let success = operations.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    Kind::Txn(TxnRequest { success, ..Default::default() })
}

fn put_key(key: impl Into<Bytes>, lease: i64) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), value: "v".into(), lease, prev_kv: true, ..Default::default() })
}

fn delete_keys(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: true })
}

fn grant(id: i64) -> Kind {
    Kind::Grant(LeaseGrantRequest { id, ttl: 60 })
}

/// Counts the store amid its writes, and repeats each step as a new leader may.
fn random_history(seed: u64) -> Shard {
    let mut completion = None;
    random_history_with(seed, |shard, step| match step {
        50 | 70 => _ = shard.apply(EtcdOperation::BeginCounting.command()),
        90 => completion = Some(shard.count_earlier()),
        110 | 130 => _ = shard.apply(completion.unwrap().command()),
        _ => {}
    })
}

/// Mixes etcd calls with native batches that change a key several times.
fn random_history_with(seed: u64, mut before_step: impl FnMut(&mut Shard, usize)) -> Shard {
    let dice = &mut Dice(seed);
    let mut shard = Shard::new();
    for step in 0..400 {
        before_step(&mut shard, step);
        let lease = dice.roll(3) as i64 + 1;
        let keys = [random_key(dice), random_key(dice), LeaseId(lease as u64).key().to_vec()];
        let [one, other, _] = keys.clone();
        let kind = match dice.roll(12) {
            0 | 1 => grant(lease),
            2 => Kind::Revoke(lease),
            3 => txn([delete_keys(one, other), put_key(random_key(dice), 0)]),
            4..8 => txn([put_key(one, lease), put_key(other, lease - 1)]),
            _ => {
                let operation = |_| {
                    let key = &keys[dice.roll(5) as usize / 2][..];
                    match dice.roll(5) {
                        0 => Operation::Put { key, value: b"native" },
                        1 => Operation::PutUntil { key, value: b"leased", expiry: Expiry::With(LeaseId(1)) },
                        2 => Operation::Delete { key },
                        _ => Operation::Expire { key, expiry: Some(Expiry::Lease(9000)) },
                    }
                };
                shard.native((0..4).map(operation).collect());
                continue;
            }
        };
        shard.write(kind);
    }
    shard
}

#[tokio::test]
async fn replicas_are_equal_for_all_chunk_sizes_and_after_a_snapshot() {
    for seed in 0..4 {
        let mut leader = random_history(seed);
        let events = leader.events(2, true).unwrap();
        assert_eq!(leader.copy_by_snapshot().await.events(1, false).unwrap(), events, "seed {seed}");
        for chunk_entries in [7, 400] {
            let mut follower = Shard::new();
            for chunk in leader.entries.chunks(chunk_entries) {
                apply(&mut follower.machine, chunk).await;
            }
            assert_eq!(follower.engine.checksum(SHARD).unwrap(), leader.engine.checksum(SHARD).unwrap(), "seed {seed}");
            assert_eq!(follower.events(2, true).unwrap(), events, "seed {seed}");
        }
    }
}

#[tokio::test]
async fn events_lead_through_every_revision_and_agree_with_ranges_and_leases() {
    for seed in 0..4 {
        let shard = random_history(seed);
        let events = shard.events(1, false).unwrap();
        let revision_of = |event: &Event| event.kv.as_ref().unwrap().mod_revision;
        let mut model = BTreeMap::new();
        for (events, revision) in events.chunk_by(|one, next| revision_of(one) == revision_of(next)).zip(2..) {
            for event in events {
                let kv = event.kv.clone().unwrap();
                assert_eq!((kv.mod_revision, &event.prev_kv), (revision, &model.remove(&kv.key)), "seed {seed}");
                let before = event.prev_kv.as_ref().map_or((revision, 0), |old| (old.create_revision, old.version));
                if kv.version > 0 {
                    assert_eq!((kv.create_revision, kv.version - 1), before, "seed {seed}");
                    model.insert(kv.key.clone(), kv);
                }
            }
            let expected = (model.values().take(9).cloned().collect(), model.len() as i64);
            assert_eq!(shard.range(revision, 9), Ok(expected), "seed {seed}, revision {revision}");
        }
        assert!(events.len() > 200);
        for id in 1..=3 {
            let lease = shard.read(Kind::Lease(LeaseRequest { id, keys_from: Some(Bytes::new()) })).lease;
            let attached: Vec<_> = model.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect();
            assert!(lease.is_none_or(|lease| lease.keys == attached), "seed {seed}");
        }
    }
}

#[tokio::test]
async fn an_idle_store_frees_deleted_values_and_can_still_be_watched_from_its_revision() {
    let mut shard = Shard::new();
    shard.write(txn([put_key("a", 0)]));
    shard.write(txn([put_key("b", 0), delete_keys("a", "")]));
    let deleted_at = shard.engine.view(SHARD).unwrap().last_commit();
    shard.now_ms += 86_400_000;
    shard.write(grant(1));
    shard.engine.compact(SHARD).unwrap();
    assert_eq!(shard.range(2, 1).unwrap().0[0].key, "a", "the retention alone frees no revision");

    let release = shard.engine.view(SHARD).unwrap().revision_to_release(Timestamp::MAX).unwrap().unwrap();
    assert_eq!(release, EtcdOperation::Release { revision: 3, commit: deleted_at });
    shard.apply(release.command());
    shard.engine.flush().await.unwrap();
    shard.engine.compact(SHARD).unwrap();
    assert_eq!(shard.engine.store().scan(Table::History, &[0], &RowKind::KeyIndex.start(0)).row().unwrap(), None);
    for shard in [shard.copy_by_snapshot().await, shard] {
        let seen = shard.events(3, false).unwrap().into_iter().map(|event| (event.kv.unwrap().key, event.prev_kv));
        assert_eq!(seen.collect::<Vec<_>>(), [("b".into(), None), ("a".into(), None)]);
        assert_eq!((shard.events(2, false), shard.range(2, 1)), (Err(Refusal::Compacted), Err(Refusal::Compacted)));
    }
}

#[tokio::test]
async fn a_new_generation_or_a_recovery_raises_the_store_and_its_keys_once() {
    let mut shard = Shard::new();
    shard.write(txn([put_key("a", 0)]));
    let raised = 365 * 86_400_000 * 100 + 200;
    for _ in 0..2 {
        shard.apply(EncodedCommand::etcd(&Call::default(), 1));
        assert_eq!(shard.range(0, 1).unwrap().0[0].mod_revision, raised);
    }
    assert_eq!((shard.events(3, false), shard.events(raised, false)), (Err(Refusal::Compacted), Ok(Vec::new())));

    shard.apply(EtcdOperation::Recovered.command());
    assert!(shard.engine.view(SHARD).unwrap().must_raise(0));
    let reply = shard.write(txn([put_key("b", 0)]));
    assert_eq!((reply.compacted, reply.revision), (raised + 300, raised + 301));
    assert_eq!(shard.range(reply.compacted, 0), Ok((Vec::new(), 1)));
}

#[tokio::test]
async fn too_many_keys_refuse_a_deletion_and_outlive_the_command_that_ends_their_lease() {
    let mut shard = Shard::new();
    shard.write(grant(1));
    for group in 0..11 {
        shard.write(txn((group * 9091..(group + 1) * 9091).map(|number| put_key(format!("{number:06}"), 1))));
    }
    assert_eq!(shard.write(txn([put_key("x", 0), delete_keys("0", "2")])).refusal(), Refusal::TooLarge);
    assert_eq!(shard.range(0, 0), Ok((Vec::new(), 100_001)));

    let revision = shard.write(Kind::Revoke(1)).revision;
    assert_eq!(shard.events(revision, false).unwrap().len(), 100_000);
    assert_eq!(shard.write(grant(1)).refusal(), Refusal::LeaseExists);
    shard.native(vec![Operation::Release { key: b"100000", lease: LeaseId(1) }]);
    assert_eq!((shard.range(revision, 0).unwrap().1, shard.range(revision + 1, 0).unwrap().1), (1, 0));
}

#[tokio::test]
async fn every_count_of_a_large_range_is_exact() {
    let mut shard = Shard::new();
    let key = |number: u64| Bytes::from(format!("{number:05}"));
    shard.write(txn((0..20_000).map(|number| put_key(key(number), 0))));
    shard.write(txn([delete_keys(key(7000), key(9000))]));
    // Returns the count of each call.
    let counts = |revision, start, end| {
        let mut request =
            PageRequest { key: key(start), range_end: key(end), revision, limit: 3, ..Default::default() };
        let mut counts = Vec::new();
        while !request.key.is_empty() {
            let page = shard.read(Kind::Page(request.clone())).page.unwrap();
            request = PageRequest { key: page.next_key, limit: 0, ..request };
            counts.push(page.count as usize);
        }
        counts
    };
    assert_eq!(counts(2, 0, 20_000), [20_000]);
    assert_eq!(counts(2, 500, 20_000), [19_500]);
    let dice = &mut Dice(1);
    for revision in [2, 3].repeat(100) {
        let start = dice.roll(20_000);
        let end = start + dice.roll(20_001 - start);
        let expected = (start..end).filter(|number| revision == 2 || !(7000..9000).contains(number)).count();
        assert_eq!(counts(revision, start, end).iter().sum::<usize>(), expected, "{start}..{end} at {revision}");
    }
}

#[tokio::test]
async fn a_late_cleanup_spares_the_keys_of_a_lease_that_was_granted_again() {
    let mut shard = Shard::new();
    for kind in [grant(1), Kind::Revoke(1), grant(1), txn([put_key("a", 1)])] {
        shard.write(kind);
    }
    shard.native(vec![Operation::Release { key: b"a", lease: LeaseId(1) }]);
    assert_eq!(shard.range(0, 0), Ok((Vec::new(), 1)));
}

#[tokio::test]
async fn without_the_key_index_only_the_first_call_of_a_count_fills_the_block_cache() {
    let mut shard = Shard::at_level(kv_proto::levels::ETCD_QUOTA);
    shard.write(txn((0..512).map(|number| {
        let key = format!("{number:03}").into();
        Request::RequestPut(PutRequest { key, value: vec![7; 1024].into(), ..Default::default() })
    })));
    let shard = shard.copy_by_snapshot().await;
    let store = shard.engine.store();
    let cached_after = |is_continuation| {
        let request = PageRequest { key: UNBOUNDED, range_end: UNBOUNDED, is_continuation, ..Default::default() };
        assert_eq!(shard.read(Kind::Page(request)).page.unwrap().count, 512);
        let usage = rocksdb::properties::BLOCK_CACHE_USAGE;
        store.raw_db().property_int_value_cf(store.raw_table(Table::Latest), usage).unwrap().unwrap()
    };
    let continued = cached_after(true);
    let first = cached_after(false);
    assert!(first >= continued + (256 << 10), "{continued} bytes are cached, and {first} after a first call");
}

#[tokio::test]
async fn a_range_compare_sees_its_view_despite_later_writes_and_the_clock() {
    let mut shard = Shard::new();
    // The default compare, version = 0, holds only for an empty range.
    let compare = vec![Compare { key: UNBOUNDED, range_end: UNBOUNDED, ..Default::default() }];
    let call = Call::from(Kind::Txn(TxnRequest { compare, ..Default::default() }));
    let mut views = Vec::new();
    for (write, is_empty) in [(grant(1), true), (txn([put_key("a", 1)]), false), (Kind::Revoke(1), true)] {
        shard.write(write);
        views.push((shard.engine.view(SHARD).unwrap().as_of(Timestamp::MAX), is_empty));
        for (view, was_empty) in &views {
            assert_eq!(view.etcd_read(&call, Timestamp::MAX).unwrap().branches, [*was_empty], "{:?}", view.revision());
        }
    }
}

#[tokio::test]
async fn the_size_counters_equal_a_scan_after_any_writes() {
    for seed in 0..4 {
        let mut scanned = random_history_with(seed, |_, _| {});
        assert_eq!(scanned.engine.store_size(SHARD).unwrap(), None);
        scanned.count();
        let mut counted = random_history(seed);
        assert_eq!(counted.size(), scanned.size(), "seed {seed}");
        assert_eq!(counted.copy_by_snapshot().await.size(), scanned.size(), "seed {seed}");
        assert!(counted.size().live_bytes > 0 && counted.size().uncompacted_bytes > 10_000);
    }
}

#[tokio::test]
async fn a_trim_frees_only_compacted_history_and_a_raise_compacts_all() {
    const VERSION_BYTES: u64 = 66;
    let mut shard = Shard::new();
    shard.count();
    for _ in 0..11 {
        shard.write(txn([put_key("a", 0)]));
    }
    let versions = |shard: &Shard| {
        let size = shard.size();
        [size.compacted_bytes, size.uncompacted_bytes, size.live_bytes].map(|bytes| bytes / VERSION_BYTES)
    };
    shard.write(Kind::Compact(8));
    assert_eq!(versions(&shard), [6, 4, 1]);
    for (kept, may_compact, expected) in [(2, false, [2, 4, 1]), (0, false, [0, 4, 1]), (3, true, [0, 3, 1])] {
        let trim = HistoryTrim { kept_bytes: kept * VERSION_BYTES, may_compact };
        let operation = shard.engine.view(SHARD).unwrap().revision_to_trim(trim).unwrap().unwrap();
        shard.apply(operation.command());
        shard.engine.flush().await.unwrap();
        shard.engine.compact(SHARD).unwrap();
        assert_eq!(versions(&shard), expected);
        let mut stored = shard.engine.store().scan(Table::History, &[0], &RowKind::KeyIndex.start(0));
        for _ in 0..expected[0] + expected[1] {
            assert!(stored.row().unwrap().is_some());
            stored.advance();
        }
        assert_eq!(stored.row().unwrap(), None);
    }
    shard.apply(EtcdOperation::Recovered.command());
    shard.write(txn([put_key("a", 0)]));
    assert_eq!(versions(&shard), [0, 1, 1]);
}

#[tokio::test]
async fn a_limited_user_may_use_a_lease_without_an_owner_only_if_its_call_says_so() {
    let mut shard = Shard::new();
    shard.write(grant(1));
    shard.apply(EncodedCommand::etcd(&Call { user: 8, ..grant(2).into() }, 0));
    let cases = [(1, false, Refusal::LeaseDenied), (1, true, Refusal::None), (2, true, Refusal::LeaseDenied)];
    for (id, allows_unowned_leases, expected) in cases {
        let call = Call { user: 7, own_leases_only: true, allows_unowned_leases, ..Kind::Renew(id).into() };
        let Reply::Etcd { reply, .. } = shard.apply(EncodedCommand::etcd(&call, 0)) else { panic!("no reply") };
        assert_eq!(reply.refusal(), expected);
    }
}
