//! A replica reads the uncached keys of an entry concurrently, and then applies the entry without the disk.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt as _;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_tier::HANG_TIMEOUT;
use prometheus_client::metrics::counter::Counter;
use tokio::time::timeout;

use super::*;
use crate::blocking::spawn_blocking;
use crate::data_engine::{ReadAhead, ReadScheduler, RowPart, thread_disk_reads};
use crate::state_machine::entry_reads::ACTIVE_OPERATIONS;

/// Enough for a sample, and as many as a read-ahead has threads.
const KEYS: usize = 64;

const VALUE: &[u8] = &[7; 1000];

/// Counts the reads that wait for a turn or run.
#[derive(Clone, Default)]
struct Scheduler {
    has_no_turns: bool,
    reads: Arc<AtomicUsize>,
    reads_max: Arc<AtomicUsize>,
}

impl ReadScheduler for Scheduler {
    fn run(&self, _: ShardId, _: usize, read: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, Option<()>> {
        self.reads_max.fetch_max(self.reads.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        if self.has_no_turns {
            return std::future::pending().boxed();
        }
        let reads = Arc::clone(&self.reads);
        Box::pin(async move {
            let done = spawn_blocking(read).await.ok();
            reads.fetch_sub(1, Ordering::Relaxed);
            done
        })
    }
}

/// A replica whose keys are in files, and in no cache.
struct Fixture {
    engine: DataEngine,
    machine: StateMachine,
    scheduler: Scheduler,
    loaded_keys: Counter,
    next_index: u64,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn new(replica: NewReplica, scheduler: Scheduler, stored: &[EncodedCommand]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let engine = open(directory.path());
        raise_level(&engine, kv_proto::levels::NEWEST);
        engine.create(replica).unwrap();
        let machine = machine(&engine, SHARD);
        let mut fixture =
            Self { engine, machine, scheduler, loaded_keys: Counter::default(), next_index: 1, _directory: directory };
        let entry = fixture.entry(stored);
        reply_to(&fixture.machine, &entry);
        fixture.engine.flush_now().unwrap();
        fixture.engine.limit_caches(0);
        fixture.engine.limit_caches(100);
        fixture.engine.enable_read_ahead(fixture.scheduler.clone(), fixture.loaded_keys.clone());
        fixture
    }

    fn with_keys(count: usize, retention: Duration) -> Self {
        Self::new(new_replica(SHARD, 1, retention), Scheduler::default(), &commands(0..count, overwrite))
    }

    fn entry(&mut self, commands: &[EncodedCommand]) -> Entry {
        self.next_index += 1;
        let payload = EntryPayload::Normal(CommandBatch::new(Timestamp::from_millis(self.next_index), commands));
        Entry { log_id: log_id(self.next_index - 1), payload }
    }

    /// Applies an entry on this thread, and returns the number of blocks that the thread has read from disk itself.
    async fn apply(&mut self, commands: &[EncodedCommand]) -> u64 {
        let entry = self.entry(commands);
        let before = thread_disk_reads();
        timeout(HANG_TIMEOUT, apply(&mut self.machine, &[entry])).await.expect("the entry is not applied");
        thread_disk_reads() - before
    }

    /// Asserts that applying one command for each key reads all keys at once, and none of them again.
    async fn assert_reads_at_once(mut self, commands: &[EncodedCommand], case: &str) {
        assert_eq!(self.apply(commands).await, 0, "{case}");
        assert_eq!(self.loaded_keys.get(), KEYS as u64, "{case}");
        // One more thread reads without a turn.
        assert_eq!(self.scheduler.reads_max.load(Ordering::Relaxed), KEYS - 1, "{case}");
    }
}

/// No two of these keys count as neighbours.
fn key(number: usize) -> Vec<u8> {
    format!("{number:04}-key").into_bytes()
}

type CommandOfKey = for<'k> fn(&'k [u8]) -> Command<'k>;

fn commands(numbers: std::ops::Range<usize>, of_key: CommandOfKey) -> Vec<EncodedCommand> {
    numbers.map(|number| EncodedCommand::new(&of_key(&key(number)))).collect()
}

fn overwrite(key: &[u8]) -> Command<'_> {
    put(key, VALUE)
}

fn delete(key: &[u8]) -> Command<'_> {
    command(Operation::Delete { key })
}

#[tokio::test]
async fn the_keys_of_each_kind_of_write_are_read_at_once() {
    let cases: [(&str, Duration, CommandOfKey); 6] = [
        ("delete", Duration::ZERO, delete),
        ("put with a TTL", Duration::ZERO, |key| {
            command(Operation::PutUntil { key, value: VALUE, expiry: Expiry::After(1000) })
        }),
        ("condition", Duration::ZERO, |key| Command {
            conditions: vec![Condition { key, expected: Expected::Value(VALUE) }],
            ..overwrite(key)
        }),
        ("change of the TTL", Duration::ZERO, |key| command(Operation::Expire { key, expiry: None })),
        ("expiry", Duration::ZERO, |key| command(Operation::Collect { key, expired: Timestamp(1) })),
        ("put under retention", HOUR, overwrite),
    ];
    for (case, retention, of_key) in cases {
        Fixture::with_keys(KEYS, retention).assert_reads_at_once(&commands(0..KEYS, of_key), case).await;
    }
}

#[tokio::test]
async fn the_keys_of_etcd_puts_are_read_at_once() {
    let etcd_put = |number| {
        let put = PutRequest { key: key(number).into(), value: VALUE.into(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        EncodedCommand::etcd(&Kind::Txn(TxnRequest { success, ..TxnRequest::default() }).into(), 0)
    };
    let puts: Vec<_> = (0..KEYS).map(etcd_put).collect();
    let replica = NewReplica { counts_revisions: true, ..new_replica(SHARD, 1, HOUR) };
    Fixture::new(replica, Scheduler::default(), &puts).assert_reads_at_once(&puts, "etcd").await;
}

#[tokio::test]
async fn read_ahead_is_on_only_while_entries_need_the_disk() {
    let mut fixture = Fixture::with_keys(1000, Duration::ZERO);
    assert_eq!(fixture.apply(&commands(0..KEYS, overwrite)).await, 0, "a plain put reads nothing");
    assert!(!fixture.machine.entry_reads.is_active());
    assert!(fixture.apply(&commands(100..102, delete)).await > 0);
    assert_eq!(fixture.loaded_keys.get(), 0);
    assert_eq!(fixture.apply(&commands(500..502, delete)).await, 0);
    assert_eq!(fixture.loaded_keys.get(), 2);
    fixture.apply(&vec![EncodedCommand::new(&delete(&key(500))); ACTIVE_OPERATIONS]).await;
    assert!(!fixture.machine.entry_reads.is_active());
}

#[tokio::test]
async fn keys_that_a_proposal_has_read_are_not_read_again() {
    let fixture = Fixture::with_keys(KEYS, Duration::ZERO);
    let deletions = commands(0..KEYS, delete);
    fixture.machine.entry_reads.before_commit(&CommandBatch::new(Timestamp(1), &deletions)).await;
    assert_eq!(fixture.loaded_keys.get(), KEYS as u64);
    fixture.assert_reads_at_once(&deletions, "proposal").await;
}

#[tokio::test]
async fn an_entry_is_applied_while_other_reads_hold_all_turns() {
    let scheduler = Scheduler { has_no_turns: true, ..Scheduler::default() };
    let mut fixture = Fixture::new(new_replica(SHARD, 1, Duration::ZERO), scheduler, &commands(0..KEYS, overwrite));
    fixture.apply(&commands(0..KEYS, delete)).await;
    assert_eq!(fixture.engine.view(SHARD).unwrap().get(&key(0)).unwrap(), None);
}

#[tokio::test]
async fn a_chunk_ends_before_its_keys_outgrow_the_cache() {
    const ENTRIES: usize = 16;
    let mut fixture = Fixture::with_keys(ENTRIES * KEYS, Duration::ZERO);
    let deletions = commands(0..ENTRIES * KEYS, delete);
    let entries: Vec<_> = deletions.chunks(KEYS).map(|commands| (fixture.entry(commands), None)).collect();
    let applied = fixture.machine.decide_and_write(&entries, 0).await.unwrap().len();
    assert!((1..ENTRIES).contains(&applied), "{applied} entries");
    assert_eq!(fixture.loaded_keys.get(), (applied * KEYS) as u64);
}

#[tokio::test]
async fn reading_a_header_ahead_leaves_a_large_value_on_disk() {
    let stored = [EncodedCommand::new(&put(b"large", &vec![1; 64 << 10]))];
    let fixture = Fixture::new(new_replica(SHARD, 1, Duration::ZERO), Scheduler::default(), &stored);
    let view = fixture.engine.view(SHARD).unwrap();
    let cold = |part| {
        let mut cold = ReadAhead::default();
        cold.add(&view, b"large", part);
        cold
    };
    for part in [RowPart::Header, RowPart::Value] {
        assert_eq!(cold(part).len(), 1, "{part:?}");
        cold(part).load_in_turns().await;
        assert!(cold(part).is_empty(), "{part:?}");
    }
}
