//! `ttl`, `expire`, `persist`: keys that cease to exist by themselves.
//!
//! Not here: writing such a key (data), how times are read and told (lifetime).

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kv_client::Expire;
use kv_view::human;
use serde_json::{Map, Value};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::{self, parse_moment, parse_ttl};
use crate::io::values;

/// `ttl`, `persist`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The key, in --key-encoding
    key: String,
}

/// `expire`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl expire [OPTIONS] <KEY> <DURATION | --until MOMENT>")]
pub(crate) struct ExpireArgs {
    /// The key, in --key-encoding
    key: String,
    #[command(flatten)]
    end: End,
}

/// When the key ceases to exist.
#[derive(Clone, Copy, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct End {
    /// After this time, as in 10s, 5m or 1h 30m
    #[arg(value_name = "DURATION", value_parser = parse_ttl, allow_hyphen_values = true)]
    ttl: Option<Duration>,
    /// At this moment, as in 2030-12-31T00:00:00Z
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    until: Option<SystemTime>,
}

impl Context {
    /// `ttl`.
    pub(crate) async fn ttl(&self, args: &KeyArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        let shown = self.show_key(&key);
        let read = self.here().ttl(key.clone()).consistency(self.consistency().await?);
        let ttl = read.await.map_err(|error| error.read(&format!("read {shown}")))?;
        let ttl = ttl.ok_or_else(|| not_found(&shown))?;
        let mut json = named(&key);
        json.insert("ttl_ms".into(), Value::Null);
        lifetime::put_json(&mut json, ttl);
        self.output.show(json.into(), |_| lifetime::left(ttl).unwrap_or_else(|| "until it is deleted".to_owned()))?;
        Ok(Exit::Ok)
    }

    /// `expire`.
    pub(crate) async fn expire(&self, args: &ExpireArgs) -> Result<Exit, Failure> {
        let (key, here) = (self.key(&args.key)?, self.here());
        let (change, ttl, told) = match args.end {
            End { until: Some(moment), .. } => {
                let ttl = moment.duration_since(SystemTime::now()).unwrap_or_default();
                let told = format!("expires at {}", humantime::format_rfc3339(moment));
                (here.expire_at(key.clone(), moment), ttl, told)
            }
            End { ttl, until: None } => {
                let ttl = ttl.unwrap_or_default();
                (here.expire(key.clone(), ttl), ttl, format!("expires in {}", human::left(ttl)))
            }
        };
        self.change_expiry(&key, change, lifetime::millis(ttl).into(), &told).await
    }

    /// `persist`.
    pub(crate) async fn persist(&self, args: &KeyArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        self.change_expiry(&key, self.here().persist(key.clone()), Value::Null, "exists until it is deleted").await
    }

    async fn change_expiry(&self, key: &Bytes, change: Expire, ttl_ms: Value, told: &str) -> Result<Exit, Failure> {
        let shown = self.show_key(key);
        self.check_row_write(key, None).map_err(Failure::usage)?;
        if !self.write(&format!("change when {shown} expires"), change).await? {
            return Err(not_found(&shown));
        }
        let mut json = named(key);
        json.insert("ttl_ms".into(), ttl_ms);
        self.output.show(json.into(), |_| format!("{shown} {told}"))?;
        Ok(Exit::Ok)
    }
}

fn named(key: &Bytes) -> Map<String, Value> {
    let mut json = Map::new();
    values::put_json(&mut json, "key", key);
    json
}

fn not_found(shown: &str) -> Failure {
    Failure::no("KEY_NOT_FOUND", format!("key {shown} not found"))
}
