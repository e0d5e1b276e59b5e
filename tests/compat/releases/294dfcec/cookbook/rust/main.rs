//! The recipes of docs/develop/cookbook.md: `cargo run --release -p kv-client --example cookbook queue`, against the nodes in `KV_ENDPOINTS`.

mod cache;
mod configuration;
mod leaderboard;
mod ledger;
mod lock;
mod orders;
mod outbox;
mod queue;

use anyhow::{Result, bail};
use kv_client::{Client, Entry};

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7001".to_owned());
    let mut arguments = std::env::args().skip(1);
    let recipe = arguments.next().unwrap_or_default();
    if recipe == "orders" {
        return orders::run(&endpoints, arguments.next(), arguments.next()).await;
    }
    let client = Client::connect(endpoints.split(',')).await?;
    match recipe.as_str() {
        "lock" => lock::run(&client).await,
        "queue" => queue::run(&client).await,
        "cache" => cache::run(&client).await,
        "leaderboard" => leaderboard::run(&client).await,
        "configuration" => configuration::run(&client).await,
        "outbox" => outbox::run(&client).await,
        "ledger" => ledger::run(&client).await,
        _ => bail!("name a recipe: lock, queue, cache, leaderboard, configuration, outbox, ledger or orders"),
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A key that does not exist counts as 0.
fn number(entry: Option<Entry>) -> Result<u64> {
    entry.map_or(Ok(0), |entry| Ok(text(&entry.value).parse()?))
}
