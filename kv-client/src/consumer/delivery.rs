//! A batch of changes that a consumer group delivers to the application, and its acknowledgement.
//!
//! Invariants: an acknowledgement commits atomically with the application's writes that accompany it.

use tokio::sync::oneshot;

use super::checkpoint::Checkpoint;
use crate::Timestamp;
use crate::error::{Error, Result};
use crate::lease::Validity;
use crate::requests::{Batch, BatchResult, Event, Transaction, WatchPosition};
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// Changes from one part of a consumer group. They are redelivered, to this member or another, unless acknowledged;
/// dropping does not acknowledge. The part delivers no later changes until then. A dropped delivery returns after
/// 100 ms, and that delay doubles with each [attempt](Delivery::attempt) up to 10 s.
#[derive(Debug)]
#[must_use = "unacknowledged changes are redelivered"]
pub struct Delivery {
    events: Vec<Event>,
    part: u16,
    attempt: u32,
    before: Checkpoint,
    after: WatchPosition,
    validity: Validity,
    acknowledged: Option<oneshot::Sender<Timestamp>>,
}

impl Delivery {
    /// Returns the delivery and a receiver for the version of its acknowledgement.
    pub(super) fn new(
        events: Vec<Event>,
        part: u16,
        attempt: u32,
        before: Checkpoint,
        after: WatchPosition,
        validity: Validity,
    ) -> (Self, oneshot::Receiver<Timestamp>) {
        let (sender, acknowledged) = oneshot::channel();
        (Self { events, part, attempt, before, after, validity, acknowledged: Some(sender) }, acknowledged)
    }

    /// Returns the changes. Those of one key are in order, and those of one request in one shard are adjacent.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the zero-based number of the part.
    #[must_use]
    pub fn part(&self) -> u16 {
        self.part
    }

    /// Returns how often this member has received the first of these changes, counting from 1. A later attempt may have
    /// further changes. A handler can use the count to set aside a change that always fails.
    #[must_use]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Follows the time until which no other member can receive the changes of this part.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.validity.clone()
    }

    /// Acknowledges the changes, so that they are not redelivered.
    ///
    /// # Errors
    /// `Refused` if this member's lease expired and the part moved to another member, which receives the changes again.
    pub async fn acknowledge(mut self) -> Result<()> {
        let alone = Batch::new(&self.before.scope);
        self.acknowledge_with(alone).await.map(drop)
    }

    /// Acknowledges the changes atomically with a batch, so that their processing takes effect exactly once. If a
    /// condition of the batch fails, nothing is written and the caller may try another batch.
    ///
    /// A delivery has about 100 changes by default, but a batch takes only 64 adds: sum the amounts of each counter, or
    /// lower [`full_at`](crate::ConsumerRequest::full_at).
    ///
    /// # Errors
    /// See [`Delivery::acknowledge`]. A refused batch is not applied.
    pub async fn acknowledge_with(&mut self, batch: Batch) -> Result<BatchResult> {
        self.check(batch.keyspace())?;
        let own = batch.conditions();
        let result = self.before.advance(batch, &self.after).await?;
        match &result {
            BatchResult::Applied { version, .. } => {
                if let Some(acknowledged) = self.acknowledged.take() {
                    // The receiver is gone if the member has left.
                    let _ = acknowledged.send(*version);
                }
            }
            BatchResult::Refused { condition, .. } if *condition >= own => return Err(self.lost()),
            BatchResult::Refused { .. } => {}
        }
        Ok(result)
    }

    /// Acknowledges the changes as part of a transaction. Drop the delivery after the commit.
    ///
    /// ```no_run
    /// # async fn run(client: kv_client::Client, delivery: kv_client::Delivery) -> Result<(), kv_client::Error> {
    /// use std::sync::Arc;
    ///
    /// use kv_client::Transaction;
    ///
    /// let delivery = Arc::new(delivery);
    /// let count = move |transaction: Transaction| {
    ///     let delivery = Arc::clone(&delivery);
    ///     async move {
    ///         let before = transaction.get("changes").await?;
    ///         let before = before.and_then(|entry| std::str::from_utf8(&entry.value).ok()?.parse().ok()).unwrap_or(0);
    ///         transaction.put("changes", (before + delivery.events().len()).to_string());
    ///         delivery.acknowledge_in(&transaction).await
    ///     }
    /// };
    /// client.transaction(count).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Delivery::acknowledge`].
    pub async fn acknowledge_in(&self, transaction: &Transaction) -> Result<()> {
        self.check(transaction.keyspace())?;
        let found = transaction.get(&self.before.key).await?;
        if found.is_none_or(|entry| entry.version != self.before.version) {
            return Err(self.lost());
        }
        transaction.put(&self.before.key, self.after.to_bytes());
        Ok(())
    }

    fn check(&self, keyspace: &Scope) -> Result<()> {
        let own = &self.before.scope.name;
        if keyspace.name != *own {
            let why = format!(
                "the consumer belongs to keyspace {own:?}: a write to {:?} cannot acknowledge its changes",
                keyspace.name
            );
            return Err(Error::usage(why));
        }
        Ok(())
    }

    fn lost(&self) -> Error {
        let why = format!(
            "part {} of the consumer moved to another member or was reset: the changes will be redelivered",
            self.part
        );
        Error::foreseen(ServiceError::Refused { why, force: String::new() })
    }
}
