//! Time in which a renewal could not be served does not count against the owner of a lease.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, Keyspace};
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, ExpireOperation, Expiry, RequestHeader, WriteOperation};
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::{sleep, timeout};

const TTL: Duration = Duration::from_secs(4);

/// The timeout of a request that is expected to fail.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until the shard of the leases expires them, which a new leader does not do at once.
async fn await_end(keyspace: &Keyspace, lease: LeaseId) -> Result<()> {
    wait::until("a lease without renewals to end", HANG_TIMEOUT, || async {
        ensure!(keyspace.get(lease.key()).await?.is_none(), "it exists");
        Ok(())
    })
    .await
}

async fn outlast_grace_period(keyspace: &Keyspace) -> Result<()> {
    await_end(keyspace, keyspace.lease(Duration::from_secs(1)).grant().await?).await
}

/// Pauses these nodes for longer than the TTL. The owner renews one second after the nodes resume.
async fn stall(nodes: usize, paused: impl Fn(usize, usize) -> bool) -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(nodes).shards(1)).await?;
    let keyspace = cluster.client().await?.keyspace("default");
    outlast_grace_period(&keyspace).await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("default").await?;
    let leader = usize::try_from(admin.leader(shard).await?)?;
    let paused: Vec<usize> = (1..=nodes).filter(|node| paused(*node, leader)).collect();

    let abandoned = keyspace.lease(TTL).grant().await?;
    let kept = keyspace.lease(TTL).grant().await?;
    paused.iter().try_for_each(|node| cluster.node(*node).pause())?;
    sleep(TTL + Duration::from_secs(1)).await;
    paused.iter().try_for_each(|node| cluster.node(*node).resume())?;
    sleep(Duration::from_secs(1)).await;
    ensure!(keyspace.renew_lease(kept).await?.is_some(), "a stall of nodes {paused:?} ended a lease");
    await_end(&keyspace, abandoned).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stall_without_an_election_ends_no_lease() -> Result<()> {
    stall(1, |_, _| true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_loss_of_quorum_ends_no_lease() -> Result<()> {
    stall(3, |node, leader| node != leader).await
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_keeps_renewing_through_a_stall() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let lease = cluster.client().await?.keyspace("default").lease(TTL).grant().await?;
    let arguments = ["--timeout", "2s", "lease", "keep-alive", &lease.to_string()];
    let mut command = kvctl::command(&cluster.endpoints(), &arguments)?;
    let mut running = command.args(arguments).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(running.stderr.take().context("no standard error")?).lines();
    let mut expect = async |text: &str| {
        let line = timeout(HANG_TIMEOUT, lines.next_line()).await??.unwrap_or_default();
        ensure!(line.contains(text), "{line}");
        Ok(())
    };
    expect("renewing lease").await?;
    cluster.node(1).pause()?;
    expect("and retrying").await?;
    cluster.node(1).resume()?;
    expect("is renewed again").await?;
    kvctl::stop(running).await?;
    cluster.finish().await
}

/// A slow disk stands for any backlog in the leader's queue, such as large deletions.
#[tokio::test(flavor = "multi_thread")]
async fn a_queue_of_slow_commits_ends_no_lease() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).preload(Some(disk.library()));
    cluster.restart(1).await?;
    let keyspace = cluster.client().await?.keyspace("default");
    outlast_grace_period(&keyspace).await?;

    let kept = keyspace.lease(TTL).grant().await?;
    disk.delay_syncs(TTL * 3 / 4)?;
    for _ in 0..2 {
        keyspace.put("slow", "v").timeout(TTL * 10).await?;
    }
    disk.disarm()?;
    keyspace.put("fast", "v").timeout(TTL * 10).await?;
    sleep(Duration::from_secs(1)).await;
    ensure!(keyspace.renew_lease(kept).await?.is_some(), "a lease ended while commits took most of its TTL");
    cluster.finish().await
}

/// Creates a keyspace whose leases and claims are on one node, and whose key `z` is on another. Returns both nodes.
async fn create_spread(cluster: &Cluster) -> Result<(usize, usize)> {
    kvctl::expect(&cluster.endpoints(), &["balance", "pause"], 0).await?;
    let create = ["keyspace", "create", "app", "--range", "--split", "r", "--replicas", "1"];
    kvctl::expect(&cluster.endpoints(), &create, 0).await?;
    let mut admin = cluster.admin().await?;
    let mut nodes = Vec::new();
    for shard in admin.shard_ids("app").await? {
        nodes.push(usize::try_from(admin.leader(shard).await?)?);
    }
    let [near, far] = nodes[..] else { anyhow::bail!("the shards are on nodes {nodes:?}") };
    ensure!(near != far, "both shards are on node {near}");
    Ok((near, far))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_that_waits_for_another_shard_ends_no_lease_that_it_locks() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let (near, far) = create_spread(&cluster).await?;
    let app = Client::connect([cluster.node(near).address()]).await?.keyspace("app");
    app.put("z", "before").await?;
    outlast_grace_period(&app).await?;
    let guard = app.lease(Duration::from_secs(3600)).grant().await?;
    let written = app.lease(TTL).grant().await?;

    // Both transactions prepare in the shard of the leases, and cannot be resolved while the other shard is away.
    cluster.node(far).pause()?;
    let guarded = app.batch().require_exists(guard.key()).put("z", "guarded").timeout(TTL / 2);
    let revocation = app.batch().delete(written.key()).put("y", "revoked").timeout(TTL / 2);
    let (guarded, revocation) = tokio::join!(guarded.into_future(), revocation.into_future());
    ensure!(guarded.is_err() && revocation.is_err());
    cluster.node_mut(far).kill().await?;
    ensure!(app.delete(guard.key()).timeout(REQUEST_TIMEOUT).await.is_err(), "the guard holds no read lock");
    app.renew_lease(guard).await.context("a read lock blocks a renewal")?.context("the lease has ended")?;

    // The owner of the other lease keeps trying for longer than its TTL, and until the other shard is back.
    let mut kv = raw::kv(&cluster.node(near).address()).await?;
    let attempts = async {
        loop {
            let _ = timeout(REQUEST_TIMEOUT, kv.batch_write(renewal(written))).await;
            sleep(REQUEST_TIMEOUT / 2).await;
        }
    };
    let outage = async {
        sleep(TTL).await;
        cluster.restart(far).await
    };
    tokio::select! {
        restarted = outage => restarted?,
        never = attempts => never,
    }
    wait::until("the write lock to be released", HANG_TIMEOUT, async || Ok(app.get(written.key()).await?)).await?;
    sleep(Duration::from_secs(1)).await;
    ensure!(app.get(written.key()).await?.is_some(), "a lease ended because a transaction blocked its renewals");
    cluster.finish().await
}

fn renewal(lease: LeaseId) -> BatchWriteRequest {
    let expiry = Some(Expiry { when: Some(When::LeaseMs(TTL.as_secs() * 1000)) });
    let expire = Operation::Expire(ExpireOperation { key: lease.key(), expiry });
    let header = Some(RequestHeader { keyspace: "app".to_owned(), timeout_ms: 10_000, ..RequestHeader::default() });
    BatchWriteRequest { header, conditions: Vec::new(), operations: vec![WriteOperation { operation: Some(expire) }] }
}
