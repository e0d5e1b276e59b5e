//! Small entries and single pages do bounded work, however large the values and however many the tombstones.

use bytes::Bytes;
use futures::FutureExt as _;
use rocksdb::perf::{PerfContext, PerfMetric};

use super::crash::copy_data_directory;
use super::reads::{rest, spec};
use super::*;
use crate::command::Reply;
use crate::data_engine::{DataError, ReadView, ScanAction, ScanSpec, ScanWork, Table};
use crate::state_machine::{Chunk, INLINE_BYTES};
use crate::transaction::{Commit, Step, encode_participants};

const MIB: usize = 1 << 20;
const LARGE_KEYS: usize = 24;

/// The log index after the entries of [`with_large_values`].
const NEXT: u64 = LARGE_KEYS as u64 + 1;

fn names(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| format!("k{number:05}").into_bytes()).collect()
}

fn entry(index: u64, operations: Vec<Operation<'_>>) -> Entry {
    batch(index, Timestamp::from_millis(index), &[Command { session: None, conditions: Vec::new(), operations }])
}

fn deletions(keys: &[Vec<u8>]) -> Vec<Operation<'_>> {
    keys.iter().map(|key| Operation::Delete { key }).collect()
}

/// Returns a replica with retention that holds large values, and their keys.
async fn with_large_values(dir: &Path) -> (DataEngine, StateMachine, Vec<Vec<u8>>) {
    let (engine, mut machine) = replica(dir, HOUR);
    let (keys, value) = (names(LARGE_KEYS), vec![7; MIB]);
    for (key, index) in keys.iter().zip(1..) {
        apply(&mut machine, &[entry(index, vec![Operation::Put { key, value: &value }])]).await;
    }
    engine.flush().await.unwrap();
    // Wait for the background drain that the last entry has started.
    while engine.hold_write_out().is_none() {
        tokio::task::yield_now().await;
    }
    (engine, machine, keys)
}

fn value_sizes(view: &ReadView, at: Option<Timestamp>) -> Vec<usize> {
    let page = view.scan(&ScanSpec { limit_bytes: usize::MAX, ..spec(at, false) }).unwrap();
    page.entries.iter().map(|entry| entry.versioned.value.len()).collect()
}

#[tokio::test]
async fn a_transaction_step_leaves_the_async_threads_only_if_its_part_is_large_or_reads_values() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    let participants = encode_participants(&[SHARD, ShardId(8)]);
    let large = vec![7; INLINE_BYTES];
    let parts = [
        (Operation::Put { key: b"k", value: b"v" }, true, [false, false, false]),
        (Operation::Put { key: b"k", value: &large }, true, [false, true, false]),
        (Operation::Put { key: b"k", value: &large }, false, [false, true, false]),
        (Operation::Expire { key: b"k", expiry: None }, true, [true, true, false]),
    ];
    let mut indexes = 1..;
    for ((operation, commits, expected), sequence) in parts.into_iter().zip(1..) {
        let tag = SessionTag { client: ClientId(1), sequence: Sequence(sequence), lowest_unfinished: Sequence(1) };
        let at = Timestamp::from_millis(sequence * 1000);
        let prepare = Step::Prepare { participants: &participants, began: at, latest: Timestamp(u64::MAX) };
        let finish = Step::Finish { commit: commits.then_some(Commit { at, otherwise: false }) };
        let steps = [
            vec![Operation::Step(prepare), operation],
            vec![Operation::Step(finish)],
            vec![Operation::Step(Step::Forget)],
        ];
        let found = steps.map(|operations| {
            let step = Command { session: Some(tag), conditions: Vec::new(), operations };
            let logged = batch(indexes.next().unwrap(), at, &[step]);
            let chunk = Chunk::decode(SHARD, [&logged].into_iter()).unwrap();
            let is_slow = machine.core.lock().may_be_slow(&chunk, INLINE_BYTES);
            reply_to(&machine, &logged);
            is_slow
        });
        assert_eq!(found, expected, "transaction {sequence}");
    }
}

/// Applies the prepare of a transaction that writes the key `locked`, or its abort.
fn transaction_step(machine: &StateMachine, index: u64, sequence: u64, is_prepare: bool) {
    let (at, sequence) = (Timestamp::from_millis(index), Sequence(sequence));
    let participants = encode_participants(&[SHARD, ShardId(8)]);
    let operations = if is_prepare {
        let prepare = Step::Prepare { participants: &participants, began: at, latest: Timestamp(u64::MAX) };
        vec![Operation::Step(prepare), Operation::Put { key: b"locked", value: b"v" }]
    } else {
        vec![Operation::Step(Step::Finish { commit: None })]
    };
    let session = Some(SessionTag { client: ClientId(1), sequence, lowest_unfinished: sequence });
    reply_to(machine, &batch(index, at, &[Command { session, conditions: Vec::new(), operations }]));
}

#[tokio::test]
async fn a_scan_passes_no_tombstones_of_finished_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
    for sequence in 1..=100 {
        transaction_step(&machine, 2 * sequence, sequence, true);
        transaction_step(&machine, 2 * sequence + 1, sequence, false);
    }
    let scan = || engine.view(SHARD).unwrap().heeding_locks().scan(&spec(None, false));
    let tombstones = || PerfContext::default().metric(PerfMetric::InternalDeleteSkippedCount);
    engine.write_out(SHARD).unwrap();
    let before = tombstones();
    assert!(scan().is_ok());
    transaction_step(&machine, 300, 101, true);
    assert!(matches!(scan(), Err(DataError::Locked(ids)) if ids.len() == 1));
    assert_eq!(tombstones(), before);
}

#[tokio::test]
async fn a_scan_fails_on_a_transaction_that_is_prepared_in_its_snapshot_and_ends_during_the_scan() {
    // The larger number exceeds the removals that the lock table remembers.
    for later_transactions in [0, 600] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, machine) = newest_replica(dir.path(), Duration::ZERO);
        reply_to(&machine, &entry(1, vec![Operation::Put { key: b"only", value: b"v" }]));
        transaction_step(&machine, 2, 1, true);
        let scanned = engine.view(SHARD).unwrap().heeding_locks().scan_some(&spec(None, false), &mut |_, _| {
            transaction_step(&machine, 3, 1, false);
            for sequence in (2..).take(later_transactions) {
                transaction_step(&machine, 2 * sequence, sequence, true);
                transaction_step(&machine, 2 * sequence + 1, sequence, false);
            }
            ScanAction::Take
        });
        assert!(matches!(&scanned, Err(DataError::Locked(ids)) if ids.len() == 1), "{scanned:?}");
    }
}

#[tokio::test]
async fn the_estimate_of_copies_follows_overwrites_and_falls_with_new_keys() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    let large = vec![7; 100_000];
    for index in 1..=2 {
        apply(&mut machine, &[batch(index, Timestamp(index), &[put(b"large", &large)])]).await;
    }
    assert!(engine.bytes_per_copy(SHARD) >= 100_000);
    for index in 3..=20_u64 {
        apply(&mut machine, &[batch(index, Timestamp(index), &[put(&index.to_be_bytes(), b"new")])]).await;
    }
    assert_eq!(engine.bytes_per_copy(SHARD), 0);
}

#[tokio::test]
async fn old_versions_are_written_ahead_and_a_crash_before_the_rest_changes_no_result() {
    let (dir, crashed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (engine, mut state_machine, keys) = with_large_values(dir.path()).await;
    let written = engine.view(SHARD).unwrap().last_commit();
    let _no_drains = engine.hold_write_out().unwrap();
    let deletion = [entry(NEXT, deletions(&keys))];
    apply(&mut state_machine, &deletion).await;
    let buffered = engine.store().write_buffer().bytes();
    assert!(buffered < 3 * MIB, "{buffered} bytes are buffered");
    engine.store().flush().unwrap();
    copy_data_directory(&engine, crashed.path());

    let recovered = open(crashed.path());
    let view = recovered.view(SHARD).unwrap();
    assert_eq!(view.applied(), Some(log_id(NEXT - 1)));
    assert_eq!([None, Some(written)].map(|at| value_sizes(&view, at)), [[MIB; LARGE_KEYS]; 2]);
    assert!(view.changes_after(written, &KeyRange::all(), usize::MAX).unwrap().changes.is_empty());
    apply(&mut machine(&recovered, SHARD), &deletion).await;
    assert_eq!(recovered.checksum(SHARD).unwrap(), engine.checksum(SHARD).unwrap());
    let view = recovered.view(SHARD).unwrap();
    assert!(value_sizes(&view, None).is_empty());
    assert_eq!(value_sizes(&view, Some(written)), [MIB; LARGE_KEYS]);
}

#[tokio::test]
async fn a_chunk_of_small_entries_that_rewrite_large_values_is_applied_in_parts() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine, keys) = with_large_values(dir.path()).await;
    let _no_drains = engine.hold_write_out().unwrap();
    let expiry = Some(Expiry::After(1_000_000));
    let entries: Vec<_> =
        keys.iter().zip(NEXT..).map(|(key, index)| entry(index, vec![Operation::Expire { key, expiry }])).collect();
    apply(&mut machine, &entries).await;
    let buffered = engine.store().write_buffer().bytes();
    assert!(buffered < 8 * MIB, "{buffered} bytes are buffered");
    let view = engine.view(SHARD).unwrap();
    assert!(keys.iter().all(|key| view.get(key).unwrap().unwrap().ends.at().is_some()));
}

#[tokio::test]
async fn a_bounded_batch_ends_by_the_values_that_it_rewrites_or_returns() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine, keys) = with_large_values(dir.path()).await;
    let mut indexes = NEXT..;
    let mut count_replies = |commands: &[Command<'_>], rewrite_mib_max| {
        let index = indexes.next().unwrap();
        let commands: Vec<_> = commands.iter().map(EncodedCommand::new).collect();
        let batch = CommandBatch::with_limit(Timestamp::from_millis(index), &commands, rewrite_mib_max);
        let entry = Entry { log_id: log_id(index), payload: EntryPayload::Normal(batch) };
        machine.decide_and_write(&[(entry, None)], 0).now_or_never().unwrap().unwrap()[0].0.len()
    };
    let command = |operations| Command { session: None, conditions: Vec::new(), operations };
    let expire = |number: usize| Operation::Expire { key: &keys[number], expiry: Some(Expiry::After(1_000_000)) };
    let expiring = || {
        let view = engine.view(SHARD).unwrap();
        keys.iter().filter(|key| view.get(key).unwrap().unwrap().ends.at().is_some()).count()
    };
    let expiries: Vec<_> = (0..LARGE_KEYS).map(|number| command(vec![expire(number)])).collect();
    assert_eq!((count_replies(&expiries, Some(10)), expiring()), (8, 8));
    assert_eq!((count_replies(&[command((0..11).map(expire).collect())], Some(10)), expiring()), (0, 8));
    assert_eq!((count_replies(&[command((0..10).map(expire).collect())], Some(10)), expiring()), (1, 10));

    let value = vec![7; MIB];
    let mut own_value = vec![Operation::Otherwise, Operation::Put { key: b"new", value: &value }];
    own_value.extend([Operation::Expire { key: b"new", expiry: None }; 11]);
    assert_eq!(count_replies(&[put(b"small", b"v"), command(own_value)], Some(10)), 1);
    assert_eq!(count_replies(&[command(vec![Operation::Expire { key: b"small", expiry: None }; 100])], Some(10)), 1);

    let conditions = vec![Condition { key: &keys[0], expected: Expected::Exists(false) }];
    let refused = vec![Command { conditions, ..put(&keys[0], b"v") }; 20];
    assert_eq!([Some(10), None].map(|limit| count_replies(&refused, limit)), [8, 20]);
}

#[tokio::test]
async fn refusals_that_no_proposer_waits_for_hold_no_values() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, machine, keys) = with_large_values(dir.path()).await;
    let conditions = vec![Condition { key: &keys[0], expected: Expected::Exists(false) }];
    let refused = batch(NEXT, Timestamp::from_millis(NEXT), &[Command { conditions, ..put(&keys[0], b"v") }]);
    let replies = machine.decide_and_write(&[(refused, None)], 0).await.unwrap();
    assert_eq!(replies[0].0, [Reply::Refused { condition: 0, current: None }]);
}

#[tokio::test]
async fn a_page_of_past_deletions_ends_by_the_size_of_the_deleted_values() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine, keys) = with_large_values(dir.path()).await;
    let written = engine.view(SHARD).unwrap().last_commit();
    let entries: Vec<_> = keys.chunks(1).zip(NEXT..).map(|(key, index)| entry(index, deletions(key))).collect();
    apply(&mut machine, &entries).await;
    let view = engine.view(SHARD).unwrap();
    let first = view.changes_after(written, &KeyRange::all(), MIB).unwrap();
    let second = view.changes_after(first.reached, &KeyRange::all(), MIB).unwrap();
    assert_eq!((first.changes.len(), second.changes.len()), (16, LARGE_KEYS - 16));
}

#[tokio::test]
async fn cancelled_reads_stop_at_their_next_key() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    let keys = names(10);
    apply(&mut machine, &[entry(1, keys.iter().map(|key| Operation::Put { key, value: b"v" }).collect())]).await;
    let view = engine.view(SHARD).unwrap();
    let changes = view.changes_after(Timestamp(0), &KeyRange::all(), MIB).unwrap().changes;
    for at in [None, Some(view.last_commit())] {
        let (view, guard) = view.clone().cancellable();
        let (mut guard, mut visited) = (Some(guard), 0);
        let scanned = view.scan_some(&spec(at, false), &mut |_, work| {
            visited = work.keys;
            drop(guard.take_if(|_| visited == 3));
            ScanAction::Take
        });
        assert_eq!((scanned, visited), (Err(DataError::Cancelled), 3));
        assert_eq!(view.get_many(&[&keys[0]], at, MIB), Err(DataError::Cancelled));
        assert_eq!(view.changes_after(Timestamp(0), &KeyRange::all(), MIB).err(), Some(DataError::Cancelled));
        assert_eq!(view.replaced(&changes, MIB), Err(DataError::Cancelled));
    }
}

/// Scans with pages that end at their second key, and returns the keys with their values and the most work of a page.
fn scan_in_smallest_pages(view: &ReadView, spec: &ScanSpec) -> (Vec<(Bytes, Bytes)>, ScanWork) {
    let (mut found, mut most, mut spec) = (Vec::new(), ScanWork::default(), spec.clone());
    loop {
        let mut is_first = true;
        let mut turn = |key: &Bytes, work: ScanWork| {
            most.bytes = most.bytes.max(work.bytes);
            most.skipped = most.skipped.max(work.skipped);
            match (std::mem::take(&mut is_first), spec.reverse) {
                (true, _) => ScanAction::Take,
                (false, false) => ScanAction::Pause(key.clone()),
                (false, true) => ScanAction::Pause([&key[..], &[0]].concat().into()),
            }
        };
        let page = view.scan_some(&spec, &mut turn).unwrap();
        found.extend(page.entries.into_iter().map(|entry| (entry.key, entry.versioned.value)));
        let Some(next) = page.next else { return (found, most) };
        let remaining = rest(&spec.range, next, spec.reverse);
        assert_ne!(remaining, spec.range, "a page advances");
        spec.range = remaining;
    }
}

#[tokio::test]
async fn pages_advance_through_tombstones_and_miss_no_key_between_them() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    // Runs of every length up to 150 deleted keys, so that moves stop before, at and after a live key.
    let live: Vec<usize> = (1..=150).map(|run| run * (run + 1) / 2).collect();
    let keys = names(12_000);
    let is_live = |number: &usize| live.contains(number);
    let deleted: Vec<_> =
        (0..keys.len()).filter(|number| !is_live(number)).map(|number| keys[number].clone()).collect();
    apply(&mut machine, &[entry(1, keys.iter().map(|key| Operation::Put { key, value: b"v" }).collect())]).await;
    engine.write_out(SHARD).unwrap();
    // A snapshot keeps compactions from dropping the tombstones.
    let _snapshot = engine.store().raw_db().snapshot();
    apply(&mut machine, &[entry(2, deletions(&deleted))]).await;
    let view = engine.view(SHARD).unwrap();
    for (at, reverse) in
        [(None, false), (None, true), (Some(view.last_commit()), false), (Some(view.last_commit()), true)]
    {
        let mut expected: Vec<_> = live.iter().map(|number| (keys[*number].clone().into(), "v".into())).collect();
        if reverse {
            expected.reverse();
        }
        let whole = view.scan(&spec(at, reverse)).unwrap().entries;
        let whole: Vec<(Bytes, Bytes)> = whole.into_iter().map(|entry| (entry.key, entry.versioned.value)).collect();
        assert_eq!(whole, expected, "at {at:?}, reverse {reverse}");
        if at.is_none() {
            let (found, most) = scan_in_smallest_pages(&view, &spec(at, reverse));
            assert_eq!(found, expected, "reverse {reverse}");
            assert!((1..=256).contains(&most.skipped), "{most:?}");
        }
    }
}

#[tokio::test]
async fn a_scan_at_a_timestamp_reads_few_of_the_many_versions_of_a_key() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    let (keys, value) = (names(3), |index: u64| format!("{index:01000}"));
    for index in 1..=300 {
        let value = value(index);
        let puts = keys.iter().map(|key| Operation::Put { key, value: value.as_bytes() }).collect();
        apply(&mut machine, &[entry(index, puts)]).await;
        engine.write_out(SHARD).unwrap();
    }
    let view = engine.view(SHARD).unwrap();
    for (index, reverse) in [1, 8, 9, 150, 299, 300].into_iter().flat_map(|index| [(index, false), (index, true)]) {
        let (mut found, most) = scan_in_smallest_pages(&view, &spec(Some(Timestamp::from_millis(index)), reverse));
        found.sort();
        let expected: Vec<(Bytes, Bytes)> = keys.iter().map(|key| (key.clone().into(), value(index).into())).collect();
        assert_eq!(found, expected, "at {index}, reverse {reverse}");
        assert!(most.bytes < 20_000, "{most:?}");
    }
}

#[tokio::test]
async fn a_scan_without_caching_adds_no_blocks_to_the_cache() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    let (keys, value) = (names(512), vec![7; 1024]);
    apply(&mut machine, &[entry(1, keys.iter().map(|key| Operation::Put { key, value: &value }).collect())]).await;
    engine.flush().await.unwrap();
    let store = engine.store();
    let cached_after = |view: ReadView| {
        assert_eq!(value_sizes(&view, Some(view.last_commit())), [1024; 512]);
        let usage = rocksdb::properties::BLOCK_CACHE_USAGE;
        store.raw_db().property_int_value_cf(store.raw_table(Table::Latest), usage).unwrap().unwrap()
    };
    let without = cached_after(engine.view(SHARD).unwrap().without_caching());
    let with = cached_after(engine.view(SHARD).unwrap());
    assert!(with >= without + (256 << 10), "{without} bytes are cached, and {with} after an ordinary scan");
}

#[tokio::test]
async fn a_scan_without_recent_writes_leaves_them_in_the_buffer() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    apply(&mut machine, &[entry(1, vec![Operation::Put { key: &names(1)[0], value: b"v" }])]).await;
    let view = engine.view(SHARD).unwrap();
    let hints = view.clone().without_recent_writes();
    assert_eq!([&hints, &view, &hints].map(|view| value_sizes(view, None).len()), [0, 1, 1]);
}
