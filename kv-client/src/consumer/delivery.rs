//! Changes that a program was given, and what it says of them.
//!
//! Invariants: an acknowledgement is written together with what the program writes beside it, or neither is.

use tokio::sync::oneshot;

use super::place::Place;
use crate::Timestamp;
use crate::error::{Error, Result};
use crate::lease::Validity;
use crate::requests::{Batch, BatchResult, Event, Transaction, WatchPosition};
use crate::scope::Scope;
use crate::service_error::ServiceError;

/// Changes of one part of a consumer's keys. They come again, here or to another member, unless they are acknowledged: also if this is dropped.
/// What comes after them in their part comes once they are.
#[derive(Debug)]
#[must_use = "what is not acknowledged comes again"]
pub struct Delivery {
    events: Vec<Event>,
    part: u16,
    before: Place,
    after: WatchPosition,
    validity: Validity,
    acknowledged: Option<oneshot::Sender<Timestamp>>,
}

impl Delivery {
    /// With who waits for the version of what acknowledges it.
    pub(super) fn new(
        events: Vec<Event>,
        part: u16,
        before: Place,
        after: WatchPosition,
        validity: Validity,
    ) -> (Self, oneshot::Receiver<Timestamp>) {
        let (sender, acknowledged) = oneshot::channel();
        (Self { events, part, before, after, validity, acknowledged: Some(sender) }, acknowledged)
    }

    /// What became of the keys: all changes of a key in order, and together what one request changed in a shard.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Of which part of the keys they are, from 0 on.
    #[must_use]
    pub fn part(&self) -> u16 {
        self.part
    }

    /// Follows the time until which no other member can receive the changes of this part.
    #[must_use]
    pub fn validity(&self) -> Validity {
        self.validity.clone()
    }

    /// Says that they need not come again.
    ///
    /// # Errors
    /// `Refused` if the part is another member's by now, which is given them as well: the cluster heard nothing of this one for longer than its lease.
    pub async fn acknowledge(mut self) -> Result<()> {
        let alone = Batch::new(&self.before.scope);
        self.acknowledge_with(alone).await.map(drop)
    }

    /// Says so together with a batch: both are written or neither is, so that what follows from these changes takes effect exactly once. If a condition of
    /// the batch does not hold, nothing is written, and another batch can be tried.
    ///
    /// # Errors
    /// As of [`Delivery::acknowledge`]; nothing of the batch is applied then.
    pub async fn acknowledge_with(&mut self, batch: Batch) -> Result<BatchResult> {
        self.check(batch.keyspace())?;
        let own = batch.conditions();
        let result = self.before.advance(batch, &self.after).await?;
        match &result {
            BatchResult::Applied { version, .. } => {
                if let Some(acknowledged) = self.acknowledged.take() {
                    // Nobody waits for it if the consumer is gone.
                    let _ = acknowledged.send(*version);
                }
            }
            BatchResult::Refused { condition, .. } if *condition >= own => return Err(self.lost()),
            BatchResult::Refused { .. } => {}
        }
        Ok(result)
    }

    /// Says so in a transaction, if that commits. Drop this afterwards.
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
    /// As of [`Delivery::acknowledge`].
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
                "the consumer is of keyspace {own:?}: what is written in {:?} cannot acknowledge",
                keyspace.name
            );
            return Err(Error::usage(why));
        }
        Ok(())
    }

    fn lost(&self) -> Error {
        let why =
            format!("part {} of the consumer went to another member or was reset: the changes come again", self.part);
        Error::foreseen(ServiceError::Refused { why, force: String::new() })
    }
}
