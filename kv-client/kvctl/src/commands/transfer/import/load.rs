//! Writes imported entries to the cluster in groups, several of which are in flight at once.
//!
//! Invariants:
//! - writes to the same key are applied in file order, because two groups in flight never share a key;
//! - an existing key of a consumer group is kept if the user may read it: an older position would redeliver
//!   acknowledged changes, or be compacted;
//! - a failure names the first position that is not known to be applied, from which the import can be resumed. For
//!   sorted entries it names a key instead.
//!
//! Not here: reading the source (the readers), selecting entries (`import`), dividing a group into requests
//! (kv-client's `bulk`).

use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::{self, FuturesUnordered};
use kv_client::latest::bulk::{ENTRY_COST_BYTES, GroupFailure, Limiter, SortedWriter, WriteGroup};
use kv_client::{Batch, BatchResult};
use kv_proto::limits::{ENTRY_OVERHEAD_BYTES, VALUE_BYTES_MAX};
use kv_view::human;

use super::consumers::take_consumer_state;
use super::record::{Chunk, Record, RecordError};
use crate::commands::resume::{Destination, SourceProof};
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// Larger values are sent alone. An encrypted keyspace refuses some of them, and the user may lack the permission to
/// check whether the keyspace is encrypted.
const GROUPED_VALUE_BYTES_MAX: usize = VALUE_BYTES_MAX - ENTRY_OVERHEAD_BYTES;

/// The usual groups in flight: one being sent, one being written, and one whose response is returning. The limiter
/// decides how much of each is sent at once, and allows more groups on slow disks.
const CONCURRENT_GROUPS: usize = 3;

/// Maximum conditional writes in flight per group, well below the limit per client.
const CONDITIONAL_MAX: usize = 512;

/// The positions whose resume tokens are kept. Only a long run of entries that are not written exceeds it.
const RESUMABLE_POSITIONS_MAX: usize = 1 << 20;

/// Counts of completed writes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct WriteCounts {
    /// Entries written.
    pub(super) written: u64,
    /// Entries skipped because their key existed.
    pub(super) existed: u64,
}

/// Entries that are sent together.
#[derive(Default)]
struct Group {
    records: WriteGroup<Record>,
    keys: HashSet<Bytes>,
}

impl Group {
    fn push(&mut self, record: Record) {
        let bytes = conditional_bytes(&record);
        self.keys.insert(record.key.clone());
        self.records.push(record, bytes);
    }

    fn first(&self) -> Option<u64> {
        self.records.writes().first().map(|record| record.position)
    }
}

/// A conditional write names its key twice.
fn conditional_bytes(record: &Record) -> usize {
    2 * record.key.len() + record.value.len()
}

/// A failure, with the first position that is not known to be applied.
type PositionedFailure = (u64, Failure);

/// The result of the group with this sequence number.
struct GroupResult {
    number: u64,
    done: WriteCounts,
    failed: Option<PositionedFailure>,
}

/// Merges two failures. Keeps the earlier position, and prefers an error with an unknown outcome.
fn worse(known: Option<PositionedFailure>, new: PositionedFailure) -> PositionedFailure {
    match known {
        None => new,
        Some((position, failure)) if failure.exit == Exit::Unknown => (position.min(new.0), failure),
        Some((position, _)) => (position.min(new.0), new.1),
    }
}

/// The state of a loader whose entries arrive in key order.
struct SortedLoad {
    writer: Rc<SortedWriter>,
    /// The first key of each group that is not known to be applied, by sequence number.
    unfinished: BTreeMap<u64, Bytes>,
    /// The first key of the last group that was sent.
    latest: Option<Bytes>,
}

/// A pipelined writer of imported entries.
pub(super) struct Loader<'a> {
    context: &'a Context,
    destination: &'a Destination<'a>,
    /// Issues the tokens of the hints, and verifies that of a resumed import.
    pub(super) proof: SourceProof,
    /// Whether the proof covers the whole source instead of its entries.
    has_source_digest: bool,
    /// The position of the last entry that was admitted.
    last_admitted: u64,
    limiter: Limiter,
    if_absent: bool,
    sorted: Option<SortedLoad>,
    pending: Group,
    sent: FuturesUnordered<LocalBoxFuture<'a, GroupResult>>,
    /// The first position and the keys of each group in flight, by sequence number.
    in_flight: BTreeMap<u64, (u64, HashSet<Bytes>)>,
    groups_sent: u64,
    /// The first position that an entry not yet added can have.
    next: u64,
    /// Whether entries may have the same position, as in a JSON array on one line.
    pub(super) shares_positions: bool,
    /// The first position that another writer has yet to write. A resumed import must not begin after it.
    pub(super) open_elsewhere: Option<u64>,
    /// Whether `--from-line` can resume the import, which requires stable positions in the source.
    pub(super) can_resume: bool,
    /// How many entries the import has skipped. A resumed import does not report them again, so a failure must.
    pub(super) skipped: u64,
    /// The totals of all completed groups.
    pub(super) done: WriteCounts,
}

impl<'a> Loader<'a> {
    /// Creates a writer for the command's keyspace. With `if_absent`, it writes only keys that do not exist.
    pub(super) fn new(
        context: &'a Context,
        destination: &'a Destination<'a>,
        proof: SourceProof,
        if_absent: bool,
    ) -> Self {
        let pending = Group::default();
        let sent = FuturesUnordered::new();
        Self {
            context,
            destination,
            proof,
            has_source_digest: false,
            last_admitted: 0,
            limiter: Limiter::new(context.global.timeout),
            if_absent,
            sorted: None,
            pending,
            sent,
            in_flight: BTreeMap::new(),
            groups_sent: 0,
            next: 1,
            shares_positions: false,
            open_elsewhere: None,
            can_resume: true,
            skipped: 0,
            done: WriteCounts::default(),
        }
    }

    /// Declares that all entries will be added in key order.
    pub(super) fn expect_sorted(&mut self) {
        let writer = Rc::new(SortedWriter::new(self.limiter.clone(), self.context.here()));
        self.sorted = Some(SortedLoad { writer, unfinished: BTreeMap::new(), latest: None });
    }

    /// Adds a chunk to the proof, and removes the entries that an earlier run has written. All earlier chunks must have
    /// been handled.
    pub(super) async fn admit(&mut self, chunk: &mut Chunk) -> Result<(), Failure> {
        if self.proof.remembered_lines() > RESUMABLE_POSITIONS_MAX {
            self.finish().await?;
            self.next = self.next.max(self.last_admitted);
        }
        let in_flight = self.in_flight.values().next().map(|(first, _)| *first);
        let unfinished = [in_flight, self.pending.first(), self.open_elsewhere].into_iter().flatten();
        self.proof.forget_before(unfinished.fold(self.next, u64::min));
        if let Some(digest) = chunk.source_digest.filter(|_| !self.has_source_digest) {
            self.proof.include(&digest.to_le_bytes());
            self.has_source_digest = true;
        }
        let mut admitted = Vec::with_capacity(chunk.found.len());
        for found in chunk.found.drain(..) {
            let (Ok(Record { position, .. }) | Err(RecordError { position, .. })) = found;
            let is_written = match &found {
                // A TTL gives another expiry time in each run, so only its presence counts.
                Ok(Record { key, value, expires_ms, .. }) if !self.has_source_digest => {
                    self.proof.read(position, &[&key[..], &value[..], &[u8::from(expires_ms.is_some())][..]])?
                }
                Ok(_) => self.proof.read(position, &[])?,
                Err(_) => self.proof.read(position, &[&b"invalid"[..]])?,
            };
            self.last_admitted = position;
            admitted.extend(is_written.then_some(found));
        }
        chunk.found = admitted;
        Ok(())
    }

    /// Queues an entry. Returns the reason if the keyspace refuses only this entry.
    pub(super) async fn add(&mut self, record: Record) -> Result<Option<Failure>, Failure> {
        if record.value.len() > GROUPED_VALUE_BYTES_MAX {
            return self.add_alone(record).await;
        }
        self.next = record.position + u64::from(!self.shares_positions);
        if self.if_absent && self.pending.keys.contains(&record.key) {
            // The earlier entry in this group creates the key.
            self.done.existed += 1;
            return Ok(None);
        }
        self.pending.push(record);
        if self.pending.records.is_full() {
            self.send().await?;
        }
        Ok(None)
    }

    async fn add_alone(&mut self, record: Record) -> Result<Option<Failure>, Failure> {
        self.finish().await?;
        self.next = record.position + u64::from(!self.shares_positions);
        self.pending.push(record);
        self.send().await?;
        match self.sent.next().await {
            Some(GroupResult { number, failed: Some((_, failure)), .. }) if failure.exit == Exit::Usage => {
                self.note(GroupResult { number, done: WriteCounts::default(), failed: None });
                self.update_stop_message();
                Ok(Some(failure))
            }
            Some(sent) => self.settle(sent).await.map(|()| None),
            None => Ok(None),
        }
    }

    /// Awaits `next` while processing the responses to groups in flight.
    pub(super) async fn drive_until<T>(&mut self, next: impl Future<Output = T>) -> Result<T, Failure> {
        let mut next = pin!(next);
        loop {
            tokio::select! {
                Some(sent) = self.sent.next() => self.settle(sent).await?,
                done = &mut next => return Ok(done),
            }
        }
    }

    /// Sends the pending group and waits for all responses.
    pub(super) async fn finish(&mut self) -> Result<(), Failure> {
        if self.pending.first().is_some() {
            self.send().await?;
        }
        self.drain().await
    }

    /// Ends the import after a read error. The hint resumes at the first unsent entry, so that the user does not skip
    /// entries before the invalid one.
    pub(super) async fn abort(mut self, position: Option<u64>, failure: Failure) -> Failure {
        if let Err(failure) = self.drain().await {
            return failure;
        }
        if self.done.written + self.done.existed == 0 {
            let has_unsent = self.pending.first().is_some() || self.sorted.is_some();
            let before = has_unsent.then_some("nothing was written, including the preceding entries");
            return before.into_iter().fold(failure, Failure::or_advise);
        }
        let position = self.pending.first().or(position).unwrap_or(self.next);
        self.stopped(failure, position)
    }

    async fn drain(&mut self) -> Result<(), Failure> {
        while let Some(sent) = self.sent.next().await {
            self.settle(sent).await?;
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Failure> {
        let group = std::mem::take(&mut self.pending);
        let limiter = self.limiter.clone();
        let waits = |in_flight: &BTreeMap<u64, (u64, HashSet<Bytes>)>| {
            in_flight.len() >= limiter.concurrent_groups(CONCURRENT_GROUPS)
                || in_flight.values().any(|(_, keys)| !keys.is_disjoint(&group.keys))
        };
        while waits(&self.in_flight) {
            let Some(sent) = self.sent.next().await else { break };
            self.settle(sent).await?;
        }
        let Group { records, keys } = group;
        let records = records.into_writes();
        let number = self.groups_sent;
        self.groups_sent += 1;
        self.in_flight.insert(number, (position(&records), keys));
        let sorted = self.sorted.as_mut().map(|sorted| {
            sorted.latest = records.first().map(|record| record.key.clone());
            sorted.unfinished.extend(sorted.latest.clone().map(|key| (number, key)));
            Rc::clone(&sorted.writer)
        });
        let context = self.context;
        let if_absent = self.if_absent;
        self.sent.push(Box::pin(async move {
            let (done, failed) = if if_absent {
                write_absent(context, &limiter, &records).await
            } else {
                replace(context, &limiter, sorted.as_deref(), records).await
            };
            GroupResult { number, done, failed }
        }));
        self.update_stop_message();
        Ok(())
    }

    /// Records a group's result. After a failure, waits for the other groups in flight and returns the merged error.
    async fn settle(&mut self, sent: GroupResult) -> Result<(), Failure> {
        let mut worst = self.note(sent);
        if worst.is_some() {
            while let Some(sent) = self.sent.next().await {
                if let Some(failed) = self.note(sent) {
                    worst = Some(worse(worst, failed));
                }
            }
        }
        self.update_stop_message();
        worst.map_or(Ok(()), |(position, failure)| Err(self.stopped(failure, position)))
    }

    fn note(&mut self, sent: GroupResult) -> Option<PositionedFailure> {
        self.in_flight.remove(&sent.number);
        if let Some(sorted) = self.sorted.as_mut().filter(|_| sent.failed.is_none()) {
            sorted.unfinished.remove(&sent.number);
        }
        self.done.written += sent.done.written;
        self.done.existed += sent.done.existed;
        sent.failed
    }

    fn stopped(&self, failure: Failure, position: u64) -> Failure {
        let position = self.open_elsewhere.map_or(position, |open| open.min(position));
        let keyspace = self.destination.identity();
        let resume = match &self.sorted {
            Some(SortedLoad { unfinished, latest, .. }) => {
                unfinished.values().next().or(latest.as_ref()).map(|key| self.proof.options_for_key(key, keyspace))
            }
            None => self.can_resume.then(|| self.proof.options_for_line(position, keyspace)),
        };
        stopped(failure, self.done, self.skipped, resume.as_deref())
    }

    /// Updates the progress and resume position that are reported if a signal stops the import.
    fn update_stop_message(&self) {
        let failure = match self.in_flight.values().next() {
            Some((first, _)) => self.stopped(Failure::interrupted_write("import"), *first),
            None => self.stopped(Failure::interrupted("interrupted"), self.pending.first().unwrap_or(self.next)),
        };
        self.context.if_stopped(failure);
    }
}

/// Adds how many entries were written and skipped, and how to continue: with the option `resume`, or from the start.
fn stopped(failure: Failure, done: WriteCounts, skipped: u64, resume: Option<&str>) -> Failure {
    if done.written + done.existed == 0 && !matches!(failure.exit, Exit::Unknown | Exit::Interrupted) {
        return failure;
    }
    let written = human::entries(done.written);
    let next = resume.map_or_else(|| "run the import again".to_owned(), |option| format!("resume with {option}"));
    let skipped = match skipped {
        0 => String::new(),
        count => format!("; {} skipped (see --dry-run)", human::entries(count)),
    };
    failure.advise(format!("at least {written} written{skipped}; writes are idempotent: {next}"))
}

/// Returns the position of the first record.
fn position(records: &[Record]) -> u64 {
    records.first().map_or(0, |record| record.position)
}

fn put(batch: Batch, record: &Record) -> Batch {
    match record.expires_ms {
        None => batch.put(&record.key, &record.value),
        Some(ms) => batch.put_expiring(&record.key, &record.value, UNIX_EPOCH + Duration::from_millis(ms)),
    }
}

/// Replaces all keys except those of consumers, which are written only if they do not exist.
async fn replace(
    context: &Context,
    limiter: &Limiter,
    sorted: Option<&SortedWriter>,
    mut records: Vec<Record>,
) -> (WriteCounts, Option<PositionedFailure>) {
    let consumers = take_consumer_state(&context.here(), &mut records).await;
    let (mut done, mut failed) = write(context, limiter, sorted, &records).await;
    if !consumers.is_empty() {
        let (more, failure) = write_consumers(context, limiter, &consumers).await;
        done.written += more.written;
        done.existed += more.existed;
        if let Some(failure) = failure {
            failed = Some(worse(failed, failure));
        }
    }
    (done, failed)
}

/// Writes the consumer keys that do not exist. That needs read permission; without it, replaces the keys and warns.
async fn write_consumers(
    context: &Context,
    limiter: &Limiter,
    records: &[Record],
) -> (WriteCounts, Option<PositionedFailure>) {
    match write_absent(context, limiter, records).await {
        (WriteCounts { written: 0, existed: 0 }, Some((_, failure)))
            if failure.is_access_denied() && !failure.is_unauthenticated() =>
        {
            let (done, failed) = write(context, limiter, None, records).await;
            if done.written > 0 {
                context.output.note("the user may not read consumers, so the file's positions replace existing ones");
            }
            (done, failed)
        }
        outcome => outcome,
    }
}

async fn write(
    context: &Context,
    limiter: &Limiter,
    sorted: Option<&SortedWriter>,
    records: &[Record],
) -> (WriteCounts, Option<PositionedFailure>) {
    let size = |record: &Record| record.key.len() + record.value.len();
    let report = match sorted {
        Some(sorted) => sorted.write(records, size, put).await,
        None => limiter.write_all(&context.here(), records, size, put).await,
    };
    let failed = report.failure.map(|GroupFailure { index, error }| {
        (position(records.get(index..).unwrap_or(records)), error.write("import"))
    });
    (WriteCounts { written: report.applied, existed: 0 }, failed)
}

/// Writes the records whose keys do not exist, in one batch after another.
async fn write_absent(
    context: &Context,
    limiter: &Limiter,
    mut records: &[Record],
) -> (WriteCounts, Option<PositionedFailure>) {
    let mut total = WriteCounts::default();
    while !records.is_empty() {
        let (count, bytes) = limiter.next_batch(records.iter().map(conditional_bytes));
        let (batch, rest) = records.split_at(count);
        records = rest;
        let (done, failed) = write_absent_batch(context, limiter, batch, bytes).await;
        total.written += done.written;
        total.existed += done.existed;
        if failed.is_some() {
            return (total, failed);
        }
    }
    (total, None)
}

/// Writes the records as one atomic batch if none of their keys exists, and otherwise one by one.
async fn write_absent_batch(
    context: &Context,
    limiter: &Limiter,
    records: &[Record],
    bytes: usize,
) -> (WriteCounts, Option<PositionedFailure>) {
    let batch = records.iter().fold(context.here().batch(), |batch, record| batch.require_absent(&record.key));
    let batch = records.iter().fold(batch, put);
    match limiter.run(bytes, |timeout| batch.clone().timeout(timeout)).await {
        Ok(BatchResult::Applied { .. }) => (WriteCounts { written: records.len() as u64, existed: 0 }, None),
        Ok(BatchResult::Refused { .. }) => write_each(context, limiter, records).await,
        Err(error) => match error.write("import") {
            failure if failure.exit == Exit::Unknown => (WriteCounts::default(), Some((position(records), failure))),
            // The cross-shard transaction failed, but single-key writes need none.
            _ => write_each(context, limiter, records).await,
        },
    }
}

async fn write_each(
    context: &Context,
    limiter: &Limiter,
    records: &[Record],
) -> (WriteCounts, Option<PositionedFailure>) {
    let writes = records.iter().map(|record| async move {
        let write = |timeout| {
            let write = context.here().compare_and_set(&record.key).expect_absent().set(&record.value).timeout(timeout);
            match record.expires_ms {
                None => write,
                Some(ms) => write.expires_at(UNIX_EPOCH + Duration::from_millis(ms)),
            }
        };
        (record.position, limiter.run(conditional_bytes(record) + ENTRY_COST_BYTES, write).await)
    });
    let mut writes = stream::iter(writes).buffer_unordered(CONDITIONAL_MAX);
    let mut done = WriteCounts::default();
    let mut failed = None;
    while let Some((position, result)) = writes.next().await {
        match result {
            Ok(result) if result.applied() => done.written += 1,
            Ok(_) => done.existed += 1,
            Err(error) => failed = Some(worse(failed, (position, error.write("import")))),
        }
    }
    (done, failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_failures_the_import_resumes_from_the_first_position_that_may_be_missing() {
        let unknown = || Failure::interrupted_write("import").ending(Exit::Unknown);
        let (position, failure) = worse(Some((700, unknown())), (300, Failure::unavailable("no leader")));
        assert_eq!((position, failure.exit), (300, Exit::Unknown));
        let printed =
            stopped(failure, WriteCounts { written: 1000, existed: 0 }, 0, Some("--from-line 300")).json().to_string();
        assert!(printed.contains("at least 1,000 entries written") && printed.contains("--from-line 300"), "{printed}");
    }

    #[test]
    fn a_failure_counts_the_entries_that_were_skipped_before_it() {
        let failure = stopped(Failure::unavailable("no leader"), WriteCounts { written: 7, existed: 0 }, 2, None);
        let printed = failure.json().to_string();
        assert!(printed.contains("at least 7 entries written; 2 entries skipped"), "{printed}");
    }
}
