//! Signal handling. SIGINT and SIGTERM stop any command; commands that hold a lock also handle SIGHUP and SIGQUIT.
//!
//! Not here: the error message of an interrupted command (`context`, `exit`).

use std::future::{pending, poll_fn};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::io::exit::Exit;

/// How commands are being run, which determines what a signal ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Session {
    /// A single command; a signal ends the process.
    None,
    /// Commands from a file or pipe; a signal ends the script.
    Script,
    /// The interactive shell; Ctrl-C ends only the current command.
    Interactive,
}

/// Installs a SIGINT handler, so that Ctrl-C no longer kills the process.
pub(crate) fn outlive_ctrl_c() {
    // If the handler cannot be installed, Ctrl-C keeps its default action.
    drop(signal(SignalKind::interrupt()));
}

/// Starts listening for stop signals. The returned future yields the exit code of the first one.
pub(crate) fn requested(session: Session) -> impl Future<Output = Exit> + 'static {
    let interrupt = signal(SignalKind::interrupt()).ok();
    // A handler would permanently replace SIGTERM's default action, which must still end the process at the prompt.
    let terminate = (session != Session::Interactive).then(|| signal(SignalKind::terminate()).ok()).flatten();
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

/// While this exists, SIGINT, SIGTERM, SIGHUP and SIGQUIT do not end the process, so that it can end its job and
/// release its lock.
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
            Session::Interactive => exit_between_jobs([kinds.as_slice(), &[terminate]].concat()),
        }
        kinds.extend([terminate, (SignalKind::interrupt(), Exit::Interrupted)]);
        Self(Listeners::new(&kinds))
    }

    /// Returns the exit code for the next signal. Cancelling it loses no signal.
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
