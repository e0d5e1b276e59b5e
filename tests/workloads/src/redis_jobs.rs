//! Workers that take jobs with Redis's WATCH recipe: WATCH, read, MULTI, delete, EXEC. The keys come and go, so a worker
//! often watches an absent key that is created, read and deleted before its EXEC. `objects::jobs` judges the history.
//!
//! Invariants: every job is offered by one request.
//!
//! Not here: connecting, which the storms and the simulation do in their own ways.

use kv_checkers::objects::Timed;
use kv_resp::Reply;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use crate::resp;

const JOBS_PER_WORKER: u64 = 1_000_000;

/// A connection to a Redis port.
pub trait RedisConnection {
    /// Sends commands whose words are separated by spaces, and returns the reply to the last. Sends nothing twice. After
    /// a failure it returns `None`, and the next call uses a new connection.
    fn request(&mut self, commands: &[&str]) -> impl Future<Output = Option<Reply>>;
}

/// A key that holds jobs only while some are waiting.
#[derive(Clone, Copy)]
enum Queue {
    /// A string with one job.
    Slot,
    /// A sorted set, as in the Redis manual.
    SortedSet,
}

impl Queue {
    fn watch(self) -> &'static str {
        match self {
            Self::Slot => "WATCH job",
            Self::SortedSet => "WATCH jobs",
        }
    }

    fn offer(self, job: u64) -> String {
        match self {
            Self::Slot => format!("SET job {job} NX"),
            Self::SortedSet => format!("ZADD jobs 0 {job}"),
        }
    }

    fn peek(self) -> &'static str {
        match self {
            Self::Slot => "GET job",
            Self::SortedSet => "ZRANDMEMBER jobs",
        }
    }

    fn remove(self, job: u64) -> String {
        match self {
            Self::Slot => "DEL job".to_owned(),
            Self::SortedSet => format!("ZREM jobs {job}"),
        }
    }
}

/// A worker with a rival, which has its own connection and acts between the worker's commands.
pub struct Worker<C> {
    own: C,
    rival: C,
    rng: StdRng,
    last_job: u64,
}

impl<C: RedisConnection> Worker<C> {
    /// Creates a worker. `number` must be unique in a run.
    pub fn new(number: u64, [own, rival]: [C; 2], rng: StdRng) -> Self {
        Self { own, rival, rng, last_job: number * JOBS_PER_WORKER }
    }

    /// Tries the recipe once, and returns the jobs that the worker and its rival have certainly taken. `now` reads the
    /// history's clock.
    pub async fn step(&mut self, now: impl Fn() -> u64) -> Vec<Timed<u64>> {
        let invoke = now();
        let mut taken = Vec::new();
        let _ = self.try_recipe(&mut taken).await;
        let complete = now();
        taken.into_iter().map(|observed| Timed { invoke, complete, observed }).collect()
    }

    async fn try_recipe(&mut self, taken: &mut Vec<u64>) -> Option<()> {
        let queue = *[Queue::Slot, Queue::SortedSet].choose(&mut self.rng)?;
        self.own.request(&["UNWATCH", queue.watch()]).await?;
        if self.rng.random_bool(0.5) {
            self.last_job += 1;
            self.rival.request(&[&queue.offer(self.last_job)]).await;
        }
        let job = resp::number(&self.own.request(&[queue.peek()]).await?)?;
        if self.rng.random_bool(0.5)
            && self.rival.request(&["UNWATCH", queue.watch()]).await.is_some()
            && let Some(job) = self.rival.request(&[queue.peek()]).await.as_ref().and_then(resp::number)
        {
            taken.extend(take(&mut self.rival, &mut self.rng, queue, job).await);
        }
        taken.extend(take(&mut self.own, &mut self.rng, queue, job).await);
        Some(())
    }
}

/// Ends the recipe, and returns the job if EXEC succeeded.
async fn take(connection: &mut impl RedisConnection, rng: &mut StdRng, queue: Queue, job: u64) -> Option<u64> {
    // The first key selects the shard that evaluates the transaction, which need not be that of the watched key.
    let record = format!("SET taken:{} {job}", rng.random_range(0..8));
    let reply = connection.request(&["MULTI", &record, &queue.remove(job), "EXEC"]).await?;
    matches!(reply, Reply::Array(_)).then_some(job)
}
