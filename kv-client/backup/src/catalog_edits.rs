//! Sends the catalog edits of a restore or import, and repeats those whose outcome is unknown.

use std::time::Duration;

use kv_client::latest::repeat_after_unknown_outcome;
use kv_client::{Outcome, Result, ServiceError};

/// How long an edit is repeated after its outcome was unknown.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes an edit that may be applied twice.
pub(crate) async fn update<T, F: Future<Output = Result<T>>>(send: impl Fn() -> F) -> Result<T> {
    repeat_after_unknown_outcome(REPEAT_TIMEOUT, send).await
}

/// Makes an edit that may create a record. Returns `None` if the response to the creation was lost.
pub(crate) async fn create<T, F: Future<Output = Result<T>>>(send: impl Fn() -> F) -> Result<Option<T>> {
    unless_applied(update(send).await, |refusal| matches!(refusal, ServiceError::AlreadyExists { .. }))
}

/// Deletes a record. Returns `None` if the response to the deletion was lost.
pub(crate) async fn delete<T, F: Future<Output = Result<T>>>(send: impl Fn() -> F) -> Result<Option<T>> {
    unless_applied(update(send).await, |refusal| matches!(refusal, ServiceError::NotFound { .. }))
}

/// Turns a refusal into `None` if it follows an unknown outcome, and shows the effect of that attempt.
fn unless_applied<T>(result: Result<T>, is_effect: fn(&ServiceError) -> bool) -> Result<Option<T>> {
    match result {
        Err(error) if error.outcome() == Outcome::Unknown && error.service().is_some_and(is_effect) => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_existing_record_counts_as_created_only_after_an_unknown_outcome() {
        let exists = |outcome| -> Result<()> {
            let error = ServiceError::AlreadyExists { what: "role".to_owned(), name: "a".to_owned() };
            Err(kv_client::Error::Service { error, outcome, attempts: 1 })
        };
        assert!(create(|| std::future::ready(exists(Outcome::NotApplied))).await.is_err());
        let is_first = std::cell::Cell::new(true);
        let outcome = || if is_first.replace(false) { Outcome::Unknown } else { Outcome::NotApplied };
        assert_eq!(create(|| std::future::ready(exists(outcome()))).await, Ok(None));
    }
}
