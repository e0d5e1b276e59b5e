//! `kvctl redis`: runs Redis commands against the cluster, and lists Redis keys with their types.
//!
//! Not here: checking an external Redis server (`transfer::redis`); the implementation of Redis commands (kv-values).

mod keys;
mod printed;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::os::unix::ffi::OsStrExt as _;

use bytes::Bytes;
use kv_client::{Redis, RedisError};
use kv_proto::redis_rows::database;
use serde_json::json;

use crate::commands::data::redis::replies::{DATABASES, failure, read_failure};
use crate::commands::transfer::redis::check;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::values;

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
        self.output.alert(&match meant {
            Some(meant) => format!("warning: this uses database 0; for keyspace {shown}, pass -n {meant}"),
            None => format!("warning: this uses database 0, not keyspace {shown}; only -n selects a Redis database"),
        });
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
