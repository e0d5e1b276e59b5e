//! Counts the requests that listing, restoring and pruning a long archive take.

use std::collections::BTreeMap;

use kv_client::Timestamp;

use super::model::{CLUSTER, Fixture, World, encode};
use crate::archive::Checked;
use crate::coverage;
use crate::inventory;
use crate::listing::done;
use crate::omissions;
use crate::part::Entry;
use crate::prune::prune;
use crate::segment_writer::{ResumePoint, SegmentWriter};
use crate::selection::Request;
use crate::target::READS;
use crate::timeline::Start;

const INTERVAL_MS: u64 = 5000;
const SEGMENTS_PER_DAY: usize = 17_280;
const BACKUPS: usize = 30;

/// Returns the result of some work, and the number of files that it has read.
async fn counted<T>(what: &str, work: impl Future<Output = T>) -> (T, usize) {
    let before = READS.get();
    let begun = std::time::Instant::now();
    let result = work.await;
    println!("{what}: {} reads in {:?}", READS.get() - before, begun.elapsed());
    (result, READS.get() - before)
}

/// Returns the reads of `list`, of a schedule's status, of choosing the files of the latest state, of that restore's
/// warnings, of an archiver's start and of its retry, and of pruning.
async fn reads(segments_per_backup: usize, is_old: bool) -> [usize; 7] {
    let fixture = Fixture::new();
    let target = &fixture.target;
    let mut world = World::new(&fixture, 0);
    let begun = world.tick();
    let from = ResumePoint::before(begun, encode([begun; 2]));
    let writer = SegmentWriter::new((target, &fixture.directories[0]), fixture.keys(0), 1, &from, begun);
    let mut writer = if is_old { writer.unlinked() } else { writer };
    writer.close(begun, begun, &from.position).await.unwrap();
    for _ in 0..BACKUPS {
        world.begin(Some(0), false).await;
        world.finish_backup().await;
        for _ in 0..segments_per_backup {
            world.now_ms += INTERVAL_MS;
            writer.push(&Entry { key: "key".into(), version: world.tick().0, ..Entry::default() });
            let at = world.tick();
            writer.close(at, at, &encode([at; 2])).await.unwrap();
        }
    }
    let backups = done(target).await.unwrap();
    let (listed, list) = counted("list", coverage::of_backups(target, CLUSTER, backups.clone(), &[])).await;
    let range = listed.unwrap()[0].range.unwrap();
    assert_eq!((range.from_ms, range.until_ms), (backups[0].timestamp().millis(), world.now_ms - 1));
    let (shown, status) = counted("status", coverage::read(target, CLUSTER, &[])).await;
    assert_eq!(shown.unwrap()[0].range.unwrap().until_ms, range.until_ms);
    let renamed = BTreeMap::new();
    let request = Request { start: &backups[BACKUPS - 1], only: &[], renamed: &renamed, until: None };
    let (inventory, restore) = counted("restore", inventory::read(target, &request)).await;
    let inventory = inventory.unwrap();
    let selected = inventory.select(&request).unwrap().keyspaces;
    assert_eq!(selected["a"].segments.len(), segments_per_backup);
    let (omitted, warnings) =
        counted("warnings", omissions::warnings(target, &request, &selected, Some(&inventory))).await;
    assert_eq!(omitted, Vec::<String>::new());
    let checked = Checked::default();
    let newest = Some(Start { at: request.start.timestamp(), backup_key_id: None, is_intact: true });
    let location = (target, fixture.directories[0].as_str());
    let (first, start) = counted("start", checked.find(location, fixture.keys(0), newest, begun)).await;
    let (second, retry) = counted("retry", checked.find(location, fixture.keys(0), newest, begun)).await;
    for found in [first.unwrap(), second.unwrap()] {
        assert!(found.is_restorable);
        assert_eq!(found.last.unwrap().reached.millis(), world.now_ms);
    }
    let from = Timestamp(backups[1].at + 1);
    let (pruned, pruning) = counted("prune", prune(target, from, None)).await;
    assert_eq!(
        pruned.unwrap().files,
        segments_per_backup + 1,
        "the first idle file, and the changes before the second backup"
    );
    [list, status, restore, warnings, start, retry, pruning]
}

/// The long tier has a month of segments.
#[tokio::test]
async fn only_a_restore_reads_a_file_for_each_segment_and_only_since_its_backup() {
    let segments = kv_tier::choose(150, SEGMENTS_PER_DAY);
    let few = BACKUPS + 15;
    let [list, status, restore, warnings, start, retry, prune] = reads(segments, false).await;
    assert!(warnings <= few && start <= few && retry <= few);
    assert!(list <= few && status <= few && restore <= segments + few && prune <= few);
    // The names of release 0.1.1 do not show where a segment ends.
    let [list, status, restore, warnings, start, retry, prune] = reads(segments, true).await;
    assert!(warnings <= segments + few && start <= segments + few && retry <= few);
    assert!(list <= BACKUPS * segments + few && status <= 2000 + segments + few);
    assert!(restore <= segments + few && prune <= few);
}
