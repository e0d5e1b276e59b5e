//! A panic fails one request or job and leaves the node serving; a panic in consensus ends the process.
//!
//! Not here: crashes at failpoints (failpoints); input that must not panic at all (extreme_numbers).

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::join_all;
use futures::stream;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::admin::v1::{BackupSchedule, CreateBackupScheduleRequest, ListBackupSchedulesRequest};
use kv_proto::pb::v1::{
    GetRequest, PipelineCall, PipelineRequest, PutRequest, ScanRequest, ScanStreamRequest, StartWatch, WatchRequest,
    pipeline_call, pipeline_reply, start_watch, watch_request, watch_response,
};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::clients::raw::{self, header};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::ports::free_port;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

/// Each failpoint panics for the requests or jobs that contain its text.
const FAILPOINTS: [&str; 10] = [
    "request.admitted=return(early-bug)",
    "request.served=return(late-bug)",
    "watch.run=return(watch-bug)",
    "http.request=return(http-bug)",
    "redis.submit=return(submit-bug)",
    "redis.evaluated=return(evaluation-bug)",
    "redis.committed=return(commit-bug)",
    "job.start=return(disk forecast)",
    "backup.open=return(backup-bug)",
    "replica.enqueue=return(consensus-bug)",
];

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { header: header(), key: key.into(), value: value.into(), ..Default::default() }
}

fn get(key: &'static str) -> GetRequest {
    GetRequest { header: header(), key: key.into(), read: None }
}

fn is_panic(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Internal { why, outcome: Outcome::Unknown } if why.contains("panic"))
}

async fn panics(cluster: &Cluster, scope: &str) -> Result<u64> {
    cluster.counter_total(&format!("kv_panics_total{{scope=\"{scope}\"}}")).await
}

/// Sends inline Redis commands at once, and returns their one-line replies until the connection closes.
async fn redis(address: &str, commands: &[&str]) -> Result<Vec<String>> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("{}\r\n", commands.join("\r\n")).as_bytes()).await?;
    let mut lines = BufReader::new(stream).lines();
    let mut replies = Vec::new();
    while replies.len() < commands.len()
        && let Ok(Some(line)) = timeout(HANG_TIMEOUT, lines.next_line()).await?
    {
        replies.push(line);
    }
    Ok(replies)
}

/// Waits until Redis commands are served. The first one creates the database.
async fn await_redis(address: &str) -> Result<()> {
    wait::until("a Redis command to succeed", HANG_TIMEOUT, || async {
        let replies = redis(address, &["SET first 1"]).await?;
        ensure!(replies == ["+OK"], "{replies:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_panic_fails_its_request_or_job_and_ends_the_node_only_in_consensus() -> Result<()> {
    let backups = tempfile::tempdir()?;
    let redis_address = format!("127.0.0.1:{}", free_port()?);
    let settings = Settings::default().nodes(1).shards(1).line(format!("redis_listen = {redis_address:?}"));
    let mut cluster = Cluster::start(settings.line(format!("backup_folder = {:?}", backups.path()))).await?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_failpoints(Some(FAILPOINTS.join(";")));
    cluster.restart(1).await?;

    unary_calls(&cluster).await.context("unary calls")?;
    pipeline(&cluster).await.context("the pipeline")?;
    streams(&cluster).await.context("streams")?;
    rest_and_console(&cluster).await.context("HTTP")?;
    ensure!(panics(&cluster, "request").await? == 10);
    redis_commands(&redis_address).await.context("Redis")?;
    ensure!(panics(&cluster, "redis").await? >= 3);
    jobs(&cluster, &backups.path().display().to_string()).await.context("jobs")?;
    wait::until("all budgets to be released", HANG_TIMEOUT, || async {
        for gauge in ["kv_requests_in_flight", "kv_request_in_flight_bytes", "kv_unread_answer_bytes", "kv_watches"] {
            ensure!(cluster.counter_total(gauge).await? == 0, "{gauge} is not zero");
        }
        Ok(())
    })
    .await?;
    ensure!(logs::contains(&cluster.node(1).log(), "failpoint request.admitted")?, "the panic is not logged");

    // A request handler calls into consensus here.
    ensure!(raw::kv(&cluster.node(1).address()).await?.put(put("k", "consensus-bug")).await.is_err());
    let status =
        cluster.node_mut(1).end_within(HANG_TIMEOUT).await?.context("the node survived a panic in consensus")?;
    ensure!(status.code().is_none(), "the node did not abort: {status}");
    cluster.discard().await
}

async fn unary_calls(cluster: &Cluster) -> Result<()> {
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    for (key, value, is_applied) in [("early", "early-bug", false), ("late", "late-bug", true)] {
        let error = raw::refusal(kv.put(put(key, value)).await)?;
        ensure!(is_panic(&error), "{error:?}");
        ensure!(kv.get(get(key)).await?.into_inner().entry.is_some() == is_applied, "{key}");
    }
    Ok(())
}

/// Calls panic at admission, after their write and while they run. The other calls of the stream succeed.
async fn pipeline(cluster: &Cluster) -> Result<()> {
    use pipeline_call::Request::{Get, Put};
    let requests = [
        (Put(put("a", "early-bug")), true),
        (Put(put("b", "1")), false),
        (Put(put("c", "late-bug")), true),
        (Get(get("late-bug")), true),
        (Get(get("b")), false),
    ];
    let calls = (0..).zip(&requests).map(|(id, (request, _))| PipelineCall { id, request: Some(request.clone()) });
    let messages = stream::iter([PipelineRequest { calls: calls.collect(), ..Default::default() }]);
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    let mut replies = kv.pipeline(messages).await?.into_inner();
    let mut panicked = BTreeMap::new();
    while let Some(message) = timeout(HANG_TIMEOUT, replies.message()).await?? {
        for reply in message.replies {
            let error = if let Some(pipeline_reply::Response::Failure(failure)) = reply.response {
                Some(ServiceError::from_failure(failure))
            } else {
                None
            };
            ensure!(error.as_ref().is_none_or(is_panic), "call {}: {error:?}", reply.id);
            panicked.insert(reply.id, error.is_some());
        }
    }
    ensure!(panicked.values().eq(requests.iter().map(|(_, panics)| panics)), "{panicked:?}");
    Ok(())
}

async fn streams(cluster: &Cluster) -> Result<()> {
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    let scan = ScanRequest { header: header(), prefix: "late-bug".into(), page_size: 10, ..Default::default() };
    let mut pages = kv.scan_stream(ScanStreamRequest { scan: Some(scan), limit: 0 }).await?.into_inner();
    let status = pages.message().await.err().context("the scan did not fail")?;
    ensure!(is_panic(&ServiceError::from_status(&status)), "{status:?}");

    let start = |watch_id, key: &'static str| {
        let start =
            StartWatch { header: header(), keys: Some(start_watch::Keys::Key(key.into())), ..Default::default() };
        WatchRequest { watch_id, request: Some(watch_request::Request::Start(start)) }
    };
    // The watches end when this function returns and drops the sender.
    let (sender, requests) = tokio::sync::mpsc::channel(2);
    sender.send(start(1, "watch-bug")).await?;
    sender.send(start(2, "watched")).await?;
    let mut responses = kv.watch(ReceiverStream::new(requests)).await?.into_inner();
    let (mut has_failed, mut has_changes) = (false, false);
    while !(has_failed && has_changes) {
        let message = timeout(HANG_TIMEOUT, responses.message()).await??.context("the watch stream ended")?;
        match (message.watch_id, message.response) {
            (1, Some(watch_response::Response::Ended(failure))) => {
                ensure!(is_panic(&ServiceError::from_failure(failure)));
                has_failed = true;
            }
            (2, Some(watch_response::Response::Started(_))) => drop(kv.put(put("watched", "1")).await?),
            (2, Some(watch_response::Response::Changes(changes))) => has_changes |= !changes.changes.is_empty(),
            other => bail!("{other:?}"),
        }
    }
    Ok(())
}

async fn rest_and_console(cluster: &Cluster) -> Result<()> {
    let address = cluster.node(1).http_address();
    for path in ["/v1/keyspaces/default/keys/early-bug", "/v1/nodes?http-bug", "/console/overview?http-bug"] {
        let (status, body) = http::get(&address, path).await?;
        ensure!(status == 500 && body.contains("panic") && body.contains("NOT_APPLIED"), "{path}: {status} {body}");
    }
    ensure!(http::get(&address, "/console/overview").await?.0 == 200);
    Ok(())
}

async fn redis_commands(address: &str) -> Result<()> {
    await_redis(address).await?;
    let replies = redis(address, &["INCR {t}n", "SET {t}a evaluation-bug", "INCR {t}n", "EXISTS {t}a"]).await?;
    let [first, failed, second, exists] = &replies[..] else { bail!("{replies:?}") };
    ensure!(failed.starts_with("-ERR internal error") && [first, second, exists] == [":1", ":2", ":0"], "{replies:?}");
    // Only a panic in the connection's own task closes the connection.
    for (command, code, exists) in
        [("SET {t}a submit-bug", None, ":0"), ("SET {t}a commit-bug", Some("-UNKNOWN"), ":1")]
    {
        let replies = redis(address, &[command]).await?;
        ensure!(replies.first().and_then(|reply| reply.split(' ').next()) == code, "{command}: {replies:?}");
        ensure!(redis(address, &["EXISTS {t}a"]).await? == [exists], "after {command}");
    }
    Ok(())
}

async fn jobs(cluster: &Cluster, directory: &str) -> Result<()> {
    wait::until("the job to be restarted", HANG_TIMEOUT, || async {
        ensure!(panics(cluster, "job").await? >= 2);
        Ok(())
    })
    .await?;
    wait::until("the job to count as stalled", HANG_TIMEOUT, || async {
        ensure!(cluster.counter_total("kv_stalled_jobs").await? == 1);
        Ok(())
    })
    .await?;
    let findings = kvctl::expect(&cluster.endpoints(), &["-o", "json", "doctor"], 5).await?.stdout;
    ensure!(["job-stalled", "disk forecast", "panicking"].iter().all(|part| findings.contains(part)), "{findings}");
    let mut admin = raw::admin(&cluster.node(1).address()).await?;
    for (name, archive) in [("backup-bug", true), ("healthy", false)] {
        let target = format!("{directory}/{name}");
        let schedule = BackupSchedule { name: name.into(), target, every_seconds: 3600, archive, ..Default::default() };
        admin
            .create_backup_schedule(with_change_timeout(CreateBackupScheduleRequest {
                schedule: Some(schedule),
                replace: false,
            }))
            .await?;
    }
    wait::until("one schedule to fail and the other to succeed", HANG_TIMEOUT, || async {
        let schedules =
            admin.clone().list_backup_schedules(ListBackupSchedulesRequest {}).await?.into_inner().schedules;
        ensure!(schedules.len() == 2);
        for schedule in schedules {
            let state = schedule.state.unwrap_or_default();
            let shows_panic = state.failure.contains("panic") && state.archive_failure.contains("panic");
            ensure!(if schedule.archive { shows_panic } else { state.done_ms > 0 }, "{}: {state:?}", schedule.name);
        }
        Ok(())
    })
    .await
}

/// The scripts read keys of other shards, so their threads wait on the node's runtime when the log fails.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fills_while_redis_commands_wait_causes_no_panic() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(&directory.path().join("disk"))?;
    let address = format!("127.0.0.1:{}", free_port()?);
    let mut cluster = Cluster::start(Settings::default().nodes(1).line(format!("redis_listen = {address:?}"))).await?;
    cluster.create_database(0).await?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).preload(Some(disk.library()));
    cluster.restart(1).await?;
    await_redis(&address).await?;

    let served = || cluster.counter_total("kv_requests_served_total{call=\"get\"}");
    let before = served().await?;
    let scripts = ["a", "b", "c"].map(|key| format!("EVAL \"for i = 1, 2000 do redis.call('GET', i) end\" 1 {key}"));
    let load = join_all(scripts.iter().map(|script| async {
        while redis(&address, &[script.as_str(); 8]).await.is_ok_and(|replies| !replies.is_empty()) {}
    }));
    let fill = async {
        wait::until("the scripts to read other shards", HANG_TIMEOUT, || async {
            ensure!(served().await? > before + 100);
            Ok(())
        })
        .await?;
        disk.arm(Rule { fault: Fault::DiskFull, part: "/log/", suffix: "", skip: 0, times: 1 })?;
        wait::until("the node to find its disk full", HANG_TIMEOUT, || async {
            if let Ok(mut kv) = raw::kv(&cluster.node(1).address()).await {
                let _ = kv.put(put("k", "v")).await;
            }
            let log = cluster.node(1).log();
            ensure!(logs::contains(&log, "the disk is full")? || logs::contains(&log, "panicked")?);
            Ok(())
        })
        .await
    };
    let (_, filled) = timeout(2 * HANG_TIMEOUT, async { tokio::join!(load, fill) }).await?;
    filled?;
    ensure!(!logs::contains(&cluster.node(1).log(), "panicked")?, "the node panicked");
    await_redis(&address).await?;
    ensure!(!cluster.node_mut(1).has_ended()?);
    cluster.finish_storm().await
}
