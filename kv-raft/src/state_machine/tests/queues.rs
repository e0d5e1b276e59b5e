//! Scans seek past the finished jobs of a queue, and miss no key that arrives among them.

use std::ops::Range;

use super::super::SnapshotData;
use super::merge::{halves, join};
use super::reads::spec;
use super::snapshots::{current, receive};
use super::split::{KEY, split};
use super::*;
use crate::data_engine::{ScanAction, ScanSpec};

/// The jobs of [`finished_queue`]. Their keys lie on both sides of [`KEY`].
const JOBS: Range<u64> = 4000..6000;

/// The log index after the entries of [`finished_queue`].
const NEXT: u64 = 4;

fn job(number: u64) -> Vec<u8> {
    format!("k{number:04}").into_bytes()
}

fn entry(index: u64, operations: Vec<Operation<'_>>) -> Entry {
    let stamp = Timestamp::from_millis(3_000_000 + index);
    batch(index, stamp, &[Command { session: None, conditions: Vec::new(), operations }])
}

fn change(index: u64, pushed: impl IntoIterator<Item = u64>, finished: impl IntoIterator<Item = u64>) -> Entry {
    let pushed: Vec<_> = pushed.into_iter().map(job).collect();
    let finished: Vec<_> = finished.into_iter().map(job).collect();
    let deletions = finished.iter().map(|key| Operation::Delete { key });
    entry(index, deletions.chain(pushed.iter().map(|key| Operation::Put { key, value: b"v" })).collect())
}

/// Returns the jobs of a page, and the number of rows that the scan skipped in long runs.
fn scan(engine: &DataEngine, spec: &ScanSpec) -> (Vec<Vec<u8>>, usize) {
    let mut skipped = 0;
    let page = engine.view(SHARD).unwrap().scan_some(spec, &mut |_, work| {
        skipped = work.skipped;
        ScanAction::Take
    });
    (page.unwrap().entries.iter().map(|entry| entry.key.to_vec()).collect(), skipped)
}

/// Requires exactly these jobs in both directions, also after the first scans have recorded their gaps.
fn assert_jobs(engine: &DataEngine, numbers: &[u64]) {
    for reverse in [false, true, false, true] {
        let (mut found, _) = scan(engine, &spec(None, reverse));
        found.sort();
        assert_eq!(found, numbers.iter().copied().map(job).collect::<Vec<_>>(), "reverse {reverse}");
    }
}

/// Returns a replica that knows that all of [`JOBS`] are deleted.
async fn finished_queue(dir: &Path, retention: Duration) -> (DataEngine, StateMachine) {
    let (engine, mut machine) = newest_replica(dir, retention);
    apply(&mut machine, &[membership(1, &[1, 2, 3]), change(2, JOBS, [])]).await;
    engine.write_out(SHARD).unwrap();
    apply(&mut machine, &[change(3, [], JOBS)]).await;
    let [first, second] = [(); 2].map(|()| scan(&engine, &spec(None, false)).1);
    assert!(first >= JOBS.count() && second == 0, "the scans skipped {first} and {second} rows");
    (engine, machine)
}

#[tokio::test]
async fn a_poll_skips_only_the_jobs_that_were_finished_since_the_last_poll() {
    const ROUND: u64 = 100;
    for reverse in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
        let jobs = |round: u64| (round * ROUND..(round + 1) * ROUND).map(move |n| if reverse { 9999 - n } else { n });
        apply(&mut machine, &[change(1, jobs(0), [])]).await;
        for round in 1..50 {
            apply(&mut machine, &[change(round + 1, jobs(round), jobs(round - 1))]).await;
            let (found, skipped) = scan(&engine, &ScanSpec { limit_entries: 1, ..spec(None, reverse) });
            assert_eq!(found, [job(jobs(round).next().unwrap())]);
            assert!(skipped <= 4 * ROUND as usize, "round {round}, reverse {reverse}: {skipped} rows");
        }
    }
}

#[tokio::test]
async fn a_scan_finds_a_key_that_is_put_among_finished_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = finished_queue(dir.path(), Duration::ZERO).await;
    apply(&mut machine, &[change(NEXT, [5000], [])]).await;
    assert_jobs(&engine, &[5000]);
    apply(&mut machine, &[change(NEXT + 1, [0, 4000, 4500, 5999], [5000])]).await;
    assert_jobs(&engine, &[0, 4000, 4500, 5999]);
}

#[tokio::test]
async fn a_scan_finds_a_key_that_is_ingested_among_finished_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = finished_queue(dir.path(), Duration::ZERO).await;
    let load = entry(NEXT, vec![Operation::Ingest, Operation::Put { key: &job(5000), value: &[7; 1000] }]);
    apply(&mut machine, &[load]).await;
    engine.replica_state(SHARD).unwrap().make_room(engine.store()).unwrap();
    assert_jobs(&engine, &[5000]);
    assert_eq!(engine.ingestion_stats().files, 1);
}

#[tokio::test]
async fn a_scan_at_an_earlier_timestamp_finds_the_finished_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, _machine) = finished_queue(dir.path(), HOUR).await;
    let before = Timestamp(Timestamp::from_millis(3_000_003).0 - 1);
    for reverse in [false, true] {
        let (mut found, _) = scan(&engine, &ScanSpec { limit_entries: usize::MAX, ..spec(Some(before), reverse) });
        found.sort();
        assert!(found.into_iter().eq(JOBS.map(job)), "reverse {reverse}");
    }
    assert_jobs(&engine, &[]);
}

#[tokio::test]
async fn a_scan_finds_the_keys_that_a_merge_brings_among_finished_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut parent) = finished_queue(dir.path(), Duration::ZERO).await;
    apply(&mut parent, &[split(NEXT, KEY, 0)]).await;
    let mut halves = halves(&engine, parent);
    apply(&mut halves[1], &[change(1, [5500], [])]).await;
    assert_jobs(&engine, &[]);
    join(&engine, &mut halves, [NEXT + 1, 2], [1, 1]).await;
    assert_jobs(&engine, &[5500]);
}

#[tokio::test]
async fn a_scan_finds_the_keys_that_a_snapshot_brings_among_finished_jobs() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (_leader, mut leading) = finished_queue(from.path(), Duration::ZERO).await;
    let (follower, mut following) = finished_queue(to.path(), Duration::ZERO).await;
    apply(&mut leading, &[change(NEXT, [5000], [])]).await;
    let (meta, view) = current(&mut leading).await;
    let received = receive(&follower, &meta, view).await;
    following.install_snapshot(&meta, SnapshotData::Received(received)).await.unwrap();
    assert_jobs(&follower, &[5000]);
}

#[tokio::test]
async fn concurrent_scans_always_find_a_job_that_moves_among_finished_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = finished_queue(dir.path(), Duration::ZERO).await;
    reply_to(&machine, &change(NEXT, [JOBS.start], []));
    std::thread::scope(|threads| {
        let scanners = [false, true].map(|reverse| {
            let engine = &engine;
            threads.spawn(move || (0..200).for_each(|_| assert_eq!(scan(engine, &spec(None, reverse)).0.len(), 1)))
        });
        let (mut dice, mut position) = (Dice(1), JOBS.start);
        for index in (NEXT + 1..20_000).take_while(|_| scanners.iter().any(|scanner| !scanner.is_finished())) {
            let next = JOBS.start + dice.roll(JOBS.end - JOBS.start);
            reply_to(&machine, &change(index, [next], (next != position).then_some(position)));
            engine.write_out(SHARD).unwrap();
            position = next;
        }
    });
}
