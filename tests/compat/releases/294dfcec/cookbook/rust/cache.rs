//! A cache-aside pattern: computes a value on a miss and stores it with a TTL.

use std::time::Duration;

use anyhow::Result;
use kv_client::{CasResult, Client};

use crate::text;

/// Returns the value, and whether it was cached or computed.
async fn cached(client: &Client, key: &str, compute: impl FnOnce() -> String) -> Result<(String, &'static str)> {
    if let Some(entry) = client.get(key).await? {
        return Ok((text(&entry.value), "cached"));
    }
    let value = compute();
    Ok(match client.compare_and_set(key).expect_absent().set(&value).ttl(Duration::from_secs(60)).await? {
        // Another client won the race, so use its value.
        CasResult::Refused { current: Some(entry) } => (text(&entry.value), "cached"),
        CasResult::Refused { current: None } | CasResult::Applied { .. } => (value, "computed"),
    })
}

async fn show(client: &Client, price: u32) -> Result<()> {
    let (value, source) = cached(client, "cache:price:7", || price.to_string()).await?;
    println!("price:7 is {value} ({source})");
    Ok(())
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    client.delete("cache:price:7").await?;
    show(client, 42).await?;
    show(client, 43).await?;
    client.delete("cache:price:7").await?;
    show(client, 43).await?;
    client.delete("cache:price:7").await?;
    Ok(())
}
