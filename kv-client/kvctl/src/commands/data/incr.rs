//! `kvctl incr`: atomically adds to a counter.
//!
//! Not here: the Redis commands that do this in a Redis database (`redis`).

use std::time::Duration;

use kv_proto::redis_rows::database;
use serde_json::Map;

use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::lifetime::parse_ttl;
use crate::io::values;

/// Arguments of `incr`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IncrArgs {
    /// The key, in --key-encoding; a missing key counts as 0
    key: String,
    /// The amount to add, which may be negative
    #[arg(value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    delta: i64,
    /// Time to live if the key is created, such as 10s or 5m; an existing key keeps its expiry
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, allow_hyphen_values = true)]
    ttl: Option<Duration>,
}

impl Context {
    /// Runs `incr`.
    pub(crate) async fn incr(&self, args: &IncrArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        let doing = format!("increment {}", self.show_key(&key));
        let (value, version) = if let Some(database) = database(&self.global.keyspace) {
            (self.redis_increment(database, &key, args.delta, args.ttl, &doing).await?, None)
        } else {
            let increment = self.here().increment(key.clone(), args.delta);
            let increment = if let Some(ttl) = args.ttl { increment.ttl(ttl) } else { increment };
            let result = self.write(&doing, increment).await?;
            (result.value, Some(result.version.0.to_string()))
        };
        let mut json = Map::new();
        values::put_json(&mut json, "key", &key);
        json.insert("value".into(), value.to_string().into());
        json.insert("version".into(), version.into());
        self.output.show(json.into(), |_| value.to_string())?;
        Ok(Exit::Ok)
    }
}
