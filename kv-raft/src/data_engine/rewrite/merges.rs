//! Finds the compactions that can free the garbage of an SST file, and estimates their gain and their output. Pure.
//!
//! Files are listed from the top of the LSM tree down, so of two files that overlap, the first has the newer rows.
//!
//! Not here: choosing among the candidates (`planner`); blob files (`blob_moves`).

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use kv_env::tables::TableFile;

use super::files::{Candidate, LAST_LEVEL, SMALL_FILE_BYTES, Step, SurveyedFile, overlaps};
use crate::data_engine::options::{FIRST_LEVEL_FILES, TABLE_FILE_BYTES, Table};

/// A merge across several levels reads at most this much, because RocksDB's own compactions wait for its files.
const DEEP_MERGE_BYTES_MAX: u64 = 1 << 30;

/// This many adjacent small files are merged.
const SMALL_FILES_MIN: usize = FIRST_LEVEL_FILES.unsigned_abs() as usize;
const SMALL_FILES_MAX: usize = 256;

/// The SST files of one table.
#[derive(Clone, Copy)]
pub(super) struct Tree<'s> {
    pub(super) table: Table,
    pub(super) files: &'s [SurveyedFile],
}

impl<'s> Tree<'s> {
    /// Returns the ways to free the largest part of a file's garbage, the preferred one first.
    pub(super) fn ways_to_free(self, victim: &'s SurveyedFile, compressible: u64) -> Vec<Candidate> {
        let freed_below = victim.tombstones + compressible;
        let shadowed = victim.shadowed.total();
        if victim.expired >= shadowed.max(freed_below) {
            return vec![self.in_place(victim)];
        }
        if freed_below > shadowed {
            return self.ways_down(victim, freed_below);
        }
        let seeds: Vec<_> = self.shadowing(victim).chain([victim]).collect();
        let merge = self.deep_merge(&seeds, victim.file.level);
        let purge = self.purge(victim);
        let top = seeds.first().filter(|top| top.file.level < victim.file.level);
        let closer = top.map(|top| self.one_level_down(top, shadowed));
        // A purge leaves the tombstones for a later merge, so it comes first only if it drops the whole file.
        let drops_file = purge.as_ref().is_some_and(|purge| purge.cost <= victim.file.bytes / 64);
        if drops_file { [purge, merge, closer] } else { [merge, purge, closer] }.into_iter().flatten().collect()
    }

    /// Returns the ways to bring a file's rows to the last level, which gains at least `gain`.
    pub(super) fn ways_down(self, file: &'s SurveyedFile, gain: u64) -> Vec<Candidate> {
        self.deep_merge(&[file], LAST_LEVEL).into_iter().chain([self.one_level_down(file, gain)]).collect()
    }

    pub(super) fn in_place(self, file: &'s SurveyedFile) -> Candidate {
        self.merge(&self.inputs(&[file], file.file.level), file.file.level)
    }

    /// Returns the merges of adjacent small files, in level 0 or in the other levels.
    pub(super) fn small_file_merges(self, in_first_level: bool) -> impl Iterator<Item = Candidate> {
        let is_small = |file: &SurveyedFile| file.file.bytes < SMALL_FILE_BYTES;
        let runs = self.files.chunk_by(move |a, b| a.file.level == b.file.level && is_small(a) && is_small(b));
        runs.filter(|run| run.len() >= SMALL_FILES_MIN).filter_map(move |run| {
            let level = Some(run.first()?.file.level).filter(|level| (*level == 0) == in_first_level)?;
            let mut bytes = 0;
            let fits = |file: &&SurveyedFile| {
                bytes += file.file.bytes;
                bytes <= TABLE_FILE_BYTES
            };
            let seeds: Vec<_> = run.iter().take(SMALL_FILES_MAX).take_while(fits).collect();
            Some(self.merge(&self.inputs(&seeds, level), level))
        })
    }

    /// Returns the files that may hold the rows which shadow those of `victim`.
    fn shadowing(self, victim: &'s SurveyedFile) -> impl Iterator<Item = &'s SurveyedFile> {
        let is_above = |other: &&SurveyedFile| match victim.file.level {
            0 => other.file.number != victim.file.number,
            level => other.file.level < level,
        };
        self.files.iter().take_while(is_above).filter(|other| {
            other.file.first_sequence <= victim.shadowed_through
                && overlaps(&other.file, &victim.file.first_key, &victim.file.last_key)
        })
    }

    fn purge(self, victim: &'s SurveyedFile) -> Option<Candidate> {
        let rewrite = self.in_place(victim);
        let gain = victim.deleted.total();
        let cost = victim.file.bytes.saturating_sub(victim.deleted.inline);
        let is_possible = self.table == Table::Latest && rewrite.step.files.len() == 1 && gain > 0;
        is_possible.then_some(Candidate {
            step: Step { is_purge: true, ..rewrite.step },
            gain,
            cost,
            space: cost,
            ..rewrite
        })
    }

    fn deep_merge(self, seeds: &[&'s SurveyedFile], level: i32) -> Option<Candidate> {
        let inputs = self.inputs(seeds, level);
        let bytes: u64 = inputs.iter().map(|input| input.file.bytes).sum();
        (bytes <= DEEP_MERGE_BYTES_MAX).then(|| self.merge(&inputs, level))
    }

    /// Returns the compaction that RocksDB would run for a file. It prepares a later one, which gains `gain`.
    fn one_level_down(self, file: &'s SurveyedFile, gain: u64) -> Candidate {
        let next = self.files.iter().map(|other| other.file.level).find(|level| *level > file.file.level);
        let level = next.unwrap_or(LAST_LEVEL);
        let merge = self.merge(&self.inputs(&[file], level), level);
        Candidate { gain: merge.gain.max(gain), ..merge }
    }

    /// Returns the files that a compaction of `seeds` into `level` needs, so that no row ends up below an older one.
    fn inputs(self, seeds: &[&'s SurveyedFile], level: i32) -> Vec<&'s SurveyedFile> {
        let Some(top) = seeds.first() else { return Vec::new() };
        let is_seed = |file: &SurveyedFile| seeds.iter().any(|seed| seed.file.number == file.file.number);
        let mut inputs = Vec::new();
        let (mut first, mut last) = (&top.file.first_key, &top.file.last_key);
        for seed in seeds {
            (first, last) = (first.min(&seed.file.first_key), last.max(&seed.file.last_key));
        }
        for current in top.file.level..=level {
            let start_of = |level| self.files.partition_point(|file| file.file.level < level);
            let files = self.files.get(start_of(current)..start_of(current + 1)).unwrap_or_default();
            // Neighbours that share a key go together, so the range may widen several times.
            loop {
                let positions = if current > 0 {
                    let start = files.partition_point(|file| file.file.last_key < *first);
                    start..files.partition_point(|file| file.file.first_key <= *last)
                } else {
                    let oldest = files.iter().rposition(|file| level > 0 || is_seed(file));
                    files.iter().position(is_seed).unwrap_or(0)..oldest.map_or(0, |oldest| oldest + 1)
                };
                let (taken, before) = (files.get(positions).unwrap_or_default(), (first, last));
                for file in taken {
                    (first, last) = (first.min(&file.file.first_key), last.max(&file.file.last_key));
                }
                if (first, last) == before {
                    inputs.extend(taken);
                    break;
                }
            }
        }
        inputs
    }

    fn merge(self, inputs: &[&'s SurveyedFile], level: i32) -> Candidate {
        let mut files: Vec<u64> = inputs.iter().map(|input| input.file.number).collect();
        files.sort_unstable();
        let is_input = |file: &SurveyedFile| files.binary_search(&file.file.number).is_ok();
        let (mut gain, mut cost) = (0, 0);
        let mut fingerprint = DefaultHasher::new();
        for input in inputs {
            let TableFile { level: from, first_key, bytes, last_sequence, .. } = &input.file;
            (from, first_key, bytes >> 12, last_sequence).hash(&mut fingerprint);
            let mut dropped = input.expired;
            if input.shadowed.total() > 0 && self.shadowing(input).all(is_input) {
                dropped += input.shadowed.inline;
                gain += input.shadowed.blobs;
            }
            if level == LAST_LEVEL {
                dropped += input.tombstones + input.compressible;
            }
            gain += dropped;
            cost += input.file.bytes.saturating_sub(dropped);
        }
        let step = Step { table: self.table, files, level, blob_files: Vec::new(), is_purge: false };
        let is_busy = inputs.iter().any(|input| input.file.is_being_compacted || input.is_unreadable);
        Candidate { step, gain, cost, space: cost, is_busy, fingerprint: Some(fingerprint.finish()) }
    }
}
