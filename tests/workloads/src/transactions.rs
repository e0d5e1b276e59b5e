//! Runs a transaction through kv-client, and records the reads and writes of its last attempt.
//!
//! Not here: the choice of keys and values; the checker (`kv_checkers::serializability`).

use std::time::Duration;

use kv_checkers::history::Outcome;
use kv_client::{Keyspace, Transaction};
use parking_lot::Mutex;

use crate::calls::failed;
use crate::recorder::{Attempt, Recorder};

/// Runs and records a transaction. For each attempt, `read` performs the reads and returns them with the writes to
/// make.
///
/// The timeout covers all attempts. A timeout is recorded like any other outcome.
pub async fn run<R: Future<Output = kv_client::Result<Attempt>>>(
    keyspace: &Keyspace,
    recorder: &Recorder,
    process: u64,
    timeout: Duration,
    read: impl Fn(Transaction) -> R,
) -> Outcome {
    // A commit with an unknown outcome may take effect, so its attempt is needed after an error too.
    let last = &Mutex::new(Attempt::default());
    let transaction = keyspace.transaction(|transaction: Transaction| {
        let attempt = read(transaction.clone());
        async move {
            let attempt = attempt.await?;
            for (key, value) in &attempt.writes {
                transaction.put(key.clone(), value.clone());
            }
            *last.lock() = attempt;
            Ok::<_, kv_client::Error>(())
        }
    });
    let request = async {
        let outcome = match transaction.timeout(timeout).versioned().await {
            Ok(((), version)) => Outcome::Written { version: version.0 },
            Err(error) => failed(&error),
        };
        (std::mem::take(&mut *last.lock()), outcome)
    };
    recorder.record_transaction(process, request).await
}
