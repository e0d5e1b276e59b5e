//! Holds idle connections in child processes, since each process has its own limit on open files.
//!
//! Not here: the requests of a connection (`kv_tests::load::idle_clients`).

use std::cell::Cell;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_tests::clients::secured::{self, ClusterCredentials};
use kv_tests::load::idle_clients::{ClientKind, IdleClient};
use kv_tests::wait;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

/// How long one client keeps trying to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);

/// The connections that one process opens.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ClientPlan {
    pub(super) kind: ClientKind,
    pub(super) address: String,
    /// The cluster secret, if the cluster is secure.
    pub(super) secret_file: Option<PathBuf>,
    pub(super) count: usize,
    /// The number of clients that connect at the same time.
    pub(super) concurrency: usize,
}

/// A process that holds its connections until it is dropped.
pub(super) struct ClientProcess {
    _child: Child,
    pub(super) failed_attempts: usize,
}

impl ClientPlan {
    /// Starts a process, and waits until each of its clients has been served.
    pub(super) async fn connect(&self) -> Result<ClientProcess> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("--hold-connections").arg(serde_json::to_string(self)?);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = child.stdout.take().context("the client process has no output")?;
        let line = BufReader::new(output).lines().next_line().await?.context("the client process failed")?;
        Ok(ClientProcess { _child: child, failed_attempts: line.parse()? })
    }
}

/// Runs the child process: connects, prints the number of failed attempts, and waits for the end of its input.
pub(crate) async fn hold(plan: &str) -> Result<()> {
    let plan: ClientPlan = serde_json::from_str(plan)?;
    if let Some(file) = &plan.secret_file {
        secured::register(plan.address.clone(), ClusterCredentials::of_file(file)?);
    }
    let attempts = Cell::new(0_usize);
    let attempt = || {
        attempts.set(attempts.get() + 1);
        plan.kind.open(&plan.address)
    };
    let clients = stream::iter(0..plan.count).map(|_| wait::until("a client to be served", CONNECT_TIMEOUT, attempt));
    let clients: Vec<IdleClient> = clients.buffer_unordered(plan.concurrency).try_collect().await?;
    println!("{}", attempts.get() - clients.len());
    tokio::task::spawn_blocking(|| std::io::read_to_string(std::io::stdin())).await??;
    Ok(())
}
