//! Adapts the data commands to Redis databases, and keeps them from exposing or damaging the rows that store Redis
//! collections. The submodules serve every command that speaks Redis.
//!
//! Not here: `kvctl redis` (`commands::redis`); migration from a Redis server (`transfer::redis`).

pub(crate) mod kind;
pub(crate) mod replies;

use std::time::Duration;

use bytes::Bytes;
use kv_client::Reply;
use kv_proto::redis_rows::{collection_type, database, row_write_refusal};
use kv_view::entries::is_listed;
use kv_view::redis_commands;

use self::kind::RedisType;
use self::replies::{failure, refused};
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime::millis;
use crate::io::values::Encoding;

impl Context {
    /// Adds to a Redis string, and returns its new value. `ttl` applies only if the key is new.
    pub(crate) async fn redis_increment(
        &self,
        database: u32,
        key: &[u8],
        delta: i64,
        ttl: Option<Duration>,
        doing: &str,
    ) -> Result<i64, Failure> {
        let commands = redis_commands::increment(key, delta, ttl.map(millis));
        let replies = self.writing(doing, self.client.redis(database).transaction(commands)).await;
        match replies.map_err(|error| failure(&error, doing))?.pop() {
            Some(Reply::Integer(value)) => Ok(value),
            Some(Reply::Error(text)) => Err(refused(&text).doing(doing)),
            Some(_) | None => Err(refused("ERR INCRBY returned no integer").doing(doing)),
        }
    }

    /// Returns the placeholder to show for a value that only Redis commands can read.
    pub(crate) fn redis_placeholder(&self, value: &[u8]) -> Option<String> {
        if self.is_stray_collection(value) {
            return Some(format!("(Redis {}: readable only in a Redis database)", collection_type(value)?));
        }
        let database = self.displayed_database()?;
        let kind = RedisType::of_head(value)?;
        let chosen = if database == 0 { String::new() } else { format!(" -n {database}") };
        Some(format!("({}: kvctl redis{chosen} show KEY)", kind.name))
    }

    /// Returns whether a value is a Redis collection outside a Redis database, as after a restore under another name.
    pub(crate) fn is_stray_collection(&self, value: &[u8]) -> bool {
        self.hides_internals() && database(&self.global.keyspace).is_none() && collection_type(value).is_some()
    }

    /// Explains how to read such collections.
    pub(crate) fn note_stray_collections(&self) {
        self.output.note(
            "this keyspace holds Redis collections, which only a Redis database can read: restore them into an unused one, \
             as with --rename redis0=redis15, or copy them with `kvctl export` and `kvctl -k redis15 import`",
        );
    }

    /// Returns whether the keyspace is a Redis database or a copy of one. `doing` names the command for an error.
    pub(crate) async fn holds_redis_rows(&self, doing: &str) -> Result<bool, Failure> {
        self.here().holds_redis_rows().await.map_err(|error| error.read(doing))
    }

    /// Returns whether tables hide this internal row: a page of a collection, a cached reply or a script.
    pub(crate) fn is_hidden_row(&self, key: &[u8], holds_redis_rows: bool) -> bool {
        self.hides_internals() && !is_listed(key, holds_redis_rows)
    }

    /// Refuses a write that could damage a Redis value. `value` is None for a delete or a change of expiry.
    pub(crate) async fn check_row_write(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        let Some(why) = row_write_refusal(key, value) else { return Ok(()) };
        // If the keyspace cannot be found, the write reports that.
        let is_redis = self.here().holds_redis_rows().await.unwrap_or(false);
        if is_redis { Err(format!("key {} {why}", self.show_key(key))) } else { Ok(()) }
    }

    /// Names the Redis keys, each with its keyspace, of which a backup lacks pages. Returns the exit code of the
    /// restore.
    pub(crate) fn report_unrestored(&self, keys: &[(String, Bytes)]) -> Exit {
        for (keyspace, key) in keys {
            let key = self.show_key(key);
            self.output.note(&format!(
                "Redis key {key} of keyspace {keyspace} was skipped: its pages are missing. Try an earlier \
                 backup"
            ));
        }
        if keys.is_empty() { Exit::Ok } else { Exit::Problems }
    }

    /// Refuses to hand the head of a collection to a program or a file as if it were the key's value.
    pub(crate) fn check_plain_value(&self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        let Some((database, kind)) = self.displayed_database().zip(collection_type(value)) else { return Ok(()) };
        Err(Failure::no("WRONGTYPE", format!("key {} is a Redis {kind}, not a string", self.show_key(key)))
            .advise(format!("`kvctl redis -n {database} show KEY` shows it, and `kvctl export --prefix KEY` saves it")))
    }

    /// Refuses a Redis string that is stored in pages, in every output format: its head would pass for its value.
    pub(crate) fn check_short_string(&self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        let (Some(database), Some("string")) = (database(&self.global.keyspace), collection_type(value)) else {
            return Ok(());
        };
        let why = format!("key {} is a Redis string that is too long for one row", self.show_key(key));
        Err(Failure::no("WRONGTYPE", why).advise(format!("`kvctl redis -n {database} GET KEY` reads it")))
    }

    /// Returns the keyspace's Redis database number, unless the output shows raw rows.
    fn displayed_database(&self) -> Option<u32> {
        database(&self.global.keyspace).filter(|_| self.hides_internals())
    }

    /// JSON, hex and base64 show rows as they are stored.
    fn hides_internals(&self) -> bool {
        [self.global.key_encoding, self.global.value_encoding] == [Encoding::Utf8; 2] && !self.output.is_json()
    }
}
