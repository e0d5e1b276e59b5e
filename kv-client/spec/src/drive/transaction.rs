//! Lets a client conformance test run a transaction of the Rust client step by step, through JSON requests.
//!
//! The client runs a transaction as a closure that it may retry. Here the closure waits while the test sends reads and
//! writes. The test's `end` request makes the closure return, so that the client commits or abandons the attempt.

use std::time::Duration;

use kv_client::{Error, Keyspace, Outcome, Transaction};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::data::with;
use super::request::{Condition, Expected, Request, bounds, entry, given, integer};
use crate::driver::{Answer, Failure};

/// One attempt, and the channel that ends it. Sending `true` makes the function fail.
type Run = (Transaction, oneshot::Sender<bool>);

enum TransactionEvent {
    Called(Run),
    Ended(Answer),
}

enum Fault {
    Caller,
    Client(Error),
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

pub(super) struct Running {
    run: Mutex<Option<Run>>,
    events: tokio::sync::Mutex<mpsc::Receiver<TransactionEvent>>,
    _task: JoinSet<()>,
}

impl Running {
    pub(super) fn begin(keys: &Keyspace, timeout: Option<Duration>) -> Self {
        let (sender, events) = mpsc::channel(1);
        let mut task = JoinSet::new();
        let calls = sender.clone();
        let transaction = keys.transaction(move |transaction| {
            let calls = calls.clone();
            let (end, ended) = oneshot::channel();
            async move {
                let _ = calls.send(TransactionEvent::Called((transaction, end))).await;
                if ended.await.unwrap_or(true) { Err(Fault::Caller) } else { Ok(()) }
            }
        });
        task.spawn(async move {
            let ended = match with!(transaction, timeout = timeout).checked().await {
                Ok(Ok(((), version))) => Ok(json!({"state": "committed", "version": version.0.to_string()})),
                Ok(Err(violation)) => Err(Failure {
                    reason: "OUT_OF_BOUNDS".to_owned(),
                    outcome: Outcome::NotApplied.to_string(),
                    message: violation.to_string(),
                }),
                Err(Fault::Caller) => Ok(json!({"state": "failed"})),
                Err(Fault::Client(error)) => Err(error.into()),
            };
            let _ = sender.send(TransactionEvent::Ended(ended)).await;
        });
        Self { run: Mutex::default(), events: events.into(), _task: task }
    }

    /// Waits until the function is called, or the transaction has ended.
    pub(super) async fn state(&self) -> Answer {
        match given(self.events.lock().await.recv().await)? {
            TransactionEvent::Ended(answer) => answer,
            TransactionEvent::Called(run) => {
                *self.run.lock() = Some(run);
                Ok(json!({"state": "running"}))
            }
        }
    }

    /// Returns the run whose function is waiting.
    pub(super) fn run(&self) -> Answer<Transaction> {
        given(self.run.lock().as_ref().map(|(run, _)| run.clone()))
    }

    pub(super) async fn obey(&self, request: &Request) -> Answer {
        if request.op == "end" {
            let (_, end) = given(self.run.lock().take())?;
            // The attempt may already have timed out.
            let _ = end.send(request.fail);
            return self.state().await;
        }
        let run = self.run()?;
        let key = given(request.key.as_ref());
        let value = given(request.value.as_ref());
        match (request.op.as_str(), request.ttl()) {
            ("get", _) => return Ok(json!({"entry": run.get(key?).await?.map(entry)})),
            ("scan", _) => {
                let scan = with!(run.scan(), prefix = &request.prefix, start = &request.start, end = &request.end);
                let scan = if request.reverse { scan.reverse() } else { scan };
                let found = with!(scan, limit = request.limit).await?;
                return Ok(json!({"entries": found.into_iter().map(entry).collect::<Vec<_>>()}));
            }
            // This client's API cannot express the combination, which the others refuse.
            ("put", Some(_)) if request.keep_ttl => {
                return Err(Error::Usage { why: "keep_ttl cannot be combined with a TTL".to_owned() }.into());
            }
            ("put", None) if request.keep_ttl => run.put_keeping_ttl(key?, value?).await?,
            ("put", Some(ttl)) => run.put_for(key?, value?, ttl),
            ("put", None) => run.put(key?, value?),
            ("delete", _) => run.delete(key?),
            ("add", ttl) => {
                let delta = integer(given(request.delta.as_ref())?)?;
                let bounds = bounds(request.min.as_deref(), request.max.as_deref())?;
                match ttl {
                    Some(ttl) => run.add_for(key?, delta, bounds, ttl),
                    None => run.add(key?, delta, bounds),
                }
            }
            ("require", _) => {
                let Condition { key, expected } = given(request.condition.as_ref())?;
                match expected {
                    Expected::Value(value) => run.require_value(key, value),
                    Expected::Version(version) => run.require_version(key, version.0),
                    Expected::Exists(true) => run.require_exists(key),
                    Expected::Exists(false) => run.require_absent(key),
                }
            }
            (other, _) => return Err(Failure::broken(format!("{other:?} is no op of a transaction"))),
        }
        Ok(json!({}))
    }
}
