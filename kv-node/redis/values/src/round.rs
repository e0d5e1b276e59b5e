//! Evaluates an execution round, the unit of group commit for Redis commands. Jobs (commands or MULTI/EXEC
//! transactions) run in sequence, each seeing the writes of the earlier ones, and all commit in one write batch.
//!
//! Many commands on a hot key thus share one Raft commit. The log carries their effects rather than the commands, so
//! time and random numbers are evaluated only once.
//!
//! Invariants:
//! - A job's writes are in the batch completely or not at all.
//! - A round evaluates a prefix of its jobs, and always responds to the first.
//!
//! Not here: command semantics (`commands`).

mod deduplication;
mod reads;

use std::borrow::Borrow;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
use kv_proto::pb::redis::v1::{self as pb, Job, Publication, ScanCost, Wait};
use kv_proto::slot::Slot;
use kv_resp::Reply;

pub use self::deduplication::{
    JOB_BATCH_LIFETIME_MS, REPLY_RETENTION_MS, is_job_batch_name, job_batch_name, publication_claim,
    publication_claim_key,
};
pub use self::reads::{CurrentRows, evaluate_reads};
use crate::args::short_text;
use crate::commands::{call, find};
use crate::db::Db;
pub use crate::db::{Context, KeyAuditor, Lookups};
use crate::errors::{CommandError, Result, TORN, UNREADABLE, needs_upgrade};
use crate::limits::DATA_BYTES_MAX;
use crate::rows::{Batch, Edit, Rows, head_key};
use crate::spec::{Effect, Flag};
use crate::value::pages::Mismatch;

/// A round accepts no further job after reaching either limit. The rest of the write batch is left for its last job.
const ROUND_KEYS_MAX: usize = BATCH_OPERATIONS_MAX / 4;
const ROUND_BYTES_MAX: usize = BATCH_BYTES_MAX / 4;

/// A round accepts no further job after this time, so that finished jobs are not delayed. Unit tests have no limit,
/// because they assert which jobs share a round.
const ROUND_TIME_MAX: Duration = if cfg!(test) { Duration::MAX } else { Duration::from_millis(100) };

/// The size limits of a fast job.
const FAST_WORDS_MAX: usize = 16;
const FAST_WORD_BYTES_MAX: usize = 16 << 10;

/// The size of each batch of pages that is written ahead of the commit.
const AHEAD_BYTES: usize = 1 << 20;

/// The reply to a job that panicked.
const PANICKED: &str =
    "ERR internal error: a bug in the node caused a panic, and nothing was changed; see the node's log";

/// Jobs that are sent and deduplicated together.
#[derive(Clone, Debug, Default)]
pub struct JobBatch {
    /// The jobs, in execution order.
    pub jobs: Vec<Job>,
    /// The idempotency key under which responses are stored, if the sender may retry. See [`job_batch_name`].
    pub name: Option<Bytes>,
    /// An earlier attempt may still be in flight. This attempt must claim the name even if it writes nothing else.
    pub is_repeat: bool,
    /// For a named batch: the Unix time in milliseconds after which no attempt may commit. Its stored responses are
    /// kept for longer, so an attempt that can commit always finds those of another.
    pub expires: Option<u64>,
}

/// The result of an evaluated job.
#[derive(Clone, Debug, PartialEq)]
pub struct JobResponse {
    /// The reply for the client.
    pub reply: Reply,
    /// Messages to publish after the commit.
    pub publications: Vec<Publication>,
    /// Set if a blocking command found nothing. Boxed, because each response is moved many times.
    pub wait: Option<Box<Wait>>,
    /// The cost of the job's scans.
    pub scans: Vec<ScanCost>,
    /// The job's hits and misses. A stored response has none.
    pub lookups: Lookups,
    /// Set for the first job of a batch whose round has met another writer.
    pub contention: Option<Contention>,
}

/// Another writer of a round's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contention {
    /// The lowest slot in which it has changed a row.
    pub slot: Slot,
    /// No job of the batch was evaluated, and the response has no reply. The shard of `slot` should evaluate them.
    pub is_declined: bool,
}

impl From<Reply> for JobResponse {
    fn from(reply: Reply) -> Self {
        let (publications, wait, scans, lookups, contention) = Default::default();
        Self { reply, publications, wait, scans, lookups, contention }
    }
}

impl JobResponse {
    /// Converts a response to its protobuf form. `None` represents a job that was not evaluated.
    #[must_use]
    pub fn to_pb(answer: Option<Self>) -> pb::Answer {
        let sent = |Self { reply, publications, wait, scans, lookups, contention }| pb::Answer {
            reply: contention.is_none_or(|contention| !contention.is_declined).then(|| reply.into()),
            publications,
            wait: wait.map(|wait| *wait),
            scans,
            hits: lookups.hits,
            misses: lookups.misses,
            contended_slot: contention.map(|contention| contention.slot.get().into()),
        };
        answer.map(sent).unwrap_or_default()
    }

    /// Converts a response from its protobuf form. Returns `None` for a job that was not evaluated.
    #[must_use]
    pub fn from_pb(answer: pb::Answer) -> Option<Self> {
        let pb::Answer { reply, publications, wait, scans, hits, misses, contended_slot } = answer;
        let slot = contended_slot.and_then(|slot| Slot::new(slot.try_into().ok()?));
        let contention = slot.map(|slot| Contention { slot, is_declined: reply.is_none() });
        Some(Self {
            reply: reply.map(Reply::from).or(contention.map(|_| Reply::Null))?,
            publications,
            wait: wait.map(Box::new),
            scans,
            lookups: Lookups { hits, misses },
            contention,
        })
    }
}

/// The result of a round, which is valid only if its batch commits. A read-only round is valid if its conditions held
/// at one point in time after its jobs arrived.
#[derive(Debug, Default)]
pub struct ExecutionRound {
    /// The response to each job, for a prefix of the job batches. A job with `None` must be sent again under a new
    /// name.
    pub answers: Vec<Vec<Option<JobResponse>>>,
    /// Pages of new values that do not fit `batch`. They must be written first, in order. Used only at feature levels
    /// without staged transactions.
    pub ahead: Vec<Batch>,
    /// The round's read conditions and writes. If they do not fit one request, they need a staged transaction.
    pub batch: Batch,
    /// The round treated a stored key as expired. The log must reach that time too, or the key could reappear.
    pub saw_expired: bool,
}

/// Returns a job's first key, which determines the shard that evaluates it.
#[must_use]
pub fn first_key(job: &Job) -> Option<&Bytes> {
    let named = job.commands.iter().find_map(|command| find(&command.words).ok()?.keys.first(&command.words));
    named.or(job.watched.first().map(|watched| &watched.key))
}

fn effects(job: &Job) -> impl Iterator<Item = Effect> {
    job.commands.iter().filter_map(|command| Some(find(&command.words).ok()?.effect))
}

/// Returns whether any command of the job may write.
#[must_use]
pub fn may_write(job: &Job) -> bool {
    effects(job).any(|effect| effect.writes() || effect == Effect::Script)
}

/// Returns whether the job only reads keys that it names, and does not block.
#[must_use]
pub fn only_reads(job: &Job) -> bool {
    effects(job).all(|effect| effect == Effect::Reads)
}

/// Returns whether the job takes microseconds, apart from the time to read its rows.
#[must_use]
pub fn is_fast(job: &Job) -> bool {
    let mut word_count = 0;
    job.watched.len() <= FAST_WORDS_MAX
        && job.commands.iter().all(|pb::Command { words }| {
            word_count += words.len();
            word_count <= FAST_WORDS_MAX
                && words.iter().all(|word| word.len() <= FAST_WORD_BYTES_MAX)
                && find(words).is_ok_and(|spec| spec.flags.contains(&Flag::Fast))
        })
}

/// Returns whether the job only scans keys, which requires no point-in-time consistency.
#[must_use]
pub fn only_scans(job: &Job) -> bool {
    job.watched.is_empty() && effects(job).all(|effect| effect == Effect::Scans)
}

/// Returns the keys that the commands of a job name.
pub fn declared_keys(job: &Job) -> impl Iterator<Item = &Bytes> {
    job.commands.iter().filter_map(|pb::Command { words }| Some(find(words).ok()?.keys.iter(words))).flatten()
}

/// Returns the slots of the keys that a job names or watches.
pub fn slots(job: &Job) -> impl Iterator<Item = Slot> {
    declared_keys(job).chain(job.watched.iter().map(|watched| &watched.key)).map(|key| Slot::of(key))
}

/// Returns whether a job may read or change the values of keys that it does not name.
#[must_use]
pub fn may_have_undeclared_keys(job: &Job) -> bool {
    let mut specs = job.commands.iter().filter_map(|command| find(&command.words).ok());
    specs.any(|spec| spec.effect == Effect::Script || matches!(spec.name, "sort" | "sort_ro"))
}

/// Returns the keys that a job is known to read, for prefetching.
pub fn read_keys(job: &Job) -> impl Iterator<Item = &Bytes> {
    let named = job.commands.iter().flat_map(|pb::Command { words }| match find(words) {
        Ok(spec) if !is_blind(spec.name, words) => spec.keys.of(words),
        Ok(_) | Err(_) => Vec::new(),
    });
    named.chain(job.watched.iter().map(|watched| &watched.key))
}

/// Returns whether a command writes its keys without reading them.
fn is_blind(name: &str, words: &[Bytes]) -> bool {
    let reading_options = ["nx", "xx", "get", "keepttl", "ifeq", "ifne", "ifdeq", "ifdne"];
    let looks = |word: &Bytes| reading_options.iter().any(|option| word.eq_ignore_ascii_case(option.as_bytes()));
    matches!(name, "mset" | "setex" | "psetex") || (name == "set" && !words.iter().skip(3).any(looks))
}

/// Evaluates as many jobs as fit. Fails only if rows could not be read, or were [`CommandError::Torn`].
pub fn evaluate(
    job_batches: &[impl Borrow<JobBatch>],
    rows: &Rc<dyn Rows>,
    context: &Context,
) -> Result<ExecutionRound> {
    evaluate_guarded(job_batches, rows, context, &|_, run| Some(run()))
}

/// The result of a job, and whether the job changed anything.
pub type JobResult = (Result<JobResponse>, bool);

/// Runs one job by calling its second argument, and returns `None` if that panicked.
pub type Guard<'a> = &'a dyn Fn(&Job, &mut dyn FnMut() -> JobResult) -> Option<JobResult>;

/// [`evaluate`], with each job run through `guard`. A job that panics is answered with an error and changes nothing;
/// the other jobs of the round are not affected.
pub fn evaluate_guarded(
    job_batches: &[impl Borrow<JobBatch>],
    rows: &Rc<dyn Rows>,
    context: &Context,
    guard: Guard<'_>,
) -> Result<ExecutionRound> {
    let job_batches: &[&JobBatch] = &job_batches.iter().map(Borrow::borrow).collect::<Vec<_>>();
    let mut plan = Plan { jobs_max: context.jobs_max.map_or(usize::MAX, |jobs| jobs.max(1)), refusal: None };
    let jobs = job_batches.iter().flat_map(|job_batch| &job_batch.jobs).take(plan.jobs_max);
    rows.prefetch(&mut jobs.flat_map(read_keys).map(head_key));
    let mut evidence = Vec::new();
    loop {
        let (taken, mut round) = match attempt(job_batches, rows, context, &plan, guard)? {
            Attempt::Ended { taken, round } => (taken, round),
            Attempt::Aborted { job, refusal } => {
                // Retry without this job. If it exceeded a limit shared with earlier jobs, it may succeed in the next
                // round.
                plan = Plan { jobs_max: job.max(1), refusal: (job == 0).then_some(refusal) };
                continue;
            }
            Attempt::Mismatched { job: 0, mismatch } => {
                // The error is sent only if both rows are current. If the value merely changed, the round is repeated.
                plan = Plan { jobs_max: 1, refusal: Some(damage(&mismatch)) };
                evidence = mismatch.conditions.into();
                continue;
            }
            Attempt::Mismatched { job, .. } => {
                plan.jobs_max = job;
                continue;
            }
        };
        round.batch.conditions.append(&mut evidence);
        let unseen = round.ahead.pop().unwrap_or_default().edits;
        let own = round.batch.edits.len();
        round.batch.edits.extend(unseen);
        if !context.uses_old_formats || round.batch.fits_encrypted() || round.batch.edits.is_empty() {
            return Ok(round);
        }
        if taken > 1 {
            plan.jobs_max = taken / 2;
            continue;
        }
        round.ahead = in_parts(round.batch.edits.split_off(own));
        if round.batch.fits() {
            return Ok(round);
        }
        let most = BATCH_BYTES_MAX >> 20;
        let refusal = needs_upgrade(&format!("an atomic write of more than {BATCH_OPERATIONS_MAX} rows or {most} MiB"));
        plan = Plan { jobs_max: 1, refusal: Some(refusal) };
    }
}

/// Restrictions on the next attempt, learnt from earlier ones.
struct Plan {
    jobs_max: usize,
    /// If set, the first job is not run and gets this error.
    refusal: Option<String>,
}

enum Attempt {
    /// `round.ahead` holds all rows of new values.
    Ended { taken: usize, round: ExecutionRound },
    /// This job was aborted after buffering writes, which must be discarded.
    Aborted { job: usize, refusal: String },
    /// This job read a row that does not match its head.
    Mismatched { job: usize, mismatch: Mismatch },
}

fn attempt(
    job_batches: &[&JobBatch],
    rows: &Rc<dyn Rows>,
    context: &Context,
    plan: &Plan,
    guard: Guard<'_>,
) -> Result<Attempt> {
    let mut db = Db::new(Rc::clone(rows), context.clone());
    db.reserve(job_batches.iter().map(|job_batch| job_batch.jobs.len()).sum::<usize>().min(ROUND_KEYS_MAX));
    let mut answers = Vec::new();
    let mut stored = Batch::default();
    let mut taken = 0;
    let mut is_full = false;
    let mut reply_bytes = 0;
    let began = Instant::now();
    for job_batch in job_batches {
        if let Some(name) = &job_batch.name {
            // Defer a duplicate within this round: it would miss the responses that the first copy is about to store.
            is_full |= job_batches.iter().take(answers.len()).any(|earlier| earlier.name == job_batch.name);
            if let Some(before) = deduplication::read(name, rows.as_ref())?.filter(|_| !is_full) {
                answers.push(before);
                continue;
            }
        }
        let mut own = Vec::with_capacity(job_batch.jobs.len());
        for job in &job_batch.jobs {
            let (keys, bytes) = db.weight();
            is_full |= taken >= plan.jobs_max || keys >= ROUND_KEYS_MAX || bytes + reply_bytes >= ROUND_BYTES_MAX;
            if is_full {
                break;
            }
            let result = plan.refusal.clone().map(refused).or_else(|| guard(job, &mut || run(&mut db, job)));
            let Some(result) = result else { return Ok(Attempt::Aborted { job: taken, refusal: PANICKED.to_owned() }) };
            let (answer, wrote) = match result {
                (Ok(answer), wrote) => (answer, wrote),
                (Err(CommandError::Torn), wrote) if !(wrote && context.is_last_try) => {
                    let mismatch = db.take_mismatch().ok_or(CommandError::Torn)?;
                    return Ok(Attempt::Mismatched { job: taken, mismatch });
                }
                (Err(CommandError::Defer), _) => {
                    is_full = true;
                    break;
                }
                (Err(fault @ (CommandError::Torn | CommandError::Unreadable)), _) if !context.is_last_try => {
                    return Err(fault);
                }
                (Err(fault), false) => (Reply::error(text(fault)).into(), false),
                (Err(fault), true) => return Ok(Attempt::Aborted { job: taken, refusal: text(fault) }),
            };
            if context.isolates_flush && db.has_complete_listing() {
                if taken > 0 {
                    // The earlier jobs commit without the flush, which starts the next round.
                    return Ok(Attempt::Aborted { job: taken, refusal: String::new() });
                }
                is_full = true;
            }
            is_full |= began.elapsed() > ROUND_TIME_MAX;
            reply_bytes += answer.reply.bytes();
            own.push((answer, wrote));
            taken += 1;
        }
        if own.is_empty() && !job_batch.jobs.is_empty() {
            break;
        }
        deduplication::store(job_batch, &own, context, &mut stored);
        let own = own.into_iter().map(|(answer, _)| Some(answer)).chain(std::iter::repeat(None));
        answers.push(own.take(job_batch.jobs.len()).collect());
    }
    let mut flushed = db.flush();
    flushed.batch.conditions.extend(stored.conditions);
    flushed.batch.fences.extend(stored.fences);
    flushed.batch.edits.extend(stored.edits);
    let ahead = vec![Batch { edits: flushed.unseen, ..Batch::default() }];
    Ok(Attempt::Ended {
        taken,
        round: ExecutionRound { answers, ahead, batch: flushed.batch, saw_expired: flushed.saw_expired },
    })
}

fn refused(why: String) -> JobResult {
    (Ok(Reply::error(why).into()), false)
}

/// The error for a value whose pages are missing.
fn damage(mismatch: &Mismatch) -> String {
    let (code, cause) = if mismatch.is_foreign { ("WRONGTYPE", " (they belong to another key)") } else { ("ERR", "") };
    let key = short_text(&mismatch.key);
    format!(
        "{code} the value of key '{key}' is damaged: its pages are missing{cause}. Restore the key from a backup, or remove it with DEL"
    )
}

fn text(fault: CommandError) -> String {
    match fault {
        CommandError::Abort(text) => text,
        CommandError::Error(text) => text.into_owned(),
        CommandError::Unreadable => format!("{UNREADABLE} in time: it may be overloaded or have no leader"),
        CommandError::Defer | CommandError::Torn => TORN.to_owned(),
    }
}

fn run(db: &mut Db, job: &Job) -> JobResult {
    db.begin_job(job.rights.clone());
    db.collect_keys(job.audit.is_some());
    let reply = match db.is_as_watched(&job.watched) {
        Err(fault) => {
            db.fail(fault);
            Reply::Null
        }
        Ok(false) => Reply::NullArray,
        Ok(true) if job.is_transaction => {
            Reply::array(job.commands.iter().map(|command| call_in_transaction(db, &command.words)))
        }
        Ok(true) => call(db, job.commands.first().map_or(&[], |command| &command.words)),
    };
    if reply.bytes() > DATA_BYTES_MAX {
        // A command can return the same large value many times.
        db.hold(reply.bytes()).unwrap_or_else(|fault| db.fail(fault));
    }
    if let Some(audit) = &job.audit {
        db.report_keys(audit, declared_keys(job).chain(job.watched.iter().map(|watched| &watched.key)));
    }
    let effects = db.end_job();
    let blocks = || !job.is_transaction && self::effects(job).any(Effect::blocks);
    let wait = effects.wait.filter(|_| blocks());
    let answer = JobResponse {
        reply,
        publications: effects.publications,
        wait,
        scans: effects.scans,
        lookups: effects.lookups,
        contention: None,
    };
    (effects.fault.map_or(Ok(answer), Err), effects.wrote)
}

/// Runs one command of a transaction, and charges its reply to the memory limit. All replies are kept, and each may be
/// a whole large value.
fn call_in_transaction(db: &mut Db, words: &[Bytes]) -> Reply {
    let reply = call(db, words);
    db.hold(reply.bytes()).unwrap_or_else(|fault| db.fail(fault));
    reply
}

fn in_parts(edits: Vec<Edit>) -> Vec<Batch> {
    let mut parts = Vec::<Batch>::new();
    let mut bytes = 0;
    for edit in edits {
        bytes += edit.bytes();
        match parts.last_mut() {
            Some(part) if bytes < AHEAD_BYTES && part.edits.len() < BATCH_OPERATIONS_MAX => part.edits.push(edit),
            Some(_) | None => {
                bytes = edit.bytes();
                parts.push(Batch { edits: vec![edit], ..Batch::default() });
            }
        }
    }
    parts
}

#[cfg(test)]
mod tests;
