//! Drives `kvctl upgrade run`. Its restart command only prints the node's address, and this module then restarts that
//! node with the current build, as `systemctl --no-block` would.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::clients::kvctl;
use crate::cluster::Cluster;

/// The restart command that makes [`run`] restart the node.
pub const RESTART: &str = r#"echo "restart $NODE_ADDRESS""#;

/// Runs the upgrade, which must end with `code`. Returns the numbers of the restarted nodes, and kvctl's messages.
pub async fn run(cluster: &mut Cluster, restart: &str, options: &[&str], code: i32) -> Result<(Vec<usize>, String)> {
    let mut command = kvctl::command(&cluster.endpoints(), options)?;
    command.args(["upgrade", "run", "--restart", restart]).args(options);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(child.stderr.take().context("no pipe")?).lines();
    let mut restarted = Vec::new();
    let mut messages = Vec::new();
    while let Some(line) = lines.next_line().await? {
        if let Some(address) = line.strip_prefix("restart ") {
            let number = cluster.nodes().find(|node| node.advertised() == address).context("unknown node")?.number();
            let node = cluster.node_mut(number);
            let status = node.stop().await?;
            ensure!(status.success(), "node {number} stopped with {status}");
            node.set_binaries(None);
            node.start().await?;
            restarted.push(number);
        }
        messages.push(line);
    }
    let status = child.wait().await?;
    ensure!(status.code() == Some(code), "{options:?} ended with {status}: {messages:#?}");
    restarted.sort_unstable();
    Ok((restarted, messages.join("\n")))
}
