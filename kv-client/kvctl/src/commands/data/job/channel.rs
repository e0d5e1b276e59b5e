//! The messages between kvctl and the supervisor of a command that runs under a lock: JSON lines on a socket pair. Both
//! ends are the same build.

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::UnixStream;

/// When a job has to end unless its lock is renewed, on the clock of [`now`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Deadline {
    /// When to send SIGTERM.
    pub(super) terminate_at: Duration,
    /// When to send SIGKILL. From then on, another client may hold the lock.
    pub(super) kill_at: Duration,
}

/// A message from kvctl to the supervisor. The first one is always a deadline.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Replaces the previous deadline.
    Deadline(Deadline),
    /// Terminates the job.
    Stop,
}

/// A message from the supervisor to kvctl.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    /// The command runs as this process.
    Started { pid: i32 },
    /// The job has ended.
    Ended(JobExit),
    /// The command could not be started.
    Failed { error: String },
}

/// How a job ended.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct JobExit {
    /// The command's exit code; None if a signal killed it.
    pub(super) code: Option<u8>,
    /// Why the supervisor ended the command; None if the command ended by itself.
    pub(super) cause: Option<Cause>,
    /// Whether the command ended by itself and left processes that had to be terminated.
    pub(super) terminated_leftovers: bool,
}

/// Why the supervisor ended a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Cause {
    /// A request, a signal, or the death of kvctl.
    Stop,
    /// The lock was not renewed in time.
    Deadline,
}

/// One end of the socket pair.
pub(super) struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    /// Wraps a socket. Must be called inside a Tokio runtime.
    pub(super) fn new(socket: std::os::unix::net::UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(socket)?).lines()))
    }

    /// Sends a message. A closed peer is ignored here and reported by [`Self::receive`].
    pub(super) async fn send(&mut self, message: &impl Serialize) {
        let mut line = serde_json::to_vec(message).unwrap_or_default();
        line.push(b'\n');
        let _ = self.0.get_mut().write_all(&line).await;
    }

    /// Receives a message, or `None` once the peer has closed the socket. Cancel-safe.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        let line = self.0.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }
}

/// Returns the clock of `Instant`, as a number that another process can compare.
pub(super) fn now() -> Duration {
    let mut time: uapi::c::timespec = uapi::pod_zeroed();
    uapi::clock_gettime(uapi::c::CLOCK_MONOTONIC, &mut time).expect("Linux has a monotonic clock");
    Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
}
