//! Starts and controls a test driver: a child process that executes JSON commands through one language's client.
//!
//! Invariants: every request gets a response, which is an error with an unknown outcome if the process exits or hangs;
//! the process does not outlive its handle.
//!
//! Not here: the Rust client's driver (drive).

use std::collections::BTreeMap;
use std::fmt;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Longer than any request of a test may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);

/// How long the process may take to exit after its input is closed.
const EXIT_TIMEOUT: Duration = kv_tier::HANG_TIMEOUT;

/// The error reason for a failure of the driver itself, rather than of its client.
pub const BROKEN: &str = "DRIVER_BROKEN";

/// The result of a driver request.
pub type Answer<T = Value> = Result<T, Failure>;

/// An error of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The error reason, such as `NO_LEADER`.
    pub reason: String,
    /// `NOT_APPLIED` or `UNKNOWN`.
    pub outcome: String,
    /// A human-readable description.
    pub message: String,
}

impl Failure {
    /// Returns a failure of the driver itself.
    pub fn broken(message: impl Into<String>) -> Self {
        Self { reason: BROKEN.to_owned(), outcome: "UNKNOWN".to_owned(), message: message.into() }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}): {}", self.reason, self.outcome, self.message)
    }
}

impl std::error::Error for Failure {}

#[derive(Deserialize)]
struct Line {
    id: u64,
    #[serde(default)]
    ok: Value,
    error: Option<Failure>,
}

/// The response channels of pending requests, by id. `None` once the driver's output has ended.
type PendingRequests = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<Answer>>>>>;

/// A running driver process.
#[derive(Debug)]
pub struct Driver {
    process: tokio::sync::Mutex<(Child, JoinSet<Result<()>>)>,
    input: tokio::sync::Mutex<Option<ChildStdin>>,
    waiting: PendingRequests,
    ids: AtomicU64,
}

/// A request that was sent.
#[derive(Debug)]
pub struct Pending(oneshot::Receiver<Answer>);

impl Pending {
    /// Waits for its answer.
    ///
    /// # Errors
    /// Returns the client's error, or [`BROKEN`].
    pub async fn answer(self) -> Answer {
        let answer =
            timeout(REQUEST_TIMEOUT, self.0).await.map_err(|_| Failure::broken("the driver does not answer"))?;
        answer.map_err(|_| Failure::broken("the driver has ended"))?
    }
}

impl Driver {
    /// Starts a program with its arguments, within a runtime.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(program: &[String]) -> Result<Self> {
        let (name, arguments) = program.split_first().context("a driver is a program")?;
        let mut command = Command::new(name);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(|| format!("starting {name}"))?;
        let input = child.stdin.take();
        let output = child.stdout.take().context("it is piped")?;
        let waiting = Arc::new(Mutex::new(Some(BTreeMap::new())));
        let mut reader = JoinSet::new();
        let answered = Arc::clone(&waiting);
        reader.spawn(async move {
            let read = read(output, &answered).await;
            answered.lock().take();
            read
        });
        Ok(Self { process: (child, reader).into(), input: input.into(), waiting, ids: AtomicU64::new(1) })
    }

    /// Sends a request, whose fields are an object.
    pub async fn send(&self, op: &str, mut fields: Value) -> Pending {
        let id = self.ids.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        if let Some(fields) = fields.as_object_mut() {
            fields.extend([("id".to_owned(), json!(id)), ("op".to_owned(), json!(op))]);
        }
        self.waiting.lock().as_mut().map(|waiting| waiting.insert(id, sender));
        if let Some(input) = self.input.lock().await.as_mut() {
            // If the process has exited, the reader task reports it.
            let _ = input.write_all(format!("{fields}\n").as_bytes()).await;
        }
        Pending(receiver)
    }

    /// Sends a request and waits for its answer.
    ///
    /// # Errors
    /// Returns the client's error, or [`BROKEN`].
    pub async fn ask(&self, op: &str, fields: Value) -> Answer {
        self.send(op, fields).await.answer().await
    }

    /// Closes the driver's input and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the driver does not exit successfully, or has printed an invalid response.
    pub async fn finish(&self) -> Result<()> {
        self.input.lock().await.take();
        let (child, reader) = &mut *self.process.lock().await;
        let status = timeout(EXIT_TIMEOUT, child.wait()).await.context("the driver does not end with its input")??;
        reader.join_next().await.transpose()?.transpose()?;
        ensure!(status.success(), "the driver ended with {status}");
        Ok(())
    }
}

async fn read(output: ChildStdout, waiting: &PendingRequests) -> Result<()> {
    let mut lines = BufReader::new(output).lines();
    while let Some(text) = lines.next_line().await? {
        let line: Line = serde_json::from_str(&text).with_context(|| format!("the driver printed {text:?}"))?;
        let sender = waiting.lock().as_mut().and_then(|waiting| waiting.remove(&line.id));
        // The caller may have stopped waiting.
        let _ =
            sender.with_context(|| format!("unexpected response {text:?}"))?.send(line.error.map_or(Ok(line.ok), Err));
    }
    Ok(())
}
