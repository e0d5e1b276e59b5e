//! Runs a three-member etcd cluster on loopback for comparison.
//!
//! Invariants: dropping the cluster kills its processes and deletes their data.
//!
//! Not here: sending load (`etcd_client`).

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::faults::disk::SmallDisk;
use kv_tests::faults::network::Network;
use kv_tests::ports::free_port;
use kv_tests::wait;
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tonic::transport::Channel;

use crate::etcd_client::{EtcdTarget, connect, grant_lease, status};

/// The same number of members as the kv cluster has.
const MEMBERS: usize = 3;
/// Timeout for all members to agree on a leader.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// etcd's storage quota. A run could reach the default, but stays far below this.
const QUOTA_BYTES: u64 = 8 << 30;

/// The size of a member's disk in a breakable cluster, as for kv.
const DISK_MEBIBYTES: u64 = 1024;

/// etcd's default.
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

/// How client connections are distributed over the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Spread {
    /// One connection to each member.
    Members,
    /// All connections to the leader.
    Leader,
}

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Etcd {
    children: Vec<Child>,
    /// Each member's command, which also restarts it.
    commands: Vec<Command>,
    addresses: Vec<String>,
    network: Option<Network>,
    /// Unmounted before the directory is removed.
    _disks: Vec<SmallDisk>,
    directory: TempDir,
}

/// The ports of one member.
struct Member {
    client_port: u16,
    peer_port: u16,
    /// The address at which the other members reach the peer port.
    advertised: String,
}

impl Etcd {
    /// Starts the members and waits for a leader.
    pub(crate) async fn start(binary: &Path) -> Result<Self> {
        Self::launch(binary, false).await
    }

    /// Like [`Etcd::start`], with the proxies and disks of a breakable kv cluster. Member `i` is node `i + 1` in the
    /// rules of the network.
    pub(crate) async fn start_breakable(binary: &Path) -> Result<Self> {
        Self::launch(binary, true).await
    }

    async fn launch(binary: &Path, is_breakable: bool) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("kv-bench-etcd-").tempdir()?;
        let mut network = is_breakable.then(|| Network::new(directory.path().to_owned()));
        let mut members = Vec::new();
        let mut disks = Vec::new();
        for number in 0..MEMBERS {
            let peer_port = free_port()?;
            let mut advertised = format!("127.0.0.1:{peer_port}");
            if let Some(network) = &mut network {
                advertised = network.add(number + 1, &advertised).await?;
                disks.extend(SmallDisk::mount(&data_directory(directory.path(), number), DISK_MEBIBYTES)?);
            }
            members.push(Member { client_port: free_port()?, peer_port, advertised });
        }
        let peers: Vec<String> = members
            .iter()
            .enumerate()
            .map(|(number, member)| format!("n{number}=http://{}", member.advertised))
            .collect();
        let mut children = Vec::new();
        let mut commands = Vec::new();
        for (number, member) in members.iter().enumerate() {
            let mut command = command(binary, directory.path(), number, member, &peers.join(","))?;
            children.push(command.spawn().with_context(|| format!("starting {}", binary.display()))?);
            commands.push(command);
        }
        let addresses = members.iter().map(|member| format!("127.0.0.1:{}", member.client_port)).collect();
        let etcd = Self { children, commands, addresses, network, _disks: disks, directory };
        etcd.await_leader().await?;
        Ok(etcd)
    }

    /// Waits until all members agree on a leader, and returns its index.
    pub(crate) async fn await_leader(&self) -> Result<usize> {
        let leader = wait::until("etcd to have a leader", READY_TIMEOUT, || self.leader()).await?;
        self.addresses.iter().position(|address| *address == leader).context("the leader is a member")
    }

    /// Kills the member with this index, starts it on its data, and waits until it knows the leader.
    pub(crate) async fn restart(&mut self, member: usize) -> Result<()> {
        let (child, command) =
            self.children.iter_mut().zip(&mut self.commands).nth(member).context("no such member")?;
        child.kill().await?;
        *child = command.spawn().context("restarting etcd")?;
        self.await_leader().await?;
        Ok(())
    }

    /// The product and the version that the members report, such as "etcd 3.7.5".
    pub(crate) async fn version(&self) -> Result<String> {
        let address = self.addresses.first().context("there are members")?;
        Ok(format!("etcd {}", status(connect(address).await?).await?.version))
    }

    /// HOST:PORT of each member, for clients.
    pub(crate) fn addresses(&self) -> &[String] {
        &self.addresses
    }

    pub(crate) fn data_directories(&self) -> Vec<PathBuf> {
        (0..MEMBERS).map(|number| data_directory(self.directory.path(), number)).collect()
    }

    /// The network between the members of a breakable cluster.
    pub(crate) fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// The id of the leader that the member with this index knows, or 0.
    pub(crate) async fn leader_id(&self, member: usize) -> Result<u64> {
        let address = self.addresses.get(member).context("no such member")?;
        Ok(status(connect(address).await?).await?.leader)
    }

    /// Kills the members, and waits until they have released their disks.
    pub(crate) async fn stop(mut self) -> Result<()> {
        for child in &mut self.children {
            child.kill().await?;
        }
        Ok(())
    }

    /// Process ids.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().filter_map(Child::id).collect()
    }

    /// Makes the members release their grown write buffers. etcd 3.4 copies them for each read until two commits
    /// without keys have passed, so earlier writes would make reads three times slower.
    pub(crate) async fn calm(&self) -> Result<()> {
        let leader = connect(&self.leader().await?).await?;
        for _ in 0..2 {
            grant_lease(leader.clone()).await?;
            tokio::time::sleep(COMMIT_INTERVAL * 3).await;
        }
        Ok(())
    }

    /// Returns as many connections as members. The first goes to the leader, so that a single client avoids forwarding.
    pub(crate) async fn targets(&self, spread: Spread, serializable: bool) -> Result<Vec<EtcdTarget>> {
        let leader = self.leader().await?;
        let others = self.addresses.iter().filter(|address| **address != leader);
        let mut targets = Vec::new();
        for address in std::iter::once(&leader).chain(others) {
            // Any member can serve a serializable read.
            let to_leader = spread == Spread::Leader && !serializable;
            let channel = connect(if to_leader { &leader } else { address }).await?;
            targets.push(EtcdTarget::new(channel, serializable));
        }
        Ok(targets)
    }

    /// Opens this many connections to the leader.
    pub(crate) async fn separate_targets(&self, count: usize) -> Result<Vec<EtcdTarget>> {
        let leader = self.leader().await?;
        let mut targets = Vec::new();
        for _ in 0..count {
            targets.push(EtcdTarget::new(connect(&leader).await?, false));
        }
        Ok(targets)
    }

    /// Returns the leader's address if all members agree on it.
    async fn leader(&self) -> Result<String> {
        let mut found = None;
        let mut named = Vec::new();
        for address in &self.addresses {
            let channel: Channel = connect(address).await?;
            let status = status(channel).await?;
            let own = status.header.unwrap_or_default().member_id;
            if status.leader == own {
                found = Some(address.clone());
            }
            named.push(status.leader);
        }
        named.dedup();
        ensure!(named.len() == 1, "the members name {named:x?} as leader");
        found.context("no member leads")
    }
}

/// The proxies recognise a node's process by this form of path in its command line.
fn data_directory(directory: &Path, number: usize) -> PathBuf {
    directory.join(format!("node{}/data", number + 1))
}

fn command(binary: &Path, directory: &Path, number: usize, member: &Member, peers: &str) -> Result<Command> {
    let log = File::create(directory.join(format!("n{number}.log")))?;
    let data = data_directory(directory, number);
    let Member { client_port: client, peer_port: peer, advertised } = member;
    let mut command = Command::new(binary);
    // Ignore etcd settings in the user's environment.
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ETCD_")) {
        command.env_remove(name);
    }
    // Go's default Multipath TCP listeners take no socket filter, which the failover benchmark needs. All connections
    // use plain TCP either way.
    command.env("GODEBUG", "multipathtcp=0");
    command.arg(format!("--name=n{number}")).arg("--data-dir").arg(data);
    for (flag, port) in [("listen-client", client), ("advertise-client", client), ("listen-peer", peer)] {
        command.arg(format!("--{flag}-urls=http://127.0.0.1:{port}"));
    }
    command.arg(format!("--initial-advertise-peer-urls=http://{advertised}"));
    command.arg(format!("--initial-cluster={peers}")).arg("--initial-cluster-state=new");
    command.args(["--logger=zap", "--log-level=error"]).arg(format!("--quota-backend-bytes={QUOTA_BYTES}"));
    command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).kill_on_drop(true);
    Ok(command)
}
