//! The `redis` library for Lua scripts: `redis.call`, `redis.pcall` and their helper functions.

use std::fmt;

use bytes::Bytes;
use kv_resp::{Reply, double_text};
use mlua::{Error, Result, Table, Value};

use super::native::{BUFFER_BYTES_MAX, Call, Library, as_number};
use super::{server, sha1};
use crate::commands::{self, find};
use crate::db::Db;
use crate::errors::{self, CommandError, error};
use crate::spec::Effect;
use crate::version::RedisVersion;

/// Commands that scripts cannot call because they need a connection.
const NOT_ALLOWED: [&str; 16] = [
    "auth",
    "client",
    "config",
    "discard",
    "exec",
    "hello",
    "multi",
    "psubscribe",
    "punsubscribe",
    "quit",
    "reset",
    "ssubscribe",
    "subscribe",
    "unsubscribe",
    "unwatch",
    "watch",
];

const CONSTANTS: [(&str, i64); 9] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
];

/// An error reply that is raised in a script.
#[derive(Debug)]
pub(super) struct Refusal(String);

impl fmt::Display for Refusal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

pub(super) fn refuse<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::external(Refusal(text.into())))
}

/// Registers the library, except for `call` and `pcall`. Those are added per run, because they borrow the database.
pub(super) fn add(redis: &Library<'_>, version: RedisVersion) -> Result<()> {
    CONSTANTS.into_iter().try_for_each(|(name, number)| redis.table.raw_set(name, number))?;
    redis.table.raw_set("REDIS_VERSION", version.to_string())?;
    redis.table.raw_set("REDIS_VERSION_NUM", version.number())?;
    redis.add("error_reply", |call| line_reply(call, "err"))?;
    redis.add("status_reply", |call| line_reply(call, "ok"))?;
    redis.add("sha1hex", |call| match call.values.len() {
        1 => call.run.check().map(|()| call.string(1).map_or_else(|_| sha1(b""), |text| sha1(&text.as_bytes()))),
        _ => refuse("ERR wrong number of arguments"),
    })?;
    redis.add("setresp", |call| match (call.values.len(), call.integer_or(1, 0)) {
        (1, Ok(version @ (2 | 3))) => {
            call.run.is_resp3.set(version == 3);
            Ok(())
        }
        (1, _) => refuse("ERR RESP version must be 2 or 3."),
        _ => refuse("ERR redis.setresp() requires one argument."),
    })?;
    // Log messages are discarded: a script may be evaluated several times, and users must not be able to flood the
    // node's log.
    redis.add("log", |call| match (call.values.len(), call.number(1).map(|level| level as i64)) {
        (..2, _) => refuse("ERR redis.log() requires two arguments or more."),
        (_, Err(_)) => refuse("ERR First argument must be a number (log level)."),
        (_, Ok(0..=3)) => Ok(()),
        (_, Ok(_)) => refuse("ERR Invalid debug level."),
    })?;
    // These two do nothing, because all effects of a script are always replicated.
    redis.add("replicate_commands", |_| Ok(true))?;
    redis.add("set_repl", |call| match (call.values.len(), call.integer_or(1, 0).unwrap_or(0)) {
        (1, 0..=3) => Ok(()),
        (1, _) => refuse("ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE."),
        _ => refuse("ERR redis.set_repl() requires two arguments."),
    })
}

fn line_reply(call: &Call<'_>, field: &str) -> Result<Table> {
    let Some(text) = call.value(1).as_string().filter(|_| call.values.len() == 1) else {
        return call.lua.create_table_from([("err", "ERR wrong number or type of arguments")]);
    };
    if field == "ok" {
        return call.lua.create_table_from([(field, text)]);
    }
    let text = text.as_bytes();
    let text = text.strip_prefix(b"-").unwrap_or(&text).split(|byte| *byte == 0).next().unwrap_or_default();
    let kind: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
    call.lua.create_table_from([(field, call.lua.create_string([kind, text].concat())?)])
}

/// Runs a command for a script. Fails only if the script must be aborted.
pub(super) fn command(call: &Call<'_>, db: &mut Db, may_write: bool) -> Result<Reply> {
    let (keys_before, _) = db.weight();
    let reply = match words(call).and_then(|words| dispatch(db, &words, may_write)) {
        Ok(reply) => reply,
        Err(CommandError::Error(text)) => Reply::Error(text),
        Err(fault) => {
            db.fail(fault);
            Reply::Null
        }
    };
    if let new_keys @ 1.. = db.weight().0.saturating_sub(keys_before) {
        db.script_clock().refund(new_keys);
        call.run.clock.set(*db.script_clock());
    }
    if db.has_failed() {
        call.run.is_aborted.set(true);
    }
    call.run.check()?;
    call.run.collect_if_due(call.lua)?;
    Ok(reply)
}

fn words(call: &Call<'_>) -> errors::Result<Vec<Bytes>> {
    const NO_WORD: CommandError = error("ERR Lua redis lib command arguments must be strings or integers");
    let mut bytes = 0;
    let word = |value: &Value| {
        if let Value::String(text) = value {
            // Bound the memory, because one long string may be passed thousands of times.
            let text = text.as_bytes();
            bytes += text.len();
            if bytes > BUFFER_BYTES_MAX {
                let most = BUFFER_BYTES_MAX >> 20;
                return Err(CommandError::Abort(format!("ERR a command in a script is limited to {most} MiB")));
            }
            return Ok(Bytes::copy_from_slice(&text));
        }
        let whole = value.as_integer().filter(|whole| whole.unsigned_abs() <= 1 << 62).map(|whole| whole.to_string());
        whole.or_else(|| as_number(value).map(double_text)).map(Bytes::from).ok_or(NO_WORD)
    };
    call.values.iter().map(word).collect()
}

fn dispatch(db: &mut Db, words: &[Bytes], may_write: bool) -> errors::Result<Reply> {
    const REFUSED: CommandError = error("ERR This Redis command is not allowed from script");
    const WRONG_NUMBER: CommandError = error("ERR Wrong number of args calling Redis command from script");
    let (name, rest) =
        words.split_first().ok_or(error("ERR Please specify at least one argument for this redis lib call"))?;
    let is_named = |other: &str| name.eq_ignore_ascii_case(other.as_bytes());
    let spec = match find(words) {
        Ok(spec) if spec.effect == Effect::Script || spec.name == "watch" => return Err(REFUSED),
        Ok(spec) => spec,
        Err(_) if commands::is_known(words) => return Err(WRONG_NUMBER),
        Err(_) if is_named("info") => return Ok(server::info(db, rest)),
        Err(_) if is_named("select") => {
            let [database] = rest else { return Err(WRONG_NUMBER) };
            return server::select(db, database);
        }
        Err(_) if NOT_ALLOWED.into_iter().any(is_named) => return Err(REFUSED),
        Err(_) => return Err(error("ERR Unknown Redis command called from script")),
    };
    if spec.effect.writes() || spec.name.ends_with("publish") {
        if !may_write {
            return Err(error("ERR Write commands are not allowed from read-only scripts."));
        }
        if spec.needs_storage(words) {
            db.check_script_quota()?;
        }
        // A command charges the values that it stores, but not the key names in its notifications.
        db.hold(spec.keys.of(words).iter().map(|key| name.len() + key.len()).sum())?;
    }
    Ok(commands::call(db, words))
}
