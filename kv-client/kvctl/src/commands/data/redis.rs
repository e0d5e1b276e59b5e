//! `kvctl redis`: runs Redis commands against the cluster, lists Redis keys with their types, and checks an external
//! Redis server for compatibility. Also keeps other commands from exposing or damaging the rows that store Redis
//! collections.
//!
//! Not here: importing a dump as JSON values (`transfer::import`), the implementation of Redis commands (kv-values).

// The commands come first, then their shared modules.
mod keys;
mod check;
pub(crate) mod import;

mod server;
pub(crate) mod address;
mod printed;
mod kind;
mod replies;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use bytes::Bytes;
use kv_client::{Redis, RedisError, Reply};
use kv_proto::redis_rows::{collection_type, database, is_internal, write_refusal};
use kv_view::redis_commands;
use serde_json::json;

pub(crate) use self::address::is_url;
use self::kind::RedisType;
use self::replies::{DATABASES, failure, read_failure, refused};
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::lifetime::millis;
use crate::io::values::{self, Encoding};

/// Prefixes of the Redis errors that count as usage errors.
const USAGE_ERRORS: [&str; 3] = ["ERR unknown subcommand", "ERR wrong number of arguments", "ERR syntax error"];
const UNKNOWN_COMMAND: &str = "ERR unknown command";

/// kvctl options that a user might put after the Redis command, where they would become its arguments.
const OPTIONS: [&str; 8] = ["-o", "-n", "--output", "--database", "--endpoints", "--timeout", "--context", "--trace"];

/// Arguments of `redis`.
#[derive(Clone, Debug, clap::Args)]
#[command(
    arg_required_else_help = true,
    override_usage = "kvctl redis [OPTIONS] <COMMAND> [ARGUMENT]...\n       kvctl redis [OPTIONS] <show KEY | keys [PATTERN] | check URL>"
)]
pub(crate) struct RedisArgs {
    /// The database, 0 to 15. Default: 0
    #[arg(long, short = 'n', global = true, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(..i64::from(DATABASES)))]
    database: Option<u32>,
    /// Also send arguments that look like kvctl options
    #[arg(long)]
    as_is: bool,
    #[command(subcommand)]
    subcommand: Option<RedisSubcommand>,
    /// A Redis command and its arguments, such as LPUSH q a; put options before it
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    words: Vec<OsString>,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum RedisSubcommand {
    /// Show a key's type, size, TTL and first elements
    Show(keys::ShowArgs),
    /// List keys with type, size and TTL; uppercase KEYS runs the Redis command instead
    Keys(keys::KeysArgs),
    /// Check a Redis server for data and features that this cluster does not support (exit code 0 or 5)
    Check(check::CheckArgs),
}

impl Context {
    /// Runs `redis`.
    pub(crate) async fn redis(&self, args: &RedisArgs) -> Result<Exit, Failure> {
        let number = args.database.unwrap_or(0);
        if args.database.is_none() && !matches!(args.subcommand, Some(RedisSubcommand::Check(_))) {
            self.check_implied_database(&args.words)?;
        }
        match &args.subcommand {
            Some(RedisSubcommand::Show(show)) => self.show_typed(number, show).await,
            Some(RedisSubcommand::Keys(keys)) => self.list_typed(number, keys).await,
            Some(RedisSubcommand::Check(check)) => self.check_redis(check).await,
            None => self.run_redis(&self.client.redis(number), args).await,
        }
    }

    /// Checks a command without `-n`, which uses database 0 whatever keyspace is selected. If the user may mean that
    /// keyspace, `FLUSHDB` is refused and other commands get a warning.
    fn check_implied_database(&self, words: &[OsString]) -> Result<(), Failure> {
        let keyspace = &self.global.keyspace;
        let meant = database(keyspace);
        let is_named = self.global.has_keyspace_option || meant.is_some();
        if !is_named || meant == Some(0) {
            return Ok(());
        }
        let shown = values::show(keyspace.as_bytes());
        if words.first().is_some_and(|name| name.eq_ignore_ascii_case("FLUSHDB")) {
            let why = format!("FLUSHDB would delete the keys of database 0, not those of keyspace {shown}");
            return Err(Failure::usage(why).advise("select the database with -n NUMBER"));
        }
        if let Some(meant) = meant {
            self.output.alert(&format!("warning: this uses database 0; for keyspace {shown}, pass -n {meant}"));
        }
        Ok(())
    }

    async fn run_redis(&self, redis: &Redis, args: &RedisArgs) -> Result<Exit, Failure> {
        let words: Vec<Bytes> = args.words.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let name = words
            .first()
            .ok_or_else(|| Failure::usage("no command given").advise("for example: kvctl redis GET KEY"))?;
        if let Some(option) = words.iter().find_map(|word| option_in(word)).filter(|_| !args.as_is) {
            return Err(Failure::usage(format!("{option} comes after the command and would be sent as its argument"))
                .advise("put options before the command, or add --as-is before it to send such arguments"));
        }
        let doing = values::show(&name.to_ascii_uppercase());
        let reply = if kv_resp::is_read_only(&words) {
            redis.execute(words).await.map_err(|error| refusal(&error, read_failure(&error, &doing)))?
        } else {
            self.writing(&doing, redis.execute(words))
                .await
                .map_err(|error| refusal(&error, failure(&error, &doing)))?
        };
        // Like redis-cli, print raw output to a pipe.
        if self.global.output.is_none() && !std::io::stdout().is_terminal() {
            self.output.raw(&printed::bare(&reply))?;
        } else {
            self.output.show(json!({ "reply": printed::json(&reply) }), |_| printed::formatted(&reply))?;
        }
        Ok(Exit::Ok)
    }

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

    /// Returns whether tables hide this internal row: a page of a collection, or a cached reply. A database restored
    /// under another name has such rows too.
    pub(crate) fn is_hidden_row(&self, key: &[u8]) -> bool {
        self.hides_internals() && is_internal(key)
    }

    /// Refuses a write that could damage a Redis value. `value` is None for a delete or a change of expiry.
    pub(crate) fn check_row_write(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), String> {
        let refusal = write_refusal(&self.global.keyspace, key, value);
        refusal.map_or(Ok(()), |why| Err(format!("key {} {why}", self.show_key(key))))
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

fn option_in(word: &[u8]) -> Option<&'static str> {
    let word = if word == b"-ojson" { b"-o" } else { word.split(|byte| *byte == b'=').next()? };
    OPTIONS.into_iter().find(|option| option.as_bytes() == word)
}

/// Turns the failure into a usage error if the command was malformed.
fn refusal(error: &RedisError, failure: Failure) -> Failure {
    let begins = |start: &str| matches!(error, RedisError::Reply(text) if text.starts_with(start));
    if begins(UNKNOWN_COMMAND) {
        failure.ending(Exit::Usage).advise(
            "check the spelling; connection and server commands, such as MULTI and INFO, need redis-cli on \
             the Redis port",
        )
    } else if USAGE_ERRORS.into_iter().any(begins) {
        failure.ending(Exit::Usage)
    } else {
        failure
    }
}
