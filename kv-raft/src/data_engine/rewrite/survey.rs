//! Estimates the garbage in each SST file from the sample of rows that the file stores (kv-env, `samples`).
//!
//! An old version is garbage if it ended by its replica's safepoint. Any other row is looked up in the newer files.
//! The results are kept for as long as the file exists, because a dead row stays dead.
//!
//! Invariants: a survey does a bounded amount of I/O, and the next one continues; garbage counts for the planner only
//! once a rewrite could drop it; a file that awaits its scan or cannot be read holds up no other file.
//!
//! Not here: the sizes that operators see (`usage`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use kv_env::keys::KeyId;
use kv_env::samples::{Sample, Samples};
use kv_env::tables::{self, FileProperties, TableFile};

use super::files::{Purpose, Survey, SurveyedBlobFile, SurveyedFile, Usage, overlaps};
use super::usage::Owners;
use crate::data_engine::DataEngine;
use crate::data_engine::mvcc::gc::Collector;
use crate::data_engine::options::{FIRST_LEVEL_FILES, Table};
use crate::data_engine::store::Store;

/// The work of one survey, in lookups. Opening a file is counted as the lookups that take as long.
const LOOKUPS_MAX: u64 = 4096;
const LOOKUPS_PER_OPEN: u64 = 4;

/// A survey begins no further scan of a file without samples after this much.
const SCANNED_BYTES_MAX: u64 = 64 << 20;

/// What earlier surveys have found.
#[derive(Default)]
pub(crate) struct SurveyCache {
    files: BTreeMap<u64, SampledFile>,
    failures: BTreeMap<u64, ReadFailure>,
    /// The active storage key, and whether each file uses another.
    stale: (Option<KeyId>, BTreeMap<u64, bool>),
}

/// The failure of the last attempt to examine a file.
struct ReadFailure {
    message: String,
    is_retry_due: bool,
}

/// What one survey has done so far.
#[derive(Default)]
struct Effort {
    lookups: u64,
    scanned_bytes: u64,
}

struct SampledFile {
    properties: FileProperties,
    /// Each sample, and whether its key is deleted.
    rows: Vec<(Sample, bool)>,
    blob_files: Arc<BTreeMap<u64, u64>>,
    /// The sequence numbers of the last lookups, and of the last ones that found a dead row.
    looked_up_at: u64,
    shadowed_through: u64,
    is_outdated: bool,
}

impl DataEngine {
    /// Makes the next surveys look for rows that have died since their files were last examined, and try the
    /// unreadable files again.
    pub fn outdate_survey(&self) {
        let mut cache = self.0.survey.lock();
        cache.files.values_mut().for_each(|file| file.is_outdated = true);
        cache.failures.values_mut().for_each(|failure| failure.is_retry_due = true);
    }

    /// Examines new and outdated files, and returns the state of all. With `finds_stale_files`, it also reads which
    /// storage key each uses. It first deletes the files that RocksDB has replaced but left behind. Blocking.
    pub fn survey(&self, finds_stale_files: bool) -> io::Result<Survey> {
        if !self.0.writing_out.is_closed() {
            self.store().delete_obsolete_files()?;
        }
        self.survey_for(if finds_stale_files { Purpose::Reencryption } else { Purpose::Garbage })
    }

    pub(super) fn survey_for(&self, purpose: Purpose) -> io::Result<Survey> {
        let finds_stale_files = purpose == Purpose::Reencryption;
        let mut cache = self.0.survey.lock();
        let store = self.store();
        let mut survey = Survey {
            has_backlog: self.backlog().is_behind(),
            first_level_bytes: self.flush_bytes() * u64::from(FIRST_LEVEL_FILES.unsigned_abs()),
            is_complete: true,
            ..Survey::default()
        };
        if self.0.writing_out.is_closed() {
            return Ok(survey);
        }
        let mut effort = Effort::default();
        let mut present = BTreeSet::new();
        for table in Table::ALL {
            let list = store.files(table);
            // RocksDB also flushes by itself. It keeps the rows that one of its snapshots can read.
            let flushed = list.tables.iter().map(|file| file.last_sequence).fold(store.flushed_sequence(), u64::max);
            let examination = Examination {
                store,
                purpose,
                table,
                files: &list.tables,
                sequence: flushed.min(store.oldest_snapshot_sequence()),
            };
            survey.is_complete &= examination.run(&mut cache, &mut effort);
            let sequence = examination.sequence;
            let (collector, owners) = (self.0.safepoints.collector(table), Owners::of(self, table));
            for file in list.tables {
                present.insert(file.number);
                let is_unreadable = cache.failures.contains_key(&file.number);
                let is_stale = finds_stale_files
                    && !is_unreadable
                    && cache.is_stale(store, file.number, &store.table_path(file.number))?;
                let mut surveyed = SurveyedFile { file, is_stale, is_unreadable, ..SurveyedFile::default() };
                if let Some(sampled) = cache.files.get(&surveyed.file.number) {
                    survey.has_unscanned_files |= sampled.properties.lacks_samples && !is_unreadable;
                    sampled.estimate(&mut surveyed, &collector, sequence);
                    sampled.rows.iter().for_each(|(row, _)| owners.count(row, &mut survey));
                }
                survey.tables.entry(table).or_default().push(surveyed);
            }
            for file in list.blobs {
                present.insert(file.number);
                let is_stale =
                    finds_stale_files && cache.is_stale(store, file.number, &store.blob_path(file.number))?;
                survey.usage.garbage += file.garbage_bytes;
                survey.blobs.push(SurveyedBlobFile { file, is_stale });
            }
        }
        let sizes = survey.files().map(|file| file.file.bytes).chain(survey.blobs.iter().map(|blob| blob.file.bytes));
        let Usage { retained, pinned, garbage, .. } = survey.usage;
        survey.usage.live = sizes.sum::<u64>().saturating_sub(retained + pinned + garbage);
        cache.files.retain(|number, _| present.contains(number));
        cache.stale.1.retain(|number, _| present.contains(number));
        cache.failures.retain(|number, _| present.contains(number));
        survey.read_error = cache.failures.values().next().map(|failure| failure.message.clone());
        Ok(survey)
    }
}

impl SurveyCache {
    fn may_read(&self, file: &TableFile) -> bool {
        self.failures.get(&file.number).is_none_or(|failure| failure.is_retry_due)
    }

    fn note_failure(&mut self, path: &Path, file: &TableFile, error: &io::Error) {
        let message = format!("{} cannot be examined: {error}", path.display());
        self.failures.insert(file.number, ReadFailure { message, is_retry_due: false });
    }

    fn is_stale(&mut self, store: &Store, number: u64, path: &Path) -> io::Result<bool> {
        let (key, files) = &mut self.stale;
        if std::mem::replace(key, store.environment().active_key()) != *key {
            files.clear();
        }
        let is_stale = files.get(&number).map_or_else(|| store.environment().is_stale(path), |known| Ok(*known))?;
        files.insert(number, is_stale);
        Ok(is_stale)
    }
}

/// The examination of one table's files as of a sequence number.
struct Examination<'a> {
    store: &'a Store,
    purpose: Purpose,
    table: Table,
    files: &'a [TableFile],
    sequence: u64,
}

impl Examination<'_> {
    /// Returns false if work other than scans is left. All files are opened first, because a lookup needs the
    /// properties of the files that overlap.
    fn run(&self, cache: &mut SurveyCache, effort: &mut Effort) -> bool {
        for file in self.files {
            if cache.files.contains_key(&file.number) || !cache.may_read(file) {
                continue;
            }
            if effort.lookups >= LOOKUPS_MAX {
                return false;
            }
            effort.lookups += LOOKUPS_PER_OPEN;
            match self.load(file, false, &mut cache.files) {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) => cache.note_failure(&self.store.table_path(file.number), file, &error),
            }
        }
        for (position, file) in self.files.iter().enumerate() {
            let Some(sampled) = cache.files.get(&file.number).filter(|_| cache.may_read(file)) else { continue };
            // A row after the sequence number would seem deleted.
            let may_look_up = file.last_sequence <= self.sequence;
            let is_due =
                sampled.is_outdated || (self.purpose == Purpose::Usage && sampled.looked_up_at < self.sequence);
            let result = if sampled.properties.lacks_samples {
                if effort.scanned_bytes >= SCANNED_BYTES_MAX {
                    continue;
                }
                effort.scanned_bytes += file.bytes;
                self.load(file, true, &mut cache.files).and_then(|is_present| {
                    if is_present && may_look_up { self.look_up(file, position, &mut cache.files) } else { Ok(0) }
                })
            } else if !may_look_up || !is_due {
                continue;
            } else if effort.lookups >= LOOKUPS_MAX {
                return false;
            } else {
                self.look_up(file, position, &mut cache.files)
            };
            match result {
                Ok(lookups) => {
                    effort.lookups += 1 + lookups;
                    cache.failures.remove(&file.number);
                }
                Err(error) => cache.note_failure(&self.store.table_path(file.number), file, &error),
            }
        }
        true
    }

    /// Reads a file's properties and samples. Returns false if a compaction has replaced the file.
    fn load(&self, file: &TableFile, may_scan: bool, cache: &mut BTreeMap<u64, SampledFile>) -> io::Result<bool> {
        let properties = tables::file_properties(self.store.db(), self.store.table(self.table), file, may_scan)?;
        let is_present = properties.is_some();
        cache.extend(properties.map(|properties| (file.number, SampledFile::new(file, properties))));
        Ok(is_present)
    }

    /// Finds the samples of a file that newer rows have replaced. Returns the number of lookups.
    fn look_up(&self, file: &TableFile, position: usize, cache: &mut BTreeMap<u64, SampledFile>) -> io::Result<u64> {
        let looked_up_at = cache.get(&file.number).map_or(0, |file| file.looked_up_at);
        let (mut overwriting, mut deleting, mut not_newer) = (Vec::new(), Vec::new(), Vec::new());
        for (other_position, other) in self.files.iter().enumerate() {
            let sampled = overlaps(other, &file.first_key, &file.last_key).then(|| cache.get(&other.number));
            let Some(SampledFile { properties, .. }) = sampled.flatten() else { continue };
            if other_position >= position {
                not_newer.push(properties.identity);
            }
            if other_position <= position && other.last_sequence > looked_up_at {
                // The key of an old version is written only once.
                let replaces_rows = other_position < position && !self.table.has_old_versions();
                overwriting.extend(replaces_rows.then_some(other));
                let deletes = properties.has_range_tombstones || (replaces_rows && properties.has_tombstones);
                deleting.extend(deletes.then_some(other));
            }
        }
        let Some(sampled) = cache.get_mut(&file.number) else { return Ok(0) };
        let mut lookups = 0;
        let mut has_row = |key: &[u8], ignored_files: &[u64]| {
            lookups += 1;
            tables::has_row(self.store.db(), self.store.table(self.table), key, self.sequence, ignored_files)
        };
        for (row, is_deleted) in sampled.rows.iter_mut().filter(|(row, is_deleted)| !row.is_tombstone && !is_deleted) {
            let is_within = |files: &[&TableFile]| files.iter().any(|file| overlaps(file, &row.key, &row.key));
            *is_deleted = is_within(&deleting) && !has_row(&row.key, &[])?;
            if !row.is_shadowed && (*is_deleted || (is_within(&overwriting) && has_row(&row.key, &not_newer)?)) {
                row.is_shadowed = true;
                sampled.shadowed_through = self.sequence;
            }
        }
        sampled.looked_up_at = self.sequence;
        sampled.is_outdated = false;
        Ok(lookups)
    }
}

impl SampledFile {
    fn new(file: &TableFile, mut properties: FileProperties) -> Self {
        let Samples { rows, blob_files } =
            Samples::decode(&std::mem::take(&mut properties.samples), properties.data_bytes, file.bytes);
        let rows = rows.into_iter().map(|row| (row, false)).collect();
        Self {
            properties,
            rows,
            blob_files: Arc::new(blob_files),
            looked_up_at: 0,
            shadowed_through: 0,
            is_outdated: true,
        }
    }

    /// Fills in what a rewrite could free while RocksDB must keep the rows that are visible at `sequence`.
    fn estimate(&self, file: &mut SurveyedFile, collector: &Collector, sequence: u64) {
        file.blob_files = Arc::clone(&self.blob_files);
        file.shadowed_through = self.shadowed_through;
        let is_released = file.file.last_sequence <= sequence;
        let mut kept_bytes = 0;
        for (row, is_deleted) in &self.rows {
            if row.is_tombstone {
                file.tombstones += if is_released { row.bytes } else { 0 };
            } else if collector.drops(&row.key, None) {
                file.expired += row.bytes;
            } else if row.is_shadowed && is_released {
                file.shadowed.add(row.bytes, row.is_blob);
                file.deleted.add(if *is_deleted { row.bytes } else { 0 }, row.is_blob);
            } else if !row.is_blob && is_released {
                kept_bytes += row.bytes;
            }
        }
        file.compressible = (kept_bytes as f64 * zstd_saving(&self.properties)) as u64;
    }
}

/// Returns the share of a file that zstd would save.
fn zstd_saving(properties: &FileProperties) -> f64 {
    /// What zstd saves over LZ4 on typical text.
    const USUAL: f64 = 1.0 / 3.0;
    /// RocksDB compresses few blocks for its estimate, and does not count their checksums.
    const NOISE: f64 = 0.05;
    let saving = 1.0 - properties.zstd_data_bytes as f64 / properties.data_bytes.max(1) as f64;
    match saving {
        _ if properties.zstd_data_bytes == 0 || saving < -NOISE => USUAL,
        ..NOISE => 0.0,
        _ => saving,
    }
}
