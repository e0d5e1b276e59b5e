//! A distributed lock with fencing: a worker that has lost the lock cannot write.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use kv_client::Client;

use crate::number;

async fn count(client: &Client, worker: &str) -> Result<()> {
    let lock = client.lock("report").owner(worker).await?;
    let count = number(client.get("report:count").await?)? + 1;
    let written = lock.guard(client.batch()).put("report:count", count.to_string()).await?;
    ensure!(written.applied(), "{worker} has lost the lock");
    Ok(lock.release().await?)
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    let workers = try_join_all(["first", "second", "third"].map(|worker| count(client, worker))).await?;
    println!("{} workers counted to {}", workers.len(), number(client.get("report:count").await?)?);
    client.delete("report:count").await?;
    Ok(())
}
