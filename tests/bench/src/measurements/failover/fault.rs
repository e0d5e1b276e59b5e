//! The ways in which a leader's process fails, for kv and etcd alike.
//!
//! Invariants: a fault affects only the given child process, its sockets and its syncs.
//!
//! Not here: restarting the process (failover).

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, kill_process, pidfd_getfd, pidfd_open};
use socket2::{SockFilter, Socket};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The classic BPF instruction `ret #0`.
const DROP_PACKET: SockFilter = SockFilter::new(0x06, 0, 0, 0);
/// Loopback accepts or refuses a connection far sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// Connections close, and new ones are refused.
    Kill,
    /// Connections close, and new ones get no answer, as when a container's address disappears with it.
    KillContainer,
    /// Connections stay open and silent.
    Freeze,
}

/// Copies of a process's listening sockets, which outlive the process and drop every packet.
#[derive(Debug, Default)]
pub(super) struct SilentPorts(Vec<Socket>);

/// A tracer that delays the syncs of a process. A preloaded library would not affect etcd, which bypasses libc.
#[derive(Debug)]
pub(super) struct DelayedSyncs(Child);

impl DelayedSyncs {
    /// Returns once the delay applies to every thread.
    pub(super) async fn attach(pid: u32, delay: Duration) -> Result<Self> {
        let advice = "delaying syncs needs strace, and the permission to trace another process";
        let mut command = Command::new("strace");
        command.args(["-f", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e"]);
        command.arg(format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros())).arg("-p").arg(pid.to_string());
        let mut tracer =
            command.stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().context(advice)?;
        let mut line = String::new();
        BufReader::new(tracer.stderr.as_mut().context("strace has no output")?).read_line(&mut line).await?;
        ensure!(line.contains("attached"), "{advice}: {}", line.trim());
        Ok(Self(tracer))
    }

    /// Verifies that the tracer has lasted, and ends it.
    pub(super) async fn detach(mut self) -> Result<()> {
        let ended = self.0.try_wait()?;
        ensure!(ended.is_none(), "strace ended early: {ended:?}");
        Ok(self.0.kill().await?)
    }
}

impl Fault {
    /// The process can be restarted once the returned ports are released.
    pub(super) fn inject(self, pid: u32) -> Result<SilentPorts> {
        let pid = Pid::from_raw(i32::try_from(pid)?).context("a process id is not 0")?;
        let (ports, signal) = match self {
            Self::Kill => (SilentPorts::default(), Signal::KILL),
            Self::KillContainer => (SilentPorts::of(pid)?, Signal::KILL),
            Self::Freeze => (SilentPorts::default(), Signal::STOP),
        };
        kill_process(pid, signal)?;
        Ok(ports)
    }
}

impl SilentPorts {
    fn of(pid: Pid) -> Result<Self> {
        let advice = "emulating a killed container needs Linux 5.6, and the permission to trace a child process";
        let process = pidfd_open(pid, PidfdFlags::empty()).context(advice)?;
        let mut listeners = Vec::new();
        for entry in fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))? {
            let descriptor = entry?.file_name().to_string_lossy().parse()?;
            let socket = match pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty()) {
                // The process has closed the file since the listing.
                Err(Errno::BADF) => continue,
                copy => Socket::from(copy.context(advice)?),
            };
            if socket.is_listener().unwrap_or(false) && socket.local_addr()?.is_ipv4() {
                socket.attach_filter(&[DROP_PACKET]).context("attaching a filter to a listening socket")?;
                listeners.push(socket);
            }
        }
        ensure!(!listeners.is_empty(), "the leader's process listens on no port");
        Ok(Self(listeners))
    }

    /// Verifies that the ports are silent, and closes them.
    pub(super) async fn release(self) -> Result<()> {
        try_join_all(self.0.iter().map(|listener| async {
            let address = listener.local_addr()?.as_socket().context("the listener has no IP address")?;
            let answer = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
            ensure!(answer.is_err(), "the killed container's port {address} answered: {answer:?}");
            Ok(())
        }))
        .await?;
        Ok(())
    }
}
