//! Sends the entries of a file, several groups at a time.
//!
//! Invariants:
//! - writes of the same key are applied in the order of the file: those of one key are never on their way in two groups;
//! - an existing key of a consumer is kept if the user may read it: an older position would deliver acknowledged changes again, or be
//!   compacted;
//! - a failure names the first place that is not known to be applied, from which the file can be run again.
//!
//! Not here: reading the file (the readers), which entries are sent (import).

use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::LocalBoxFuture;
use futures::stream::{self, FuturesUnordered};
use kv_client::{Batch, BatchResult};
use kv_proto::ids::CONSUMER_PREFIX;
use kv_proto::limits::{BATCH_BYTES_MAX, ENTRY_OVERHEAD_BYTES, VALUE_BYTES_MAX};
use kv_proto::redis_rows::database;
use kv_view::human;

use super::record::Record;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// Entries sent at a time: spread over the shards they fill a log entry of each.
const GROUP_ENTRIES: usize = 2048;

/// Bytes sent at a time, so that memory stays small whatever the file.
const GROUP_BYTES: usize = BATCH_BYTES_MAX / 2;

/// Larger values are sent alone. A sealed keyspace refuses some of them, and a user may lack the permission to ask whether it is one.
const GROUPED_VALUE_BYTES_MAX: usize = VALUE_BYTES_MAX - ENTRY_OVERHEAD_BYTES;

/// One is written while the answer to another comes back and a third is on its way.
const GROUPS_MAX: usize = 3;

/// Conditional writes of a group on their way: well within what one client may have.
const CONDITIONAL_MAX: usize = 512;

/// What was done so far.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Done {
    /// Entries written.
    pub(super) written: u64,
    /// Those left out because their key existed.
    pub(super) existed: u64,
}

/// Entries that are sent together.
#[derive(Default)]
struct Group {
    records: Vec<Record>,
    keys: HashSet<Bytes>,
    bytes: usize,
}

impl Group {
    fn push(&mut self, record: Record) {
        // A conditional write names its key twice.
        self.bytes += 2 * record.key.len() + record.value.len();
        self.keys.insert(record.key.clone());
        self.records.push(record);
    }

    fn is_full(&self) -> bool {
        self.records.len() >= GROUP_ENTRIES || self.bytes >= GROUP_BYTES
    }

    fn first(&self) -> Option<u64> {
        self.records.first().map(|record| record.place)
    }
}

/// Why writes from a place on are not known to be applied.
type Failed = (u64, Failure);

/// What became of a group that begins at a place.
struct Sent {
    first: u64,
    done: Done,
    failed: Option<Failed>,
}

/// Of two failures the one that leaves more open, at the first place of both.
fn worse(known: Option<Failed>, new: Failed) -> Failed {
    match known {
        None => new,
        Some((place, failure)) if failure.exit == Exit::Unknown => (place.min(new.0), failure),
        Some((place, _)) => (place.min(new.0), new.1),
    }
}

/// See the module.
pub(super) struct Loader<'a> {
    context: &'a Context,
    if_absent: bool,
    waiting: Group,
    sent: FuturesUnordered<LocalBoxFuture<'a, Sent>>,
    /// Of each group on its way, by the place where it begins.
    keys: BTreeMap<u64, HashSet<Bytes>>,
    /// Behind the last entry that was given.
    next: u64,
    /// The first place of an entry that another writer has yet to write. A resumed import must not begin behind it.
    pub(super) open_elsewhere: Option<u64>,
    /// Whether `--from-line` can resume the import, which needs a source whose entries keep their places.
    pub(super) can_resume: bool,
    /// How many entries the import has skipped. A resumed import does not report them again, so a failure must.
    pub(super) skipped: u64,
    /// What became of them.
    pub(super) done: Done,
}

impl<'a> Loader<'a> {
    /// Writes to the keyspace of the command; with `if_absent` only keys that do not exist.
    pub(super) fn new(context: &'a Context, if_absent: bool) -> Self {
        let (waiting, sent, keys) = (Group::default(), FuturesUnordered::new(), BTreeMap::new());
        Self {
            context,
            if_absent,
            waiting,
            sent,
            keys,
            next: 1,
            open_elsewhere: None,
            can_resume: true,
            skipped: 0,
            done: Done::default(),
        }
    }

    /// Writes an entry, soon. Returns the reason if the keyspace refuses this entry alone.
    pub(super) async fn add(&mut self, record: Record) -> Result<Option<Failure>, Failure> {
        if record.value.len() > GROUPED_VALUE_BYTES_MAX {
            return self.add_alone(record).await;
        }
        self.next = record.place + 1;
        if self.if_absent && self.waiting.keys.contains(&record.key) {
            // The first of them makes it exist.
            self.done.existed += 1;
            return Ok(None);
        }
        self.waiting.push(record);
        if self.waiting.is_full() {
            self.send().await?;
        }
        Ok(None)
    }

    async fn add_alone(&mut self, record: Record) -> Result<Option<Failure>, Failure> {
        self.finish().await?;
        self.next = record.place + 1;
        self.waiting.push(record);
        self.send().await?;
        match self.sent.next().await {
            Some(Sent { first, failed: Some((_, failure)), .. }) if failure.exit == Exit::Usage => {
                self.keys.remove(&first);
                self.tell();
                Ok(Some(failure))
            }
            Some(sent) => self.settle(sent).await.map(|()| None),
            None => Ok(None),
        }
    }

    /// Waits for something while writes are answered.
    pub(super) async fn meanwhile<T>(&mut self, next: impl Future<Output = T>) -> Result<T, Failure> {
        let mut next = pin!(next);
        loop {
            tokio::select! {
                Some(sent) = self.sent.next() => self.settle(sent).await?,
                done = &mut next => return Ok(done),
            }
        }
    }

    /// Writes what waits, and waits until all is answered.
    pub(super) async fn finish(&mut self) -> Result<(), Failure> {
        if self.waiting.first().is_some() {
            self.send().await?;
        }
        self.answered().await
    }

    /// Ends with what could not be read; says what stands. Whoever leaves that out must not leave out what was read before and waits.
    pub(super) async fn unread(mut self, place: Option<u64>, failure: Failure) -> Failure {
        if let Err(failure) = self.answered().await {
            return failure;
        }
        if self.done.written + self.done.existed == 0 {
            let before = self.waiting.first().map(|_| "nothing was written, what stands before it neither");
            return before.into_iter().fold(failure, Failure::or_advise);
        }
        let place = self.waiting.first().or(place).unwrap_or(self.next);
        self.stopped(failure, place)
    }

    async fn answered(&mut self) -> Result<(), Failure> {
        while let Some(sent) = self.sent.next().await {
            self.settle(sent).await?;
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Failure> {
        let group = std::mem::take(&mut self.waiting);
        let waits = |keys: &BTreeMap<u64, HashSet<Bytes>>| {
            keys.len() >= GROUPS_MAX || keys.values().any(|keys| !keys.is_disjoint(&group.keys))
        };
        while waits(&self.keys) {
            let Some(sent) = self.sent.next().await else { break };
            self.settle(sent).await?;
        }
        let Group { records, keys, .. } = group;
        let first = place(&records);
        self.keys.insert(first, keys);
        let (context, if_absent) = (self.context, self.if_absent);
        self.sent.push(Box::pin(async move {
            let (done, failed) =
                if if_absent { write_absent(context, records).await } else { replace(context, records).await };
            Sent { first, done, failed }
        }));
        self.tell();
        Ok(())
    }

    /// Notes what became of a group; after a failure nothing more is sent.
    async fn settle(&mut self, sent: Sent) -> Result<(), Failure> {
        let mut worst = self.note(sent);
        if worst.is_some() {
            while let Some(sent) = self.sent.next().await {
                if let Some(failed) = self.note(sent) {
                    worst = Some(worse(worst, failed));
                }
            }
        }
        self.tell();
        worst.map_or(Ok(()), |(place, failure)| Err(self.stopped(failure, place)))
    }

    fn note(&mut self, sent: Sent) -> Option<Failed> {
        self.keys.remove(&sent.first);
        self.done.written += sent.done.written;
        self.done.existed += sent.done.existed;
        sent.failed
    }

    fn stopped(&self, failure: Failure, place: u64) -> Failure {
        let place = self.open_elsewhere.map_or(place, |open| open.min(place));
        stopped(failure, self.done, self.skipped, self.can_resume.then_some(place))
    }

    /// Has whoever ends the command learn what stands.
    fn tell(&self) {
        let failure = match self.keys.keys().next() {
            Some(first) => self.stopped(Failure::interrupted_write("import"), *first),
            None => self.stopped(Failure::interrupted("interrupted"), self.waiting.first().unwrap_or(self.next)),
        };
        self.context.if_stopped(failure);
    }
}

/// Adds how many entries were written and skipped, and how to continue: from `resume_at`, or from the start.
fn stopped(failure: Failure, done: Done, skipped: u64, resume_at: Option<u64>) -> Failure {
    if done.written + done.existed == 0 && !matches!(failure.exit, Exit::Unknown | Exit::Interrupted) {
        return failure;
    }
    let written = human::entries(done.written);
    let next =
        resume_at.map_or_else(|| "run the import again".to_owned(), |place| format!("go on with --from-line {place}"));
    let skipped = match skipped {
        0 => String::new(),
        count => format!("; {} skipped (see --dry-run)", human::entries(count)),
    };
    failure.advise(format!("{written} written for certain{skipped}; writes are repeatable: {next}"))
}

/// Where entries begin.
fn place(records: &[Record]) -> u64 {
    records.first().map_or(0, |record| record.place)
}

fn put_all(batch: Batch, records: &[Record]) -> Batch {
    records.iter().fold(batch, |batch, record| match record.expires_ms {
        None => batch.put(&record.key, &record.value),
        Some(ms) => batch.put_expiring(&record.key, &record.value, UNIX_EPOCH + Duration::from_millis(ms)),
    })
}

/// Replaces all keys except those of consumers, which are written only if they do not exist.
async fn replace(context: &Context, mut records: Vec<Record>) -> (Done, Option<Failed>) {
    // In a Redis database, such a key is an application's key with a hash tag.
    let has_consumers = database(&context.global.keyspace).is_none();
    let is_consumer = |record: &mut Record| has_consumers && record.key.starts_with(CONSUMER_PREFIX.as_bytes());
    let consumers: Vec<Record> = records.extract_if(.., is_consumer).collect();
    let (mut done, mut failed) =
        if records.is_empty() { (Done::default(), None) } else { write(context, &records).await };
    if !consumers.is_empty() {
        let (more, failure) = write_consumers(context, consumers).await;
        done.written += more.written;
        done.existed += more.existed;
        if let Some(failure) = failure {
            failed = Some(worse(failed, failure));
        }
    }
    (done, failed)
}

/// A condition needs the permission to read. Without it the keys are replaced, with a warning.
async fn write_consumers(context: &Context, records: Vec<Record>) -> (Done, Option<Failed>) {
    match write_absent(context, records.clone()).await {
        (Done { written: 0, existed: 0 }, Some((_, failure)))
            if failure.is_about_the_caller() && !failure.is_unauthenticated() =>
        {
            let (done, failed) = write(context, &records).await;
            if done.written > 0 {
                context.output.note("the user may not read consumers, so the file's positions replace existing ones");
            }
            (done, failed)
        }
        outcome => outcome,
    }
}

async fn write(context: &Context, records: &[Record]) -> (Done, Option<Failed>) {
    let first = place(records);
    let parts = match put_all(context.here().batch(), records).spread().await {
        Ok(parts) => parts,
        Err(error) => return (Done::default(), Some((first, error.write("import")))),
    };
    let (mut done, mut failed) = (Done::default(), None);
    for part in parts {
        match &part.result {
            Ok(_) => done.written += part.operations.len() as u64,
            Err(error) => {
                let places = part.operations.iter().filter_map(|at| records.get(*at)).map(|record| record.place);
                failed = Some(worse(failed, (places.min().unwrap_or(first), error.write("import"))));
            }
        }
    }
    (done, failed)
}

/// All at one moment if none of the keys exists; otherwise each by itself.
async fn write_absent(context: &Context, records: Vec<Record>) -> (Done, Option<Failed>) {
    let batch = records.iter().fold(context.here().batch(), |batch, record| batch.require_absent(&record.key));
    match put_all(batch, &records).await {
        Ok(BatchResult::Applied { .. }) => (Done { written: records.len() as u64, existed: 0 }, None),
        Ok(BatchResult::Refused { .. }) => write_each(context, records).await,
        Err(error) => match error.write("import") {
            failure if failure.exit == Exit::Unknown => (Done::default(), Some((place(&records), failure))),
            // The shards could not agree, which one alone need not.
            _ => write_each(context, records).await,
        },
    }
}

async fn write_each(context: &Context, records: Vec<Record>) -> (Done, Option<Failed>) {
    let writes = records.into_iter().map(|record| async move {
        let write = context.here().compare_and_set(record.key).expect_absent().set(record.value);
        let write = match record.expires_ms {
            None => write,
            Some(ms) => write.expires_at(UNIX_EPOCH + Duration::from_millis(ms)),
        };
        (record.place, write.await)
    });
    let mut writes = stream::iter(writes).buffer_unordered(CONDITIONAL_MAX);
    let (mut done, mut failed) = (Done::default(), None);
    while let Some((place, result)) = writes.next().await {
        match result {
            Ok(result) if result.applied() => done.written += 1,
            Ok(_) => done.existed += 1,
            Err(error) => failed = Some(worse(failed, (place, error.write("import")))),
        }
    }
    (done, failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_failures_it_goes_on_from_the_first_place_that_may_be_missing() {
        let unknown = || Failure::interrupted_write("import").ending(Exit::Unknown);
        let (place, failure) = worse(Some((700, unknown())), (300, Failure::unavailable("no leader")));
        assert_eq!((place, failure.exit), (300, Exit::Unknown));
        let told = stopped(failure, Done { written: 1000, existed: 0 }, 0, Some(place)).json().to_string();
        assert!(told.contains("1,000 entries written for certain") && told.contains("--from-line 300"), "{told}");
    }

    #[test]
    fn a_failure_counts_the_entries_that_were_skipped_before_it() {
        let failure = stopped(Failure::unavailable("no leader"), Done { written: 7, existed: 0 }, 2, Some(10));
        let printed = failure.json().to_string();
        assert!(printed.contains("7 entries written for certain; 2 entries skipped"), "{printed}");
    }
}
