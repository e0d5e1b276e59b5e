//! The planner's decisions for described files. Sizes are in mebibytes.
//!
//! Not here: real files (`state_machine::tests::rewrites`).

use std::sync::Arc;

use kv_env::tables::{BlobFile, TableFile};

use super::files::{RowBytes, SurveyedBlobFile, SurveyedFile};
use super::*;

const MIB: u64 = 1 << 20;
const BUSY: Demand = Demand::Busy { written_bytes: MIB };
const ALL: Demand = Demand::All { written_bytes: 0 };

fn file(number: u64, level: i32, keys: &[u8; 2], mib: u64) -> SurveyedFile {
    let [first_key, last_key] = keys.map(|key| vec![key]);
    let file = TableFile { number, level, bytes: mib * MIB, first_key, last_key, ..TableFile::default() };
    SurveyedFile { file, ..SurveyedFile::default() }
}

fn deleted(mib: u64, file: SurveyedFile) -> SurveyedFile {
    let bytes = RowBytes { inline: mib * MIB, blobs: 0 };
    SurveyedFile { shadowed: bytes, deleted: bytes, ..file }
}

fn survey(files: Vec<SurveyedFile>) -> Survey {
    let live = files.iter().map(|file| file.file.bytes - file.garbage()).sum();
    Survey { tables: [(Table::Latest, files)].into(), usage: Usage { live, ..Usage::default() }, ..Survey::default() }
}

/// Blob files with this size and garbage, numbered from 10, and one SST file that refers to all.
fn blobs(sizes: &[(u64, u64)]) -> Survey {
    let files = sizes.iter().zip(10..).map(|((mib, garbage), number)| BlobFile {
        number,
        bytes: mib * MIB,
        garbage_bytes: garbage * MIB,
    });
    let blob_files = Arc::new(files.clone().map(|file| (file.number, file.bytes - file.garbage_bytes)).collect());
    let mut survey = survey(vec![SurveyedFile { blob_files, ..file(1, 6, b"az", 1) }]);
    survey.usage.live += sizes.iter().map(|(mib, garbage)| (mib - garbage) * MIB).sum::<u64>();
    Survey { blobs: files.map(|file| SurveyedBlobFile { file, is_stale: false }).collect(), ..survey }
}

fn conditions(demand: Demand, room_mib: u64) -> Conditions<'static> {
    Conditions { demand, room: room_mib * MIB, headroom: u64::MAX, is_disk_full: false, replicas: None, aborted: &[] }
}

fn describe(plan: Plan) -> String {
    match plan {
        Plan::Run(Step { files, is_purge: true, .. }) => format!("purge {files:?}"),
        Plan::Run(Step { blob_files, .. }) if !blob_files.is_empty() => format!("empty {blob_files:?}"),
        Plan::Run(Step { files, level, .. }) => format!("merge {files:?} into {level}"),
        Plan::NoSpace(bytes) => format!("needs {}", bytes / MIB),
        Plan::Wait | Plan::Done => format!("{plan:?}"),
    }
}

fn plan(survey: &Survey, demand: Demand, room_mib: u64) -> String {
    describe(Planner::default().plan(survey, conditions(demand, room_mib)))
}

/// Tombstones in level 0 above two files with this much garbage.
fn two_levels(first: u64, second: u64) -> Survey {
    survey(vec![file(3, 0, b"az", 1), deleted(first, file(1, 6, b"am", 64)), deleted(second, file(2, 6, b"nz", 64))])
}

#[test]
fn the_tolerated_garbage_depends_on_the_demand_and_the_space_that_is_left() {
    let acts = |mib| [BUSY, Demand::Idle, ALL].map(|demand| plan(&two_levels(mib, mib), demand, 1000) != "Done");
    assert_eq!([0, 8, 16, 24].map(acts), [[false; 3], [false, false, true], [false, true, true], [true; 3]]);
    let nearly_full = Conditions { headroom: 10 * MIB, ..conditions(BUSY, 1000) };
    assert_ne!(Planner::default().plan(&two_levels(8, 8), nearly_full), Plan::Done);
}

#[test]
fn steps_shrink_with_the_free_space_and_dead_files_go_first() {
    let plans = [1000, 20, 5].map(|room| plan(&two_levels(48, 52), ALL, room));
    assert_eq!(plans, ["merge [1, 2, 3] into 6", "purge [2]", "needs 12"]);
    assert_eq!([1000, 0].map(|room| plan(&two_levels(64, 52), ALL, room)), ["purge [1]"; 2]);
}

#[test]
fn a_merge_takes_every_older_file_that_it_would_overtake_but_no_later_flush() {
    let mut later = file(7, 0, b"az", 8);
    later.file.first_sequence = 1;
    let upper = [later, file(6, 0, b"cd", 1), file(5, 0, b"ef", 1), file(4, 5, b"fk", 1)];
    let last = [deleted(60, file(1, 6, b"ad", 64)), file(2, 6, b"jm", 8), file(3, 6, b"nz", 64)];
    assert_eq!(plan(&survey([&upper[..], &last].concat()), Demand::Idle, 1000), "merge [1, 2, 4, 5, 6] into 6");
}

#[test]
fn work_waits_for_a_backlog_unless_the_disk_is_full() {
    let behind = Survey { has_backlog: true, ..two_levels(48, 52) };
    assert_eq!(plan(&behind, ALL, 1000), "Wait");
    let full = Conditions { is_disk_full: true, ..conditions(ALL, 20) };
    assert_eq!(describe(Planner::default().plan(&behind, full)), "purge [2]");
}

#[test]
fn an_aborted_or_fruitless_step_is_not_repeated_at_once() {
    let (survey, mut planner) = (two_levels(48, 52), Planner::default());
    let Plan::Run(step) = Planner::default().plan(&survey, conditions(ALL, 20)) else { panic!("no step") };
    assert_eq!(
        describe(Planner::default().plan(&survey, Conditions { aborted: &[step], ..conditions(ALL, 20) })),
        "purge [1]"
    );
    let plans = [(); 5].map(|()| describe(planner.plan(&survey, conditions(ALL, 20))));
    assert_eq!(plans, ["purge [2]", "purge [2]", "purge [1]", "purge [1]", "needs 29"]);
}

#[test]
fn the_blob_files_with_the_most_garbage_are_emptied_before_older_ones() {
    let survey = blobs(&[(64, 0), (64, 8), (64, 56), (64, 60)]);
    assert_eq!([1000, 25, 4].map(|room| plan(&survey, BUSY, room)), ["empty [13, 12]", "empty [13]", "needs 5"]);
    assert_eq!(plan(&blobs(&[(64, 30), (64, 0)]), BUSY, 1000), "Done");
    assert_eq!(plan(&blobs(&[(64, 60); 9]), BUSY, 1000), "empty [10, 11, 12, 13]");
}

#[test]
fn stale_files_take_turns_with_garbage() {
    let mut survey = blobs(&[(64, 0), (64, 40)]);
    survey.blobs[0].is_stale = true;
    let mut planner = Planner::default();
    let plans = [(); 4].map(|()| describe(planner.plan(&survey, conditions(BUSY, 1000))));
    assert!(["empty [10]", "empty [11]"].iter().all(|step| plans.iter().any(|plan| plan == step)), "{plans:?}");
}

#[test]
fn unscanned_and_unreadable_files_hold_up_only_the_steps_that_depend_on_them() {
    let unscanned = |survey| Survey { has_unscanned_files: true, ..survey };
    assert_eq!(plan(&unscanned(two_levels(48, 52)), ALL, 20), "purge [2]");
    let mut planner = Planner::default();
    assert_eq!(planner.plan(&unscanned(blobs(&[(64, 60)])), conditions(ALL, 1000)), Plan::Done);
    assert!(planner.has_garbage(), "`kvctl compact` must wait for the scans");

    let mut damaged = two_levels(48, 52);
    damaged.tables.get_mut(&Table::Latest).unwrap()[2].is_unreadable = true;
    assert_eq!(plan(&damaged, ALL, 1000), "purge [1]");
}
