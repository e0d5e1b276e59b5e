//! The caller's end of the driver's protocol: a process that makes requests through the client of some language.
//!
//! Invariants: every request is answered, by a failure of unknown outcome if the process ends or hangs; the process ends with this.
//!
//! Not here: the other end (drive).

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
const PATIENCE: Duration = Duration::from_secs(180);

/// From the end of its input until the process has ended.
const ENDS_WITHIN: Duration = kv_tier::HANG_TIMEOUT;

/// The reason of a failure that no client told: the driver is at fault.
pub const BROKEN: &str = "DRIVER_BROKEN";

/// What a request is answered.
pub type Answer<T = Value> = Result<T, Failure>;

/// An error of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// As `NO_LEADER`.
    pub reason: String,
    /// `NOT_APPLIED` or `UNKNOWN`.
    pub outcome: String,
    /// For people.
    pub message: String,
}

impl Failure {
    /// One that the driver is at fault for.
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

/// None once the driver's output has ended.
type Waiting = Arc<Mutex<Option<BTreeMap<u64, oneshot::Sender<Answer>>>>>;

/// A driver at work.
#[derive(Debug)]
pub struct Driver {
    process: tokio::sync::Mutex<(Child, JoinSet<Result<()>>)>,
    input: tokio::sync::Mutex<Option<ChildStdin>>,
    waiting: Waiting,
    ids: AtomicU64,
}

/// A request that was sent.
#[derive(Debug)]
pub struct Pending(oneshot::Receiver<Answer>);

impl Pending {
    /// Waits for its answer.
    ///
    /// # Errors
    /// The client's, or [`BROKEN`].
    pub async fn answer(self) -> Answer {
        let answer = timeout(PATIENCE, self.0).await.map_err(|_| Failure::broken("the driver does not answer"))?;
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
        let (input, output) = (child.stdin.take(), child.stdout.take().context("it is piped")?);
        let (waiting, mut reader) = (Arc::new(Mutex::new(Some(BTreeMap::new()))), JoinSet::new());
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
        let (id, (sender, receiver)) = (self.ids.fetch_add(1, Ordering::Relaxed), oneshot::channel());
        if let Some(fields) = fields.as_object_mut() {
            fields.extend([("id".to_owned(), json!(id)), ("op".to_owned(), json!(op))]);
        }
        self.waiting.lock().as_mut().map(|waiting| waiting.insert(id, sender));
        if let Some(input) = self.input.lock().await.as_mut() {
            // If it has ended, the reader says so.
            let _ = input.write_all(format!("{fields}\n").as_bytes()).await;
        }
        Pending(receiver)
    }

    /// Sends a request and waits for its answer.
    ///
    /// # Errors
    /// The client's, or [`BROKEN`].
    pub async fn ask(&self, op: &str, fields: Value) -> Answer {
        self.send(op, fields).await.answer().await
    }

    /// Ends its input.
    ///
    /// # Errors
    /// If it does not end well by itself then, or has printed what is no answer.
    pub async fn finish(&self) -> Result<()> {
        self.input.lock().await.take();
        let (child, reader) = &mut *self.process.lock().await;
        let status = timeout(ENDS_WITHIN, child.wait()).await.context("the driver does not end with its input")??;
        reader.join_next().await.transpose()?.transpose()?;
        ensure!(status.success(), "the driver ended with {status}");
        Ok(())
    }
}

async fn read(output: ChildStdout, waiting: &Waiting) -> Result<()> {
    let mut lines = BufReader::new(output).lines();
    while let Some(text) = lines.next_line().await? {
        let line: Line = serde_json::from_str(&text).with_context(|| format!("the driver printed {text:?}"))?;
        let sender = waiting.lock().as_mut().and_then(|waiting| waiting.remove(&line.id));
        // Whoever asked may have gone.
        let _ = sender.with_context(|| format!("nobody asked for {text:?}"))?.send(line.error.map_or(Ok(line.ok), Err));
    }
    Ok(())
}
