//! Received snapshots: the order of their chunks, and their rows, which a real engine installs and then reads.
//!
//! Not here: the SST format, which RocksDB parses.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::ids::ReplicaId;
use kv_proto::key_range::KeyRange;
use kv_proto::levels;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{EventsRequest, PageRequest};
use kv_proto::pb::raft::v1::send_snapshot_request::Part;
use kv_proto::pb::raft::v1::{SendSnapshotRequest, SnapshotChunk, SnapshotEnd, SnapshotFile};
use kv_proto::timestamp::Timestamp;
use kv_raft::data_engine::{DataEngine, DataOptions, NewReplica, ScanSpec};
use kv_raft::metrics::RaftMetrics;
use kv_raft::state_machine::{LogWait, SnapshotData, SnapshotSink, SnapshotSource, StateMachine};
use kv_raft::storage::Storage;
use kv_raft::types::SnapshotMeta;
use openraft::storage::RaftStateMachine as _;
use prost::Message as _;

use crate::entries::{SHARD, log};
use crate::support::{SEPARATOR, Seeds, block_on, join, split, temporary_file};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "snapshot",
    parsers: &[Parser { check: rows, seeds: row_seeds }, Parser { check: stream, seeds: stream_seeds }],
    words: "",
};

/// A table, a key and a value.
type Row = (&'static str, Vec<u8>, Vec<u8>);

/// Real snapshots in the current and in the first format, and of an etcd keyspace.
static SNAPSHOTS: LazyLock<[(SnapshotMeta, Vec<Row>); 3]> = LazyLock::new(|| {
    [take(levels::NEWEST, false), take(levels::FIRST, false), take(levels::NEWEST, true)].map(block_on)
});

struct DurableLog;

impl LogWait for DurableLog {
    fn wait_durable(&self, _: u64) -> BoxFuture<'_, io::Result<()>> {
        self.wait_written()
    }

    fn wait_written(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }
}

/// Opens an engine in memory with one empty replica.
fn replica(counts_revisions: bool) -> (DataEngine, StateMachine) {
    let options = DataOptions { cache_bytes: 12 << 20, write_buffer_bytes: 4 << 20, ..DataOptions::default() };
    let engine = DataEngine::open_on(&Storage::Memory, Path::new("/memory"), &options).unwrap();
    let retention = Duration::from_secs(3600);
    engine
        .create(NewReplica {
            shard: SHARD,
            replica: ReplicaId(1),
            range: KeyRange::all(),
            range_epoch: 0,
            retention,
            counts_revisions,
        })
        .unwrap();
    let metrics = Arc::new(RaftMetrics::new(&mut Default::default()));
    let machine = engine.state_machine(SHARD, Arc::new(DurableLog), metrics).unwrap();
    (engine, machine)
}

async fn take(level: u32, counts_revisions: bool) -> (SnapshotMeta, Vec<Row>) {
    let (engine, mut machine) = replica(counts_revisions);
    engine.set_level(level);
    machine.apply(futures::stream::iter(log().into_iter().map(|entry| Ok((entry, None))))).await.unwrap();
    let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
    let SnapshotData::View(view) = snapshot.snapshot else { panic!("a local snapshot is a view") };
    // Every new engine allots the same extent to its first snapshot.
    let extent = engine.receive_snapshot(SHARD, snapshot.meta.clone()).unwrap().extent();
    let mut source = SnapshotSource::new(view, extent).unwrap();
    let mut rows = Vec::new();
    while let Some(file) = source.next_file().await.unwrap() {
        let (directory, path) = temporary_file("table", &file.read(0, file.bytes as usize).await.unwrap());
        let reader = rocksdb::DB::open_default(directory.path().join("reader")).unwrap();
        reader.ingest_external_file(vec![path]).unwrap();
        let found = reader.iterator(rocksdb::IteratorMode::Start).map(Result::unwrap);
        rows.extend(found.map(|(key, value)| (file.table, key.into(), value.into())));
    }
    drop((source, machine));
    engine.close().await;
    (snapshot.meta, rows)
}

/// The fields are the indexes of a snapshot and of a row, and the row's new key and value. An installed snapshot has
/// the announced log id, and its scans are ordered.
fn rows(input: &[u8]) -> Option<()> {
    let [&[snapshot, row], key, value] = crate::support::fields(input)? else { return None };
    let (meta, mut rows) = SNAPSHOTS.get(usize::from(snapshot))?.clone();
    let row = rows.get_mut(usize::from(row))?;
    *row = (row.0, key.into(), value.into());
    block_on(async {
        let (engine, machine) = replica(false);
        let installed = install(&engine, machine, &meta, &rows).await;
        engine.close().await;
        installed
    })
}

fn row_seeds() -> Seeds {
    let mut seeds = Vec::new();
    for (snapshot, (_, rows)) in (0..).zip(SNAPSHOTS.iter()) {
        seeds.extend((0..).zip(rows).map(|(row, (_, key, value))| join(&[&[snapshot, row], key, value])));
    }
    seeds
}

async fn install(engine: &DataEngine, mut machine: StateMachine, meta: &SnapshotMeta, rows: &[Row]) -> Option<()> {
    let files = rows.chunk_by(|row, next| row.0 == next.0).map(|rows| (rows[0].0, table_file(rows)));
    let data = receive(engine.receive_snapshot(SHARD, meta.clone()).unwrap(), parts(files)).await.unwrap();
    machine.install_snapshot(meta, data).await.ok()?;
    assert_eq!(engine.checksum(SHARD).ok()?.0, meta.last_log_id);
    let view = engine.view(SHARD).ok()?;
    for at in [None, Some(Timestamp::from_millis(1))] {
        for reverse in [false, true] {
            let range = view.range().clone();
            let spec = ScanSpec { range, limit_entries: 100, limit_bytes: 1 << 20, keys_only: false, at, reverse };
            assert!(view.scan(&spec).ok()?.entries.is_sorted_by(|entry, next| (entry.key < next.key) != reverse));
        }
    }
    if view.revision().is_some() {
        let page = PageRequest { range_end: "z".into(), revision: 2, limit: 1, ..Default::default() };
        let events = EventsRequest { range_end: "z".into(), prev_kv: true, ..Default::default() };
        for kind in [Kind::Page(page), Kind::Events(events)] {
            view.etcd_read(&kind.into(), Timestamp(0)).ok()?;
        }
    }
    view.get(b"a").ok().map(drop)
}

fn table_file(rows: &[Row]) -> Bytes {
    let (_directory, path) = temporary_file("table", b"");
    let options = rocksdb::Options::default();
    let mut writer = rocksdb::SstFileWriter::create(&options);
    writer.open(&path).unwrap();
    for (key, value) in rows.iter().map(|(_, key, value)| (key, value)).collect::<BTreeMap<_, _>>() {
        writer.put(key, value).unwrap();
    }
    writer.finish().unwrap();
    std::fs::read(&path).unwrap().into()
}

/// Returns the messages that transfer these tables' files.
fn parts(files: impl IntoIterator<Item = (&'static str, Bytes)>) -> Vec<Part> {
    let mut parts = Vec::new();
    let mut file = 0;
    for (table, data) in files {
        let checksum = crc32c::crc32c(&data);
        parts.push(Part::File(SnapshotFile { file, table: table.into(), bytes: data.len() as u64, checksum }));
        parts.push(Part::Chunk(SnapshotChunk { file, offset: 0, data, checksum }));
        file += 1;
    }
    parts.push(Part::End(SnapshotEnd { files: file }));
    parts
}

/// The sink accepts a chunk only at its position.
async fn receive(mut sink: SnapshotSink, parts: Vec<Part>) -> Option<SnapshotData> {
    for part in parts {
        match part {
            Part::File(file) => sink.begin_file(file.file, &file.table, file.bytes, file.checksum).await.ok()?,
            Part::Chunk(chunk) => {
                let position = sink.position();
                sink.write_chunk(chunk.file, chunk.offset, chunk.data, chunk.checksum).await.ok()?;
                assert_eq!((chunk.file, chunk.offset), position);
            }
            Part::End(end) => return sink.finish(end.files).await.ok(),
            Part::Header(_) => break,
        }
    }
    None
}

/// Each field is a message of the stream after its header.
fn stream(input: &[u8]) -> Option<()> {
    let parts =
        split(input).into_iter().map(|field| SendSnapshotRequest::decode(field).ok()?.part).collect::<Option<_>>()?;
    block_on(async {
        let (engine, _) = replica(false);
        let received = receive(engine.receive_snapshot(SHARD, SnapshotMeta::default()).unwrap(), parts).await.map(drop);
        engine.close().await;
        received
    })
}

fn stream_seeds() -> Seeds {
    let parts = parts([("latest", "ab".into()), ("meta", "c".into())]);
    let messages: Seeds =
        parts.into_iter().map(|part| SendSnapshotRequest { part: Some(part) }.encode_to_vec()).collect();
    vec![messages.join(SEPARATOR)]
}
