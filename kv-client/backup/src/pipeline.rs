//! Turns a sequence of pages into a sequence of files, in three stages that run at the same time:
//!
//! ```text
//! read pages --> hash and compress batches (blocking threads) --> encrypt them, fill files and store the files
//! ```
//!
//! A *batch* is one or more whole pages, enough for a full block. Without a rate limit the backup is meant to leave the
//! CPUs to others, so the reader compresses each batch itself, and that time lengthens its pauses.
//!
//! Invariants:
//! - files are stored in order, and each ends after a whole page, so a resumed backup can continue from its footer;
//! - memory holds at most two files, and one batch more than [`Pipeline::queued_batches`];
//! - a slow target delays the next read, never the response to the current one, whose latency the limiter measures.
//!
//! Not here: reading the pages (`copy`, `changes`); the format of a file (`part`).

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, ready, try_join};
use kv_client::Cursor;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::cipher::DataKey;
use crate::error::{BackupError, Result};
use crate::key_names::KeyNameCipher;
use crate::listing::file;
use crate::manifest::PartListing;
use crate::part::{BLOCK_BYTES, Blocks, Entry, Footer, PartWriter};
use crate::progress::Progress;
use crate::target::Target;

/// A written file's manifest entry and footer.
pub(crate) type CopiedPart = (PartListing, Footer);

pub(crate) fn listed(name: &str, end: &Footer) -> PartListing {
    PartListing { file: name.to_owned(), entries: end.entries, checksum: end.checksum }
}

/// What follows a page.
pub(crate) enum Next {
    /// Another page. A file that ends here records the cursor, if there is one.
    Page(Option<Cursor>),
    /// Nothing.
    End,
}

/// Pages whose compression has started.
struct Batch {
    blocks: LocalBoxFuture<'static, Result<Blocks>>,
    next: Next,
}

/// Writes one sequence of files of a backup.
pub(crate) struct Pipeline<'a> {
    pub(crate) target: &'a Target,
    pub(crate) backup_id: &'a str,
    /// `None` if entries are stored in plaintext.
    pub(crate) data_key: Option<&'a DataKey>,
    pub(crate) key_names: &'a KeyNameCipher,
    pub(crate) progress: &'a Progress,
    /// The number of batches that may be read while an earlier one is compressed; at least 1.
    pub(crate) queued_batches: usize,
}

impl Pipeline<'_> {
    /// Stores the pages that `read` returns in at least one file. `name` gets the number of a file, from 0.
    pub(crate) async fn run(
        &self,
        read: impl AsyncFnMut() -> Result<(Vec<Entry>, Next)>,
        name: impl Fn(usize) -> String,
    ) -> Result<Vec<CopiedPart>> {
        let (sender, receiver) = mpsc::channel(self.queued_batches);
        let ((), copied) = try_join(self.read_batches(read, sender), self.write_files(receiver, name)).await?;
        Ok(copied)
    }

    async fn read_batches(
        &self,
        mut read: impl AsyncFnMut() -> Result<(Vec<Entry>, Next)>,
        batches: mpsc::Sender<Batch>,
    ) -> Result<()> {
        let mut entries = Vec::new();
        let mut encoded_bytes = 0;
        // The queue closes only if the writer has failed, and the writer reports why.
        while let Ok(slot) = batches.reserve().await {
            let begun = Instant::now();
            let (mut page, next) = read().await?;
            let is_last = matches!(next, Next::End);
            let bytes = page.iter().map(Entry::bytes).sum::<usize>() as u64;
            self.progress.add(page.len() as u64, bytes);
            encoded_bytes += page.iter().map(Entry::encoded_bytes).sum::<usize>();
            entries.append(&mut page);
            if is_last || encoded_bytes >= BLOCK_BYTES {
                slot.send(Batch { blocks: self.compress(std::mem::take(&mut entries)), next });
                encoded_bytes = 0;
            }
            self.progress.rest(bytes, begun).await;
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Starts compressing at once, without waiting for the returned future to be polled.
    fn compress(&self, entries: Vec<Entry>) -> LocalBoxFuture<'static, Result<Blocks>> {
        let is_encrypted = self.data_key.is_some();
        let compress = move || Blocks::compress(&entries, is_encrypted);
        // Other threads would make the simulation nondeterministic.
        if cfg!(feature = "sim") || self.progress.bytes_per_second().is_none() {
            return ready(Ok(compress())).boxed_local();
        }
        let failed = |error| BackupError::Target(format!("internal error: cannot compress entries: {error}"));
        spawn_blocking(compress).map(move |blocks| blocks.map_err(failed)).boxed_local()
    }

    /// Stores each file while the next one is filled.
    async fn write_files(
        &self,
        mut batches: mpsc::Receiver<Batch>,
        name: impl Fn(usize) -> String,
    ) -> Result<Vec<CopiedPart>> {
        let path = |number| file(self.backup_id, &name(number));
        let mut copied = Vec::new();
        let mut filled = self.fill(path(0), &mut batches).await?;
        loop {
            let (bytes, end, next) = filled;
            let number = copied.len();
            copied.push((listed(&name(number), &end), end));
            let full_name = path(number);
            let write = self.target.write(&full_name, bytes);
            if matches!(next, Next::End) {
                write.await?;
                return Ok(copied);
            }
            filled = try_join(write, self.fill(path(number + 1), &mut batches)).await?.1;
        }
    }

    /// Returns the next file, its footer, and what follows it.
    async fn fill(&self, path: String, batches: &mut mpsc::Receiver<Batch>) -> Result<(Bytes, Footer, Next)> {
        let mut writer = PartWriter::named(&path, self.data_key);
        while let Some(Batch { blocks, next }) = batches.recv().await {
            writer.append(blocks.await?);
            let cursor = match &next {
                Next::Page(_) if !writer.is_full() => continue,
                Next::Page(Some(cursor)) => self.key_names.encrypt(cursor.as_bytes()),
                Next::Page(None) | Next::End => Bytes::new(),
            };
            let (bytes, end) = writer.finish(cursor);
            return Ok((bytes, end, next));
        }
        Err(BackupError::Target(format!("internal error: reading stopped before the end of {path}")))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;
    use std::time::Duration;

    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use tempfile::TempDir;
    use tokio::time::sleep;

    use super::*;
    use crate::part::{PART_BYTES, Part};

    const ID: &str = "backup";
    const QUEUED_BATCHES: usize = 3;
    const ANY_RATE: Option<u64> = Some(u64::MAX);

    struct Fixture {
        _directory: TempDir,
        target: Target,
        data_key: Option<DataKey>,
        key_names: KeyNameCipher,
        progress: Progress,
        pages_read: Cell<usize>,
        read_time: Duration,
    }

    impl Fixture {
        fn new(bytes_per_second: Option<u64>) -> Self {
            let directory = tempfile::tempdir().unwrap();
            Self {
                target: Target::open(directory.path().to_str().unwrap(), true).unwrap(),
                _directory: directory,
                data_key: None,
                key_names: KeyNameCipher::default(),
                progress: Progress::new(bytes_per_second),
                pages_read: Cell::new(0),
                read_time: Duration::ZERO,
            }
        }

        /// Copies the entries in pages whose cursor is the index of the next entry.
        async fn copy(&self, entries: &[Entry], page_entries: usize) -> Result<Vec<CopiedPart>> {
            let pipeline = Pipeline {
                target: &self.target,
                backup_id: ID,
                data_key: self.data_key.as_ref(),
                key_names: &self.key_names,
                progress: &self.progress,
                queued_batches: QUEUED_BATCHES,
            };
            let read = async || -> Result<(Vec<Entry>, Next)> {
                if !self.read_time.is_zero() {
                    sleep(self.read_time).await;
                }
                let start = self.pages_read.replace(self.pages_read.get() + 1) * page_entries;
                let end = entries.len().min(start + page_entries);
                let cursor = Cursor::from_bytes(end.to_string());
                let next = if end == entries.len() { Next::End } else { Next::Page(Some(cursor)) };
                Ok((entries[start..end].to_vec(), next))
            };
            pipeline.run(read, |number| format!("part{number}")).await
        }

        async fn stored(&self, listing: &PartListing) -> Bytes {
            self.target.read_if_there(&file(ID, &listing.file)).await.unwrap().unwrap()
        }
    }

    /// Returns entries with one pseudo-random value, which compress only if it is shorter than LZ4's window of 64 KiB.
    /// It is the same in every run, because collisions in LZ4's hash table change the compressed size by whole values.
    fn entries(count: usize, value_bytes: usize) -> Vec<Entry> {
        let mut random = StdRng::seed_from_u64(1);
        let value: Bytes = (0..value_bytes).map(|_| random.random::<u8>()).collect();
        let entry = |number| Entry { key: format!("k{number:06}").into(), value: value.clone(), ..Entry::default() };
        (0..count).map(entry).collect()
    }

    #[tokio::test]
    async fn files_hold_all_entries_in_order_and_record_the_cursor_after_their_last_entry() {
        const VALUE_BYTES: usize = 128 << 10;
        let entries = entries(PART_BYTES / VALUE_BYTES + 20, VALUE_BYTES);
        for data_key in [None, DataKey::new(&[1; 32], "wrapped".into())] {
            let fixture = Fixture { data_key, ..Fixture::new(ANY_RATE) };
            let copied = fixture.copy(&entries, 5).await.unwrap();
            let mut read = Vec::new();
            for (listing, end) in &copied {
                let mut part = Part::read(&fixture.stored(listing).await).unwrap();
                if let Some(key) = &fixture.data_key {
                    part = part.decrypt(&file(ID, &listing.file), key).unwrap();
                }
                assert_eq!(&part.end, end);
                read.extend(part.entries().map(Result::unwrap));
                assert_eq!(end.next, if read.len() == entries.len() { String::new() } else { read.len().to_string() });
            }
            assert_eq!((copied.len(), fixture.progress.entries()), (2, entries.len() as u64));
            assert!(read == entries);
        }
    }

    #[tokio::test]
    async fn the_size_of_pages_changes_neither_the_digest_nor_the_size_of_a_file() {
        let entries = entries(1000, 2000);
        let mut writer = PartWriter::new();
        entries.iter().for_each(|entry| writer.push(entry));
        let (expected_file, expected) = writer.finish(Bytes::new());
        for page_entries in [1, 140, 1000] {
            let fixture = Fixture::new(ANY_RATE);
            let copied = fixture.copy(&entries, page_entries).await.unwrap();
            let [(listing, end)] = copied.as_slice() else { panic!("{} files", copied.len()) };
            assert_eq!((end.entries, end.bytes, &end.digest), (expected.entries, expected.bytes, &expected.digest));
            let bytes = fixture.stored(listing).await.len();
            assert!(bytes * 100 <= expected_file.len() * 102, "{bytes} bytes instead of {}", expected_file.len());
        }
    }

    #[test]
    fn a_bounded_number_of_pages_is_read_while_an_earlier_one_waits_to_be_compressed() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let (release, released) = std::sync::mpsc::sync_channel::<()>(0);
            let occupant = spawn_blocking(move || released.recv());
            let fixture = Fixture::new(ANY_RATE);
            let entries = entries(10, BLOCK_BYTES);
            let mut copy = pin!(fixture.copy(&entries, 1));
            for _ in &entries {
                assert!(copy.as_mut().now_or_never().is_none());
                tokio::task::yield_now().await;
            }
            assert_eq!(fixture.pages_read.get(), 1 + QUEUED_BATCHES);
            release.send(()).unwrap();
            occupant.await.unwrap().unwrap();
            assert_eq!(copy.await.unwrap()[0].1.entries, 10);
        });
    }

    #[tokio::test(start_paused = true)]
    async fn reading_keeps_to_the_rate_or_pauses_for_as_long_as_it_took() {
        let entries = entries(10, 1000);
        let read_time = Duration::from_millis(10);
        let page_per_second = Some(entries[0].bytes() as u64);
        for (rate, millis) in [(None, 200), (ANY_RATE, 100), (page_per_second, 9010)] {
            let fixture = Fixture { read_time, ..Fixture::new(rate) };
            let begun = Instant::now();
            fixture.copy(&entries, 1).await.unwrap();
            assert_eq!(begun.elapsed().as_millis(), millis, "{rate:?}");
        }
    }
}
