//! Supervises a job: a command that kvctl runs under a lock, with all its descendants. The supervisor is a separate
//! process, so it ends the job before the lock expires even if kvctl is suspended or killed.
//! It runs as `kvctl --supervise-job SOCKET PROGRAM ARGUMENT...`.
//!
//! It is a child subreaper, so processes whose parent has exited become its children, and none can leave the job
//! unseen.
//!
//! Invariant: it reports the end only when the job has no process left. The one exception is a daemon (a process in a
//! new session) that a successful command has started.
//!
//! Not here: when signals are sent (schedule).

use std::ffi::OsString;
use std::io;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, WaitOptions, getpid, set_child_subreaper, setsid, wait};
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::channel::{Cause, Channel, Deadline, JobExit, Report, Request, now};
use super::processes;
use super::schedule::{SignalSchedule, Step};
use crate::context::signals::{JobSignals, Session};
use crate::io::exit::Exit;

/// The first argument that makes kvctl a supervisor.
pub(crate) const ARGUMENT: &str = "--supervise-job";

/// How often leftover processes are listed: no signal announces that one has become a daemon.
const LEFTOVER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the supervisor with the arguments after [`ARGUMENT`].
pub(crate) fn main(arguments: &[OsString]) -> Exit {
    let [descriptor, program, arguments @ ..] = arguments else { return Exit::Usage };
    let Some(socket) = inherited_socket(descriptor) else { return Exit::Usage };
    let Ok(runtime) = Builder::new_current_thread().enable_all().build() else { return Exit::Local };
    runtime.block_on(async {
        let Ok(mut channel) = Channel::new(socket) else { return Exit::Local };
        let Some(Request::Deadline(deadline)) = channel.receive().await else { return Exit::Usage };
        let report = match supervise(Command::new(program).args(arguments), deadline, &mut channel).await {
            Ok(ending) => Report::Ended(ending),
            Err(error) => Report::Failed { error: error.to_string() },
        };
        channel.send(&report).await;
        Exit::Ok
    })
}

/// Takes over the socket that kvctl left open, and keeps it from the command.
fn inherited_socket(descriptor: &OsString) -> Option<UnixStream> {
    let descriptor = descriptor.to_str()?.parse().ok()?;
    uapi::fcntl_getfd(descriptor).ok()?;
    let socket = UnixStream::from(uapi::OwnedFd::new(descriptor));
    fcntl_setfd(&socket, FdFlags::CLOEXEC).ok()?;
    Some(socket)
}

async fn supervise(command: &mut Command, deadline: Deadline, channel: &mut Channel) -> io::Result<JobExit> {
    if now() >= deadline.terminate_at {
        return Ok(JobExit { cause: Some(Cause::Deadline), ..JobExit::default() });
    }
    let mut signals = JobSignals::new(Session::None);
    let mut exits = signal(SignalKind::child())?;
    let mut job = RunningJob::start(command, deadline)?;
    channel.send(&Report::Started { pid: job.command.as_raw_nonzero().get() }).await;
    let mut is_connected = true;
    while !job.has_ended() {
        tokio::select! {
            // A renewal that has arrived counts before the deadline that it replaces.
            biased;
            request = channel.receive::<Request>(), if is_connected => match request {
                Some(Request::Deadline(deadline)) => job.schedule.set_deadline(deadline),
                Some(Request::Stop) => job.schedule.stop(now()),
                None => {
                    is_connected = false;
                    job.schedule.stop(now());
                }
            },
            _ = signals.next() => job.schedule.stop(now()),
            () = sleep(job.schedule.due().saturating_sub(now())) => job.take_step(),
            _ = exits.recv() => {}
            () = sleep(LEFTOVER_POLL_INTERVAL), if job.spares_daemons() => {}
        }
    }
    Ok(job.ending)
}

/// A job whose command was started.
struct RunningJob {
    command: Pid,
    /// The session in which the command started.
    session: i32,
    has_command_exited: bool,
    schedule: SignalSchedule,
    ending: JobExit,
}

impl RunningJob {
    fn start(command: &mut Command, deadline: Deadline) -> io::Result<Self> {
        let session = processes::own_session()?;
        set_child_subreaper(Some(getpid()))?;
        let command = Pid::from_child(&command.spawn()?);
        // In its own session the supervisor is safe from Ctrl-Z and from signals to kvctl's process group. The call
        // fails only for a group leader, and kvctl does not start the supervisor as one.
        let _ = setsid();
        let schedule = SignalSchedule::new(deadline);
        Ok(Self { command, session, has_command_exited: false, schedule, ending: JobExit::default() })
    }

    /// Reaps the children that have exited, and returns whether the job is over.
    fn has_ended(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.command && !self.has_command_exited => {
                    self.has_command_exited = true;
                    self.ending.code = status.exit_status().and_then(|code| u8::try_from(code).ok());
                    self.schedule.command_exited(now());
                }
                Ok(Some(_)) | Err(Errno::INTR) => {}
                Ok(None) => return self.spares_daemons() && self.processes().is_empty(),
                // No child is left.
                Err(_) => return true,
            }
        }
    }

    fn spares_daemons(&self) -> bool {
        self.ending.code == Some(0) && self.ending.cause.is_none()
    }

    fn processes(&self) -> Vec<Pid> {
        processes::descendants(getpid(), self.spares_daemons().then_some(self.session))
    }

    fn take_step(&mut self) {
        if self.ending.cause.is_none() && self.has_command_exited {
            self.ending.terminated_leftovers = true;
        } else if self.ending.cause.is_none() {
            self.ending.cause = Some(self.schedule.cause());
        }
        let members = self.processes();
        match self.schedule.advance(now()) {
            Step::Terminate => {
                processes::signal(&members, Signal::TERM);
                // A suspended process handles SIGTERM only after it continues.
                processes::signal(&members, Signal::CONT);
            }
            Step::Kill => processes::signal(&members, Signal::KILL),
        }
    }
}
