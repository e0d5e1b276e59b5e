//! What clients asked and were told, as kv-checkers takes it, and what its checkers say.
//!
//! Invariants: times are simulated nanoseconds, and no two events share one, so comparing two is exact.
//!
//! Not here: the promises (kv-checkers); what a replica may do (oracle).

use std::collections::BTreeMap;
use std::time::Instant;

use kv_checkers::history::{
    self, Call, Fate, Fault, Feed, Header, News, Operation, Outcome, Transaction, Versioned, Watched,
};
use kv_checkers::{feed_complete, verdict};

/// All of one run.
#[derive(Debug)]
pub(crate) struct History {
    recorded: history::History,
    judged: BTreeMap<&'static str, usize>,
    started: Instant,
    at: u64,
    unanswered: usize,
}

impl History {
    pub(crate) fn new(seed: u64) -> Self {
        let header = Header { source: "simulation".to_owned(), seed, ..Header::default() };
        let recorded = history::History { header, ..history::History::default() };
        Self { recorded, judged: BTreeMap::new(), started: Instant::now(), at: 0, unanswered: 0 }
    }

    /// Moves the history's clock to the present, and at least one nanosecond on.
    pub(crate) fn now(&mut self) -> u64 {
        self.at = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX).max(self.at + 1);
        self.at
    }

    /// Notes a request; its number is for [`History::end`].
    pub(crate) fn begin(&mut self, process: u64, call: Call) -> usize {
        self.now();
        self.unanswered += 1;
        let outcome = Outcome::Unknown { reason: "no answer".to_owned() };
        let operation = Operation { process, shard: None, invoke: self.at, complete: None, call, outcome };
        self.recorded.operations.push(operation);
        self.recorded.operations.len() - 1
    }

    /// Notes its answer.
    pub(crate) fn end(&mut self, operation: usize, outcome: Outcome) {
        self.now();
        self.unanswered -= 1;
        if let Some(operation) = self.recorded.operations.get_mut(operation) {
            (operation.complete, operation.outcome) = (Some(self.at), outcome);
        }
    }

    /// Notes a transaction that is to write this; its number is for [`History::end_transaction`].
    pub(crate) fn begin_transaction(&mut self, process: u64, writes: Vec<(String, String)>) -> usize {
        self.now();
        self.unanswered += 1;
        let outcome = Outcome::Unknown { reason: "no answer".to_owned() };
        let begun = Transaction { process, invoke: self.at, complete: None, reads: Vec::new(), writes, outcome };
        self.recorded.transactions.push(begun);
        self.recorded.transactions.len() - 1
    }

    /// Notes what the run read that was committed, and the answer.
    pub(crate) fn end_transaction(&mut self, number: usize, read: Vec<(String, Option<Versioned>)>, outcome: Outcome) {
        self.now();
        self.unanswered -= 1;
        if let Some(transaction) = self.recorded.transactions.get_mut(number) {
            (transaction.complete, transaction.reads, transaction.outcome) = (Some(self.at), read, outcome);
        }
    }

    /// Notes what was done to the cluster.
    pub(crate) fn fault(&mut self, what: &str) {
        self.recorded.faults.push(Fault { at: self.at, what: what.to_owned() });
    }

    /// The faults so far.
    pub(crate) fn faults(&self) -> &[Fault] {
        &self.recorded.faults
    }

    /// Begins what somebody is told who watches these keys; its number is for [`History::news`].
    pub(crate) fn feed(&mut self, process: u64, of: Watched) -> usize {
        self.recorded.feeds.push(Feed { process, of, news: Vec::new() });
        self.recorded.feeds.len() - 1
    }

    /// Notes that a watch has begun which goes on after no other.
    pub(crate) fn began(&mut self, feed: usize) {
        self.now();
        self.news(feed, News::Began { at: self.at });
    }

    /// Notes what a watch was told.
    pub(crate) fn news(&mut self, feed: usize, news: News) {
        if let Some(feed) = self.recorded.feeds.get_mut(feed) {
            feed.news.push(news);
        }
    }

    /// What those were told who watched.
    pub(crate) fn feeds(&self) -> &[Feed] {
        &self.recorded.feeds
    }

    /// Whether everybody who watches was told of everything.
    pub(crate) fn is_told(&self) -> bool {
        feed_complete::check(&self.recorded).1.is_empty()
    }

    /// Whether some request has no answer yet.
    pub(crate) fn waits(&self) -> bool {
        self.unanswered > 0
    }

    /// All requests, in the order they were asked.
    pub(crate) fn operations(&self) -> &[Operation] {
        &self.recorded.operations
    }

    /// How many were answered so.
    pub(crate) fn count(&self, fate: Fate) -> usize {
        self.recorded.operations.iter().filter(|operation| operation.outcome.fate() == fate).count()
    }

    /// The number of judged operations, and every violation. All keys must have been read at the end.
    pub(crate) fn judge(&mut self) -> (usize, Vec<String>) {
        let verdict = verdict::judge(&self.recorded);
        verdict.judged.iter().for_each(|(checker, count)| self.count_judged(checker, *count));
        (verdict.figures.checked, verdict.violations.iter().map(ToString::to_string).collect())
    }

    /// Adds to the number of things that a checker looked at, in this history or a workload's.
    pub(crate) fn count_judged(&mut self, checker: &'static str, count: usize) {
        *self.judged.entry(checker).or_default() += count;
    }

    /// How many things each checker looked at that found any.
    pub(crate) fn judged(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.judged.iter().filter(|(_, count)| **count > 0).map(|(property, count)| (*property, *count as u64))
    }
}
