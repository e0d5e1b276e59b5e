//! Jobs: the commands that `lock`, `elect` and `consumer read` run under a lock, with all their descendants
//! (docs/adr/0052).
//!
//! kvctl starts a second copy of itself, the supervisor, which starts the command. kvctl sends it the lock's deadline
//! after every renewal, so the job ends in time even if kvctl is suspended or killed. The command stays in kvctl's
//! process group, and so uses the terminal as it would without kvctl.
//!
//! Invariant: [`Job::run`] returns only after the job has ended, so its caller may release the lock.
//!
//! Not here: acquiring and releasing locks (lock, consumer).

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_client::Validity;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, ChildStdin, Command};

use self::channel::{Cause, Channel, Deadline, JobExit, Report, Request};
use self::schedule::GRACE_PERIOD;
use self::terminal::Foreground;
use crate::context::signals::JobSignals;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Output;

pub(crate) mod supervisor;

mod schedule;
mod processes;
mod terminal;
mod channel;

/// The path of the running executable, which stays valid if an upgrade replaces its file.
const OWN_PROGRAM: &str = "/proc/self/exe";

/// The file that holds the host name.
const HOST: &str = "/proc/sys/kernel/hostname";

/// A job gets SIGTERM when only a sixth of its lease is left. By then one renewal has failed, and the next is overdue.
const NOTICE_DIVISOR: u32 = 6;

/// A command and the lock that it runs under.
pub(crate) struct Job<'a> {
    /// The program, then its arguments.
    pub(crate) command: &'a [OsString],
    /// Added to the environment.
    pub(crate) variables: &'a [(&'a str, &'a OsStr)],
    /// Standard input; None passes on kvctl's own.
    pub(crate) input: Option<Bytes>,
    /// How long the lock is certain to last.
    pub(crate) validity: Validity,
    /// The lock's TTL.
    pub(crate) lease: Duration,
}

/// Why a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The command exited by itself, and this is kvctl's exit code for it.
    Exited(Exit),
    /// A signal asked kvctl to stop, with this exit code.
    Stopped(Exit),
    /// The lock was lost, or was about to expire.
    LockLost,
}

impl Job<'_> {
    /// Runs the job until all its processes have ended.
    pub(crate) async fn run(mut self, signals: &mut JobSignals, output: &Output) -> Result<Outcome, Failure> {
        let program = self.command.first().map_or(Path::new(""), Path::new);
        let failure = |error: io::Error| Failure::local("run", program, &error);
        let foreground = Foreground::save();
        let (mut supervisor, mut channel) = self.start_supervisor().map_err(failure)?;
        let feeding = feed(supervisor.stdin.take(), self.input.take().unwrap_or_default());
        let mut signal = None;
        let ending = tokio::select! {
            ending = self.follow(&mut channel, signals, &mut signal) => ending,
            never = feeding => match never {},
        };
        drop(channel);
        // The report has the result; this only reaps the process.
        let _ = supervisor.wait().await;
        if let Some(foreground) = foreground {
            foreground.restore();
        }
        if let Some(signal) = signal {
            return Ok(Outcome::Stopped(signal));
        }
        let ending = ending.map_err(failure)?;
        if ending.terminated_leftovers {
            output.note("the command left background processes, which were terminated: end a script with `wait`");
        }
        Ok(match (ending.cause, ending.code) {
            (Some(Cause::Deadline), _) => Outcome::LockLost,
            (Some(Cause::Stop), _) => Outcome::Stopped(Exit::Terminated),
            (None, Some(0)) => Outcome::Exited(Exit::Ok),
            (None, Some(code)) => Outcome::Exited(Exit::Of(code)),
            (None, None) => Outcome::Exited(Exit::No),
        })
    }

    fn start_supervisor(&self) -> io::Result<(Child, Channel)> {
        let (ours, theirs) = UnixStream::pair()?;
        let channel = Channel::new(ours)?;
        fcntl_setfd(&theirs, FdFlags::empty())?;
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("kvctl").arg(supervisor::ARGUMENT).arg(theirs.as_raw_fd().to_string()).args(self.command);
        command.envs(self.variables.iter().copied());
        if self.input.is_some() {
            command.stdin(Stdio::piped());
        }
        Ok((command.spawn()?, channel))
    }

    /// Passes renewals and the first signal on to the supervisor until it reports the end of the job.
    async fn follow(
        &mut self,
        channel: &mut Channel,
        signals: &mut JobSignals,
        signal: &mut Option<Exit>,
    ) -> io::Result<JobExit> {
        let mut command = None;
        let mut is_held = self.send_deadline(channel).await;
        loop {
            tokio::select! {
                // Ctrl-C reaches the command too, whose exit must not hide the signal.
                biased;
                exit = signals.next(), if signal.is_none() => {
                    *signal = Some(exit);
                    channel.send(&Request::Stop).await;
                }
                report = channel.receive::<Report>() => match report {
                    Some(Report::Started { pid }) => command = Pid::from_raw(pid),
                    Some(Report::Ended(ending)) => return Ok(ending),
                    Some(Report::Failed { error }) => return Err(io::Error::other(error)),
                    None => break,
                },
                () = self.validity.changed(), if is_held => is_held = self.send_deadline(channel).await,
            }
        }
        if let Some(command) = command {
            let descendants = processes::descendants(command, None);
            processes::signal(&[command], Signal::KILL);
            processes::signal(&descendants, Signal::KILL);
        }
        Err(io::Error::other("its supervisor process died, so the command was killed"))
    }

    /// Sends the current deadline, and returns whether the lock can still be renewed.
    async fn send_deadline(&self, channel: &mut Channel) -> bool {
        let notice = (self.lease.max(Duration::from_secs(1)) / NOTICE_DIVISOR).min(GRACE_PERIOD);
        // Reading this clock first means that a pause of the process can only make the deadline earlier.
        let now = channel::now();
        let until = self.validity.until();
        let left = until.map_or(notice, |until| until.saturating_duration_since(Instant::now()));
        let kill_at = now.saturating_add(left);
        channel.send(&Request::Deadline(Deadline { terminate_at: kill_at.saturating_sub(notice), kill_at })).await;
        until.is_some()
    }
}

/// Writes and closes the job's standard input, and never returns.
async fn feed(stdin: Option<ChildStdin>, input: Bytes) -> Infallible {
    if let Some(mut stdin) = stdin {
        // The command need not read its input.
        let _ = stdin.write_all(&input).await;
    }
    pending().await
}

/// Returns the default owner name for locks: the host name and process ID.
pub(crate) fn own_name() -> String {
    let host = std::fs::read_to_string(HOST).unwrap_or_default();
    format!("{} process {}", host.trim(), std::process::id()).trim().to_owned()
}
