//! How a command is ended from outside: by Ctrl-C or SIGTERM, and a command that holds a lock also by SIGHUP or SIGQUIT.
//!
//! Not here: what is said of a command that was cut short (context, exit).

use std::future::{pending, poll_fn};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::io::exit::Exit;

/// Who ends with a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Session {
    /// The process: it runs this one command.
    None,
    /// A list of commands that is read from a file or another program.
    Script,
    /// Nobody: a person types the next one.
    Conversation,
}

/// From here on Ctrl-C ends commands, never the process.
pub(crate) fn outlive_ctrl_c() {
    // Where signals cannot be had, Ctrl-C goes on as the system has it.
    drop(signal(SignalKind::interrupt()));
}

/// Ready once somebody, from now on, wants the command to end; the exit code that says so.
pub(crate) fn requested(session: Session) -> impl Future<Output = Exit> + 'static {
    let interrupt = signal(SignalKind::interrupt()).ok();
    // Once asked for it no longer ends the process by itself, as it has to while a prompt waits.
    let terminate = (session != Session::Conversation).then(|| signal(SignalKind::terminate()).ok()).flatten();
    async {
        tokio::select! {
            () = next(interrupt) => Exit::Interrupted,
            () = next(terminate) => Exit::Terminated,
        }
    }
}

async fn next(signal: Option<Signal>) {
    match signal {
        Some(mut signal) => drop(signal.recv().await),
        None => pending().await,
    }
}

/// Whether a [`JobSignals`] exists.
static IS_JOB_LISTENING: AtomicBool = AtomicBool::new(false);

/// While this exists, SIGINT, SIGTERM, SIGHUP and SIGQUIT do not end the process, so that it can end its job and release its lock.
pub(crate) struct JobSignals(Listeners);

impl JobSignals {
    /// Needs a runtime. An ignored SIGHUP or SIGQUIT, as under `nohup`, stays ignored for kvctl and for its job.
    pub(crate) fn new(session: Session) -> Self {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mut kinds = vec![(SignalKind::hangup(), Exit::HungUp), (SignalKind::quit(), Exit::Quit)];
        kinds.retain(|(kind, _)| !is_ignored(&status, *kind));
        let terminate = (SignalKind::terminate(), Exit::Terminated);
        IS_JOB_LISTENING.store(true, Ordering::SeqCst);
        match session {
            Session::None => {}
            Session::Script => exit_between_jobs(kinds.clone()),
            Session::Conversation => exit_between_jobs([kinds.as_slice(), &[terminate]].concat()),
        }
        kinds.extend([terminate, (SignalKind::interrupt(), Exit::Interrupted)]);
        Self(Listeners::new(&kinds))
    }

    /// The exit code for the next signal. Cancelling it loses no signal.
    pub(crate) async fn next(&mut self) -> Exit {
        self.0.next().await
    }
}

impl Drop for JobSignals {
    fn drop(&mut self) {
        IS_JOB_LISTENING.store(false, Ordering::SeqCst);
    }
}

/// Signals, each with its exit code.
struct Listeners(Vec<(Signal, Exit)>);

impl Listeners {
    fn new(kinds: &[(SignalKind, Exit)]) -> Self {
        Self(kinds.iter().filter_map(|(kind, exit)| Some((signal(*kind).ok()?, *exit))).collect())
    }

    async fn next(&mut self) -> Exit {
        poll_fn(|context| {
            let received =
                self.0.iter_mut().find_map(|(signal, exit)| signal.poll_recv(context).is_ready().then_some(*exit));
            received.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// A signal handler cannot be removed, so a thread keeps these signals fatal for the rest of a shell session.
fn exit_between_jobs(kinds: Vec<(SignalKind, Exit)>) {
    static STARTED: Once = Once::new();
    let listen = async move {
        let mut listeners = Listeners::new(&kinds);
        loop {
            let exit = listeners.next().await;
            if !IS_JOB_LISTENING.load(Ordering::SeqCst) {
                return exit;
            }
        }
    };
    let run = move || {
        if let Ok(runtime) = Builder::new_current_thread().enable_io().build() {
            std::process::exit(runtime.block_on(listen).code().into());
        }
    };
    // The thread ends with the process.
    STARTED.call_once(|| drop(std::thread::Builder::new().name("signals".to_owned()).spawn(run)));
}

/// Reads the mask of ignored signals from the text of /proc/PID/status.
fn is_ignored(status: &str, kind: SignalKind) -> bool {
    let mask = status.lines().find_map(|line| u128::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| (mask >> (kind.as_raw_value() - 1)) & 1 == 1)
}
