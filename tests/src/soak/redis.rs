//! The soak's Redis load: strings, a counter in a hash that scripts also increment, a list as a queue, and TTLs.
//!
//! A capped stream, a sorted set and a channel live for the whole run. No checker judges their commands, which count
//! only as requests. Every failed command is recorded with an unknown outcome.
//!
//! Not here: connections and retries (redis_pool); pacing (load).

use std::sync::Arc;

use anyhow::Result;
use futures::future::try_join_all;
use kv_checkers::history::{ApplyStatus, Call, Outcome, Versioned};
use kv_checkers::linearizability;
use kv_checkers::objects::{answered, counter, queue};
use kv_checkers::statistics::Statistics;
use kv_resp::Reply;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::{ObjectHistory, Recorder};
use kv_workloads::resp;
use tokio::task::block_in_place;
use tokio::time::Instant;

use super::expiry::{ExpiringKeys, TTL};
use super::redis_pool::RedisPool;
use super::round::{Round, Ticket, value};
use super::tally::Tally;
use crate::wait;

pub(super) const KEYSPACE: &str = "redis0";
const REGISTERS: u64 = 60;
const RANKED_MEMBERS: u64 = 1000;
const INCREMENT_SCRIPT: &str = "return redis.call('HINCRBY', KEYS[1], 'hits', 1)";

pub(super) struct RedisRound {
    number: u64,
    pool: Arc<RedisPool>,
    /// The history of the strings, and the clock of all histories.
    recorder: Recorder,
    counter: ObjectHistory<counter::Call>,
    queue: ObjectHistory<queue::Call>,
    expiring: ExpiringKeys,
    tally: Arc<Tally>,
}

impl RedisRound {
    pub(super) fn new(number: u64, pool: Arc<RedisPool>, tally: Arc<Tally>) -> Self {
        let recorder = Recorder::new(number);
        Self {
            number,
            pool,
            counter: recorder.object(),
            queue: recorder.object(),
            recorder,
            expiring: ExpiringKeys::default(),
            tally,
        }
    }

    fn key(&self, name: impl std::fmt::Display) -> String {
        format!("{}:{name}", self.number)
    }

    async fn set(&self, key: String, value: String, deadline: Instant) -> Result<()> {
        let invoke = self.recorder.now();
        let result = self.send(&["SET", &key, &value], deadline).await;
        let outcome = match &result {
            Ok(()) => Outcome::Written { version: 0 },
            Err(error) => Outcome::Unknown { reason: error.to_string() },
        };
        self.recorder.add(self.recorder.process(), invoke, Call::Write { key, value }, outcome);
        result
    }

    async fn get(&self, key: String, deadline: Instant) -> Result<()> {
        let invoke = self.recorder.now();
        let entry =
            resp::text(&self.pool.send(&["GET", &key], deadline).await?).map(|value| Versioned { value, version: 0 });
        self.recorder.add(self.recorder.process(), invoke, Call::read(&key), Outcome::Found { entry });
        Ok(())
    }

    /// Sends a write, and adds it to an object's history. `describe` gets the number in the reply, which is also
    /// returned.
    async fn update<T>(
        &self,
        history: &ObjectHistory<T>,
        words: &[&str],
        deadline: Instant,
        describe: impl FnOnce(Option<u64>) -> T,
    ) -> Result<Option<u64>> {
        let invoke = self.recorder.now();
        let result = self.pool.send(words, deadline).await.map(|reply| resp::number(&reply));
        match &result {
            Ok(number) => history.add(invoke, ApplyStatus::Applied, describe(*number)),
            Err(_) => history.add(invoke, ApplyStatus::Unknown, describe(None)),
        }
        result
    }

    async fn increment(&self, words: &[&str], deadline: Instant) -> Result<()> {
        self.update(&self.counter, words, deadline, counter::Call::Increment).await.map(drop)
    }

    async fn read_counter(&self, deadline: Instant) -> Result<()> {
        let invoke = self.recorder.now();
        let reply = self.pool.send(&["HGET", &self.key("counter"), "hits"], deadline).await?;
        self.counter.add(invoke, ApplyStatus::Applied, counter::Call::Read(resp::number(&reply).unwrap_or_default()));
        Ok(())
    }

    async fn push(&self, element: u64, deadline: Instant) -> Result<()> {
        let describe = |_| queue::Call::Push(element);
        let padded = format!("{element:0>200}");
        self.update(&self.queue, &["RPUSH", &self.key("queue"), &padded], deadline, describe).await.map(drop)
    }

    async fn pop(&self, deadline: Instant) -> Result<Option<u64>> {
        self.update(&self.queue, &["LPOP", &self.key("queue")], deadline, queue::Call::Pop).await
    }

    async fn write_expiring(&self, number: u64, deadline: Instant) -> Result<()> {
        let key = format!("expiring:{number}");
        let seconds = TTL.as_secs().to_string();
        self.expiring.write(&key, self.send(&["SET", &key, &value(number), "EX", &seconds], deadline)).await
    }

    async fn exists(&self, key: String, deadline: Instant) -> Result<bool> {
        Ok(self.pool.send(&["GET", &key], deadline).await? != Reply::Null)
    }

    async fn send(&self, words: &[&str], deadline: Instant) -> Result<()> {
        self.pool.send(words, deadline).await.map(drop)
    }

    /// Reads the strings and the counter, and empties the queue.
    async fn read_all(&self) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        try_join_all((0..REGISTERS).map(|register| self.get(self.key(register), deadline))).await?;
        while self.pop(deadline).await?.is_some() {}
        self.read_counter(deadline).await
    }

    fn judge(&self) {
        let strings = self.recorder.take();
        self.tally.verdict(
            "redis_strings",
            Statistics::of(&strings).checked,
            linearizability::check(&strings).violations,
        );
        let counter = self.counter.take();
        self.tally.verdict("redis_counter", answered(&counter), counter::judge(&counter));
        let queue = self.queue.take();
        self.tally.verdict("redis_queue", answered(&queue), queue::judge(&queue));
    }
}

impl Round for RedisRound {
    const PROTOCOL: &'static str = "Redis";

    async fn request(&self, Ticket { number, percentile, choice, deadline }: Ticket) -> Result<()> {
        let register = self.key(choice % REGISTERS);
        let member = (choice % RANKED_MEMBERS).to_string();
        match percentile {
            0..12 => self.set(register, value(number), deadline).await,
            12..20 => self.write_expiring(number, deadline).await,
            20..28 => self.expiring.read(choice, &self.tally, |key| self.exists(key, deadline)).await,
            28..31 => self.increment(&["HINCRBY", &self.key("counter"), "hits", "1"], deadline).await,
            31..33 => self.increment(&["EVAL", INCREMENT_SCRIPT, "1", &self.key("counter")], deadline).await,
            33..40 => self.read_counter(deadline).await,
            40..43 => self.push(number, deadline).await,
            43..46 => self.pop(deadline).await.map(drop),
            46..48 => self.send(&["XADD", "events", "MAXLEN", "500", "*", "value", &value(number)], deadline).await,
            48..50 => self.send(&["ZINCRBY", "ranking", "1", &member], deadline).await,
            50..52 => self.send(&["ZREVRANGE", "ranking", "0", "9"], deadline).await,
            52 => self.send(&["PUBLISH", "news", &member], deadline).await,
            _ => self.get(register, deadline).await,
        }
    }

    async fn finish(self) -> Result<()> {
        let final_reads = wait::until("the final reads", HANG_TIMEOUT, || self.read_all()).await;
        if self.tally.attempt("judging a round of Redis", final_reads) {
            block_in_place(|| self.judge());
        }
        let mut keys = vec![self.key("counter"), self.key("queue")];
        keys.extend((0..REGISTERS).map(|register| self.key(register)));
        let mut command = vec!["DEL"];
        command.extend(keys.iter().map(String::as_str));
        self.pool.send_until_success(&command).await.map(drop)
    }
}
