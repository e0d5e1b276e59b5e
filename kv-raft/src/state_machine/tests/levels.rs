//! Data directories and snapshots of builds that support fewer feature levels.

use kv_proto::ids::ExtentId;
use kv_proto::levels::{FIRST, NEWEST, SNAPSHOT_FIELDS};
use openraft::storage::RaftStateMachine as _;
use rocksdb::{IteratorMode, WriteBatch};

use super::super::{SnapshotData, SnapshotSource};
use super::crash::copy_data_directory;
use super::snapshots::{current, receive};
use super::*;
use crate::data_engine::rows::{self, AppliedRow, MembershipRow, RecordRow};
use crate::data_engine::{OpenError, Table, format1, keys};

/// Makes the folder what a build of the first format left.
async fn age(engine: DataEngine) {
    engine.flush().await.unwrap();
    let store = engine.store();
    let all = |table| store.raw_db().iterator_cf(store.raw_table(table), IteratorMode::Start).map(Result::unwrap);
    let mut batch = WriteBatch::default();
    for (key, row) in all(Table::Meta) {
        let row = match key[0] {
            keys::META_RECORD => {
                let row: RecordRow = rows::decode(&row, "").unwrap();
                let extent = row.areas[0].extent;
                assert_eq!(row.journal, extent, "sessions and changes lay under the extent");
                let RecordRow { replica, start, end, retention_ms, .. } = row;
                format1::encode(&format1::RecordRow { replica, extent, start, end, retention_ms })
            }
            keys::META_APPLIED => {
                format1::encode(&format1::AppliedRow::from(&rows::decode::<AppliedRow>(&row, "").unwrap()))
            }
            keys::META_MEMBERSHIP => {
                format1::encode(&format1::MembershipRow::from(&rows::decode::<MembershipRow>(&row, "").unwrap()))
            }
            _ => continue,
        };
        batch.put_cf(store.raw_table(Table::Meta), key, row);
    }
    for (key, row) in all(Table::Changes) {
        batch.delete_cf(store.raw_table(Table::Changes), &key);
        batch.put_cf(store.raw_table(Table::Changes), &key[..keys::CHANGE_BYTES_1], row);
    }
    batch.put_cf(store.raw_table(Table::Meta), keys::META_FORMAT, 1_u32.to_be_bytes());
    store.write(batch).unwrap();
    store.flush().unwrap();
}

#[tokio::test]
async fn a_directory_of_the_first_format_is_fully_migrated_and_stays_usable() {
    for retention in [Duration::ZERO, HOUR] {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let entries = recorded(41, 200);
        let (engine, mut machine) = replica(old.path(), retention);
        apply(&mut machine, &entries[..100]).await;
        let before = (engine.checksum(SHARD).unwrap(), engine.replicas());
        drop(machine);
        age(engine).await;

        let looked_at =
            || DataEngine::check_on(&crate::storage::Storage::default(), old.path(), &options()).unwrap().format;
        assert_eq!((looked_at(), looked_at()), (1, 1), "the build before can still open it");
        let migrated = open(old.path());
        assert_eq!((migrated.checksum(SHARD).unwrap(), migrated.replicas()), before);
        let crashed = tempfile::tempdir().unwrap();
        copy_data_directory(&migrated, crashed.path());
        assert_eq!(open(crashed.path()).checksum(SHARD).unwrap(), before.0, "it is durable once it is open");

        // Its replicas go on like those that never were of that format.
        let mut machine = self::machine(&migrated, SHARD);
        apply(&mut machine, &entries[100..]).await;
        let (other, mut beside) = replica(new.path(), retention);
        apply(&mut beside, &entries).await;
        assert_eq!(migrated.checksum(SHARD).unwrap(), other.checksum(SHARD).unwrap());
    }
}

#[tokio::test]
async fn a_corrupt_row_fails_the_migration_and_leaves_the_first_format() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    let store = engine.store();
    let mut batch = WriteBatch::default();
    batch.put_cf(store.raw_table(Table::Meta), keys::meta_applied(SHARD), b"");
    batch.put_cf(store.raw_table(Table::Meta), keys::META_FORMAT, 1_u32.to_be_bytes());
    store.write(batch).unwrap();
    store.flush().unwrap();
    drop(engine);

    let refused = DataEngine::open(dir.path(), &options()).map(drop);
    assert!(matches!(&refused, Err(OpenError::Damaged { what, .. }) if what.contains("applied state")), "{refused:?}");
    assert_eq!(DataEngine::check_on(&crate::storage::Storage::default(), dir.path(), &options()).unwrap().format, 1);
}

#[tokio::test]
async fn a_directory_is_refused_by_builds_that_do_not_support_its_feature_level() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path());
    engine.set_level(NEWEST);
    assert_eq!(engine.level(), FIRST, "it is not noted");
    engine.note_level(NEWEST).unwrap();
    assert_eq!(engine.level(), FIRST, "it is not in force yet");
    for level in [NEWEST, FIRST] {
        engine.note_level(level).unwrap();
        engine.set_level(level);
        assert_eq!((engine.noted_level(), engine.level()), (NEWEST, NEWEST), "it never falls");
    }
    // Without a word: the process is killed.
    let crashed = tempfile::tempdir().unwrap();
    copy_data_directory(&engine, crashed.path());

    let before = DataOptions { known_level: FIRST, ..options() };
    let refused = DataEngine::open(crashed.path(), &before).err().unwrap();
    assert!(matches!(refused, OpenError::Level { found: NEWEST, known: FIRST, .. }), "{refused:?}");
    assert_eq!(open(crashed.path()).noted_level(), NEWEST);
}

/// What a snapshot writes into the tables, by key.
async fn content(machine: &mut StateMachine) -> Vec<(&'static str, Vec<u8>)> {
    let (_, view) = current(machine).await;
    let mut source = SnapshotSource::new(view, ExtentId(9)).unwrap();
    let mut found = Vec::new();
    while let Some(file) = source.next_file().await.unwrap() {
        let folder = tempfile::tempdir().unwrap();
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        let read = rocksdb::DB::open(&options, folder.path()).unwrap();
        read.ingest_external_file(vec![file.path]).unwrap();
        found.extend(read.iterator(IteratorMode::Start).map(|row| (file.table, row.unwrap().0.to_vec())));
    }
    found
}

#[tokio::test]
async fn snapshots_stay_readable_by_earlier_builds_until_the_feature_level_is_raised() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (leader, mut leading) = replica(from.path(), HOUR);
    apply(&mut leading, &recorded(43, 100)).await;
    let (follower, mut following) = replica(to.path(), HOUR);
    for (level, summary, change_bytes) in [
        (FIRST, keys::META_SUMMARY_1, keys::CHANGE_BYTES_1),
        (SNAPSHOT_FIELDS, keys::META_SUMMARY, keys::CHANGE_BYTES_1 + 12),
    ] {
        leader.note_level(NEWEST).unwrap();
        leader.set_level(level);
        let content = content(&mut leading).await;
        let of = |name| content.iter().filter(move |(table, _)| *table == name).map(|(_, key)| key);
        assert_eq!(of("meta").next(), Some(&keys::meta_summary(summary, ExtentId(9))), "at level {level}");
        assert!(of("changes").count() > 0 && of("changes").all(|key| key.len() == change_bytes), "at level {level}");

        let (meta, view) = current(&mut leading).await;
        let received = receive(&follower, &meta, view).await;
        following.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
        assert_eq!(follower.checksum(SHARD).unwrap(), leader.checksum(SHARD).unwrap(), "at level {level}");
    }
}
