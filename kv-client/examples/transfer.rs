//! A minimal transaction: `cargo run --release -p kv-client --example transfer`, against the nodes in `KV_ENDPOINTS`.

use kv_client::{Client, Entry, Transaction};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7001".to_owned());
    let client = Client::connect(endpoints.split(',')).await?;
    let transfer = client.transaction(|bank: Transaction| async move {
        let ann = number(bank.get("ann").await?, 100)? - 10;
        let bob = number(bank.get("bob").await?, 0)? + 10;
        bank.put("ann", ann.to_string());
        bank.put("bob", bob.to_string());
        anyhow::Ok(ann)
    });
    println!("ann has {}", transfer.await?);
    Ok(())
}

fn number(entry: Option<Entry>, missing: i64) -> anyhow::Result<i64> {
    entry.map_or(Ok(missing), |entry| Ok(str::from_utf8(&entry.value)?.parse()?))
}
