//! A transactional outbox: each message is written atomically with its order, and sent at least once.

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Client;

use crate::text;

/// Places an order. Returns false if it already exists.
async fn place(client: &Client, id: u32) -> Result<bool> {
    let order = format!("order:{id}");
    let batch = client.batch().require_absent(&order).put(&order, "placed");
    Ok(batch.put(format!("{{outbox}}:{id}"), format!("order {id} was placed")).await?.applied())
}

async fn relay(client: &Client, send: impl Fn(&str)) -> Result<()> {
    let lock = client.lock("outbox").await?;
    let mut messages = client.scan().prefix("{outbox}:").stream();
    while let Some(message) = messages.try_next().await? {
        send(&text(&message.value));
        ensure!(lock.guard(client.batch()).delete(message.key).await?.applied(), "another relay has taken over");
    }
    Ok(lock.release().await?)
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    for id in [1001, 1002, 1001] {
        if !place(client, id).await? {
            println!("order {id} was placed before");
        }
    }
    relay(client, |message| println!("sent: {message}")).await?;
    println!("the outbox is empty");
    client.batch().delete("order:1001").delete("order:1002").await?;
    Ok(())
}
