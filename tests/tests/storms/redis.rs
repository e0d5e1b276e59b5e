//! Redis counters, lists, streams and locks are linearizable in a storm, transfers between accounts are atomic, and no
//! two workers take one job. The clients never resend a command with an unknown outcome.
//!
//! `TEST_SEED=SEED` repeats a storm.
//!
//! Not here: the comparison of each command with a real Redis, and whole applications (tests/redis).

mod cluster_port;
mod jobs;
mod large;
mod splits;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kv_checkers::objects::{self, Timed, UNKNOWN, answered, counter, lock, queue};
use kv_tests::campaign::Campaign;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::data_files;
use kv_tests::gate;
use kv_tests::nemesis::schedule::Schedule;
use kv_tests::nemesis::storm;
use kv_tests::ports::free_port;
use kv_tests::wait;
use kv_tier::{choose, is_long};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use redis::{Cmd, Connection, RedisError, RedisResult, Script, cmd};
use serde_json::json;
use tokio::task::JoinSet;

/// The fewest operations on each object that make its check meaningful.
const OPERATIONS_MIN: usize = 10;
/// Shorter than a node's timeout for a command, so that some outcomes stay unknown.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// Nodes may redirect a command to each other while they disagree about its leader.
const REDIRECTS_MAX: usize = 5;
/// Keys in several shards.
const ACCOUNTS: [&str; 6] = ["ann", "bea", "cid", "dan", "eve", "fay"];

static RELEASE: LazyLock<Script> = LazyLock::new(|| {
    Script::new("if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0")
});
/// This script does not declare its keys.
static TRANSFER: LazyLock<Script> =
    LazyLock::new(|| Script::new("redis.call('decr', ARGV[1]) return redis.call('incr', ARGV[2])"));

/// The port that clients connect to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Port {
    Ordinary,
    Cluster,
}

/// The operations that a client repeats in a loop.
type Step = fn(&mut Client) -> Option<()>;

/// The histories that all clients record, and the state that they share.
#[derive(Default)]
struct Observations {
    counter: Mutex<Vec<Timed<counter::Call>>>,
    list: Mutex<Vec<Timed<queue::Call>>>,
    stream: Mutex<Vec<Timed<queue::Call>>>,
    lock: Mutex<Vec<Timed<u64>>>,
    jobs: Mutex<Vec<Timed<u64>>>,
    sums: Mutex<Vec<i64>>,
    violations: Mutex<Vec<String>>,
    elements: AtomicU64,
    redirects: AtomicU64,
    is_over: AtomicBool,
}

impl Observations {
    /// How many operations were answered on the counter, the list, the stream, the lock, the accounts and the jobs.
    fn counts(&self) -> [usize; 6] {
        [
            answered(&self.counter.lock()),
            answered(&self.list.lock()),
            answered(&self.stream.lock()),
            self.lock.lock().len(),
            self.sums.lock().len(),
            self.jobs.lock().len(),
        ]
    }
}

struct Client {
    number: u64,
    addresses: Vec<String>,
    /// The node for the next command; a random one if `None`.
    node: Option<String>,
    connections: HashMap<String, Connection>,
    port: Port,
    seen: Arc<Observations>,
    random: StdRng,
    timeout: Duration,
    /// The codes of errors that faults may cause. The command was then not applied.
    refusals: &'static [&'static str],
}

fn now() -> u64 {
    static BEGAN: LazyLock<Instant> = LazyLock::new(Instant::now);
    BEGAN.elapsed().as_nanos() as u64
}

/// The number of an element, which is long enough for a few of them to fill a page.
fn element(text: &str) -> u64 {
    text.parse().unwrap_or(u64::MAX)
}

impl Client {
    fn new(number: u64, addresses: &[String], seen: &Arc<Observations>, seed: u64) -> Self {
        Self {
            number,
            addresses: addresses.to_vec(),
            node: None,
            connections: HashMap::new(),
            port: Port::Ordinary,
            seen: Arc::clone(seen),
            random: StdRng::seed_from_u64(seed.wrapping_add(number)),
            timeout: CLIENT_TIMEOUT,
            refusals: &["LOADING", "READONLY", "NOSCRIPT"],
        }
    }

    fn any_node(&mut self) -> String {
        let node = self.random.random_range(0..self.addresses.len());
        self.addresses.get(node).cloned().unwrap_or_default()
    }

    fn connect(&mut self) -> RedisResult<Connection> {
        let address = self.any_node();
        self.connect_to(&address)
    }

    fn connect_to(&self, address: &str) -> RedisResult<Connection> {
        let connection =
            redis::Client::open(format!("redis://{address}"))?.get_connection_with_timeout(CLIENT_TIMEOUT)?;
        connection.set_read_timeout(Some(self.timeout))?;
        Ok(connection)
    }

    /// Sends a command and records its start and end. Returns `None` if it was not applied, and a record without a
    /// reply if its outcome is unknown. On the cluster port, follows `MOVED` and stays with the node that replied.
    fn execute_timed<T>(&mut self, send: impl Fn(&mut Connection) -> RedisResult<T>) -> Option<Timed<Option<T>>> {
        for _ in 0..=REDIRECTS_MAX {
            let node = self.node.take().unwrap_or_else(|| self.any_node());
            let Some(mut connection) = self.connections.remove(&node).or_else(|| self.connect_to(&node).ok()) else {
                break;
            };
            let invoke = now();
            let error = match send(&mut connection) {
                Ok(answer) => {
                    self.connections.insert(node.clone(), connection);
                    self.node = Some(node);
                    return Some(Timed { invoke, complete: now(), observed: Some(answer) });
                }
                Err(error) if error.is_io_error() || error.code() == Some("UNKNOWN") => {
                    return Some(Timed { invoke, complete: UNKNOWN, observed: None });
                }
                Err(error) => error,
            };
            self.node = self.redirect_target(&error);
            if self.node.is_none() {
                self.refused(&error);
                return None;
            }
            self.seen.redirects.fetch_add(1, Ordering::Relaxed);
            self.connections.insert(node, connection);
        }
        thread::sleep(Duration::from_millis(50));
        None
    }

    /// Only a cluster port may redirect, and only to another one.
    fn redirect_target(&self, error: &RedisError) -> Option<String> {
        let (target, _slot) = error.redirect_node().filter(|_| self.port == Port::Cluster)?;
        self.addresses.iter().find(|address| *address == target).cloned()
    }

    fn refused(&self, error: &RedisError) {
        let wrapped = error.detail().and_then(kv_resp::error_code).filter(|_| error.code() == Some("NOTAPPLIED"));
        let is_expected = wrapped.or(error.code()).is_some_and(|code| self.refusals.contains(&code))
            || error.to_string().contains("clock");
        if !is_expected {
            self.seen.violations.lock().push(error.to_string());
        }
    }

    fn query<T: redis::FromRedisValue>(&mut self, command: &Cmd) -> Option<Timed<Option<T>>> {
        self.execute_timed(|connection| command.query(connection))
    }

    fn count(&mut self) -> Option<()> {
        let Timed { invoke, complete, observed } = self.query(cmd("HINCRBY").arg("counts").arg("hits").arg(1))?;
        self.seen.counter.lock().push(Timed { invoke, complete, observed: counter::Call::Increment(observed) });
        self.read_count()
    }

    fn read_count(&mut self) -> Option<()> {
        let Timed { invoke, complete, observed } = self.query::<Option<u64>>(cmd("HGET").arg("counts").arg("hits"))?;
        self.seen.counter.lock().push(Timed {
            invoke,
            complete,
            observed: counter::Call::Read(observed?.unwrap_or(0)),
        });
        Some(())
    }

    fn push(&mut self, mut command: Cmd, into: fn(&Observations) -> &Mutex<Vec<Timed<queue::Call>>>) -> Option<()> {
        let number = self.seen.elements.fetch_add(1, Ordering::Relaxed);
        let Timed { invoke, complete, .. } = self.query::<redis::Value>(command.arg(format!("{number:0>200}")))?;
        into(&self.seen).lock().push(Timed { invoke, complete, observed: queue::Call::Push(number) });
        Some(())
    }

    fn produce(&mut self) -> Option<()> {
        self.push(cmd("RPUSH").arg("list").clone(), |seen| &seen.list);
        self.push(cmd("XADD").arg("stream").arg("*").arg("n").clone(), |seen| &seen.stream)
    }

    /// Pops from the list and reads from the stream. Returns whether both were empty.
    fn consume(&mut self) -> Option<bool> {
        // Pops without a destination, or moves the element to a key in another slot or in the same slot.
        let pop = match self.random.random_range(0..3) {
            0 => cmd("LPOP").arg("list").clone(),
            1 => cmd("LMOVE").arg(&["list", "taken", "LEFT", "RIGHT"]).clone(),
            _ => cmd("BLMOVE").arg(&["list", "{list}taken", "LEFT", "RIGHT", "0.1"]).clone(),
        };
        let Timed { invoke, complete, observed: listed } = self.query::<Option<String>>(&pop)?;
        let observed = queue::Call::Pop(listed.clone().flatten().as_deref().map(element));
        self.seen.list.lock().push(Timed { invoke, complete, observed });
        let read = cmd("XREADGROUP").arg(&["GROUP", "all", "one", "COUNT", "1", "STREAMS", "stream", ">"]).clone();
        type Entries = Option<Vec<(String, Vec<(String, Vec<String>)>)>>;
        let Timed { invoke, complete, observed: read } = self.query::<Entries>(&read)?;
        let fields = read.iter().flatten().flatten().flat_map(|(_, entries)| entries).flat_map(|(_, fields)| fields);
        let observed = queue::Call::Pop(fields.last().map(|text| element(text)));
        self.seen.stream.lock().push(Timed { invoke, complete, observed });
        Some(listed == Some(None) && read == Some(None))
    }

    fn lock(&mut self) -> Option<()> {
        let token = format!("{}:{}", self.number, now());
        let taken = self.query::<Option<String>>(cmd("SET").arg("lock").arg(&token).arg("NX").arg("GET"))?;
        let own = match taken.observed? {
            None => {
                thread::sleep(Duration::from_millis(5));
                self.seen.lock.lock().push(Timed { invoke: taken.complete, complete: now(), observed: self.number });
                token
            }
            // This client holds the lock from an attempt whose reply was lost.
            Some(holder) if holder.starts_with(&format!("{}:", self.number)) => holder,
            Some(_) => return None,
        };
        self.execute_timed(|connection| RELEASE.key("lock").arg(&own).invoke::<u8>(connection)).map(drop)
    }

    fn bank(&mut self) -> Option<()> {
        let [from, to] = [(); 2].map(|()| ACCOUNTS.get(self.random.random_range(0..ACCOUNTS.len())).copied());
        self.execute_timed(|connection| TRANSFER.arg(from).arg(to).invoke::<i64>(connection));
        self.execute_timed(|connection| {
            cmd("WATCH").arg(from).exec(connection)?;
            let had = cmd("GET").arg(from).query::<Option<i64>>(connection)?.unwrap_or(0);
            redis::pipe()
                .atomic()
                .cmd("SET")
                .arg(from)
                .arg(had - 1)
                .cmd("INCR")
                .arg(to)
                .query::<redis::Value>(connection)
        });
        let balances = self.query::<Vec<Option<i64>>>(cmd("MGET").arg(&ACCOUNTS))?.observed?;
        self.seen.sums.lock().push(balances.into_iter().flatten().sum());
        Some(())
    }
}

/// Starts the cluster for a schedule, and returns it with the addresses of its Redis ports.
async fn start(schedule: &Schedule, port: Port) -> Result<(Cluster, Vec<String>)> {
    let setting = if port == Port::Cluster { "redis_cluster_listen" } else { "redis_listen" };
    let (mut cluster, mut addresses) = (Cluster::start(storm::settings(schedule.nodes)).await?, Vec::new());
    cluster.create_database(0).await?;
    for number in 1..=schedule.nodes {
        let address = format!("127.0.0.1:{}", free_port()?);
        cluster.node(number).add_line(format!("{setting} = {address:?}"))?;
        addresses.push(address);
        cluster.node_mut(number).stop().await?;
        cluster.restart(number).await?;
    }
    Ok((cluster, addresses))
}

#[tokio::test(flavor = "multi_thread")]
async fn counters_lists_streams_and_locks_are_linearizable_in_a_storm() -> Result<()> {
    run_storm(Port::Ordinary, Duration::from_secs(choose(15, 45))).await
}

async fn run_storm(port: Port, length: Duration) -> Result<()> {
    let _alone = gate::only_storm().await;
    let seed = kv_tier::seed();
    let schedule = Schedule::random(seed, 4, length);
    let mut campaign = storm::campaign(if port == Port::Cluster { "redis-cluster" } else { "redis" }, &schedule);
    let (mut cluster, addresses) = start(&schedule, port).await?;
    let seen = Arc::new(Observations::default());
    let client = |number| Client { port, ..Client::new(number, &addresses, &seen, seed) };
    // Each attempt chooses a node at random, because the cluster port redirects commands to their leader.
    let attempts = AtomicU64::new(0);
    let connect = || client(attempts.fetch_add(1, Ordering::Relaxed)).connect();
    wait::until("a stream with a group", WAIT_TIMEOUT, || async {
        let made = cmd("XGROUP").arg(&["CREATE", "stream", "all", "0", "MKSTREAM"]).exec(&mut connect()?);
        Ok(made.or_else(|error| if error.code() == Some("BUSYGROUP") { Ok(()) } else { Err(error) })?)
    })
    .await?;
    let steps: [Step; 5] =
        [Client::count, Client::produce, |client| client.consume().map(drop), Client::lock, Client::bank];
    let mut steps = steps.repeat(choose(2, 3));
    if port == Port::Cluster {
        steps.push(Client::check_slot_map);
        // A node needs keys to choose a split point.
        let filler: Vec<(String, u8)> = (0..1000).map(|number| (format!("filler:{number}"), 0)).collect();
        let fill = || async { Ok(cmd("MSET").arg(&filler).exec(&mut connect()?)?) };
        wait::until("keys in every shard", WAIT_TIMEOUT, fill).await?;
    }
    let work = |(number, step): (u64, Step)| {
        let mut client = client(number);
        thread::spawn(move || {
            while !client.seen.is_over.load(Ordering::Relaxed) {
                step(&mut client);
                thread::sleep(Duration::from_millis(client.random.random_range(0..choose(60_u64, 20))));
            }
        })
    };
    let clients: Vec<_> = (1..).zip(steps).map(work).collect();
    let workers: JoinSet<_> =
        (1..=2).map(|number| jobs::work(number, addresses.clone(), Arc::clone(&seen), seed)).collect();
    let storm_result = match port {
        Port::Ordinary => storm::inject_faults(&mut cluster, &schedule, &mut campaign).await.map(|_| 0),
        Port::Cluster => splits::weather(&mut cluster, &schedule, &mut campaign).await,
    };
    if storm_result.is_ok() && !is_long() {
        // If this wait fails, `judge` reports it, after any violation that explains it.
        let _ = wait::until("enough operations to check", WAIT_TIMEOUT, || async {
            ensure!(seen.counts().iter().all(|count| *count >= OPERATIONS_MIN));
            Ok(())
        })
        .await;
    }
    seen.is_over.store(true, Ordering::Relaxed);
    let new_shards = storm_result?;
    workers.join_all().await;
    let mut last = client(0);
    tokio::task::block_in_place(|| {
        clients.into_iter().for_each(|client| client.join().expect("a client panicked"));
        let until = Instant::now() + WAIT_TIMEOUT;
        while last.consume() != Some(true) || last.read_count().is_none() {
            assert!(Instant::now() < until, "the queues were not drained");
        }
    });
    judge(&seen, &mut campaign)?;
    if port == Port::Cluster {
        let redirects = seen.redirects.load(Ordering::Relaxed);
        campaign.describe(json!({"redirects": redirects}));
        ensure!(redirects > 0 && new_shards > 0, "{redirects} redirects and {new_shards} splits prove too little");
    }
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}

fn judge(seen: &Observations, campaign: &mut Campaign) -> Result<()> {
    let done = seen.counts();
    let (counted, list, stream, held, sums) =
        (seen.counter.lock(), seen.list.lock(), seen.stream.lock(), seen.lock.lock(), seen.sums.lock());
    for (checker, operations) in
        ["counter", "queue", "queue", "lock", "account_sums", "redis_jobs"].into_iter().zip(done)
    {
        campaign.judged_by(checker, operations);
    }
    let wrong_sums = sums.iter().filter(|sum| **sum != 0).map(|sum| format!("accounts that sum to {sum}")).collect();
    let found = [
        counter::judge(&counted),
        queue::judge(&list),
        queue::judge(&stream),
        lock::judge(&held),
        wrong_sums,
        objects::jobs::judge(&seen.jobs.lock()),
        seen.violations.lock().clone(),
    ];
    campaign.count_violations(found.iter().map(Vec::len).sum());
    ensure!(
        found.iter().all(Vec::is_empty),
        "{:#?}",
        found.map(|mut found| found.drain(..).take(5).collect::<Vec<_>>())
    );
    ensure!(done.iter().all(|count| *count >= OPERATIONS_MIN), "too few operations to check: {done:?}");
    Ok(())
}
