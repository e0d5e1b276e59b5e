//! Runs kvctl as a child process.

use std::path::Path;
use std::process::{ExitStatus, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use crate::clients::secured;
use crate::command_output::CommandOutput;
use crate::servers::node::{binary, without_aws_settings};
use crate::wait;

/// The command with its endpoints, the tier's timeout unless `arguments` has one, and no identity. The caller adds
/// `arguments`.
pub fn command(endpoints: &[String], arguments: &[&str]) -> Result<Command> {
    Ok(command_of(&binary("kvctl")?, endpoints, arguments))
}

/// Like [`command`], for the kvctl of another build.
pub fn command_of(program: &Path, endpoints: &[String], arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.env_remove("KV_ENDPOINTS").env_remove("KV_KEYSPACE").stdin(Stdio::null()).kill_on_drop(true);
    for variable in
        ["KV_TLS_CA", "KV_CLUSTER_SECRET_FILE", "KV_USER", "KV_TOKEN_FILE", "KV_PASSWORD_FILE", "KV_CONTEXT"]
    {
        command.env_remove(variable);
    }
    without_aws_settings(&mut command);
    command.arg("--endpoints").arg(endpoints.join(","));
    if !kv_tier::is_long() && !arguments.iter().any(|argument| argument.starts_with("--timeout")) {
        command.arg("--timeout").arg(format!("{}s", kv_tier::HANG_TIMEOUT.as_secs()));
    }
    command
}

/// Runs kvctl to completion. On a secure cluster it authenticates with the cluster secret.
pub async fn kvctl(endpoints: &[String], arguments: &[&str]) -> Result<CommandOutput> {
    let mut command = command(endpoints, arguments)?;
    if let Some(secured) = endpoints.first().and_then(|address| secured::of(address)) {
        command.arg("--cluster-secret").arg(secured.file);
    }
    CommandOutput::of(command.args(arguments)).await
}

/// Starts kvctl in the background. Dropping the child kills the process.
pub fn start(endpoints: &[String], arguments: &[&str]) -> Result<Child> {
    Ok(command(endpoints, arguments)?.args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?)
}

/// Sends SIGTERM to a started kvctl, as a service manager does, and waits until it exits.
pub async fn stop(mut running: Child) -> Result<ExitStatus> {
    let pid = running.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).context("kvctl has already exited")?;
    kill_process(pid, Signal::TERM)?;
    Ok(running.wait().await?)
}

/// Runs kvctl with these environment variables and without the cluster secret, and requires this exit code. Returns its
/// standard output followed by its standard error.
pub async fn expect_without_secret(
    endpoints: &[String],
    variables: &[(&str, &str)],
    arguments: &[&str],
    code: i32,
) -> Result<String> {
    let ran = CommandOutput::of(command(endpoints, arguments)?.envs(variables.iter().copied()).args(arguments)).await?;
    ensure!(ran.code == Some(code), "kvctl {arguments:?} ended with {:?}:\n{}\n{}", ran.code, ran.stdout, ran.stderr);
    Ok(ran.stdout + &ran.stderr)
}

/// Like [`kvctl`], but requires this exit code.
pub async fn expect(endpoints: &[String], arguments: &[&str], code: i32) -> Result<CommandOutput> {
    let ran = kvctl(endpoints, arguments).await?;
    let CommandOutput { code: ended, stdout, stderr } = &ran;
    ensure!(*ended == Some(code), "kvctl {arguments:?} ended with {ended:?}, not {code}:\n{stdout}\n{stderr}");
    Ok(ran)
}

/// Deletes a keyspace, and creates an empty one of the same name with one shard.
pub async fn recreate_keyspace(endpoints: &[String], name: &str) -> Result<()> {
    expect(endpoints, &["keyspace", "delete", name, "--yes"], 0).await?;
    let create = ["keyspace", "create", name, "--shards", "1"];
    wait::until("the name to be free", kv_tier::HANG_TIMEOUT, || expect(endpoints, &create, 0)).await?;
    Ok(())
}
