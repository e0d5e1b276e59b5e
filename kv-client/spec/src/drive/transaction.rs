//! Lets a client conformance test run a transaction of the Rust client step by step, through JSON requests.
//!
//! The client runs a transaction as a closure that it may retry. Here the closure waits while the test sends reads and
//! writes. The test's `end` request makes the closure return, so that the client commits or abandons the attempt.

use std::time::Duration;

use kv_client::{Error, Keyspace, Transaction};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::data::with;
use super::request::{Request, entry, given};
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
            let ended = match with!(transaction, timeout = timeout).versioned().await {
                Ok(((), version)) => Ok(json!({"state": "committed", "version": version.0.to_string()})),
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

    pub(super) async fn obey(&self, request: &Request) -> Answer {
        if request.op == "end" {
            let (_, end) = given(self.run.lock().take())?;
            // The attempt may already have timed out.
            let _ = end.send(request.fail);
            return self.state().await;
        }
        let run = given(self.run.lock().as_ref().map(|(run, _)| run.clone()))?;
        let key = given(request.key.as_ref());
        let value = given(request.value.as_ref());
        match (request.op.as_str(), request.ttl()) {
            ("get", _) => return Ok(json!({"entry": run.get(key?).await?.map(entry)})),
            ("scan", _) => {
                let scan = with!(run.scan(), prefix = &request.prefix, start = &request.start, end = &request.end);
                let found = with!(scan, limit = request.limit).await?;
                return Ok(json!({"entries": found.into_iter().map(entry).collect::<Vec<_>>()}));
            }
            ("put", Some(ttl)) => run.put_for(key?, value?, ttl),
            ("put", None) => run.put(key?, value?),
            ("delete", _) => run.delete(key?),
            (other, _) => return Err(Failure::broken(format!("{other:?} is no op of a transaction"))),
        }
        Ok(json!({}))
    }
}
