//! The loop that runs the application's function until its transaction commits, fails or times out.
//!
//! Not here: the commit of one run (`commit`); the preparation of the next (`rerun`).

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kv_proto::timestamp::Timestamp;
use tokio::time::{sleep, timeout};

use super::Transaction;
use super::commit::CommitResult;
use super::contention::Contention;
use crate::error::{Error, Result};
use crate::requests::add::{AddError, OutOfBounds};
use crate::scope::Scope;

/// The longest backoff before a rerun. The backoff grows exponentially from a hundredth of this.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// Runs a transaction. Resolves to the value that the function returned in the committed run.
///
/// The function may run several times, so it must have no side effects. If it returns an error or runs past the
/// timeout, nothing is written. Keys may be in any shards, but a single shard halves the cost. In a hash keyspace, keys
/// with one hash tag, such as `{user1}:name` and `{user1}:mail`, share a shard.
///
/// ```no_run
/// use kv_client::{Client, Error, Transaction};
///
/// async fn pay(bank: Transaction) -> Result<i64, Error> {
///     let number = |entry: Option<kv_client::Entry>| {
///         entry.and_then(|entry| std::str::from_utf8(&entry.value).ok()?.parse().ok()).unwrap_or(0)
///     };
///     let (ann, bob): (i64, i64) = (number(bank.get("{bank}:ann").await?), number(bank.get("{bank}:bob").await?));
///     bank.put("{bank}:ann", (ann - 10).to_string());
///     bank.put("{bank}:bob", (bob + 10).to_string());
///     Ok(ann - 10)
/// }
/// # async fn run(client: Client) -> Result<(), Error> {
/// println!("Ann has {} left", client.transaction(pay).await?);
/// # Ok(()) }
/// ```
#[must_use = "a transaction does nothing before it is awaited"]
pub struct RunTransaction<F> {
    scope: Arc<Scope>,
    run: F,
    timeout: Option<Duration>,
}

impl<F> RunTransaction<F> {
    pub(crate) fn new(scope: &Arc<Scope>, run: F) -> Self {
        Self { scope: scope.clone(), run, timeout: None }
    }

    /// Sets the timeout for all runs together. The default is the client's request timeout.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Runs the transaction and also returns the version of its writes, or 0 if it wrote nothing.
    ///
    /// # Errors
    /// If the function or one of the transaction's requests fails.
    pub async fn versioned<R, T, E>(self) -> Result<(T, Timestamp), E>
    where
        F: Fn(Transaction) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        self.checked().await?.map_err(|violation| Error::from(AddError::OutOfBounds(violation)).into())
    }

    /// Like [`RunTransaction::versioned`], but a violated bound of [`Transaction::add`] is a result instead of the error
    /// `REFUSED`. [`OutOfBounds::operation`] is then the position among the run's adds.
    ///
    /// # Errors
    /// If the function or one of the transaction's requests fails.
    pub async fn checked<R, T, E>(self) -> Result<Result<(T, Timestamp), OutOfBounds>, E>
    where
        F: Fn(Transaction) -> R,
        R: Future<Output = Result<T, E>>,
        E: From<Error>,
    {
        let deadline = self.scope.deadline(self.timeout);
        let mut runs = 0;
        let mut transaction = Transaction::new(&self.scope, Contention { deadline, conflicts: 0 });
        loop {
            runs += 1;
            let run = (self.run)(transaction.clone());
            // The timeout also covers waits other than the function's reads.
            let Ok(ran) = timeout(deadline.remaining(), run).await else {
                let error = transaction.contention.timed_out(runs);
                transaction.end_turn();
                return Err(error.into());
            };
            let misuse = transaction.state.lock().misuse.take();
            match ran.and_then(|done| misuse.map_or(Ok(done), |error| Err(error.into()))) {
                Ok(done) => {
                    if let Some(next) = transaction.queue_if_hot().await {
                        if transaction.is_outdated_by(&next) {
                            transaction = next;
                            transaction.contention.conflicts = runs;
                            continue;
                        }
                        transaction.reserve = next.reserve;
                    }
                    let committed = transaction.commit().await;
                    if !matches!(committed, Ok(CommitResult::Conflict)) {
                        transaction.clone().end_turn();
                    }
                    match committed.map_err(|error| transaction.contention.explain(error))? {
                        CommitResult::Committed(version) => {
                            transaction.record_commit();
                            return Ok(Ok((done, version)));
                        }
                        CommitResult::OutOfBounds(violation) => return Ok(Err(violation)),
                        CommitResult::Conflict => {}
                    }
                }
                Err(error) => {
                    // The error may result from inconsistent reads.
                    let held = transaction.holds().await.map_err(|error| transaction.contention.explain(error));
                    if held != Ok(false) {
                        transaction.end_turn();
                        return Err(held.map_or_else(E::from, |_| error));
                    }
                }
            }
            transaction.contention.conflicts = runs;
            let pause = (BACKOFF_MAX / 100 * 2_u32.saturating_pow(runs)).min(BACKOFF_MAX).mul_f64(rand::random());
            if deadline.remaining() <= pause {
                return Err(transaction.contention.timed_out(runs).into());
            }
            if transaction.reserve == 0 {
                sleep(pause).await;
            }
            transaction.clone().end_turn();
            transaction = transaction.again().await.map_err(|error| transaction.contention.explain(error))?;
        }
    }
}

impl<F, R, T, E> IntoFuture for RunTransaction<F>
where
    F: Fn(Transaction) -> R + Send + Sync + 'static,
    R: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: From<Error> + Send + 'static,
{
    type Output = Result<T, E>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { Ok(self.versioned().await?.0) })
    }
}
