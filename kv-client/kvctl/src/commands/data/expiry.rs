//! `kvctl ttl`, `expire` and `persist`: read, set and remove the TTL of an existing key.
//!
//! Not here: writing a key with a TTL (`put_get_del`), parsing and formatting times (`lifetime`).

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kv_client::{Expire, TimeToLive};
use kv_proto::datetime;
use kv_view::human;
use serde_json::{Map, Value};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::{self, parse_expiry_time, parse_ttl};
use crate::io::values;

/// Arguments of `ttl` and `persist`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// The key, in --key-encoding
    key: String,
}

/// Arguments of `expire`.
#[derive(Clone, Debug, clap::Args)]
#[command(override_usage = "kvctl expire [OPTIONS] <KEY> <DURATION | --until TIME>")]
pub(crate) struct ExpireArgs {
    /// The key, in --key-encoding
    key: String,
    #[command(flatten)]
    end: NewExpiry,
}

/// The new TTL or expiry time.
#[derive(Clone, Copy, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct NewExpiry {
    /// Time to live, such as 10s, 5m or 1h 30m
    #[arg(value_name = "DURATION", value_parser = parse_ttl, allow_hyphen_values = true)]
    ttl: Option<Duration>,
    /// Expiry time, such as 2030-12-31T00:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_expiry_time)]
    until: Option<SystemTime>,
}

impl Context {
    /// Runs `ttl`.
    pub(crate) async fn ttl(&self, args: &KeyArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        let shown = self.show_key(&key);
        let consistency = self.consistency().await?;
        let read = async |key: Bytes| {
            let found = self.here().ttl(key).consistency(consistency).with_lease().await;
            found.map_err(|error| error.read(&format!("read {shown}")))
        };
        let (mut ttl, lease) = read(key.clone()).await?.ok_or_else(|| not_found(&shown))?;
        let mut json = key_json(&key);
        if let Some(lease) = lease {
            json.insert("lease".into(), lease.to_string().into());
            match read(lease.key()).await {
                // The keys of a lease outlive it briefly.
                Ok(found) => ttl = found.map_or(TimeToLive::Left(Duration::ZERO), |(ttl, _)| ttl),
                // The lease belongs to another user.
                Err(failure) if failure.is_access_denied() => {}
                Err(failure) => return Err(failure),
            }
        }
        json.insert("ttl_ms".into(), Value::Null);
        lifetime::put_json(&mut json, ttl);
        self.output.show(json.into(), |_| match (lifetime::left(ttl), lease) {
            (Some(left), Some(lease)) => format!("{left}, unless lease {lease} is renewed"),
            (None, Some(lease)) => format!("until lease {lease} ends"),
            (Some(left), None) => left,
            (None, None) => "until it is deleted".to_owned(),
        })?;
        Ok(Exit::Ok)
    }

    /// Runs `expire`.
    pub(crate) async fn expire(&self, args: &ExpireArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        let here = self.here();
        let (change, ttl, message) = match args.end {
            NewExpiry { until: Some(time), .. } => {
                let ttl = time.duration_since(SystemTime::now()).unwrap_or_default();
                let message = format!("expires at {}", datetime::format_exact(time));
                (here.expire_at(key.clone(), time), ttl, message)
            }
            NewExpiry { ttl, until: None } => {
                let ttl = ttl.unwrap_or_default();
                (here.expire(key.clone(), ttl), ttl, format!("expires in {}", human::left(ttl)))
            }
        };
        self.change_expiry(&key, change, lifetime::millis(ttl).into(), &message).await
    }

    /// Runs `persist`.
    pub(crate) async fn persist(&self, args: &KeyArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        self.change_expiry(&key, self.here().persist(key.clone()), Value::Null, "does not expire").await
    }

    async fn change_expiry(&self, key: &Bytes, change: Expire, ttl_ms: Value, message: &str) -> Result<Exit, Failure> {
        let shown = self.show_key(key);
        self.check_row_write(key, None).await.map_err(Failure::usage)?;
        if !self.write(&format!("change the expiry of {shown}"), change).await? {
            return Err(not_found(&shown));
        }
        let mut json = key_json(key);
        json.insert("ttl_ms".into(), ttl_ms);
        self.output.show(json.into(), |_| format!("{shown} {message}"))?;
        Ok(Exit::Ok)
    }
}

fn key_json(key: &Bytes) -> Map<String, Value> {
    let mut json = Map::new();
    values::put_json(&mut json, "key", key);
    json
}

fn not_found(shown: &str) -> Failure {
    Failure::no("KEY_NOT_FOUND", format!("key {shown} not found"))
}
