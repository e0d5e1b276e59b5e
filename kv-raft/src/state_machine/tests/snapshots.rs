//! A snapshot carries exactly the state of the entry it names, and takes effect whole or not at all.

use bytes::Bytes;
use openraft::RaftSnapshotBuilder as _;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};

use super::super::{ReceivedSnapshot, SnapshotData, SnapshotSource, SnapshotView};
use super::crash::copy_data_directory;
use super::*;
use crate::command::Reply;
use crate::data_engine::DataError;
use crate::log_store;
use crate::log_store::tests as logs;
use crate::types::SnapshotMeta;

pub(super) async fn current(machine: &mut StateMachine) -> (SnapshotMeta, Box<SnapshotView>) {
    let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
    let SnapshotData::View(view) = snapshot.snapshot else { panic!("a view is due") };
    (snapshot.meta, view)
}

pub(super) async fn receive(
    engine: &DataEngine,
    meta: &SnapshotMeta,
    view: Box<SnapshotView>,
) -> Box<ReceivedSnapshot> {
    let sink = engine.receive_snapshot(SHARD, meta.clone()).unwrap();
    super::super::sink::copy(view, sink).await.unwrap()
}

/// openraft keeps room for 4,096 commands in each replica, which is touched as they come by, and each has room for a snapshot.
#[test]
fn a_snapshot_handle_is_two_words_in_size() {
    assert_eq!(size_of::<SnapshotData>(), 2 * size_of::<usize>());
}

#[tokio::test]
async fn an_installed_snapshot_is_the_state_it_names_and_the_old_extent_is_gone() {
    for retention in [Duration::ZERO, Duration::from_secs(2), HOUR] {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let entries = recorded(21, 200);
        let (leader, mut leading) = replica(from.path(), retention);
        apply(&mut leading, &entries[..150]).await;
        let (follower, mut following) = replica(to.path(), retention);
        apply(&mut following, &entries[..20]).await;
        let old = follower.replicas()[0].extent;

        let (meta, view) = current(&mut leading).await;
        assert_eq!(meta.last_log_id, Some(log_id(150)));
        let expected = leader.checksum(SHARD).unwrap();
        // What is applied after the view is taken is not in it.
        apply(&mut leading, &entries[150..160]).await;
        let received = receive(&follower, &meta, view).await;
        following.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();

        assert_eq!(follower.checksum(SHARD).unwrap(), expected);
        assert_eq!(following.applied_state().await.unwrap(), (meta.last_log_id, meta.last_membership.clone()));
        assert_ne!(follower.replicas()[0].extent, old);
        assert_eq!(rows_under(&follower, old), 0);
        let crashed = tempfile::tempdir().unwrap();
        copy_data_directory(&follower, crashed.path());
        assert_eq!(open(crashed.path()).checksum(SHARD).unwrap(), expected, "durable when it is installed");
        apply(&mut following, &entries[150..]).await;
        apply(&mut leading, &entries[160..]).await;
        assert_eq!(follower.checksum(SHARD).unwrap(), leader.checksum(SHARD).unwrap());

        let before = follower.checksum(SHARD).unwrap();
        drop(following);
        follower.close().await;
        drop(follower);
        assert_eq!(open(to.path()).checksum(SHARD).unwrap(), before, "after a restart");
    }
}

pub(super) fn rows_under(engine: &DataEngine, extent: kv_proto::ids::ExtentId) -> usize {
    use crate::data_engine::{RowKind, Table, keys};
    let store = engine.store();
    let count = |part: RowKind| {
        let (start, end) = (part.start(extent.0), part.end(extent.0));
        let from = rocksdb::IteratorMode::From(&start, rocksdb::Direction::Forward);
        let rows = store.raw_db().iterator_cf(store.raw_table(part.table()), from);
        rows.map(Result::unwrap).take_while(|(key, _)| key.as_ref() < end.as_slice()).count()
    };
    let summary =
        |letter| store.raw_db().get_cf(store.raw_table(Table::Meta), keys::meta_summary(letter, extent)).unwrap();
    let summaries = keys::META_SUMMARIES.into_iter().filter_map(summary);
    RowKind::ALL.into_iter().map(count).sum::<usize>() + summaries.count()
}

#[tokio::test]
async fn a_write_retried_after_a_snapshot_gets_its_first_reply() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_leader, mut leading) = replica(from.path(), Duration::ZERO);
    let tag = SessionTag { client: ClientId(9), sequence: Sequence(4), lowest_unfinished: Sequence(2) };
    let once = Command { session: Some(tag), ..put(b"k", b"once") };
    let first = reply_to(&leading, &batch(1, Timestamp(70), std::slice::from_ref(&once)));
    let (meta, view) = current(&mut leading).await;
    let (follower, mut following) = replica(to.path(), Duration::ZERO);
    following.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();

    reply_to(&following, &batch(2, Timestamp(80), &[put(b"k", b"other")]));
    let again = reply_to(&following, &batch(3, Timestamp(90), std::slice::from_ref(&once)));
    assert_eq!(again, first);
    assert!(matches!(again.0.as_slice(), [Reply::Written { .. }]));
    assert_eq!(follower.view(SHARD).unwrap().get(b"k").unwrap().unwrap().value, "other");
}

#[tokio::test]
async fn sessions_age_alike_after_a_snapshot_and_after_a_restart() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (leader, mut leading) = replica(from.path(), Duration::ZERO);
    for (index, millis) in [(1, 7000), (2, 90_000), (3, 93_000)] {
        reply_to(&leading, &batch(index, Timestamp::from_millis(millis), &[put(b"k", b"v")]));
    }
    let clock = leading.core.lock().session_clock();
    assert_eq!(clock.now().0, 20_000);

    let (meta, view) = current(&mut leading).await;
    let (_follower, mut following) = replica(to.path(), Duration::ZERO);
    reply_to(&following, &batch(1, Timestamp::from_millis(7000), &[put(b"k", b"v")]));
    following.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
    assert_eq!(following.core.lock().session_clock(), clock);

    drop(leading);
    leader.close().await;
    drop(leader);
    let leader = open(from.path());
    assert_eq!(machine(&leader, SHARD).core.lock().session_clock(), clock);
}

#[tokio::test]
async fn a_node_that_dies_before_the_switch_keeps_its_old_state_and_nothing_of_the_snapshot() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let entries = recorded(33, 100);
    let (_leader, mut leading) = replica(from.path(), HOUR);
    apply(&mut leading, &entries).await;
    let (follower, mut following) = replica(to.path(), HOUR);
    apply(&mut following, &entries[..30]).await;
    follower.flush().await.unwrap();
    let before = follower.checksum(SHARD).unwrap();

    let (meta, view) = current(&mut leading).await;
    let received = receive(&follower, &meta, view).await;
    let extent = received.claims().0.id();
    super::super::snapshot::ingest(follower.store(), &received).unwrap();
    assert!(rows_under(&follower, extent) > 0);
    // The process ends here.
    let crashed = tempfile::tempdir().unwrap();
    copy_data_directory(&follower, crashed.path());

    let follower = open(crashed.path());
    assert_eq!(follower.checksum(SHARD).unwrap(), before);
    assert_eq!(rows_under(&follower, extent), 0);
    assert_eq!(std::fs::read_dir(follower.store().scratch()).unwrap().count(), 0);
}

/// What a start makes of the folders as they are now.
async fn starts(log: &log_store::LogEngine, data: &DataEngine) -> Result<(), String> {
    let crashed = tempfile::tempdir().unwrap();
    let (log_dir, data_dir) = (crashed.path().join("log"), crashed.path().join("data"));
    std::fs::create_dir(&data_dir).unwrap();
    copy_data_directory(data, &data_dir);
    logs::copy(log.dir(), &log_dir).unwrap();
    let (log, data) = (logs::open(&log_dir), open(&data_dir));
    let mut store = log.store(SHARD, ReplicaId(1)).unwrap();
    let mut machine = machine(&data, SHARD);
    let found = openraft::StorageHelper::new(&mut store, &mut machine).with_id(1).get_initial_state().await;
    log.close().await;
    found.map(|_| ()).map_err(|error| error.to_string())
}

/// The end of a follower's log contradicts the snapshot, and consensus had it cut off. What was cut off came back with the power,
/// under a state that it does not lead to, and the replica did not start any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_installed_only_after_conflicting_entries_are_durably_truncated() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut entries = recorded(5, 30);
    let (_leader, mut leading) = replica(from.path(), Duration::ZERO);
    entries.iter_mut().skip(5).for_each(|entry| entry.log_id = logs::log_id(2, entry.log_id.index));
    apply(&mut leading, &entries).await;
    let (meta, view) = current(&mut leading).await;

    let (log, follower) = (logs::open(&to.path().join("log")), open(&to.path().join("data")));
    follower.create(new_replica(SHARD, 1, Duration::ZERO)).unwrap();
    let mut store = log.store(SHARD, ReplicaId(1)).unwrap();
    logs::append(&mut store, logs::entries(1, 0..40)).await;
    let wait = Arc::new(store.log_wait().unwrap());
    let mut following = follower.state_machine(SHARD, wait, metrics()).unwrap();
    apply(&mut following, &logs::entries(1, 0..6)).await;
    let received = receive(&follower, &meta, view).await;

    let held = log.fault().hold();
    store.truncate_after(Some(logs::log_id(1, 5))).await.unwrap();
    let mut installing = std::pin::pin!(following.install_snapshot(&meta, SnapshotData::Received(received)));
    let early = tokio::time::timeout(Duration::from_millis(300), installing.as_mut()).await;
    assert_eq!(starts(&log, &follower).await, Ok(()), "installed early: {early:?}");
    drop(held);
    installing.await.unwrap();
    assert_eq!(follower.replicas()[0].applied, meta.last_log_id);
    assert_eq!(starts(&log, &follower).await, Ok(()));
}

#[tokio::test]
async fn an_abandoned_snapshot_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    apply(&mut machine, &recorded(2, 40)).await;
    let (meta, view) = current(&mut machine).await;
    let received = receive(&engine, &meta, view).await;
    drop(received);
    assert_eq!(std::fs::read_dir(engine.store().scratch()).unwrap().count(), 0);
}

#[tokio::test]
async fn altered_missing_or_misplaced_chunks_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    apply(&mut machine, &recorded(2, 40)).await;
    let (meta, view) = current(&mut machine).await;
    let mut sink = engine.receive_snapshot(SHARD, meta.clone()).unwrap();
    let mut source = SnapshotSource::new(view, sink.extent()).unwrap();
    let made = source.next_file().await.unwrap().unwrap();
    let data = Bytes::from(std::fs::read(&made.path).unwrap());
    assert_eq!((data.len() as u64, crc32c::crc32c(&data)), (made.bytes, made.checksum));
    let refused = |result: Result<(), DataError>| assert!(matches!(result, Err(DataError::BadSnapshot(_))));

    refused(sink.begin_file(0, "nonsense", made.bytes, made.checksum).await);
    refused(sink.begin_file(1, made.table, made.bytes, made.checksum).await);
    refused(sink.write_chunk(0, 0, data.clone(), crc32c::crc32c(&data)).await);
    sink.begin_file(0, made.table, made.bytes, made.checksum).await.unwrap();
    refused(sink.write_chunk(0, 0, data.clone(), 1).await);
    refused(sink.write_chunk(0, 5, data.clone(), crc32c::crc32c(&data)).await);
    refused(sink.write_chunk(1, 0, data.clone(), crc32c::crc32c(&data)).await);
    let half = data.slice(..data.len() / 2);
    sink.write_chunk(0, 0, half.clone(), crc32c::crc32c(&half)).await.unwrap();
    refused(sink.finish(1).await.map(|_| ()));
}

#[tokio::test]
async fn the_builder_reports_the_durable_state_and_the_current_snapshot_the_applied_state() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    assert!(machine.get_current_snapshot().await.unwrap().is_none());
    let entries = recorded(4, 30);
    apply(&mut machine, &entries[..10]).await;
    assert!(machine.try_create_snapshot_builder(false).await.is_none(), "nothing is durable");
    engine.flush().await.unwrap();
    apply(&mut machine, &entries[10..]).await;
    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    assert_eq!(builder.build_snapshot().await.unwrap().meta.last_log_id, Some(log_id(10)));
    let (meta, _view) = current(&mut machine).await;
    assert_eq!(meta.last_log_id, Some(log_id(30)));
    // What openraft learns at start must be on disk.
    let mut builder = machine.try_create_snapshot_builder(false).await.unwrap();
    assert_eq!(builder.build_snapshot().await.unwrap().meta.last_log_id, Some(log_id(30)));
}

#[tokio::test]
async fn a_snapshot_keeps_all_readable_versions_despite_compaction_during_the_transfer() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let retention = Duration::from_secs(2);
    let (leader, mut leading) = replica(from.path(), retention);
    let entries = recorded(6, 200);
    let versions = reads::replay(&leader, &mut leading, &entries[..100]).await;
    let (meta, view) = current(&mut leading).await;
    apply(&mut leading, &entries[100..]).await;
    leader.flush().await.unwrap();
    reads::compact(&leader);
    let (follower, mut following) = replica(to.path(), retention);
    following.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
    let safepoint = follower.replicas()[0].safepoint;
    reads::check(&follower.view(SHARD).unwrap(), &versions, safepoint);
}

#[tokio::test]
async fn a_large_replica_is_sent_in_files_of_bounded_length() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (leader, mut leading) = replica(from.path(), Duration::ZERO);
    let mut dice = Dice(1);
    for index in 1..=90 {
        // Random bytes, so that compression does not hide their length.
        let value: Vec<u8> = (0..1 << 20).map(|_| dice.roll(256) as u8).collect();
        let key = format!("key{index}");
        apply(&mut leading, &[batch(index, Timestamp(index), &[put(key.as_bytes(), &value)])]).await;
    }
    let (meta, view) = current(&mut leading).await;
    let (follower, mut following) = replica(to.path(), Duration::ZERO);
    let mut source = SnapshotSource::new(view, kv_proto::ids::ExtentId(99)).unwrap();
    let mut sizes = Vec::new();
    while let Some(made) = source.next_file().await.unwrap() {
        sizes.push(made.bytes);
    }
    assert_eq!(sizes.len(), 4, "three files of data, one of the rest: {sizes:?}");
    assert!(sizes.iter().all(|bytes| *bytes < 35 << 20), "{sizes:?}");
    drop(source);
    let (_, view) = current(&mut leading).await;
    following.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
    assert_eq!(follower.checksum(SHARD).unwrap(), leader.checksum(SHARD).unwrap());
}

/// Polls a condition until it holds.
pub(super) async fn eventually(what: &str, condition: impl Fn() -> bool) {
    let holds = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(kv_tier::HANG_TIMEOUT, holds).await.unwrap_or_else(|_| panic!("not in time: {what}"));
}

#[tokio::test]
async fn the_next_file_is_built_while_one_is_sent_and_no_third_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), HOUR);
    apply(&mut machine, &recorded(2, 40)).await;
    let (_, view) = current(&mut machine).await;
    let mut source = SnapshotSource::new(view, kv_proto::ids::ExtentId(99)).unwrap();
    for number in 0..3 {
        let file = source.next_file().await.unwrap().unwrap();
        let next = file.path.with_file_name(format!("{:06}.sst", number + 1));
        eventually("the next file is built before it is requested", || next.exists()).await;
        assert!(file.path.exists());
        assert_eq!(std::fs::read_dir(file.path.parent().unwrap()).unwrap().count(), 2);
    }
    drop(source);
    eventually("the files are deleted", || std::fs::read_dir(engine.store().scratch()).unwrap().count() == 0).await;
}

#[tokio::test]
async fn a_source_that_stops_building_ahead_keeps_one_file() {
    let dir = tempfile::tempdir().unwrap();
    let (_engine, mut machine) = replica(dir.path(), HOUR);
    apply(&mut machine, &recorded(2, 40)).await;
    let (_, view) = current(&mut machine).await;
    let mut source = SnapshotSource::new(view, kv_proto::ids::ExtentId(99)).unwrap();
    source.next_file().await.unwrap().unwrap();
    source.set_builds_ahead(false);
    source.next_file().await.unwrap().expect("the file that was built ahead");
    for _ in 0..2 {
        let file = source.next_file().await.unwrap().unwrap();
        assert_eq!(std::fs::read_dir(file.path.parent().unwrap()).unwrap().count(), 1);
    }
}

#[tokio::test]
async fn an_installed_snapshot_is_recompressed_with_zstd() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (leader, mut leading) = replica(from.path(), Duration::ZERO);
    let mut dice = Dice(1);
    for index in 1..=32 {
        // Zstd halves random letters of a small alphabet, whereas LZ4 finds few repetitions in them.
        let value: Vec<u8> = (0..64 << 10).map(|_| b'a' + dice.roll(16) as u8).collect();
        let key = format!("key{index}");
        apply(&mut leading, &[batch(index, Timestamp(index), &[put(key.as_bytes(), &value)])]).await;
    }
    let stored_bytes = |engine: &DataEngine| -> usize {
        let files = engine.store().raw_db().live_files().unwrap();
        files.iter().filter(|file| file.column_family_name == "latest").map(|file| file.size).sum()
    };
    let (meta, view) = current(&mut leading).await;
    let (follower, mut following) = replica(to.path(), Duration::ZERO);
    following.install_snapshot(&meta, SnapshotData::View(view)).await.unwrap();
    // The values have 2 MiB, as have their LZ4 files.
    eventually("the files are recompressed", || (1 << 20..3 << 19).contains(&stored_bytes(&follower))).await;
    assert_eq!(follower.checksum(SHARD).unwrap(), leader.checksum(SHARD).unwrap());
}
