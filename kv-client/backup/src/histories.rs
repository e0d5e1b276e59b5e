//! A seeded property test of a whole target, and a count of the requests that a large archive takes.
//!
//! A model of a cluster feeds the real segment writer, and real backup files go into a target in memory. The real
//! `list`, restore, `delete` and `prune` are then compared with the model. Only the watch and the final writes to a
//! cluster are not the product's.

mod scale;
mod checks;
mod archivers;
mod model;

use kv_client::Timestamp;
use rand::RngExt as _;

use self::archivers::{Archiver, prune_as_0_1_1};
use self::checks::Counts;
use self::model::{Fixture, World, encode};
use crate::coverage::{LostTimes, TimeRange, lost_without};
use crate::listing::done;
use crate::segment_writer::{ResumePoint, SegmentWriter};
use crate::timeline::PAUSE_MS_MAX;

const STEPS: usize = 220;

/// Which releases write and prune a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Builds {
    Current,
    /// Each archiver process is of either release.
    Mixed,
    /// Release 0.1.1 also prunes, which leaves gaps.
    MixedWithOldPruning,
}

async fn run(seed: u64, builds: Builds, counts: &mut Counts) {
    let fixture = Fixture::new();
    let mut world = World::new(&fixture, seed);
    world.has_old_writers = builds != Builds::Current;
    let mut archivers = [Archiver::default(), Archiver::default()];
    // Idle keyspaces and busy ones have different files.
    let writes = world.rng.random_range(2..40);
    for _ in 0..STEPS {
        for archiver in &mut archivers {
            archiver.step(&mut world).await;
            if world.rng.random_range(0..50) < writes {
                world.write();
            }
        }
        match world.rng.random_range(0..200) {
            0..8 => world.begin_backup().await,
            8..40 => world.finish_backup().await,
            40..42 => world.rotate_secret(),
            42..44 => world.compact(),
            44 => world.recreate_keyspace().await,
            45..47 => checks::delete_a_backup(&mut world, counts).await,
            47..51 => checks::prune(&mut world, counts).await,
            51..54 if builds == Builds::MixedWithOldPruning => prune_as_0_1_1(&mut world).await,
            54..56 => checks::restore_listed_times(&mut world, counts).await,
            _ => {}
        }
    }
    checks::restore_listed_times(&mut world, counts).await;
    world.has_archivers = false;
    world.now_ms += 2 * PAUSE_MS_MAX;
    let from = Timestamp::from_millis(world.now_ms);
    checks::prune_at(&mut world, from, counts).await;
}

async fn run_many(builds: Builds) {
    let mut counts = Counts::default();
    for number in 0..kv_tier::choose(20, 600) {
        let seed = kv_tier::seed().wrapping_add(number);
        println!("TEST_SEED={seed} begins with this history");
        run(seed, builds, &mut counts).await;
    }
    println!("{counts:?}");
    assert!(counts.restores_from_archive > 0 && counts.pruned_files > 0 && counts.gaps > 0, "{counts:?}");
}

#[tokio::test]
async fn every_listed_time_is_restored_exactly_and_pruning_keeps_only_needed_files() {
    run_many(Builds::Current).await;
}

#[tokio::test]
async fn archivers_of_two_releases_share_a_target() {
    run_many(Builds::Mixed).await;
}

/// In order: two old archivers begin at the start of the archive; twice, an archive with only a baseline ends before the
/// oldest remaining backup; a backup without its base is pruned; only a segment after the cutoff has overtaken an
/// unfinished one; only baselines are intact.
#[tokio::test]
async fn histories_that_once_failed_pass() {
    for seed in [1171, 3430, 5278, 25_648_550, 473_739_713, 473_740_034] {
        run(seed, Builds::Mixed, &mut Counts::default()).await;
    }
}

#[tokio::test]
async fn a_target_that_an_earlier_release_has_pruned_is_restored_exactly_or_with_a_warning() {
    run_many(Builds::MixedWithOldPruning).await;
}

#[tokio::test]
async fn deleting_and_pruning_consider_a_keyspace_whose_name_was_used_again() {
    let fixture = Fixture::new();
    let target = &fixture.target;
    let mut world = World::new(&fixture, 0);
    let begun = world.tick();
    let resumed = ResumePoint::before(begun, encode([begun; 2]));
    let mut writer = SegmentWriter::new((target, &fixture.directories[1]), fixture.keys(0), 1, &resumed, begun);
    world.begin(None, false).await;
    world.finish_backup().await;
    let from_ms = world.now_ms;
    world.now_ms += 10;
    let end = world.tick();
    writer.close(end, end, &encode([end; 2])).await.unwrap();
    world.recreate_keyspace().await;
    world.begin(None, false).await;
    world.finish_backup().await;

    let backups = done(target).await.unwrap();
    let lost = lost_without(target, backups.clone(), &backups[0].id).await.unwrap();
    assert_eq!(lost, [LostTimes { name: "b".to_owned(), range: TimeRange { from_ms, until_ms: end.millis() - 1 } }]);
    let mut counts = Counts::default();
    checks::prune_at(&mut world, Timestamp::from_millis(from_ms + 5), &mut counts).await;
    assert_eq!(counts.restores_of_former_keyspaces, 2);
}
