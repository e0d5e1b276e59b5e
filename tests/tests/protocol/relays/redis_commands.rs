//! Redis commands of concurrent clients share the relay's stream to a leader, and each gets its own reply.

use std::cell::Cell;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose};
use redis::{Cmd, Connection, FromRedisValue};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::fixture::{LARGE_BYTES, RelayCluster, SOURCE, labelled_value};

const SHARDS: u32 = 4;
const COUNTING_CLIENTS: usize = 8;
/// Enough keys that each client uses several shards.
const COUNTERS_PER_CLIENT: usize = 4;

/// The number of large values in one reply.
const LARGE_VALUES: usize = 4;
/// Requests above 64 KiB leave the relay's stream.
const LARGE_REQUEST_BYTES: usize = 100 << 10;

/// The errors which promise that a command was not applied.
const NOT_APPLIED: [&str; 3] = ["LOADING", "TRYAGAIN", "NOTAPPLIED"];

/// Returns the request that creates Redis database 0.
pub(crate) fn redis_keyspace() -> CreateKeyspaceRequest {
    CreateKeyspaceRequest { name: "redis0".to_owned(), shards: SHARDS, ..CreateKeyspaceRequest::default() }
}

struct RedisClient {
    address: String,
    connection: Option<Connection>,
}

fn connect(address: &str) -> Result<Connection> {
    let connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    connection.set_read_timeout(Some(HANG_TIMEOUT))?;
    connection.set_write_timeout(Some(HANG_TIMEOUT))?;
    Ok(connection)
}

impl RedisClient {
    fn new(address: &str) -> Self {
        Self { address: address.to_owned(), connection: None }
    }

    /// Repeats a command only if it was not applied, and then on a new connection.
    async fn query<T: FromRedisValue + Send + 'static>(&mut self, command: &Cmd) -> Result<T> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            let address = self.address.clone();
            let connection = self.connection.take();
            let command = command.clone();
            let attempt = move || {
                let mut connection = connection.map_or_else(|| connect(&address), Ok)?;
                let reply = command.query::<T>(&mut connection);
                anyhow::Ok((connection, reply))
            };
            match spawn_blocking(attempt).await?? {
                (connection, Ok(reply)) => {
                    self.connection = Some(connection);
                    return Ok(reply);
                }
                (_, Err(error)) => {
                    let is_not_applied = error.code().is_some_and(|code| NOT_APPLIED.contains(&code));
                    ensure!(is_not_applied && Instant::now() < deadline, "a Redis command failed: {error}");
                }
            }
        }
    }
}

/// Clients that increment their own counters, and one client with large requests and replies.
pub(crate) struct RedisLoad {
    address: String,
    prefix: &'static str,
    /// The completed rounds of each client. The last client sends the large commands.
    rounds: [Cell<usize>; COUNTING_CLIENTS + 1],
    is_done: Cell<bool>,
}

impl RedisLoad {
    /// No earlier load may have used `prefix`.
    pub(crate) fn new(address: &str, prefix: &'static str) -> Self {
        Self { address: address.to_owned(), prefix, rounds: Default::default(), is_done: Cell::new(false) }
    }

    /// Runs the clients until `steps` has ended, and checks every reply.
    pub(crate) async fn run_during(&self, steps: impl Future<Output = Result<()>>) -> Result<()> {
        let steps = async {
            timeout(HANG_TIMEOUT * 4, steps).await.context("the steps beside the Redis clients hang")??;
            self.is_done.set(true);
            anyhow::Ok(())
        };
        let counters = try_join_all((0..COUNTING_CLIENTS).map(|client| self.count(client)));
        tokio::try_join!(steps, counters, self.send_large_commands())?;
        Ok(())
    }

    /// Waits until each client has completed a round that began after this call.
    pub(crate) async fn progress(&self) -> Result<()> {
        let goals = self.rounds.each_ref().map(|rounds| rounds.get() + choose(2, 20));
        wait::until("each Redis client to make progress", HANG_TIMEOUT, || async {
            let has_progressed = self.rounds.iter().zip(goals).all(|(rounds, goal)| rounds.get() >= goal);
            ensure!(has_progressed, "the rounds are {:?} instead of {goals:?}", self.rounds);
            Ok(())
        })
        .await
    }

    /// Does not pause, so that a leader's crash interrupts some increments.
    async fn count(&self, client: usize) -> Result<()> {
        let mut connection = RedisClient::new(&self.address);
        let rounds = &self.rounds[client];
        while !self.is_done.get() {
            for counter in 0..COUNTERS_PER_CLIENT {
                let key = format!("{}{client}/{counter}", self.prefix);
                let count: usize = connection.query(redis::cmd("INCR").arg(&key)).await?;
                ensure!(count == rounds.get() + 1, "increment {} of {key} returned {count}", rounds.get() + 1);
            }
            rounds.set(rounds.get() + 1);
        }
        Ok(())
    }

    async fn send_large_commands(&self) -> Result<()> {
        let mut connection = RedisClient::new(&self.address);
        // The hash tag puts the keys into one shard, whose leader then builds the whole reply.
        let keys: Vec<String> = (0..LARGE_VALUES).map(|number| format!("{{{}}}{number}", self.prefix)).collect();
        let values: Vec<Vec<u8>> = keys.iter().map(|key| labelled_value(key, LARGE_BYTES).to_vec()).collect();
        for (key, value) in keys.iter().zip(&values) {
            connection.query::<()>(redis::cmd("SET").arg(key).arg(&value[..])).await?;
        }
        let rounds = &self.rounds[COUNTING_CLIENTS];
        while !self.is_done.get() {
            let found: Vec<Vec<u8>> = connection.query(redis::cmd("MGET").arg(&keys)).await?;
            ensure!(found == values, "MGET returned wrong values");

            let key = format!("{}request/{}", self.prefix, rounds.get() % SHARDS as usize);
            let value = labelled_value(&rounds.get().to_string(), LARGE_REQUEST_BYTES).to_vec();
            connection.query::<()>(redis::cmd("SET").arg(&key).arg(&value[..])).await?;
            let found: Vec<u8> = connection.query(redis::cmd("GET").arg(&key)).await?;
            ensure!(found == value, "GET returned a wrong value of {key}");
            rounds.set(rounds.get() + 1);
            gate::throttle().await;
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn relayed_redis_commands_are_applied_once_and_get_their_own_replies_across_a_leader_crash() -> Result<()> {
    let mut relayed = RelayCluster::start(Settings::default(), &[redis_keyspace()]).await?;
    let load = RedisLoad::new(&relayed.enable_redis_port().await?, "key/");
    load.run_during(async {
        load.progress().await?;
        relayed.cluster.node_mut(SOURCE).kill().await?;
        load.progress().await.context("after the crash")?;
        relayed.cluster.restart(SOURCE).await?;
        relayed.settle().await?;
        load.progress().await.context("after the source has become the leader again")
    })
    .await?;
    relayed.cluster.finish_storm().await
}
