//! Chooses the next file rewrite from the garbage, the free space, quotas, stale storage keys and the backlog. Pure.
//!
//! | demand | garbage that may stay |
//! |---|---|
//! | under writes | half of the needed data and what level 0 holds, and a quarter of the blob files |
//! | without writes | a sixth of the needed data, counting weak compression as garbage |
//! | a full disk, or `kvctl compact` | none that the samples show |
//!
//! Of the steps that fit the disk, the one that frees the most for each byte that it writes comes first.
//!
//! Not here: the possible steps (`merges`, `blob_moves`); the pauses between steps (kv-node, `node::rewrites`).

use std::cmp::Reverse;
use std::collections::VecDeque;

use kv_env::tables::BlobFile;

use super::blob_moves::live_bytes;
use super::files::{Candidate, ReplicaCompaction, SMALL_FILE_BYTES, Step, Survey, SurveyedBlobFile, SurveyedFile};
use super::merges::Tree;
use crate::data_engine::options::Table;

/// The garbage that may stay is 1/N of the needed data. The manual promises 30 %, and the rest is the margin for the
/// error of the samples.
const IDLE_DIVISOR: u64 = 6;
const BUSY_DIVISOR: u64 = 2;
const TOLERATED_BYTES_MIN: u64 = 4 << 20;

/// At most 1/N of the blob files and of the SST files that refer to them may be unreferenced values.
const BLOB_DIVISOR: u64 = 4;
const BLOB_BYTES_MIN: u64 = 1 << 20;

/// On a disk that is filling up, the garbage may not exceed the space that is left, down to 1/N of the needed data.
const SCARCE_DIVISOR: u64 = 16;

/// A step may write this many bytes for each byte that it frees.
const COST_FACTOR_MAX: u64 = 32;
const URGENT_COST_FACTOR_MAX: u64 = 1024;
const GAIN_BYTES_MIN: u64 = 16 << 10;

/// A step that frees N times what it writes only drops dead files, and precedes all other work.
const DROP_FACTOR: u64 = 64;

/// The files with the most garbage are compared in groups, until one group has a step that can run.
const GROUP_FILES: usize = 32;
const GROUPS_MAX: usize = 16;

/// The small blob files that may stay. Each SST file leaves one when its values move, and is rewritten for that.
const SMALL_BLOB_FILES_MIN: usize = 64;
const SMALL_BLOB_FILES_PER_REFERRER: usize = 8;

/// A step is not chosen while it has left its files unchanged this often within the recent plans. That happens if a
/// snapshot of RocksDB keeps the rows, or if an estimate is wrong.
const REPETITIONS_MAX: usize = 2;
const RECENT_PLANS: usize = 64;

/// How much garbage should go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Clients write, so RocksDB's own compactions will free most of it.
    Busy {
        /// The size of the recent writes.
        written_bytes: u64,
    },
    /// Clients write little or nothing.
    Idle,
    /// All of it, except what later writes have caused.
    All {
        /// The size of the writes since the demand was made.
        written_bytes: u64,
    },
}

/// What the planner must know besides the files.
#[derive(Clone, Copy, Debug)]
pub struct Conditions<'a> {
    /// How much garbage should go.
    pub demand: Demand,
    /// The disk space that a step may use.
    pub room: u64,
    /// The space that is left until the node becomes read-only.
    pub headroom: u64,
    /// Whether the disk is full, so that RocksDB's own compactions are paused.
    pub is_disk_full: bool,
    /// The replicas to compact regardless of the samples.
    pub replicas: Option<&'a ReplicaCompaction>,
    /// Steps that have run out of space although they were estimated to fit.
    pub aborted: &'a [Step],
}

/// The planner's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// Run this step.
    Run(Step),
    /// Work is due, but RocksDB's own compactions are behind or have taken its files.
    Wait,
    /// Work is due, and its smallest step needs this much disk space.
    NoSpace(u64),
    /// No work is due.
    Done,
}

/// What the planner remembers between steps.
#[derive(Debug, Default)]
pub struct Planner {
    /// Once an idle node has begun, it frees garbage down to half of the limit. Stopping at the limit would keep just
    /// the files whose samples understate their garbage.
    is_reclaiming: bool,
    has_garbage: bool,
    /// The kinds of work take turns, so that none starves.
    turn: usize,
    /// The fingerprints of the recent plans.
    recent: VecDeque<Option<u64>>,
}

/// Filters candidates, and remembers why those that are due cannot run.
struct Selection<'a> {
    survey: &'a Survey,
    conditions: Conditions<'a>,
    recent: &'a VecDeque<Option<u64>>,
    has_busy_files: bool,
    missing_space: Option<u64>,
}

impl Planner {
    /// Decides on the next step.
    pub fn plan(&mut self, survey: &Survey, conditions: Conditions<'_>) -> Plan {
        let (in_tables, in_blobs) = self.excess_garbage(survey, conditions);
        let mut selection =
            Selection { survey, conditions, recent: &self.recent, has_busy_files: false, missing_space: None };
        let garbage = [in_tables.then(|| selection.table_garbage()), in_blobs.then(|| selection.blob_garbage())];
        let garbage = cheapest(garbage.into_iter().flatten().flatten());
        let precedes = |best: &Candidate| conditions.is_disk_full || best.cost <= best.gain / DROP_FACTOR;
        let is_held_up = selection.has_busy_files || selection.missing_space.is_some();
        self.has_garbage = garbage.is_some() || is_held_up || survey.has_unscanned_files;
        let small_files = selection.small_files();
        let first_level = small_files.clone().filter(|_| conditions.is_disk_full);
        let chosen = first_level.or(garbage.clone().filter(precedes)).or_else(|| {
            let mut kinds = [garbage, selection.replica_files(), selection.stale_files(), small_files];
            self.turn = (self.turn + 1) % kinds.len();
            kinds.rotate_left(self.turn);
            kinds.into_iter().flatten().next()
        });
        let (plan, fingerprint) = match chosen {
            Some(_) if survey.has_backlog && !conditions.is_disk_full => (Plan::Wait, None),
            Some(chosen) => (Plan::Run(chosen.step), chosen.fingerprint),
            None if selection.has_busy_files => (Plan::Wait, None),
            None => (selection.missing_space.map_or(Plan::Done, Plan::NoSpace), None),
        };
        self.recent.push_front(fingerprint);
        self.recent.truncate(if plan == Plan::Done { 0 } else { RECENT_PLANS });
        plan
    }

    /// Returns whether the last plan has found garbage that should go, or could not rule it out, whichever step it chose.
    #[must_use]
    pub fn has_garbage(&self) -> bool {
        self.has_garbage
    }

    /// Returns whether too much garbage lies in SST files or behind their dead rows, and unreferenced in blob files.
    fn excess_garbage(&mut self, survey: &Survey, conditions: Conditions<'_>) -> (bool, bool) {
        let needed = survey.usage.needed();
        let limit = |bytes: u64| bytes.min(conditions.headroom.max(needed / SCARCE_DIVISOR)) + TOLERATED_BYTES_MIN;
        let blob_bytes: u64 = survey.blobs.iter().map(|blob| blob.file.bytes).sum();
        let in_blobs_max = (blob_bytes + latest(survey).referrer_bytes()) / BLOB_DIVISOR;
        let in_blobs = survey.unreferenced_blob_bytes() >= in_blobs_max.clamp(BLOB_BYTES_MIN, limit(in_blobs_max));
        let tolerated = match conditions.demand {
            Demand::Busy { written_bytes } => {
                self.is_reclaiming = false;
                let in_tables: u64 = survey.files().map(SurveyedFile::garbage).sum();
                // The recent writes are those of two flush intervals, and level 0 collects eight.
                let in_first_level = written_bytes.saturating_mul(4).min(survey.first_level_bytes);
                return (in_tables > limit(needed / BUSY_DIVISOR + in_first_level), in_blobs);
            }
            Demand::Idle => limit(needed / IDLE_DIVISOR) >> u32::from(self.is_reclaiming),
            Demand::All { written_bytes } => written_bytes,
        };
        self.is_reclaiming = survey.reclaimable_bytes() > tolerated;
        (self.is_reclaiming, self.is_reclaiming || in_blobs)
    }
}

impl ReplicaCompaction {
    /// Returns whether no file is left to rewrite.
    #[must_use]
    pub fn is_finished(&self, survey: &Survey) -> bool {
        !files(survey).any(|(tree, file)| self.includes(tree.table, &file.file))
    }
}

impl Selection<'_> {
    fn table_garbage(&mut self) -> Option<Candidate> {
        let Conditions { demand, .. } = self.conditions;
        let compressible =
            |file: &SurveyedFile| if matches!(demand, Demand::Busy { .. }) { 0 } else { file.compressible };
        let garbage = |file: &SurveyedFile| file.garbage() + compressible(file);
        let mut victims: Vec<_> = files(self.survey).filter(|(_, file)| garbage(file) >= GAIN_BYTES_MIN).collect();
        victims.sort_by_key(|(_, file)| Reverse(garbage(file)));
        victims.chunks(GROUP_FILES).take(GROUPS_MAX).find_map(|group| {
            cheapest(group.iter().filter_map(|(tree, file)| {
                let ways = tree.ways_to_free(file, compressible(file)).into_iter();
                self.first_runnable(ways.filter(|way| is_worthwhile(way, demand)))
            }))
        })
    }

    fn blob_garbage(&mut self) -> Option<Candidate> {
        let share = |file: &BlobFile| file.garbage_bytes as f64 / file.bytes.max(1) as f64;
        let mut victims = self.blob_files(|blob| blob.file.garbage_bytes > 0);
        victims.sort_by(|a, b| share(b).total_cmp(&share(a)));
        // Files with less than the mean share would only make the batch dearer.
        let mean =
            self.survey.unreferenced_blob_bytes() as f64 / victims.iter().map(|file| file.bytes).sum::<u64>() as f64;
        let (tree, Conditions { demand, room, .. }) = (latest(self.survey), self.conditions);
        let best = victims.get(..victims.partition_point(|file| share(file) >= mean).max(1))?;
        let fitting: Vec<_> = victims.iter().filter(|file| live_bytes(file) <= room / 2).copied().collect();
        let moves = [best, &fitting].into_iter().filter_map(|victims| tree.blob_move(victims, room));
        self.first_runnable(moves.filter(|step| is_worthwhile(step, demand)))
    }

    /// A step that does not fit is no stall, because nothing shows that it would free anything.
    fn replica_files(&mut self) -> Option<Candidate> {
        let (replicas, room) = (self.conditions.replicas?, self.conditions.room);
        let included = files(self.survey).filter(|(tree, file)| replicas.includes(tree.table, &file.file));
        let ways = included.take(GROUP_FILES).flat_map(|(tree, file)| tree.ways_down(file, 0));
        self.first_runnable(ways.filter(|way| way.space <= room).map(|way| Candidate { fingerprint: None, ..way }))
    }

    /// Blob files come first, because moving their values also rewrites SST files.
    fn stale_files(&mut self) -> Option<Candidate> {
        let blobs = latest(self.survey).blob_move(&self.blob_files(|blob| blob.is_stale), self.conditions.room);
        let tables = files(self.survey)
            .filter(|(_, file)| file.is_stale)
            .map(|(tree, file)| Candidate { fingerprint: None, ..tree.in_place(file) });
        self.first_runnable(blobs.into_iter().chain(tables.take(GROUP_FILES)))
    }

    /// On a full disk only level 0 matters, whose files would otherwise pile up until flow control stops deletions.
    fn small_files(&mut self) -> Option<Candidate> {
        let (tree, Conditions { is_disk_full, room, .. }) = (latest(self.survey), self.conditions);
        let small = self.blob_files(|blob| blob.file.bytes < SMALL_FILE_BYTES);
        let referrers = tree.files.iter().filter(|file| !file.blob_files.is_empty()).count();
        let is_due = !is_disk_full && small.len() > SMALL_BLOB_FILES_MIN + referrers * SMALL_BLOB_FILES_PER_REFERRER;
        let blobs = if is_due { tree.blob_move(&small, room) } else { None };
        let tables = trees(self.survey).flat_map(|tree| tree.small_file_merges(is_disk_full));
        self.first_runnable(tables.chain(blobs.filter(|blobs| blobs.step.blob_files.len() > 1)))
    }

    /// Selects none while an unscanned file may refer to them, because moving some of their values would free nothing.
    fn blob_files(&self, selects: impl Fn(&SurveyedBlobFile) -> bool) -> Vec<BlobFile> {
        let selected = self.survey.blobs.iter().filter(|blob| !self.survey.has_unscanned_files && selects(blob));
        selected.map(|blob| blob.file).collect()
    }

    fn first_runnable(&mut self, mut candidates: impl Iterator<Item = Candidate>) -> Option<Candidate> {
        let Conditions { room, aborted, .. } = self.conditions;
        candidates.find(|candidate| {
            if candidate.space > room || aborted.contains(&candidate.step) {
                let space = candidate.space.max(room);
                self.missing_space = Some(self.missing_space.map_or(space, |least| least.min(space)));
                return false;
            }
            let repetitions = self.recent.iter().flatten().filter(|earlier| Some(**earlier) == candidate.fingerprint);
            self.has_busy_files |= candidate.is_busy;
            !candidate.is_busy && repetitions.count() < REPETITIONS_MAX
        })
    }
}

fn is_worthwhile(candidate: &Candidate, demand: Demand) -> bool {
    let factor = if matches!(demand, Demand::All { .. }) { URGENT_COST_FACTOR_MAX } else { COST_FACTOR_MAX };
    candidate.gain >= GAIN_BYTES_MIN.max(candidate.cost / factor)
}

fn cheapest(candidates: impl Iterator<Item = Candidate>) -> Option<Candidate> {
    let price = |candidate: &Candidate| candidate.cost as f64 / candidate.gain as f64;
    candidates.min_by(|a, b| price(a).total_cmp(&price(b)))
}

fn trees(survey: &Survey) -> impl Iterator<Item = Tree<'_>> {
    survey.tables.iter().map(|(table, files)| Tree { table: *table, files })
}

fn files(survey: &Survey) -> impl Iterator<Item = (Tree<'_>, &SurveyedFile)> {
    trees(survey).flat_map(|tree| tree.files.iter().map(move |file| (tree, file)))
}

fn latest(survey: &Survey) -> Tree<'_> {
    Tree { table: Table::Latest, files: survey.tables.get(&Table::Latest).map_or(&[], Vec::as_slice) }
}
