//! The `redis` library for Lua scripts: `redis.call`, `redis.pcall` and their helper functions.

use std::fmt;

use bytes::Bytes;
use kv_resp::{Reply, double_text};
use mlua::{Error, Result, Table, Value};

use super::native::{Call, Library, as_number};
use super::sha1;
use crate::commands::{self, find};
use crate::db::Db;
use crate::errors::CommandError;
use crate::spec::{Effect, Spec};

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

const CONSTANTS: [(&str, i64); 10] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x07_02_04),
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
pub(super) fn add(redis: &Library<'_>) -> Result<()> {
    CONSTANTS.into_iter().try_for_each(|(name, number)| redis.table.raw_set(name, number))?;
    redis.table.raw_set("REDIS_VERSION", "7.2.4")?;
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
    let words: std::result::Result<Vec<_>, _> = call.values.iter().map(|value| word(db, value)).collect();
    let reply = match words.and_then(|words| permit(&words, may_write).map(|()| words)) {
        Ok(words) => commands::call(db, &words),
        Err(text) => Reply::error(text),
    };
    if db.has_failed() {
        call.run.is_aborted.set(true);
    }
    call.run.check().map(|()| reply)
}

fn word(db: &mut Db, value: &Value) -> std::result::Result<Bytes, &'static str> {
    const NO_WORD: &str = "ERR Lua redis lib command arguments must be strings or integers";
    if let Value::String(text) = value {
        // Bound the memory, because one long string may be passed thousands of times.
        let text = text.as_bytes();
        db.hold(text.len()).map_err(|fault| db.fail(fault)).map_err(|()| NO_WORD)?;
        return Ok(Bytes::copy_from_slice(&text));
    }
    let whole = value.as_integer().filter(|whole| whole.unsigned_abs() <= 1 << 62).map(|whole| whole.to_string());
    whole.or_else(|| as_number(value).map(double_text)).map(Bytes::from).ok_or(NO_WORD)
}

fn permit(words: &[Bytes], may_write: bool) -> std::result::Result<(), &'static str> {
    const REFUSED: &str = "ERR This Redis command is not allowed from script";
    let name = words.first().ok_or("ERR Please specify at least one argument for this redis lib call")?;
    let writes = |spec: &Spec| spec.effect.writes() || spec.name.ends_with("publish");
    Err(match find(words) {
        Ok(spec) if spec.effect == Effect::Script || spec.name == "watch" => REFUSED,
        Ok(spec) if !may_write && writes(spec) => "ERR Write commands are not allowed from read-only scripts.",
        Ok(_) => return Ok(()),
        Err(CommandError::Error(text)) if text.starts_with("ERR wrong number") => {
            "ERR Wrong number of args calling Redis command from script"
        }
        Err(_) if NOT_ALLOWED.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes())) => REFUSED,
        Err(_) => "ERR Unknown Redis command called from script",
    })
}
