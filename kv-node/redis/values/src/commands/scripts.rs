//! EVAL and SCRIPT: running and storing Lua 5.1 scripts.
//!
//! A script's writes are buffered until its job commits. The script is therefore atomic, may access keys that it did
//! not declare, and can be aborted at any time without side effects.
//!
//! Not here: FUNCTION and FCALL (`functions`); isolation and resource limits (`sandbox`); script storage (`db`).

mod functions;
mod library;
mod sandbox;
mod redis;
mod server;
mod replies;
mod json;
mod json_settings;
mod message_pack;
mod structs;
mod numbers;
mod long_strings;
mod strings;
mod pattern;
mod native;
mod memory;

use bytes::Bytes;
use kv_resp::Reply;

use self::native::SCRIPT_SOURCE;
use self::sandbox::{Invocation, Script};
use super::commands;
use super::streams::help;
use crate::args::{Args, quoted};
use crate::db::Db;
use crate::errors::{CommandError, Result, error};
use crate::spec::Keys;

const KEYS: Keys = Keys::Counted { before: 0, at: 2 };
const NO_SCRIPT: CommandError = error("NOSCRIPT No matching script. Please use EVAL.");
const NOT_BUSY: CommandError = error("NOTBUSY No scripts in execution right now.");
const NOT_READ_ONLY: CommandError = error("ERR Can not execute a script with write flag using *_ro command.");
/// The flags of scripts and functions. Only the first has an effect.
const FLAGS: [&str; 5] = [NO_WRITES, "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];
const NO_WRITES: &str = "no-writes";
/// The length of a SHA-1 in hexadecimal.
const NAME_BYTES: usize = 40;

commands! {
    "eval" -3 Script + DenyOom + CallsCommands KEYS => eval,
        "script numkeys [key [key ...]] [arg [arg ...]]", "Runs a Lua script atomically.";
    "evalsha" -3 Script + DenyOom + CallsCommands KEYS => eval,
        "sha1 numkeys [key [key ...]] [arg [arg ...]]", "Runs a stored script, identified by its SHA-1.";
    "eval_ro" -3 Script + DenyOom + CallsCommands KEYS => eval,
        "script numkeys [key [key ...]] [arg [arg ...]]", "Runs a read-only Lua script.";
    "evalsha_ro" -3 Script KEYS => eval,
        "sha1 numkeys [key [key ...]] [arg [arg ...]]", "Runs a stored read-only script, identified by its SHA-1.";
    "script|load" 3 Script + DenyOom Keys::None => load, "script", "Stores a script, and returns its SHA-1.";
    "script|exists" -3 Script Keys::None => exists, "sha1 [sha1 ...]", "Checks which of the given scripts are stored.";
    "script|flush" -2 Script Keys::None => flush, "[ASYNC|SYNC]", "Deletes all scripts of the database.";
    "script|kill" 2 Script Keys::None => |_, _| Err(NOT_BUSY),
        "", "Always returns NOTBUSY: scripts are aborted automatically at their time limit.";
    "script|help" 2 Script Keys::None => |_, _| Ok(help(COMMANDS, "script|")), "", "Lists the subcommands of SCRIPT.";
}

pub(super) const FUNCTION_COMMANDS: &[super::Command] = functions::COMMANDS;

fn sha1(text: &[u8]) -> String {
    sha1_smol::Sha1::from(text).digest().to_string()
}

/// Returns the normalized SHA-1 and the source of a stored script.
fn stored(db: &mut Db, name: &[u8]) -> Result<Option<(String, Bytes)>> {
    let Some(name) = str::from_utf8(name).ok().filter(|name| name.len() == NAME_BYTES) else { return Ok(None) };
    let name = name.to_ascii_lowercase();
    Ok(db.script(&name)?.map(|text| (name, text)))
}

/// Reads the line `#!lua flags=...` that a script may begin with.
fn parse<'a>(name: &'a str, text: &'a [u8]) -> Result<Script<'a>> {
    let mut script = Script { name, text, code: text, may_write: true };
    if !text.starts_with(b"#!") {
        return Ok(script);
    }
    // The line break stays, so that lines keep their numbers.
    let (line, code) =
        text.split_at(text.iter().position(|byte| *byte == b'\n').ok_or(error("ERR Invalid script shebang"))?);
    script.code = code;
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    if let Some(engine) = words.next().filter(|engine| engine != b"#!lua") {
        return Err(format!("ERR Unexpected engine in script shebang: {}", quoted(engine)).into());
    }
    for word in words {
        let flags =
            word.strip_prefix(b"flags=").ok_or_else(|| format!("ERR Unknown lua shebang option: {}", quoted(word)))?;
        for flag in flags.split(|byte| *byte == b',').filter(|_| !flags.is_empty()) {
            if !FLAGS.iter().any(|known| known.as_bytes() == flag) {
                return Err(format!("ERR Unexpected flag in script shebang: {}", quoted(flag)).into());
            }
            script.may_write &= flag != NO_WRITES.as_bytes();
        }
    }
    Ok(script)
}

fn take_keys<'a>(count: i64, args: &mut Args<'a>) -> Result<&'a [Bytes]> {
    let count = usize::try_from(count).map_err(|_| error("ERR Number of keys can't be negative"))?;
    args.take_many(count).map_err(|_| error("ERR Number of keys can't be greater than number of args"))
}

fn eval(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let given = args.take()?;
    let is_by_name = args.name().starts_with("evalsha");
    if is_by_name && given.len() != NAME_BYTES {
        return Err(NO_SCRIPT);
    }
    let keys = take_keys(args.integer()?, &mut args)?;
    let (name, text) = if is_by_name { stored(db, given)?.ok_or(NO_SCRIPT)? } else { (sha1(given), given.clone()) };
    let mut script = parse(&name, &text)?;
    sandbox::with(db, SCRIPT_SOURCE, |db, sandbox| {
        let function = sandbox.compiled(&script)?;
        if !is_by_name {
            db.keep_script(&name, &text, false)?;
        }
        if args.name().ends_with("_ro") && std::mem::take(&mut script.may_write) && text.starts_with(b"#!") {
            return Err(NOT_READ_ONLY);
        }
        let invocation =
            Invocation { name: &name, is_function: false, may_write: script.may_write, keys, arguments: args.rest() };
        sandbox.run(db, function, &invocation)
    })
}

fn load(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let text = args.take()?;
    let name = sha1(text);
    sandbox::with(db, SCRIPT_SOURCE, |_, sandbox| sandbox.compiled(&parse(&name, text)?).map(drop))?;
    db.keep_script(&name, text, true)?;
    Ok(name.into())
}

fn exists(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    args.rest().iter().map(|name| Ok(stored(db, name)?.is_some().into())).collect::<Result<_>>().map(Reply::Array)
}

fn flush(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let _ = args.keyword("ASYNC") || args.keyword("SYNC");
    args.end().map_err(|_| error("ERR SCRIPT FLUSH only support SYNC|ASYNC option"))?;
    db.forget_scripts()?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests;
