//! The jobs of `kvctl lock`, `elect` and `consumer read`: every process of a job ends before its lock is released, even
//! if kvctl is signalled, killed or suspended. Only a daemon that a successful job started keeps running. Jobs can use
//! the terminal.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::FutureExt as _;
use futures::future::try_join_all;
use kv_client::Client;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::binary;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::timeout;

const HOUR: Duration = Duration::from_secs(3600);

/// Starts a child, and an orphan in a session of its own. Both outlast `HANG_TIMEOUT`.
const TREE: &str = "echo $$ >>pids; sleep 150 & echo $! >>pids; (setsid sleep 150 & echo $! >>pids)";

/// Starts an orphan that ignores SIGTERM.
const IGNORES_SIGTERM: &str = "(trap '' TERM; sleep 150 & echo $! >>pids)";

/// Ends a script: it announces that its processes have started, and waits for them.
const WAIT: &str = "echo $PPID >parent; touch ready; wait";

/// A node and a client.
struct Fixture {
    cluster: Cluster,
    client: Client,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let cluster = Cluster::start(Settings::default().nodes(1)).await?;
        Ok(Self { client: cluster.client().await?, cluster })
    }

    /// Runs `kvctl WORDS -- sh -c SCRIPT` in a new directory and process group. `signals` is an option of env(1).
    fn run_with(&self, signals: &str, words: &str, script: &str) -> Result<Run> {
        let directory = tempfile::tempdir()?;
        let mut command = Command::new("env");
        command.arg(signals).arg(binary("kvctl")?).args(["--timeout", "60s", "--endpoints"]);
        command.arg(self.cluster.endpoints().join(",")).args(words.split(' ')).args(["--", "sh", "-c", script]);
        command.current_dir(directory.path()).process_group(0).kill_on_drop(true);
        let kvctl = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        Ok(Run { kvctl, directory })
    }

    fn run(&self, words: &str, script: &str) -> Result<Run> {
        self.run_with("--default-signal=HUP,QUIT", words, script)
    }

    async fn await_claims(&self, name: &str, count: usize) -> Result<()> {
        wait::until("the claims of the lock", HANG_TIMEOUT, || async {
            let claims = self.client.lock(name).claims().await?;
            ensure!(claims.len() == count, "{claims:?}");
            Ok(())
        })
        .await
    }

    /// Acquires the lock as the next holder, and checks that all processes of the job have ended by then.
    async fn take_over_lock(&self, name: &str, run: &Run) -> Result<()> {
        let lock = self.client.lock(name).ttl(HOUR).within(HANG_TIMEOUT).await?.context("the lock is still held")?;
        let running = run.running()?;
        ensure!(running.is_empty(), "{name}: processes {running:?} run under the next holder");
        Ok(lock.release().await?)
    }
}

/// A running kvctl, whose job lists its processes in the file `pids`.
struct Run {
    kvctl: Child,
    directory: TempDir,
}

impl Run {
    fn pid(&self) -> Result<Pid> {
        Pid::from_raw(self.kvctl.id().context("kvctl has ended")?.try_into()?).context("a process id")
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(self.pid()?, signal)?)
    }

    fn has(&self, file: &str) -> bool {
        self.directory.path().join(file).exists()
    }

    fn pids_in(&self, file: &str) -> Result<Vec<Pid>> {
        let text = fs::read_to_string(self.directory.path().join(file))?;
        text.lines().map(|line| Pid::from_raw(line.parse()?).context("a process id")).collect()
    }

    /// Identifies a process by its working directory: a zombie has none, and a process that reuses the ID has another.
    fn is_running(&self, pid: Pid) -> bool {
        let directory = fs::read_link(format!("/proc/{}/cwd", pid.as_raw_nonzero()));
        directory.is_ok_and(|directory| directory.file_name() == self.directory.path().file_name())
    }

    fn running(&self) -> Result<Vec<Pid>> {
        Ok(self.pids_in("pids")?.into_iter().filter(|pid| self.is_running(*pid)).collect())
    }

    async fn await_file(&self, file: &str) -> Result<()> {
        wait::until(file, HANG_TIMEOUT, || async { self.has(file).then_some(()).context("no such file") }).await
    }

    async fn await_end_of_job(&self) -> Result<()> {
        wait::until("the job to end", HANG_TIMEOUT, || async {
            let running = self.running()?;
            ensure!(running.is_empty(), "{running:?}");
            Ok(())
        })
        .await
    }

    async fn exits_with(&mut self, code: i32) -> Result<()> {
        let status = timeout(HANG_TIMEOUT, self.kvctl.wait()).await??;
        ensure!(status.code() == Some(code), "kvctl ended with {status}, not {code}");
        Ok(())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let pids = ["pids", "daemon"].into_iter().flat_map(|file| self.pids_in(file).unwrap_or_default());
        for pid in pids.filter(|pid| self.is_running(*pid)) {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_ends_every_process_of_a_job_before_its_lock_is_released() -> Result<()> {
    let fixture = Fixture::start().await?;
    let stop = async |(command, signal, code, more): (&str, Signal, i32, &str)| {
        let name = format!("job{code}");
        let script = format!("trap 'touch cleaned; exit' TERM; {TREE}; {more}; {WAIT}");
        let mut run = fixture.run(&format!("{command} {name} --lease 1h"), &script)?;
        run.await_file("ready").await?;
        run.signal(signal)?;
        fixture.take_over_lock(&name, &run).await?;
        ensure!(run.has("cleaned"), "the job got no SIGTERM");
        run.exits_with(code).await
    };
    let cases = [
        ("lock", Signal::TERM, 143, IGNORES_SIGTERM),
        ("elect", Signal::INT, 130, "true"),
        ("lock", Signal::HUP, 129, "true"),
        ("elect", Signal::QUIT, 131, "true"),
    ];
    try_join_all(cases.map(stop)).await?;

    let script = format!("kill -HUP $$ $PPID; {TREE}; {WAIT}");
    let mut nohup = fixture.run_with("--ignore-signal=HUP", "lock nohup --lease 1h", &script)?;
    nohup.await_file("ready").await?;
    kill_process_group(nohup.pid()?, Signal::HUP)?;
    nohup.signal(Signal::TERM)?;
    nohup.exits_with(143).await?;

    fixture.client.consumer("changes").prefix("change/").parts(1).await?.leave().await;
    fixture.client.put("change/1", "v").await?;
    let mut reader = fixture.run("consumer read changes --lease 1h", &format!("{TREE}; {WAIT}"))?;
    reader.await_file("ready").await?;
    reader.signal(Signal::HUP)?;
    reader.exits_with(129).await?;
    ensure!(reader.running()?.is_empty(), "the consumer's job is still running");
    // The change was not acknowledged, and the part was released.
    fixture.run("consumer read changes --lease 1h -n 1", "test $(cat) = v && exit 7")?.exits_with(7).await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_jobs_leftover_processes_end_unless_they_are_daemons_of_a_successful_job() -> Result<()> {
    let fixture = Fixture::start().await?;
    let mut failed = fixture.run("lock failed --lease 1h", &format!("{TREE}; touch ready; exit 7"))?;
    let script = "sleep 150 & echo $! >pids; setsid sh -c 'echo $$ >daemon; exec sleep 150' & \
                  while [ -e pids ] && [ ! -s daemon ]; do sleep 0.1; done; touch ready";
    let mut succeeded = fixture.run("lock succeeded --lease 1h", script)?;
    for (name, run, code) in [("failed", &mut failed, 7), ("succeeded", &mut succeeded, 0)] {
        run.await_file("ready").await?;
        fixture.take_over_lock(name, run).await?;
        run.exits_with(code).await?;
    }
    ensure!(succeeded.pids_in("daemon")?.into_iter().all(|pid| succeeded.is_running(pid)), "the daemon was ended");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_ends_when_kvctl_is_killed_or_suspended() -> Result<()> {
    let fixture = Fixture::start().await?;
    let script = format!("{TREE}; {WAIT}");
    let killed = fixture.run("lock killed --lease 1h", &script)?;
    killed.await_file("ready").await?;
    killed.signal(Signal::KILL)?;
    killed.await_end_of_job().await?;

    let group = fixture.run("lock group --lease 1h", &script)?;
    group.await_file("ready").await?;
    kill_process_group(group.pid()?, Signal::KILL)?;
    group.await_end_of_job().await?;

    let mut unsupervised =
        fixture.run("lock unsupervised --lease 1h", &format!("sleep 150 & echo $! >pids; {WAIT}"))?;
    unsupervised.await_file("ready").await?;
    kill_process(*unsupervised.pids_in("parent")?.first().context("a supervisor")?, Signal::KILL)?;
    unsupervised.exits_with(6).await?;
    unsupervised.await_end_of_job().await?;

    fixture.client.consumer("changes").prefix("change/").parts(1).await?.leave().await;
    fixture.client.put("change/1", "v").await?;
    // The second run for a change succeeds.
    let script = format!("test -e ready && exit; {TREE}; {IGNORES_SIGTERM}; {WAIT}");
    let suspend = async |(words, code): (&str, i32)| {
        let mut run = start_with_short_lease(&fixture, words, &script).await?;
        run.signal(Signal::STOP)?;
        run.await_end_of_job().await?;
        run.signal(Signal::CONT)?;
        run.exits_with(code).await
    };
    try_join_all([("lock suspended", 1), ("consumer read changes -n 1", 0)].map(suspend)).await?;
    fixture.cluster.finish().await
}

/// Starts a job with a lease of five seconds. Retries, because on a slow machine the lease can expire before the job
/// starts.
async fn start_with_short_lease(fixture: &Fixture, words: &str, script: &str) -> Result<Run> {
    wait::until("a job to start within its lease", HANG_TIMEOUT, || async {
        let mut run = fixture.run(&format!("{words} --lease 5s"), script)?;
        while !run.has("ready") {
            ensure!(run.kvctl.try_wait()?.is_none(), "kvctl has ended");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(run)
    })
    .await
}

/// Runs on one thread, so that no response can arrive during a single poll of a request.
#[tokio::test]
async fn a_waiter_that_is_stopped_withdraws_its_claim() -> Result<()> {
    let fixture = Fixture::start().await?;
    let held = fixture.client.lock("busy").ttl(HOUR).await?;
    for (signal, code) in [(Signal::INT, 130), (Signal::TERM, 143), (Signal::HUP, 129), (Signal::QUIT, 131)] {
        let mut waiter = fixture.run("lock busy --lease 1h", "true")?;
        fixture.await_claims("busy", 2).await?;
        waiter.signal(signal)?;
        waiter.exits_with(code).await?;
        ensure!(fixture.client.lock("busy").claims().await?.len() == 1, "exit code {code}: the claim is left");
    }
    held.release().await?;

    // This wait is cancelled while its claim is being written.
    ensure!(fixture.client.lock("early").ttl(HOUR).into_future().now_or_never().is_none());
    fixture.client.finish_releases().await;
    ensure!(fixture.client.get("lock:{early}").await?.is_some(), "the write of the claim was abandoned");
    ensure!(fixture.client.lock("early").claims().await?.is_empty());
    fixture.cluster.finish().await
}

/// An interactive shell on a pseudo-terminal.
struct Terminal {
    pty: pty_process::Pty,
    shown: String,
    _shell: Child,
}

impl Terminal {
    fn start(fixture: &Fixture, directory: &Path) -> Result<Self> {
        let (pty, terminal) = pty_process::open()?;
        pty.resize(pty_process::Size::new(24, 200))?;
        let command = pty_process::Command::new("env").args(["--default-signal", "sh", "-i"]).current_dir(directory);
        let command = command.env("PS1", "sh> ").env("TERM", "xterm").env("KVCTL_HISTORY", "off").env_remove("ENV");
        let command = command.env("KVCTL", binary("kvctl")?).env("KV_ENDPOINTS", fixture.cluster.endpoints().join(","));
        Ok(Self { pty, shown: String::new(), _shell: command.kill_on_drop(true).spawn(terminal)? })
    }

    /// Presses keys, and waits until the terminal shows a text.
    async fn step(&mut self, keys: &str, text: &str) -> Result<()> {
        self.pty.write_all(keys.as_bytes()).await?;
        loop {
            if let Some((_, after)) = self.shown.split_once(text) {
                self.shown = after.to_owned();
                return Ok(());
            }
            let mut bytes = Vec::with_capacity(4096);
            if !matches!(timeout(HANG_TIMEOUT, self.pty.read_buf(&mut bytes)).await, Ok(Ok(1..))) {
                bail!("no {text:?} after {keys:?}: {:?}", self.shown);
            }
            self.shown += &String::from_utf8_lossy(&bytes);
        }
    }
}

async fn await_suspension(pid: &str) -> Result<()> {
    wait::until("the job to be suspended", HANG_TIMEOUT, || async {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        ensure!(status.contains("State:\tT"), "{status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_uses_the_terminal_in_a_shell_in_a_pipeline_and_in_the_interactive_mode() -> Result<()> {
    const KVCTL: &str = "\"$KVCTL\" --timeout 60s";
    const LOCK: &str = "lock tty --lease 1h --";
    let fixture = Fixture::start().await?;
    let directory = tempfile::tempdir()?;
    let ask = "echo $$ >asker; echo question >/dev/tty; read answer </dev/tty; echo \"got $answer\"";
    fs::write(directory.path().join("ask"), ask)?;
    let mut terminal = Terminal::start(&fixture, directory.path())?;
    terminal.step("", "sh> ").await?;
    // Without this, Ctrl-C and Ctrl-Z discard output that the test has not read yet.
    terminal.step("stty noflsh\r", "sh> ").await?;

    terminal.step(&format!("{KVCTL} {LOCK} sh ask\r"), "question").await?;
    terminal.step("\x1a", "sh> ").await?;
    // The prompt shows only that kvctl has stopped. Until the job has stopped too, its pending read can take a typed
    // byte.
    await_suspension(fs::read_to_string(directory.path().join("asker"))?.trim()).await?;
    fixture.await_claims("tty", 1).await?;
    terminal.step("fg\rone\r", "got one").await?;
    terminal.step("", "sh> ").await?;

    terminal.step(&format!("echo two | {KVCTL} {LOCK} sh -c 'sh ask; cat' | tr a-z A-Z\r"), "question").await?;
    terminal.step("three\r", "GOT THREE\r\nTWO").await?;
    terminal.step("", "sh> ").await?;

    // The next command of the pipeline reads the terminal while the job runs, as a pager does.
    let job = "sh -c 'echo started; until [ -e done ]; do sleep 0.1; done'";
    terminal.step(&format!("{KVCTL} {LOCK} {job} | (read line; sh ask; touch done)\r"), "question").await?;
    terminal.step("four\r", "got four").await?;
    terminal.step("", "sh> ").await?;

    terminal.step(&format!("{KVCTL} shell; echo code $?\r"), "kv> ").await?;
    terminal.step(&format!("{LOCK} sh ask\r"), "question").await?;
    terminal.step("five\r", "got five").await?;
    terminal.step("", "kv> ").await?;
    terminal.step(&format!("{LOCK} sh ask\r"), "question").await?;
    terminal.step("\x03", "kv> ").await?;
    fixture.await_claims("tty", 0).await?;

    // An interactive shell takes the terminal, and does not give it back if it is killed.
    fs::write(directory.path().join("nested"), "PS1='inner> ' exec sh -i")?;
    terminal.step(&format!("{LOCK} sh nested\r"), "inner> ").await?;
    terminal.step("cut -d ' ' -f 4 /proc/$PPID/stat >kvctl; kill -KILL $$\r", "kv> ").await?;

    let held = fixture.client.lock("tty").ttl(HOUR).await?;
    terminal.step(&format!("{LOCK} true\r"), "has held the lock since").await?;
    fixture.await_claims("tty", 2).await?;
    terminal.step("\x03", "kv> ").await?;
    ensure!(fixture.client.lock("tty").claims().await?.len() == 1, "the waiter's claim is left");
    held.release().await?;

    // SIGTERM still ends a session that has run jobs.
    let kvctl = Pid::from_raw(fs::read_to_string(directory.path().join("kvctl"))?.trim().parse()?);
    kill_process(kvctl.context("a process id")?, Signal::TERM)?;
    terminal.step("", "code 143").await?;
    fixture.cluster.finish().await
}
