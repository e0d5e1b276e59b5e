//! Late requests and concurrent operators never leave both clusters of a switchover writable. A relay holds a request
//! of a real kvctl while other commands run.
//!
//! Not here: switchovers that nothing disturbs (`replicate`).

mod etcd_restore;
mod recreated;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_proto::bookmark::KEY;
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::wait;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

const TIMEOUT: Duration = Duration::from_secs(60);

const ABORT: &str = "replicate promote --only default --yes";

/// Protobuf fields that give a replication state another owner, and mark it as catching up.
pub(super) const CATCHING_UP: &[u8] = b"\x11\x07\0\0\0\0\0\0\0\x28\x01";

/// The requests that a relay holds: those that contain a pattern, including the client's retries.
struct Hold {
    /// Encoded fields, such as the role and the cluster ID of a link.
    pattern: Vec<u8>,
    held: Notify,
    is_released: watch::Sender<bool>,
    /// The released request is not forwarded, and its connection is closed.
    is_lost: AtomicBool,
}

/// Forwards connections to a node.
struct Relay {
    address: String,
    hold: Arc<Hold>,
    _task: JoinSet<Result<()>>,
}

impl Relay {
    async fn start(target: &Site, other: &Site, role: LinkRole) -> Result<Self> {
        let link = KeyspaceLink { role: role.into(), cluster_id: other.id.clone(), ..KeyspaceLink::default() };
        Self::holding(target, link.encode_to_vec()).await
    }

    async fn holding(target: &Site, pattern: Vec<u8>) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let is_released = watch::Sender::new(false);
        let hold = Arc::new(Hold { pattern, held: Notify::new(), is_released, is_lost: false.into() });
        let mut task = JoinSet::new();
        task.spawn(accept(listener, target.address.clone(), Arc::clone(&hold)));
        Ok(Self { address, hold, _task: task })
    }

    async fn held(&self) -> Result<()> {
        timeout(TIMEOUT, self.hold.held.notified()).await.context("the relay has held no request")
    }

    /// Lets the request pass, and returns the output of its command.
    async fn release(&self, command: Running) -> Result<CommandOutput> {
        self.hold.is_released.send_replace(true);
        command.output().await
    }
}

async fn accept(listener: TcpListener, target: String, hold: Arc<Hold>) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        let client = listener.accept().await?.0;
        connections.spawn(forward(client, TcpStream::connect(&target).await?, Arc::clone(&hold)));
    }
}

async fn forward(mut client: TcpStream, mut server: TcpStream, hold: Arc<Hold>) -> Result<()> {
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut requests, mut to_client) = client.split();
    let (mut responses, mut to_server) = server.split();
    let sending = async {
        let mut buffer = vec![0; 1 << 16];
        while let length @ 1.. = requests.read(&mut buffer).await? {
            let data = buffer.split_at(length).0;
            if data.windows(hold.pattern.len()).any(|window| window == hold.pattern) {
                hold.held.notify_one();
                hold.is_released
                    .subscribe()
                    .wait_for(|is_released| *is_released)
                    .await
                    .map_err(std::io::Error::other)?;
                if hold.is_lost.swap(false, Ordering::Relaxed) {
                    return Err(std::io::ErrorKind::ConnectionAborted.into());
                }
            }
            to_server.write_all(data).await?;
        }
        to_server.shutdown().await
    };
    tokio::try_join!(sending, tokio::io::copy(&mut responses, &mut to_client))?;
    Ok(())
}

/// A cluster of one node.
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) client: Client,
    address: String,
    id: String,
}

impl Site {
    pub(super) async fn start(settings: Settings) -> Result<Self> {
        let cluster = Cluster::start(settings.nodes(1).shards(1)).await?;
        let client = cluster.client().await?;
        client.get("any").await?;
        let id = client.cluster_id().context("an id")?.to_owned();
        Ok(Self { address: cluster.endpoints().join(","), cluster, client, id })
    }

    pub(super) async fn run(&self, line: &str, code: i32) -> Result<CommandOutput> {
        kvctl::expect(&self.cluster.endpoints(), &line.split(' ').collect::<Vec<_>>(), code).await
    }

    async fn accepts_writes(&self) -> bool {
        self.client.put("probe", "x").await.is_ok()
    }

    /// Makes this cluster a consistent standby of `primary`, and stops the replication.
    pub(super) async fn copy(&self, primary: &Self) -> Result<()> {
        let run = ["replicate", "run", "--from", &primary.address, "--interval", "100ms"];
        let running = kvctl::start(&self.cluster.endpoints(), &run)?;
        self.await_following().await?;
        kvctl::stop(running).await.map(drop)
    }

    async fn await_following(&self) -> Result<()> {
        wait::until("the standby to follow", TIMEOUT, || async {
            let status = self.run("replicate status", 0).await?.stdout;
            ensure!(status.contains("following"), "{status}");
            Ok(())
        })
        .await
    }

    pub(super) async fn link(&self) -> Result<KeyspaceLink> {
        let keyspaces = self.cluster.admin().await?.catalog().await?.keyspaces;
        keyspaces.into_iter().find_map(|keyspace| keyspace.link).context("a link")
    }

    pub(super) async fn set_link(&self, link: KeyspaceLink) -> Result<()> {
        let request = UpdateKeyspaceRequest { name: "default".into(), link: Some(link), ..Default::default() };
        self.cluster.admin().await?.service().update_keyspace(with_change_timeout(request)).await?;
        Ok(())
    }

    /// Changes fields of the replication state, as a replicating process would.
    pub(super) async fn amend_state(&self, fields: &[u8]) -> Result<()> {
        let state = self.client.get(KEY).await?.context("a replication state")?.value;
        let keyspace = self.client.keyspace("default").following(self.link().await?.number);
        keyspace.batch().put(KEY, [&state, fields].concat()).await?;
        Ok(())
    }
}

/// Starts a primary and its standby.
pub(super) async fn pair(standby: Settings) -> Result<(Site, Site)> {
    let (primary, standby) = tokio::try_join!(Site::start(Settings::default()), Site::start(standby))?;
    primary.client.put("first", "x").await?;
    standby.copy(&primary).await?;
    Ok((primary, standby))
}

/// A command that runs beside the test.
struct Running(JoinSet<Result<CommandOutput>>);

impl Running {
    async fn output(mut self) -> Result<CommandOutput> {
        timeout(TIMEOUT, self.0.join_next()).await.ok().flatten().context("kvctl did not exit")??
    }
}

/// Starts a command whose requests a relay can read and hold.
fn spawn(endpoint: &str, line: &str) -> Running {
    let endpoints = [endpoint.to_owned()];
    let line = format!("--compression off --timeout 60s {line}");
    let mut task = JoinSet::new();
    task.spawn(async move { kvctl::kvctl(&endpoints, &line.split(' ').collect::<Vec<_>>()).await });
    Running(task)
}

fn switchover(standby: &str, primary: &str) -> Running {
    spawn(standby, &format!("replicate switchover --from {primary}"))
}

async fn finish(primary: Site, standby: Site, expected: [bool; 2]) -> Result<()> {
    let writable = [primary.accepts_writes().await, standby.accepts_writes().await];
    ensure!(writable == expected, "whether the primary and the standby accept writes: {writable:?}");
    primary.cluster.finish().await?;
    standby.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_fences_a_late_takeover_and_replication_continues() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let running = spawn(&standby.address, &format!("replicate run --from {} --interval 100ms", primary.address));
    let replicated = async |key: &'static str| {
        primary.client.put(key, "x").await?;
        let is_copied = || async { standby.client.get(key).await?.context("the key is missing") };
        wait::until("the key to be replicated", TIMEOUT, is_copied).await
    };
    replicated("before").await?;
    let takeover = Relay::start(&standby, &primary, LinkRole::TookOver).await?;
    let switching = switchover(&takeover.address, &primary.address);
    takeover.held().await?;
    primary.run(ABORT, 0).await?;
    let switched = takeover.release(switching).await?;
    ensure!(switched.code == Some(1) && switched.stderr.contains("has aborted or repeated"), "{switched:?}");
    ensure!(!standby.accepts_writes().await, "both clusters accept writes");
    replicated("after").await?;
    standby.run(&format!("replicate switchover --from {}", primary.address), 0).await?;
    let log = running.output().await?.stderr;
    ensure!(!log.contains("copying") && !log.contains("another process is replicating"), "{log}");
    finish(primary, standby, [false, true]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_abort_needs_force_unless_it_has_fenced_the_standby() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let takeover = Relay::start(&standby, &primary, LinkRole::TookOver).await?;
    let switching = switchover(&takeover.address, &primary.address);
    takeover.held().await?;
    let wrong = primary.run(&format!("{ABORT} --from {}", primary.address), 1).await?;
    ensure!(wrong.stderr.contains(&format!("not cluster {}", standby.id)), "{wrong:?}");
    let closed_port = format!("--timeout 3s {ABORT} --from 127.0.0.1:{}", kv_tests::ports::free_port()?);
    let unreachable = kvctl::kvctl(&primary.cluster.endpoints(), &closed_port.split(' ').collect::<Vec<_>>()).await?;
    ensure!(unreachable.code != Some(0) && unreachable.stderr.contains("--force"), "{unreachable:?}");
    ensure!(!primary.accepts_writes().await, "a refused abort has unfrozen the primary");
    let forced = primary.run(&format!("{ABORT} --from {} --force", primary.address), 0).await?;
    ensure!(forced.stderr.contains("both clusters may accept writes"), "{forced:?}");
    let switched = takeover.release(switching).await?;
    ensure!(switched.code == Some(1) && switched.stderr.contains("both clusters accept writes"), "{switched:?}");
    finish(primary, standby, [true, true]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_abort_does_not_revert_a_takeover() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let takeover = Relay::start(&standby, &primary, LinkRole::TookOver).await?;
    let switching = switchover(&takeover.address, &primary.address);
    takeover.held().await?;
    let fence = Relay::start(&standby, &primary, LinkRole::Follows).await?;
    let aborting = spawn(&primary.address, &format!("{ABORT} --from {}", fence.address));
    fence.held().await?;
    let switched = takeover.release(switching).await?;
    ensure!(switched.code == Some(0), "{switched:?}");
    let aborted = fence.release(aborting).await?;
    ensure!(aborted.code == Some(1) && aborted.stderr.contains("has taken over"), "{aborted:?}");
    let repeated = primary.run(ABORT, 1).await?;
    ensure!(repeated.stderr.contains("has taken over"), "{repeated:?}");
    finish(primary, standby, [false, true]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_freeze_is_not_rolled_back_while_another_switchover_can_complete() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let freeze = Relay::start(&primary, &standby, LinkRole::HandedOver).await?;
    let first = switchover(&standby.address, &freeze.address);
    freeze.held().await?;
    let takeover = Relay::start(&standby, &primary, LinkRole::TookOver).await?;
    let second = switchover(&takeover.address, &primary.address);
    takeover.held().await?;
    let failed = freeze.release(first).await?;
    ensure!(failed.code == Some(1) && failed.stderr.contains("could not be re-enabled"), "{failed:?}");
    takeover.release(second).await?;
    finish(primary, standby, [false, true]).await
}

/// The test makes the freeze itself, so that to the switchover only the response is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_freeze_with_an_unknown_outcome_is_not_repeated_after_an_abort() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let freeze = Relay::start(&primary, &standby, LinkRole::HandedOver).await?;
    let switching = switchover(&standby.address, &freeze.address);
    freeze.held().await?;
    let link = KeyspaceLink {
        role: LinkRole::HandedOver.into(),
        cluster_id: standby.id.clone(),
        address: standby.address.clone(),
        ..KeyspaceLink::default()
    };
    primary.set_link(link).await?;
    primary.run(ABORT, 0).await?;
    freeze.hold.is_lost.store(true, Ordering::Relaxed);
    let failed = freeze.release(switching).await?;
    ensure!(failed.code == Some(1) && failed.stderr.contains("has aborted the switchover"), "{failed:?}");
    finish(primary, standby, [true, false]).await
}

/// The test fences the standby itself, so that to the switchover only the response is lost.
#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_whose_fence_has_an_unknown_outcome_takes_a_number_of_its_own() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let fence = Relay::start(&standby, &primary, LinkRole::Follows).await?;
    let switching = switchover(&fence.address, &primary.address);
    fence.held().await?;
    standby.set_link(standby.link().await?).await?;
    let lost = standby.link().await?.number;
    fence.hold.is_lost.store(true, Ordering::Relaxed);
    let switched = fence.release(switching).await?;
    ensure!(switched.code == Some(0), "{switched:?}");
    ensure!(standby.link().await?.number > lost, "the switchover has adopted the number of another request");
    finish(primary, standby, [false, true]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_is_not_rolled_back_after_a_promotion_of_its_standby() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let freeze = Relay::start(&primary, &standby, LinkRole::HandedOver).await?;
    let switching = switchover(&standby.address, &freeze.address);
    freeze.held().await?;
    standby.run("replicate promote --yes", 0).await?;
    let failed = freeze.release(switching).await?;
    ensure!(failed.code == Some(1) && failed.stderr.contains("could not be re-enabled"), "{failed:?}");
    finish(primary, standby, [false, true]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_switchover_does_not_make_a_promoted_keyspace_a_standby_again() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let relink = Relay::start(&standby, &primary, LinkRole::Follows).await?;
    let switching = switchover(&relink.address, &primary.address);
    relink.held().await?;
    standby.run("replicate promote --yes", 0).await?;
    standby.client.put("own", "x").await?;
    relink.release(switching).await?;
    ensure!(standby.link().await?.role() == LinkRole::TookOver, "the promotion was reverted");
    ensure!(standby.client.get("own").await?.is_some(), "an acknowledged write is lost");
    primary.cluster.finish().await?;
    standby.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_promotion_reports_that_the_copy_is_no_longer_consistent() -> Result<()> {
    let (primary, standby) = pair(Settings::default()).await?;
    let takeover = Relay::start(&standby, &primary, LinkRole::TookOver).await?;
    let promoting = spawn(&takeover.address, "replicate promote --yes");
    takeover.held().await?;
    standby.amend_state(CATCHING_UP).await?;
    let promoted = takeover.release(promoting).await?;
    ensure!(promoted.code == Some(1) && promoted.stderr.contains("is not a consistent copy"), "{promoted:?}");
    primary.cluster.finish().await?;
    standby.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_standbys_can_take_over() -> Result<()> {
    let ((primary, first), second) = tokio::try_join!(pair(Settings::default()), Site::start(Settings::default()))?;
    second.copy(&primary).await?;
    let switch = format!("replicate switchover --from {}", primary.address);
    first.run(&switch, 0).await?;
    let refused = second.run(&switch, 1).await?;
    ensure!(refused.stderr.contains(&format!("already handed over to cluster {}", first.id)), "{refused:?}");
    first.cluster.finish().await?;
    finish(primary, second, [false, false]).await
}
