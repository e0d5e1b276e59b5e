//! Commands that kvctl runs for others: `lock`, `elect` and `consumer read`.
//!
//! Invariants: none of them goes on after kvctl has ended.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use crate::exit::{Exit, Failure};

/// For a command that is told to end; then it is killed.
const END_WITHIN: Duration = Duration::from_secs(10);

/// This machine's name.
const HOST: &str = "/proc/sys/kernel/hostname";

/// Starts a command, which `prepare` may tell more.
pub(crate) fn start(
    program: &OsString,
    words: &[OsString],
    prepare: impl Fn(&mut Command) -> &mut Command,
) -> Result<Child, Failure> {
    let mut command = Command::new(program);
    command.args(words);
    prepare(&mut command);
    command.spawn().map_err(|error| failure(program, &error))
}

/// That it could not be run.
pub(crate) fn failure(program: &OsString, error: &std::io::Error) -> Failure {
    Failure::local("run", Path::new(program), error)
}

/// As kvctl ends if it ends like the command.
pub(crate) fn exit(ended: ExitStatus) -> Exit {
    match ended.code().and_then(|code| u8::try_from(code).ok()) {
        Some(0) => Exit::Ok,
        Some(code) => Exit::Of(code),
        None => Exit::No,
    }
}

/// Asks a command to end, and sees to it that it does.
pub(crate) async fn end(child: &mut Child) {
    let process = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
    if let Some(process) = process {
        // One that has ended by now needs no telling.
        let _ = kill_process(process, Signal::TERM);
    }
    if tokio::time::timeout(END_WITHIN, child.wait()).await.is_err() {
        let _ = child.kill().await;
    }
}

/// This machine and process, for people who look at who is at work.
pub(crate) fn own_name() -> String {
    let host = std::fs::read_to_string(HOST).unwrap_or_default();
    format!("{} process {}", host.trim(), std::process::id()).trim().to_owned()
}
