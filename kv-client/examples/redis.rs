//! A leaderboard in a sorted set, which Redis clients can also read.
//!
//! `cargo run --release -p kv-client --example redis`, against the nodes in `KV_ENDPOINTS`.

use kv_client::{Client, RedisError};

#[tokio::main]
async fn main() -> Result<(), RedisError> {
    let endpoints = std::env::var("KV_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7001".to_owned());
    let redis = Client::connect([endpoints]).await?.redis(0);
    for (player, points) in [("ada", "30"), ("grace", "45"), ("ada", "20")] {
        // Both keys change atomically, even if they are in different shards.
        redis.transaction([vec!["ZINCRBY", "example:board", points, player], vec!["INCR", "example:games"]]).await?;
    }
    println!("{:?}", redis.execute(["ZRANGE", "example:board", "0", "2", "REV", "WITHSCORES"]).await?);
    if let Err(RedisError::Reply(text)) = redis.execute(["INCR", "example:board"]).await {
        println!("a board is no counter: {text}");
    }
    redis.execute(["DEL", "example:board", "example:games"]).await?;
    Ok(())
}
