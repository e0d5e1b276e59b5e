//! A transaction whose function is the driver's caller: each run waits until it is told to end.

use std::time::Duration;

use kv_client::{Error, Keyspace, Transaction};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::data::with;
use super::request::{Request, entry, given};
use crate::driver::{Answer, Failure};

/// A run, and where it is told whether it fails.
type Run = (Transaction, oneshot::Sender<bool>);

enum News {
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
    news: tokio::sync::Mutex<mpsc::Receiver<News>>,
    _task: JoinSet<()>,
}

impl Running {
    pub(super) fn begin(keys: &Keyspace, timeout: Option<Duration>) -> Self {
        let ((sender, news), mut task) = (mpsc::channel(1), JoinSet::new());
        let calls = sender.clone();
        let transaction = keys.transaction(move |transaction| {
            let (calls, (end, ended)) = (calls.clone(), oneshot::channel());
            async move {
                let _ = calls.send(News::Called((transaction, end))).await;
                if ended.await.unwrap_or(true) { Err(Fault::Caller) } else { Ok(()) }
            }
        });
        task.spawn(async move {
            let ended = match with!(transaction, timeout = timeout).versioned().await {
                Ok(((), version)) => Ok(json!({"state": "committed", "version": version.0.to_string()})),
                Err(Fault::Caller) => Ok(json!({"state": "failed"})),
                Err(Fault::Client(error)) => Err(error.into()),
            };
            let _ = sender.send(News::Ended(ended)).await;
        });
        Self { run: Mutex::default(), news: news.into(), _task: task }
    }

    /// Waits until the function is called, or the transaction has ended.
    pub(super) async fn state(&self) -> Answer {
        match given(self.news.lock().await.recv().await)? {
            News::Ended(answer) => answer,
            News::Called(run) => {
                *self.run.lock() = Some(run);
                Ok(json!({"state": "running"}))
            }
        }
    }

    pub(super) async fn obey(&self, request: &Request) -> Answer {
        if request.op == "end" {
            let (_, end) = given(self.run.lock().take())?;
            // If its time is up, it has ended already.
            let _ = end.send(request.fail);
            return self.state().await;
        }
        let run = given(self.run.lock().as_ref().map(|(run, _)| run.clone()))?;
        let (key, value) = (given(request.key.as_ref()), given(request.value.as_ref()));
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
