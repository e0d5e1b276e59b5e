//! Paged strings, large elements and staged transactions are atomic and linearizable in a storm.
//!
//! Each object is a counter that is stored in many rows. Every reply must show all rows at the same count, and the
//! counts must be those of a linearizable counter.
//!
//! Not here: a crash at each step of a staged transaction (`tests/redis/test_large.py`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_checkers::objects::counter::{self, Call};
use kv_checkers::objects::{Timed, UNKNOWN};
use kv_tests::campaign::Campaign;
use kv_tests::cluster::data_files;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::storm;
use kv_tests::wait;
use rand::RngExt as _;
use redis::{Connection, ConnectionLike as _, FromRedisValue, Pipeline, RedisResult, Value, cmd, pipe};

use super::{Client, OPERATIONS_MIN, Observations, Port, WAIT_TIMEOUT, splits, start};

const STORM_DURATION: Duration = Duration::from_secs(180);
/// Longer than a node holds a command, so that its claims of "not applied" are checked too.
const REPLY_TIMEOUT: Duration = Duration::from_secs(12);
/// More keys than one log entry holds.
const KEYS: usize = 4500;

#[derive(Clone, Copy, Debug)]
enum Object {
    /// `KEYS` integers with this prefix, which are incremented together.
    Keys(&'static str),
    /// A list of write ids, and a string and a hash field with the payload of the last id, all with this prefix.
    Values(&'static str),
}

/// Each kind across shards, and in one slot.
const OBJECTS: [Object; 4] = [Object::Keys("a:"), Object::Keys("{b}"), Object::Values("c:"), Object::Values("{d}")];

/// The length of the list, its last id, the string and the hash field.
type Snapshot = (u64, Option<u64>, Option<String>, Option<String>);
const SNAPSHOT_REPLIES: usize = 4;

/// Every KiB names its write and its position. Two of the longest payloads exceed a log entry, and two of the others do
/// not.
fn payload(write_id: u64) -> String {
    let kibibytes = 1100 + write_id % 3 * 600;
    let blocks: Vec<_> = (0..kibibytes).map(|block| format!("{write_id:08}{block:08}").repeat(64)).collect();
    blocks.concat()
}

fn keys(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|key| format!("{prefix}{key}")).collect()
}

/// A transaction that returns a `Snapshot`.
fn snapshot(prefix: &str) -> Pipeline {
    let mut transaction = pipe();
    transaction.atomic().llen(format!("{prefix}ids")).lindex(format!("{prefix}ids"), -1);
    transaction.get(format!("{prefix}string")).hget(format!("{prefix}hash"), "field");
    transaction
}

/// Runs a transaction and decodes its first `count` replies. `Pipeline::query` would hide the code of a refused `EXEC`.
fn execute<T: FromRedisValue>(connection: &mut Connection, transaction: &Pipeline, count: usize) -> RedisResult<T> {
    let mut last = connection.req_packed_commands(&transaction.get_packed_pipeline(), transaction.len() + 1, 1)?;
    let mut reply = last.remove(0).extract_error()?;
    if let Value::Array(replies) = &mut reply {
        replies.truncate(count);
    }
    Ok(redis::from_redis_value(reply)?)
}

impl Client {
    /// Runs a transaction that returns all keys of an object, and checks that they are equal.
    fn count_of_keys(&mut self, commands: &Pipeline) -> Option<Timed<Option<u64>>> {
        let Timed { invoke, complete, observed } =
            self.execute_timed(|connection| execute::<Vec<Option<u64>>>(connection, commands, KEYS))?;
        let counts: BTreeSet<u64> = observed.iter().flatten().map(|count| count.unwrap_or(0)).collect();
        if observed.is_some_and(|all| all.len() != KEYS || counts.len() != 1) {
            self.seen.violations.lock().push(format!("torn keys with the counts {counts:?}"));
        }
        Some(Timed { invoke, complete, observed: counts.first().copied() })
    }

    /// Runs a transaction that returns a `Snapshot`, and checks every byte of its values.
    fn count_of_values(&mut self, commands: &Pipeline) -> Option<Timed<Option<u64>>> {
        let Timed { invoke, complete, observed } =
            self.execute_timed(|connection| execute::<Snapshot>(connection, commands, SNAPSHOT_REPLIES))?;
        let observed = observed.map(|(count, write_id, string, field)| {
            let expected = write_id.map(payload);
            if string != expected || field != expected {
                self.seen.violations.lock().push(format!("torn values at count {count}, after write {write_id:?}"));
            }
            count
        });
        Some(Timed { invoke, complete, observed })
    }

    fn increment(&mut self, object: Object) -> Option<()> {
        let Timed { invoke, complete, observed } = match object {
            Object::Keys(prefix) => {
                let mut transaction = pipe();
                for key in keys(prefix) {
                    transaction.incr(key, 1);
                }
                self.count_of_keys(transaction.atomic())?
            }
            Object::Values(prefix) => {
                let before = self.replace_values(prefix)?;
                Timed { observed: before.observed.map(|count| count + 1), ..before }
            }
        };
        self.seen.counter.lock().push(Timed { invoke, complete, observed: Call::Increment(observed) });
        Some(())
    }

    /// Reads the old values in the same transaction, so that a torn write is seen before it is replaced.
    fn replace_values(&mut self, prefix: &str) -> Option<Timed<Option<u64>>> {
        let write_id = self.seen.elements.fetch_add(1, Ordering::Relaxed);
        let value = payload(write_id);
        let mut transaction = snapshot(prefix);
        transaction.rpush(format!("{prefix}ids"), write_id);
        transaction.hset(format!("{prefix}hash"), "field", &value);
        // The longest payload covers every other one, so it can change the existing pages in place.
        if write_id % 6 == 2 {
            transaction.setrange(format!("{prefix}string"), 0, &value);
        } else {
            transaction.set(format!("{prefix}string"), &value);
        }
        self.count_of_values(&transaction)
    }

    fn read(&mut self, object: Object) -> Option<()> {
        let Timed { invoke, complete, observed } = match object {
            Object::Keys(prefix) => {
                let mut transaction = pipe();
                for key in keys(prefix) {
                    transaction.get(key);
                }
                self.count_of_keys(transaction.atomic())?
            }
            Object::Values(prefix) => self.count_of_values(&snapshot(prefix))?,
        };
        self.seen.counter.lock().push(Timed { invoke, complete, observed: Call::Read(observed?) });
        Some(())
    }

    fn work_on(mut self, object: Object) {
        while !self.seen.is_over.load(Ordering::Relaxed) {
            if self.random.random_bool(0.6) {
                self.increment(object);
            } else {
                self.read(object);
            }
            thread::sleep(Duration::from_millis(self.random.random_range(0..2000)));
        }
    }

    fn retry(&mut self, attempt: impl Fn(&mut Self) -> Option<()>) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while attempt(self).is_none() {
            ensure!(Instant::now() < deadline, "no reply after the storm: {:?}", self.seen.violations.lock().first());
        }
        Ok(())
    }

    /// Checks the object's final state and its history. Then tears the object, as a negative control.
    fn judge(&mut self, object: Object, campaign: &mut Campaign) -> Result<()> {
        self.retry(|client| client.increment(object))?;
        self.retry(|client| client.read(object))?;
        let history = self.seen.counter.lock().clone();
        let writes = history.iter().filter(|call| matches!(call.observed, Call::Increment(Some(_)))).count();
        let unknown = history.iter().filter(|call| call.complete == UNKNOWN).count();
        let reads = history.len() - writes - unknown;
        println!("{object:?}: {writes} acknowledged writes, {unknown} with an unknown outcome, {reads} reads");
        campaign.judged_by("counter", writes + reads);
        let violations = [counter::judge(&history), self.seen.violations.lock().clone()].concat();
        campaign.count_violations(violations.len());
        ensure!(violations.is_empty(), "{violations:#?}");
        ensure!(writes >= OPERATIONS_MIN, "too few writes to check");

        let tear = match object {
            Object::Keys(prefix) => cmd("DEL").arg(format!("{prefix}4100")).clone(),
            Object::Values(prefix) => cmd("SETRANGE").arg(format!("{prefix}string")).arg(1 << 20).arg("x").clone(),
        };
        self.retry(|client| client.query::<u64>(&tear)?.observed.map(drop))?;
        self.retry(|client| client.read(object))?;
        ensure!(self.seen.violations.lock().concat().starts_with("torn"), "the checker missed a torn object");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a storm of three minutes, with megabytes in each command"]
async fn large_values_and_staged_transactions_are_atomic_in_a_storm() -> Result<()> {
    let seed = kv_tier::seed();
    let schedule = Schedule::random(seed, 4, STORM_DURATION);
    let mut campaign = storm::campaign("redis-large", &schedule);
    let (mut cluster, addresses) = start(&schedule, Port::Ordinary).await?;
    let client = |number: u64, seen: &Arc<Observations>| Client {
        timeout: REPLY_TIMEOUT,
        refusals: &["LOADING", "READONLY", "TRYAGAIN"],
        ..Client::new(number, &addresses, seen, seed)
    };
    wait::until("the database", WAIT_TIMEOUT, || async {
        Ok(cmd("GET").arg("first").exec(&mut client(0, &Arc::default()).connect()?)?)
    })
    .await?;

    let objects = OBJECTS.map(|object| (object, Arc::new(Observations::default())));
    let mut workers = Vec::new();
    for (number, (object, seen)) in (1..).zip(objects.iter().chain(&objects).cloned()) {
        let client = client(number, &seen);
        workers.push(thread::spawn(move || client.work_on(object)));
    }
    let storm_result = splits::weather(&mut cluster, &schedule, &mut campaign).await;
    for (_, seen) in &objects {
        seen.is_over.store(true, Ordering::Relaxed);
    }
    let new_shards = storm_result?;
    let verdicts = tokio::task::block_in_place(|| {
        workers.into_iter().for_each(|worker| worker.join().unwrap());
        objects
            .map(|(object, seen)| client(0, &seen).judge(object, &mut campaign).with_context(|| format!("{object:?}")))
    });
    ensure!(verdicts.iter().all(Result::is_ok), "{verdicts:#?}");
    ensure!(new_shards > 0, "the database was never split");
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}
