//! Reads, writes and checks large Redis values, each of which is stored as a head row and several page rows. Restore,
//! export, import and doctor use this module to treat such a value as a unit.
//!
//! Invariants: a client sees either the old or the new value of a key, and a failed write damages neither.
//!
//! Not here: which rows to write, and why that is safe (kv-proto, `redis_copy`).

use std::future::IntoFuture as _;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::try_join;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::bulk::{ENTRY_COST_BYTES, Limiter};
use kv_client::latest::data::KeyValue;
use kv_client::{Batch, BatchResult, Consistency, Cursor, Entry, Keyspace, Result, Scan};
use kv_proto::redis_copy::{Assembler, Incomplete, Publication, Row, Writes, garbage_row};
use kv_proto::redis_rows::{Coverage, HEADS_END, PagedHead, Sort, database, head_key, page_number, user_key};

/// Values that are published at the same time.
const PUBLICATIONS_MAX: usize = 128;

/// Values that are read at the same time. Each may hold a full page of a scan in memory.
pub const READERS_MAX: usize = 16;

/// The most rows in one page of a scan.
const PAGE_ENTRIES: usize = 1000;

/// For a write, including any elections.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the snapshot stays readable at which a suspect value is checked again.
const RECHECK_SNAPSHOT: Duration = Duration::from_secs(300);

/// A scan of the keys that users wrote: in a Redis database, only the heads.
pub fn user_keys(keyspace: &Keyspace) -> Scan {
    if database(keyspace.name()).is_some() { keyspace.scan().end(HEADS_END.to_vec()) } else { keyspace.scan() }
}

/// How a [`ValueWriter`] treats a complete value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Replaces the key.
    Replace,
    /// Writes the key only if it does not exist.
    IfAbsent,
    /// Counts the value and writes nothing.
    DryRun,
}

/// The values that some rows completed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Completed {
    /// Published, or counted in a dry run.
    pub written: u64,
    /// Left out because their key exists.
    pub existed: u64,
}

enum Outcome {
    Written,
    Existed,
    /// The sweep deleted the staged pages, because the copy had stalled for a day.
    Swept(Incomplete),
}

/// Writes paged values from their rows, which may come in any order.
#[derive(Debug)]
pub struct ValueWriter {
    keyspace: Keyspace,
    limiter: Limiter,
    mode: Mode,
    assembler: Assembler,
    swept: Vec<Incomplete>,
}

impl ValueWriter {
    /// `prefix` is put before each Redis key.
    #[must_use]
    pub fn new(keyspace: Keyspace, mode: Mode, prefix: Bytes) -> Self {
        let limiter = Limiter::new(WRITE_TIMEOUT);
        Self { keyspace, limiter, mode, assembler: Assembler::new(rand::random(), prefix), swept: Vec::new() }
    }

    /// Stages rows, each with its position in the source, and publishes the values that they complete.
    ///
    /// # Errors
    /// If the cluster fails. The writer must not be used again; the sweep deletes the staged pages after a day.
    pub async fn write(&mut self, rows: Vec<(u64, Row)>) -> Result<Completed> {
        let mut writes = Writes::default();
        for (position, row) in rows {
            self.assembler.add(position, row, &mut writes);
        }
        if self.mode == Mode::DryRun {
            return Ok(Completed { written: writes.complete.len() as u64, existed: 0 });
        }
        put_all(&self.limiter, &self.keyspace, &writes.staged).await?;
        let keyspace = &self.keyspace;
        let limiter = &self.limiter;
        let mode = self.mode;
        let outcomes = stream::iter(writes.complete).map(|value| publish(limiter, keyspace, mode, value));
        let outcomes: Vec<Outcome> = outcomes.buffer_unordered(PUBLICATIONS_MAX).try_collect().await?;
        let mut completed = Completed::default();
        for outcome in outcomes {
            match outcome {
                Outcome::Written => completed.written += 1,
                Outcome::Existed => completed.existed += 1,
                Outcome::Swept(value) => self.swept.push(value),
            }
        }
        Ok(completed)
    }

    /// The position of the first row whose value is not complete yet.
    #[must_use]
    pub fn first_open_position(&self) -> Option<u64> {
        self.assembler.first_open_position()
    }

    /// Ends the source. Returns the keys that were not written because pages are missing.
    ///
    /// # Errors
    /// If the cluster fails.
    pub async fn finish(&mut self) -> Result<Vec<Incomplete>> {
        let mut remainder = self.assembler.finish();
        if self.mode != Mode::DryRun {
            put_all(&self.limiter, &self.keyspace, &remainder.garbage).await?;
        }
        remainder.incomplete.append(&mut self.swept);
        Ok(remainder.incomplete)
    }
}

fn put(batch: Batch, row: &Row) -> Batch {
    match row.expires_ms {
        None => batch.put(&row.key, &row.value),
        Some(ms) => batch.put_expiring(&row.key, &row.value, UNIX_EPOCH + Duration::from_millis(ms)),
    }
}

fn row_bytes(row: &Row) -> usize {
    row.key.len() + row.value.len()
}

async fn put_all(limiter: &Limiter, keyspace: &Keyspace, rows: &[Row]) -> Result<()> {
    limiter.write_all(keyspace, rows, row_bytes, put).await.failure.map_or(Ok(()), |failure| Err(failure.error))
}

async fn publish(limiter: &Limiter, keyspace: &Keyspace, mode: Mode, value: Publication) -> Result<Outcome> {
    let Publication { key, id, position, conditions, rows } = value;
    let staging_conditions = conditions.len();
    let bytes = rows.iter().map(|row| row_bytes(row) + ENTRY_COST_BYTES).sum();
    let mut batch = rows.iter().fold(keyspace.batch(), put);
    for (row, exists) in conditions {
        batch = if exists { batch.require_exists(row) } else { batch.require_absent(row) };
    }
    let mut replaced = None;
    if mode == Mode::IfAbsent {
        batch = batch.require_absent(head_key(&key));
    } else {
        replaced = keyspace.get(head_key(&key)).timeout(WRITE_TIMEOUT).await?;
    }
    let result = limiter.run(bytes, |timeout| batch.clone().timeout(timeout)).await?;
    let BatchResult::Refused { condition, .. } = result else {
        if let Some(head) = replaced {
            release_pages(keyspace, &head).await?;
        }
        return Ok(Outcome::Written);
    };
    put_all(limiter, keyspace, &[garbage_row(id)]).await?;
    Ok(if condition < staging_conditions { Outcome::Swept(Incomplete { position, key }) } else { Outcome::Existed })
}

/// Has the next sweep delete the pages of a head that was overwritten or deleted as a row. Otherwise they may stay for
/// an hour or more.
///
/// # Errors
/// If the cluster fails.
pub async fn release_pages(keyspace: &Keyspace, former: &Entry) -> Result<()> {
    let Some(id) = PagedHead::parse(&former.value).map(|head| head.id) else { return Ok(()) };
    let owner = keyspace.get(id.key(Sort::Owner, None)).await?;
    let Some(owner) = owner.filter(|owner| head_key(&owner.value) == former.key) else { return Ok(()) };
    let current = keyspace.get(former.key.clone()).await?.and_then(|head| PagedHead::parse(&head.value));
    if current.is_none_or(|head| head.id != id) {
        // Only RENAME can bring the value back to this key, and it rewrites the owner row.
        put(keyspace.batch().require_version(owner.key, owner.version), &garbage_row(id)).await?;
    }
    Ok(())
}

/// Reads the owner row and the pages of one value.
#[derive(Debug)]
pub struct PageReader {
    limiter: Limiter,
    scan: Scan,
    /// Rows that were read and not returned yet.
    rows: Vec<Entry>,
    cursor: Option<Cursor>,
    coverage: Coverage,
}

impl PageReader {
    /// `row` is the key of the head. None if the owner row is missing or names another key.
    ///
    /// # Errors
    /// If the cluster fails, or the caller may not read the internal rows.
    pub async fn open(
        limiter: &Limiter,
        keyspace: &Keyspace,
        at: Consistency,
        row: &Bytes,
        head: &PagedHead,
    ) -> Result<Option<Self>> {
        let scan = keyspace.scan().prefix(head.id.key(Sort::Page, None)).consistency(at);
        let owner = keyspace.get(head.id.key(Sort::Owner, None)).consistency(at);
        let (owner, first) = try_join(owner.into_future(), limiter.read_page(&scan, PAGE_ENTRIES, None)).await?;
        let Some(owner) = owner.filter(|owner| head_key(&owner.value) == *row) else { return Ok(None) };
        let mut reader =
            Self { limiter: limiter.clone(), scan, rows: vec![owner], cursor: None, coverage: Coverage::default() };
        reader.coverage.require(&head.links);
        reader.accept(first);
        Ok(Some(reader))
    }

    /// The next rows, beginning with the owner row; None at the end.
    ///
    /// # Errors
    /// If the cluster fails.
    pub async fn next_rows(&mut self) -> Result<Option<Vec<Entry>>> {
        while self.rows.is_empty() {
            let Some(cursor) = self.cursor.take() else { return Ok(None) };
            let page = self.limiter.read_page(&self.scan, PAGE_ENTRIES, Some(cursor)).await?;
            self.accept(page);
        }
        Ok(Some(std::mem::take(&mut self.rows)))
    }

    /// Whether all pages that the head leads to were read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.coverage.is_complete()
    }

    fn accept(&mut self, (entries, next): (Vec<KeyValue>, Option<Cursor>)) {
        self.cursor = next;
        for entry in entries.into_iter().map(Entry::from) {
            if page_number(&entry.key).is_some_and(|number| self.coverage.add(number, &entry.value)) {
                self.rows.push(entry);
            }
        }
    }
}

/// Reads every value of a database, and calls `report` with each key whose pages are missing.
///
/// # Errors
/// If the cluster fails, or the caller may not read the whole keyspace.
pub async fn find_damaged(keyspace: &Keyspace, mut report: impl FnMut(Bytes)) -> Result<()> {
    let limiter = &Limiter::for_keyspace(keyspace);
    let scan = user_keys(keyspace);
    let mut cursor = None;
    loop {
        let (heads, next) = limiter.read_page(&scan, PAGE_ENTRIES, cursor).await?;
        let checks = stream::iter(heads).map(Entry::from).map(|head| async move {
            Ok::<_, kv_client::Error>(if is_damaged(limiter, keyspace, &head).await? {
                user_key(&head.key)
            } else {
                None
            })
        });
        let mut checks = checks.buffered(READERS_MAX);
        while let Some(damaged) = checks.try_next().await? {
            damaged.into_iter().for_each(&mut report);
        }
        cursor = next;
        if cursor.is_none() {
            return Ok(());
        }
    }
}

async fn is_damaged(limiter: &Limiter, keyspace: &Keyspace, head: &Entry) -> Result<bool> {
    if is_whole(limiter, keyspace, Consistency::Linearizable, head).await? {
        return Ok(false);
    }
    let Some(current) = keyspace.get(head.key.clone()).await? else { return Ok(false) };
    if current.version == head.version {
        return Ok(true);
    }
    // A client changed the value while it was read, so it is checked again in a snapshot.
    let guard = keyspace.snapshot_guard("Redis check");
    let at = Consistency::Snapshot { at: guard.snapshot().keep(RECHECK_SNAPSHOT).await?.timestamp() };
    let Some(head) = keyspace.get(head.key.clone()).consistency(at).await? else { return Ok(false) };
    Ok(!is_whole(limiter, keyspace, at, &head).await?)
}

async fn is_whole(limiter: &Limiter, keyspace: &Keyspace, at: Consistency, head: &Entry) -> Result<bool> {
    let Some(paged) = PagedHead::parse(&head.value) else { return Ok(true) };
    let Some(mut reader) = PageReader::open(limiter, keyspace, at, &head.key, &paged).await? else { return Ok(false) };
    while reader.next_rows().await?.is_some() {}
    Ok(reader.is_complete())
}
