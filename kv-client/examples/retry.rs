//! Retries a write whose outcome is unknown, so that a payment is applied exactly once.
//!
//! kv-client retries writes until its timeout, and the cluster deduplicates them. The outcome can be unknown only after
//! that timeout or a restart of the program. Retrying safely then requires an idempotency key.
//!
//! `cargo run --release -p kv-client --example retry`, against the nodes in `KV_ENDPOINTS`.

use std::time::Duration;

use kv_client::{BatchResult, Client, Error, Outcome};
use tokio::time::sleep;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7001".to_owned());
    let client = Client::connect([endpoints]).await?;
    for _ in 0..2 {
        println!("Ada has {}", pay(&client, "ada", "invoice 17", 5).await?);
    }
    Ok(())
}

/// Credits an account once per `payment`, however often it is called. Returns the resulting balance.
pub async fn pay(client: &Client, account: &str, payment: &str, amount: u64) -> Result<u64, Error> {
    // The hash tag puts the idempotency key and the balance in one shard. They change atomically.
    let balance_key = format!("{{{account}}}:balance");
    let mark = format!("{{{account}}}:paid:{payment}");
    loop {
        let known = client.get(&balance_key).await?;
        let before = known.as_ref().map_or(0, |entry| String::from_utf8_lossy(&entry.value).parse().unwrap_or(0));
        let batch =
            client.batch().require_absent(&mark).put(&mark, "").put(&balance_key, (before + amount).to_string());
        let batch = match &known {
            Some(entry) => batch.require_version(&balance_key, entry.version),
            None => batch.require_absent(&balance_key),
        };
        match batch.await {
            Ok(BatchResult::Applied { .. }) => return Ok(before + amount),
            // Already paid, perhaps by an attempt whose response was lost.
            Ok(BatchResult::Refused { condition: 0, .. }) => return Ok(before),
            // Another client changed the balance.
            Ok(BatchResult::Refused { .. }) => {}
            Err(error) if error.outcome() == Outcome::Unknown => {
                eprintln!("{error}; asking again");
                sleep(Duration::from_millis(100)).await;
            }
            Err(error) => return Err(error),
        }
    }
}
