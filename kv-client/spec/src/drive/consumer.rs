//! A member of a consumer group in the Rust client's conformance test driver.

use kv_client::{Consumer, Delivery, Keyspace};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::RwLock;
use tokio_util::sync::CancellationToken;

use super::data::with;
use super::request::{Request, events, given, wait_failure};
use crate::driver::Answer;

pub(super) struct GroupMember {
    consumer: RwLock<Option<Consumer>>,
    /// The last delivery, until it is acknowledged.
    delivery: Mutex<Option<Delivery>>,
    /// Ends pending `receive` commands.
    left: CancellationToken,
}

impl GroupMember {
    pub(super) async fn join(keys: &Keyspace, request: &Request) -> Answer<Self> {
        let group = keys.consumer(given(request.name.as_ref())?);
        let consumer =
            with!(group, prefix = &request.prefix, parts = request.partitions, lease = request.ttl()).await?;
        Ok(Self { consumer: RwLock::new(Some(consumer)), delivery: Mutex::default(), left: CancellationToken::new() })
    }

    pub(super) async fn receive(&self) -> Answer {
        self.delivery.lock().take();
        let consumer = self.consumer.read().await;
        let Some(consumer) = consumer.as_ref() else { return Ok(json!({"events": null})) };
        let delivery = self.left.run_until_cancelled(consumer.next()).await.transpose().map_err(wait_failure)?;
        let answer = match &delivery {
            Some(delivery) => json!({"events": events(delivery.events(), &[]), "attempt": delivery.attempt()}),
            None => json!({"events": null}),
        };
        *self.delivery.lock() = delivery;
        Ok(answer)
    }

    pub(super) async fn acknowledge(&self) -> Answer<()> {
        let delivery = given(self.delivery.lock().take())?;
        Ok(delivery.acknowledge().await?)
    }

    pub(super) async fn leave(&self) {
        self.left.cancel();
        let consumer = self.consumer.write().await.take();
        self.delivery.lock().take();
        if let Some(consumer) = consumer {
            consumer.leave().await;
        }
    }
}
