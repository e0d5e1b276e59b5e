//! A Redis transaction is atomic although absent keys have no rows: WATCH notices keys that come and go, and FLUSHDB
//! misses no key. A command that is repeated takes effect once.
//!
//! The hash tags `{a}` and `{b}` belong to different shards.
//!
//! Not here: the WATCH recipe under faults (`storms::redis`).

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use kv_proto::pb::redis::v1::redis_peer_service_client::RedisPeerServiceClient;
use kv_proto::pb::redis::v1::redis_service_client::RedisServiceClient;
use kv_proto::pb::redis::v1::{Command, EvaluateRequest, ExecuteRequest, Job};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::{BatchWriteRequest, Condition, GetRequest, ReadOptions, RequestHeader, Session};
use kv_proto::redis_rows::Sort;
use kv_proto::slot::Slot;
use kv_resp::Reply;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::resp;
use tokio::net::TcpStream;
use tokio::time::timeout;

struct Connection(TcpStream);

impl Connection {
    async fn open(address: &str) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Self(stream))
    }

    /// Pipelines commands that are separated by semicolons, and returns the reply to the last.
    async fn run(&mut self, lines: &str) -> Result<Reply> {
        let commands: Vec<Vec<&str>> = lines.split("; ").map(|line| line.split(' ').collect()).collect();
        let reply = timeout(HANG_TIMEOUT, resp::exchange(&mut self.0, &commands, |_| {})).await??;
        if let Reply::Error(error) = &reply {
            bail!("{lines:.80}: {error}");
        }
        Ok(reply)
    }

    /// Returns whether a transaction ran.
    async fn exec(&mut self, lines: &str) -> Result<bool> {
        Ok(self.run(&format!("MULTI; {lines}; EXEC")).await? != Reply::NullArray)
    }
}

/// Starts a cluster whose database has two shards, and returns the addresses of its Redis ports.
async fn start(nodes: usize) -> Result<(Cluster, Vec<String>)> {
    let mut cluster = Cluster::start(Settings::default().nodes(nodes).shards(2)).await?;
    cluster.create_database(0).await?;
    let addresses = cluster.enable_redis_ports().await?;
    for address in &addresses {
        let write = || async { Connection::open(address).await?.run("DEL {a} {b}").await };
        wait::until("the database", HANG_TIMEOUT, write).await?;
    }
    Ok((cluster, addresses))
}

fn command(line: &str) -> Command {
    Command { words: line.split(' ').map(|word| word.to_owned().into()).collect() }
}

fn header() -> Option<RequestHeader> {
    raw::header().map(|header| RequestHeader { keyspace: "redis0".to_owned(), ..header })
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_notices_every_write_that_leaves_a_key_as_it_was() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let mut watcher = Connection::open(&addresses[0]).await?;
    let mut rival = Connection::open(&addresses[0]).await?;
    let cases: [(&str, &[&str]); 10] = [
        ("DEL {a}k", &["SET {a}k 1", "DEL {a}k"]),
        ("DEL {a}k", &["MULTI; RPUSH {a}k 1; LPOP {a}k; EXEC"]),
        ("DEL {a}k", &["MULTI; SET {b}x 1; SET {a}k 1; DEL {a}k; EXEC"]),
        ("DEL {a}k", &["SET {a}k 1 PX 1"]),
        ("DEL {a}k", &["SET {a}k 1", "FLUSHDB"]),
        ("SET {a}k 1", &["DEL {a}k", "SET {a}k 1"]),
        ("SET {a}k 1", &["SET {a}k 1"]),
        ("DEL {a}k; HSET {a}k f 1", &["HSET {a}k f 1"]),
        ("DEL {a}k; HSET {a}k f 1", &["HINCRBY {a}k f 0"]),
        ("DEL {a}k; RPUSH {a}k 1", &["LTRIM {a}k 0 -1"]),
    ];
    for (before, writes) in cases {
        for (watch, body) in [
            ("WATCH {a}k", "SET {a}x 1"),
            ("WATCH {a}k", "GET {a}x"),
            ("WATCH {b}k {a}k", "SET {b}x 1"),
            ("WATCH {b}k {a}k", "GET {b}x"),
        ] {
            rival.run(before).await?;
            watcher.run(watch).await?;
            ensure!(watcher.exec(body).await?, "{body} was aborted for nothing, after {before}");
            let existed = watcher.run(&format!("{watch}; EXISTS {{a}}k")).await?;
            for write in writes {
                rival.run(write).await?;
            }
            wait::until("the key with a TTL to expire", HANG_TIMEOUT, || async {
                let exists = Connection::open(&addresses[0]).await?.run("EXISTS {a}k").await?;
                ensure!(exists == existed, "EXISTS returns {exists:?}");
                Ok(())
            })
            .await?;
            ensure!(!watcher.exec(body).await?, "{body} ran after {watch} and {writes:?}");
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_notices_a_key_that_came_and_went_across_changes_of_its_shard() -> Result<()> {
    let (mut cluster, addresses) = start(3).await?;
    let mut admin = cluster.admin().await?;
    let mut watcher = Connection::open(&addresses[0]).await?;
    let mut rival = Connection::open(&addresses[0]).await?;
    let first = admin.first_shard("redis0").await?;
    for event in ["transfer", "transfer back", "merge", "restart", "split"] {
        watcher.run("WATCH {a}k").await?;
        rival.run("SET {a}k 1").await?;
        match event {
            "transfer" | "transfer back" => {
                let node = if event == "transfer" { 2 } else { 3 };
                let transfer = || async {
                    let mut admin = admin.clone();
                    admin.lead_all(node).await;
                    for shard in admin.shard_ids("redis0").await? {
                        ensure!(admin.leader(shard).await? == node);
                    }
                    Ok(())
                };
                wait::until("the leader transfers", HANG_TIMEOUT, transfer).await?;
            }
            "merge" => admin.merge_and_wait(first).await?,
            "split" => drop(admin.split_and_wait(first, "{a}").await?),
            _ => {
                cluster.node_mut(3).stop().await?;
                cluster.restart(3).await?;
            }
        }
        rival.run("DEL {a}k").await?;
        ensure!(!watcher.exec("SET {b}x 1").await?, "EXEC ran across the {event}");
    }
    cluster.finish().await
}

/// The log of the shard that gave out the version never shows the writes.
#[tokio::test(flavor = "multi_thread")]
async fn watch_notices_a_key_that_came_and_went_between_a_split_and_a_merge() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let mut admin = cluster.admin().await?;
    let mut watcher = Connection::open(&addresses[0]).await?;
    let mut rival = Connection::open(&addresses[0]).await?;
    let first = admin.first_shard("redis0").await?;
    watcher.run("WATCH {b}k").await?;
    admin.split_and_wait(first, "{b}").await?;
    rival.run("SET {b}k 1").await?;
    rival.run("DEL {b}k").await?;
    admin.merge_and_wait(first).await?;
    ensure!(!watcher.exec("SET {b}x 1").await?, "EXEC missed the writes in the other shard");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn watching_absent_keys_beside_other_deletions_aborts_nothing() -> Result<()> {
    const TRANSACTIONS: usize = 200;
    let (cluster, addresses) = start(1).await?;
    let is_over = AtomicBool::new(false);
    let churn = async |tag: &str| {
        let mut connection = Connection::open(&addresses[0]).await?;
        let keys: Vec<_> = (0..20).map(|number| format!("{tag}other{number}")).collect();
        while !is_over.load(Ordering::Relaxed) {
            connection.run(&format!("MSET {} 1", keys.join(" 1 "))).await?;
            connection.run(&format!("DEL {}", keys.join(" "))).await?;
        }
        anyhow::Ok(())
    };
    let create = async {
        let mut connection = Connection::open(&addresses[0]).await?;
        let mut aborts = 0;
        for (number, tag) in ["{a}", "{b}"].iter().cycle().take(TRANSACTIONS).enumerate() {
            connection.run(&format!("WATCH {{a}}{number} {tag}lock")).await?;
            aborts += usize::from(!connection.exec(&format!("SET {tag}last 1; SET {{a}}{number} 1")).await?);
        }
        is_over.store(true, Ordering::Relaxed);
        Ok(aborts)
    };
    let (aborts, (), ()) = tokio::try_join!(create, churn("{a}"), churn("{b}"))?;
    ensure!(aborts == 0, "{aborts} of {TRANSACTIONS} transactions were aborted");
    cluster.finish().await
}

/// The requests stand for a round whose leader pauses between its evaluation and its commit.
#[tokio::test(flavor = "multi_thread")]
async fn a_late_commit_is_refused_after_a_write_of_a_watched_key_or_after_its_expiry() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let mut rival = Connection::open(&addresses[0]).await?;
    let kv = raw::kv(&cluster.endpoints()[0]).await?;
    let commits = async |expected: Expected, other: &'static str| {
        let conditions = [("{a}k", expected), (other, Expected::Exists(false))];
        let conditions =
            conditions.map(|(key, expected)| Condition { key: key.into(), expected: Some(expected) }).into();
        let request = BatchWriteRequest { header: header(), conditions, operations: Vec::new() };
        anyhow::Ok(kv.clone().batch_write(request).await?.into_inner().succeeded)
    };
    for other in ["{a}other", "{b}other"] {
        let read = Some(ReadOptions { tracks_absence: true, ..ReadOptions::default() });
        let found = kv.clone().get(GetRequest { header: header(), key: "{a}k".into(), read }).await?.into_inner();
        let unchanged = Expected::AbsenceVersion(found.absence_version);
        rival.run("SET {a}x 1").await?;
        ensure!(commits(unchanged.clone(), other).await?);
        rival.run("SET {a}k 1").await?;
        rival.run("DEL {a}k").await?;
        ensure!(!commits(unchanged, other).await?, "the batch with {other} missed the key");
        ensure!(commits(Expected::AbsentUntilMs(u64::MAX), other).await?);
        ensure!(!commits(Expected::AbsentUntilMs(1), other).await?, "the batch with {other} committed late");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_job_batch_is_not_applied() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let mut leader = RedisPeerServiceClient::new(raw::channel(&cluster.endpoints()[0]).await?);
    let shard_id = cluster.admin().await?.first_shard("redis0").await?;
    let request = |id: &str, expires_ms| EvaluateRequest {
        shard_id,
        timeout_ms: 10_000,
        jobs: vec![Job { commands: vec![command("INCR {b}count")], ..Job::default() }],
        bundle: Sort::Answers.key(Slot::of(b"b"), &[id.as_bytes()]),
        expires_ms,
        ..EvaluateRequest::default()
    };
    raw::refusal(leader.evaluate(request("late", 1)).await)?;
    leader.evaluate(request("from an older node", 0)).await?;
    ensure!(Connection::open(&addresses[0]).await?.run("GET {b}count").await? == "1".into());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn flushdb_in_a_transaction_misses_no_key_that_moves_between_shards() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let mut flusher = Connection::open(&addresses[0]).await?;
    let mut mover = Connection::open(&addresses[0]).await?;
    // The flush is evaluated by the shard of `{b}`, so these commands are not in its queue.
    let there_and_back =
        ["LMOVE {a}jobs {b}jobs LEFT LEFT", "MULTI; EXISTS {a}; LMOVE {b}jobs {a}jobs LEFT LEFT; EXEC"];
    let pages = format!("RPUSH {{b}}pages{}", format!(" {}", "x".repeat(1000)).repeat(300));
    let staged: String = (0..5000).map(|number| format!(" {number} 1")).collect();
    for trial in 0..40 {
        match trial {
            0 => drop(flusher.run(&pages).await?),
            1 => drop(flusher.run(&format!("MSET{staged}")).await?),
            _ => {}
        }
        mover.run("SET {a}blind 1; RPUSH {a}jobs job").await?;
        let moves = async {
            for line in there_and_back.iter().cycle().take(6) {
                mover.run(line).await?;
            }
            Ok(())
        };
        let flush = if trial % 2 == 0 { "FLUSHDB" } else { "EVAL redis.call('FLUSHDB') 0" };
        let flush = format!("EXISTS {{b}}; SET {{a}}blind 2; {flush}");
        tokio::try_join!(moves, flusher.exec(&flush))?;
        let left = flusher.run("KEYS *").await?;
        ensure!(left == Reply::Array(Vec::new()), "flush {trial} left {left:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn flushdb_in_a_transaction_commits_beside_clients_that_keep_creating_keys() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let is_over = AtomicBool::new(false);
    let create = async |tag: &str| {
        let mut connection = Connection::open(&addresses[0]).await?;
        // The keys are bounded, so that a slow flush does not make the next one slower.
        for number in (0..16).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
            connection.run(&format!("SET {tag}{number} 1; DEL {tag}{}", (number + 8) % 16)).await?;
        }
        anyhow::Ok(())
    };
    let flush = async {
        let mut connection = Connection::open(&addresses[0]).await?;
        for _ in 0..10 {
            connection.exec("FLUSHDB").await?;
        }
        is_over.store(true, Ordering::Relaxed);
        Ok(())
    };
    tokio::try_join!(flush, create("{a}"), create("{b}"))?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_execute_publishes_once() -> Result<()> {
    let (cluster, addresses) = start(1).await?;
    let mut subscriber = redis::Client::open(format!("redis://{}", addresses[0]))?.get_connection()?;
    let mut subscriber = subscriber.as_pubsub();
    subscriber.set_read_timeout(Some(HANG_TIMEOUT))?;
    subscriber.subscribe("news")?;
    let mut service = RedisServiceClient::new(raw::channel(&cluster.endpoints()[0]).await?);
    let requests: [&[&str]; 3] =
        [&["INCR count", "PUBLISH news first"], &["PUBLISH news second"], &["PUBLISH news end"]];
    for (sequence, lines) in (1..).zip(requests) {
        let session = Session { client_id: Bytes::from_static(&[7; 16]), sequence, lowest_unfinished: 1 };
        let header = raw::header().map(|header| RequestHeader { session: Some(session), ..header });
        let request = ExecuteRequest { header, database: 0, commands: lines.iter().copied().map(command).collect() };
        service.execute(request.clone()).await?;
        service.execute(request).await?;
    }
    for expected in ["first", "second", "end"] {
        let message: String = tokio::task::block_in_place(|| subscriber.get_message())?.get_payload()?;
        ensure!(message == expected, "got {message} instead of {expected}");
    }
    cluster.finish().await
}
