//! Imports a large file into an empty keyspace in two phases: it sorts the entries, and then writes them in key order,
//! so that replicas ingest them as sorted files.
//!
//! Invariants:
//! - nothing is written before the whole file has been read;
//! - the temporary file has no name, so it disappears however the process ends.
//!
//! Not here: the sort itself (`external_sort`), writing entries (`load`).

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::latest::bulk::{WriteGroup, is_worth_sorting};
use kv_proto::keys::Layout;
use kv_proto::levels::INGESTION;
use kv_view::human;
use tokio::task::spawn_blocking;

use super::external_sort::{ENTRY_OVERHEAD, Merge, Sorter, sort_key};
use super::load::Loader;
use super::record::{Chunk, Record};
use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};
use crate::io::progress::Progress;

/// A smaller file fits into a memtable, so sorting it would save little.
const SORTED_FILE_BYTES_MIN: u64 = 16 << 20;

/// The entries that are sorted in memory at once.
const RUN_BYTES: usize = 32 << 20;

/// The default directory must have this multiple of the temporary file's estimated size free.
const FREE_SPACE_FACTOR: u64 = 2;

/// The arguments of `import` that concern sorting.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct SortArgs {
    /// Directory in which a large file is sorted before it fills an empty keyspace. Default: $TMPDIR or /tmp
    #[arg(long, value_name = "DIRECTORY")]
    temp_dir: Option<PathBuf>,
    /// Write the entries in the order of the file, without a temporary file
    #[arg(long, conflicts_with = "temp_dir")]
    no_sort: bool,
    /// Skip the keys that a scan lists before this one, to resume a sorted import
    #[arg(long, value_name = "HEX", value_parser = parse_key, conflicts_with = "dry_run")]
    pub(super) from_key: Option<Bytes>,
}

fn parse_key(text: &str) -> Result<Bytes, hex::FromHexError> {
    hex::decode(text).map(Bytes::from)
}

/// The key at which a resumed import begins.
pub(super) struct FirstKey {
    layout: Layout,
    sort_key: Bytes,
}

impl FirstKey {
    /// Returns whether the interrupted import has already written this key.
    pub(super) fn follows(&self, key: &[u8]) -> bool {
        sort_key(self.layout, key) < self.sort_key
    }
}

impl Context {
    /// Returns the key of `--from-key`, if the option is given.
    pub(super) async fn first_key(&self, args: &SortArgs) -> Result<Option<FirstKey>, Failure> {
        let Some(key) = &args.from_key else { return Ok(None) };
        let layout = self.layout().await?;
        Ok(Some(FirstKey { layout, sort_key: sort_key(layout, key) }))
    }

    /// Begins to sort a file if that makes its import cheaper. `first` is the file's first chunk, whose keys will
    /// get a prefix of `prefix_bytes`.
    pub(super) async fn begin_sorting(
        &self,
        args: &SortArgs,
        file_bytes: u64,
        first: &Chunk,
        prefix_bytes: usize,
    ) -> Result<Option<Sorting>, Failure> {
        let sample = first.found.iter().flatten();
        let sample_bytes = sample.clone().map(|record| entry_bytes(record) as u64).sum();
        if args.no_sort || file_bytes < SORTED_FILE_BYTES_MIN || !is_worth_sorting(sample.count() as u64, sample_bytes)
        {
            return Ok(None);
        }
        let has_room = args.from_key.is_some() || self.is_known_to_be_empty().await;
        if !has_room || self.feature_levels().await.is_ok_and(|(level, _)| level < INGESTION) {
            return Ok(None);
        }
        let directory = args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
        let estimate = temporary_bytes(file_bytes, first, prefix_bytes);
        let needed_bytes = if args.temp_dir.is_some() { 0 } else { estimate.saturating_mul(FREE_SPACE_FACTOR) };
        match temporary_file(&directory, needed_bytes) {
            Ok(file) => Ok(Some(Sorting { sorter: Sorter::new(self.layout().await?, file), directory })),
            Err(error) if args.temp_dir.is_some() => Err(unwritable(&directory, &error)),
            Err(error) => {
                let why = format!("cannot sort the file in {}: {error}", directory.display());
                self.output.note(&format!("{why}; importing it unsorted, which is slower (see --temp-dir)"));
                Ok(None)
            }
        }
    }

    /// Returns false also if the user may not read the keyspace.
    async fn is_known_to_be_empty(&self) -> bool {
        let first = self.here().scan().keys_only().limit(1).stream().try_collect::<Vec<_>>().await;
        first.is_ok_and(|entries| entries.is_empty())
    }

    async fn layout(&self) -> Result<Layout, Failure> {
        Ok(self.here().routes().await.map_err(|error| error.read("import"))?.layout())
    }
}

/// An import that sorts its entries before it writes them.
pub(super) struct Sorting {
    sorter: Sorter,
    directory: PathBuf,
}

impl Sorting {
    /// Adds an entry.
    pub(super) fn push(&mut self, record: &Record) {
        self.sorter.push(record);
    }

    /// Moves the entries from memory to the temporary file, if there are enough of them.
    pub(super) async fn spill_if_full(self) -> Result<Self, Failure> {
        if self.sorter.run_bytes() < RUN_BYTES {
            return Ok(self);
        }
        let Self { mut sorter, directory } = self;
        let spilled = blocking(move || sorter.spill().map(|()| sorter)).await;
        Ok(Self { sorter: spilled.map_err(|error| unwritable(&directory, &error))?, directory })
    }

    /// Passes the entries to the loader in order. Calls `refused` with each entry that the keyspace refuses, which stops
    /// the import if it returns an error.
    pub(super) async fn write<'a>(
        self,
        mut loader: Loader<'a>,
        progress: &Progress,
        mut refused: impl FnMut(&Record, &Failure) -> Result<(), Failure>,
    ) -> Result<Loader<'a>, Failure> {
        let Self { sorter, directory } = self;
        let mut merge = blocking(|| sorter.merge()).await.map_err(|error| unwritable(&directory, &error))?;
        let mut merged = 0;
        loop {
            let records;
            (merge, records) = match loader.drive_until(blocking(|| next_group(merge))).await? {
                Ok(next) => next,
                Err(error) => {
                    return Err(loader
                        .abort(None, Failure::local("read a temporary file in", &directory, &error))
                        .await);
                }
            };
            if records.is_empty() {
                loader.finish().await?;
                // An unsorted import writes and counts every entry of a key.
                loader.done.written += merge.replaced;
                return Ok(loader);
            }
            merged += records.len() as u64;
            for record in records {
                let Some(refusal) = loader.add(record.clone()).await? else { continue };
                if let Err(failure) = refused(&record, &refusal) {
                    return Err(loader.abort(None, failure).await);
                }
                loader.skipped += 1;
            }
            progress.set(merged + merge.replaced, format!("writing: {}", human::entries(merged)));
        }
    }
}

fn next_group(mut merge: Merge) -> io::Result<(Merge, Vec<Record>)> {
    let mut group = WriteGroup::default();
    while !group.is_full()
        && let Some(record) = merge.next_record()?
    {
        let bytes = entry_bytes(&record);
        group.push(record, bytes);
    }
    Ok((merge, group.into_writes()))
}

/// Estimates the size of the temporary file. Short entries take several times their size in the input. If the reader
/// reports no position, the estimate is only the size of the input, and a full disk ends the import before it writes.
fn temporary_bytes(file_bytes: u64, first: &Chunk, prefix_bytes: usize) -> u64 {
    let stored = first.found.iter().flatten().map(|record| ENTRY_OVERHEAD + prefix_bytes + entry_bytes(record));
    let scaled = (stored.sum::<usize>() as u128 * u128::from(file_bytes)).checked_div(first.read.into());
    scaled.map_or(0, |bytes| u64::try_from(bytes).unwrap_or(u64::MAX)).max(file_bytes)
}

fn entry_bytes(record: &Record) -> usize {
    record.key.len() + record.value.len()
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    spawn_blocking(work).await?
}

/// Creates a file without a name that only its owner can read, on a disk with at least this much free space.
fn temporary_file(directory: &Path, needed_bytes: u64) -> io::Result<File> {
    let file = tempfile::tempfile_in(directory)?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    let disk = rustix::fs::fstatvfs(&file)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < needed_bytes {
        return Err(io::Error::other(format!("less than {} are free", human::size(needed_bytes))));
    }
    Ok(file)
}

fn unwritable(directory: &Path, error: &io::Error) -> Failure {
    Failure::local("write a temporary file in", directory, error)
        .advise("nothing was written: choose another directory with --temp-dir, or import with --no-sort")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_temporary_file_is_private_and_has_no_name() {
        let directory = tempfile::tempdir().unwrap();
        let file = temporary_file(directory.path(), 0).unwrap();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        assert!(temporary_file(directory.path(), u64::MAX).unwrap_err().to_string().contains("are free"));
    }

    #[test]
    fn short_entries_need_more_temporary_space_than_the_input() {
        let record = Record { position: 1, key: "k123456".into(), value: "1".into(), expires_ms: None };
        let chunk = |read| Chunk { found: vec![Ok(record.clone())], read, ..Chunk::default() };
        assert_eq!([10, 100, 0].map(|read| temporary_bytes(1000, &chunk(read), 2)), [4000, 1000, 1000]);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_full_disk_is_reported_with_its_directory_and_the_remedy() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut sorting = Sorting { sorter: Sorter::new(Layout::Range, full), directory: "/scratch".into() };
        sorting.push(&Record { position: 1, key: "key".into(), value: vec![0; RUN_BYTES].into(), expires_ms: None });
        let printed = sorting.spill_if_full().await.err().unwrap().json().to_string();
        assert!(printed.contains("/scratch: No space left") && printed.contains("--temp-dir"), "{printed}");
    }
}
