//! Commands of kvctl that run until they are stopped keep running, however long nothing happens.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::clock::{self, ClockFault};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader, Lines};
use tokio::time::timeout;

/// More than a year.
const IDLE_DAYS: u32 = 400;

async fn await_line(lines: &mut Lines<BufReader<impl AsyncRead + Unpin>>, part: &str) -> Result<()> {
    loop {
        let line = timeout(HANG_TIMEOUT, lines.next_line()).await??;
        if line.with_context(|| format!("kvctl exited before it printed {part}"))?.contains(part) {
            return Ok(());
        }
    }
}

/// Waits until every thread of the process is in one of these states of `/proc`.
async fn await_state(pid: Pid, states: &[char]) -> Result<()> {
    wait::until("the threads of kvctl to be idle", HANG_TIMEOUT, || async {
        for thread in fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()))? {
            let stat = fs::read_to_string(thread?.path().join("stat"))?;
            ensure!(stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with(states)), "{stat}");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_and_a_consumer_outlast_a_year_without_a_change() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    for command in [&["watch"][..], &["consumer", "read", "readers", "--parts", "1"]] {
        let directory = tempfile::tempdir()?;
        let arguments = [command, &["--prefix", "config/"]].concat();
        let mut reader = kvctl::command(&endpoints, &arguments)?
            .args(&arguments)
            .env("LD_PRELOAD", clock::library(ClockFault::LeapsWhenStepped(IDLE_DAYS), directory.path())?)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut notes = BufReader::new(reader.stderr.take().context("no standard error")?).lines();
        let mut changes = BufReader::new(reader.stdout.take().context("no standard output")?).lines();
        await_line(&mut notes, "press Ctrl-C").await?;

        let pid = reader.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).context("kvctl has exited")?;
        // A sleeping process has set its timers. Stopping it interrupts its wait, so that it reads the clock again.
        await_state(pid, &['S']).await?;
        kill_process(pid, Signal::STOP)?;
        await_state(pid, &['T']).await?;
        clock::step(directory.path())?;
        kill_process(pid, Signal::CONT)?;
        await_state(pid, &['S', 'Z']).await?;

        for key in ["config/first", "config/second"] {
            client.put(key, "1").await?;
            await_line(&mut changes, key).await.with_context(|| format!("{command:?}"))?;
        }
        ensure!(reader.try_wait()?.is_none(), "{command:?} has exited");
    }
    cluster.finish().await
}
