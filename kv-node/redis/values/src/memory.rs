//! An in-memory Redis database, for testing commands and connections without a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::pb::redis::v1::{Command, Job};
use kv_proto::slot::Slot;
use kv_resp::Reply;
use parking_lot::Mutex;

use crate::errors::Result;
use crate::round::{self, Context, JobBatch, JobResponse};
use crate::rows::{Among, Batch, Edit, Fence, Position, Row, Rows, user_key};
use crate::sweep;

/// An in-memory row store. Clones share the rows.
#[derive(Clone, Default)]
pub struct Memory(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    rows: BTreeMap<Position, Row>,
    commits: u64,
    /// The versions of absent rows that were asked for and have not been written since.
    absences: BTreeMap<Bytes, u64>,
    /// The time of the last round.
    now: u64,
}

impl State {
    fn holds(&self, fence: &Fence, batch: &Batch) -> bool {
        match fence {
            Fence::StillAbsent { key, version } => self.absences.get(key) == Some(version),
            Fence::AbsentUntil { key, expires } => self.now <= *expires && !self.rows.contains_key(&position(key)),
            Fence::NoOtherKeys => {
                let named: BTreeSet<_> = batch.conditions.iter().map(|(key, _)| key).collect();
                self.rows.keys().all(|(_, key)| user_key(key).is_none() || named.contains(key))
            }
        }
    }
}

fn position(key: &Bytes) -> Position {
    (Slot::of(key), key.clone())
}

impl Memory {
    /// Applies a batch if its conditions hold.
    pub fn commit(&self, batch: &Batch) -> bool {
        let state = &mut *self.0.lock();
        let version = |key| state.rows.get(&position(key)).map(|row| row.version);
        if batch.conditions.iter().any(|(key, expected)| version(key) != *expected) {
            return false;
        }
        if !batch.fences.iter().all(|fence| state.holds(fence, batch)) {
            return false;
        }
        state.commits += 1;
        for Edit { key, value, expires } in batch.edits.iter().cloned() {
            state.absences.remove(&key);
            match value {
                Some(value) => state.rows.insert(position(&key), Row { value, version: state.commits, expires }),
                None => state.rows.remove(&position(&key)),
            };
        }
        true
    }

    /// Evaluates one round and commits it.
    pub fn round(&self, job_batches: &[JobBatch], context: &Context) -> Vec<Vec<Option<JobResponse>>> {
        self.0.lock().now = context.now;
        self.0.lock().rows.retain(|_, row| row.expires.is_none_or(|at| at > context.now));
        loop {
            let Ok(round) = round::evaluate(job_batches, &self.rows(), context) else { continue };
            if round.ahead.iter().chain([&round.batch]).all(|batch| self.commit(batch)) {
                return round.answers;
            }
        }
    }

    /// Evaluates and commits one job.
    pub fn execute(&self, job: Job, context: &Context) -> JobResponse {
        let answers = self.round(&[JobBatch { jobs: vec![job], ..JobBatch::default() }], context);
        answers.into_iter().flatten().flatten().next().expect("the first job is always answered")
    }

    /// Runs one space-separated command, with the clock fixed at Unix time 1 s.
    pub fn run(&self, line: &str) -> Reply {
        self.execute(job(&[line]), &Context { now: 1000, ..Context::default() }).reply
    }

    /// Deletes the pages that are unreferenced at the time `now`.
    pub fn sweep(&self, now: u64) {
        let commit = |batch: Batch| {
            self.commit(&batch);
            Ok(())
        };
        let swept = sweep::search_orphans(&self.rows(), now, &sweep::LinkedValues::default(), None, &commit)
            .and_then(|_| sweep::garbage(&self.rows(), &commit));
        swept.expect("memory can always be read");
    }

    /// Counts the rows whose key starts with `prefix`.
    #[must_use]
    pub fn count(&self, prefix: &[u8]) -> usize {
        self.0.lock().rows.keys().filter(|(_, key)| key.starts_with(prefix)).count()
    }

    fn rows(&self) -> Rc<dyn Rows> {
        Rc::new(self.clone())
    }
}

/// Builds a job from space-separated command lines. Several lines form a transaction.
#[must_use]
pub fn job(lines: &[&str]) -> Job {
    let command = |line: &&str| Command { words: line.split(' ').map(|word| word.to_owned().into()).collect() };
    Job { commands: lines.iter().map(command).collect(), is_transaction: lines.len() != 1, ..Job::default() }
}

impl Rows for Memory {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        Ok(self.0.lock().rows.get(&position(key)).cloned())
    }

    fn absence_versions(&self, keys: &[Bytes]) -> Result<Vec<u64>> {
        let absences = &mut self.0.lock().absences;
        Ok(keys.iter().map(|key| *absences.entry(key.clone()).or_insert_with(rand::random)).collect())
    }

    fn keys(
        &self,
        (start, end): &Among,
        from: Option<&Position>,
        most: usize,
    ) -> Result<(Vec<Bytes>, Option<Position>)> {
        let state = self.0.lock();
        let rest = from.map_or(state.rows.range::<Position, _>(..), |from| state.rows.range(from..));
        let mut wanted =
            rest.map(|(position, _)| position).filter(|(_, key)| key >= start && (end.is_empty() || key < end));
        Ok((wanted.by_ref().take(most).map(|(_, key)| key.clone()).collect(), wanted.next().cloned()))
    }
}
