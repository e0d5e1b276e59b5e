//! Compiles a function library, and validates its first line (`#!lua name=NAME`) and the functions that it registers.
//!
//! Not here: the commands (`functions`); storage (`db`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;
use mlua::{Function, Table, Value};
use prost::Message as _;

use super::native::LIBRARY_SOURCE;
use super::sandbox::{self, Sandbox, registration_error};
use super::{FLAGS, sha1};
use crate::args::{quoted, short_text};
use crate::db::{Db, FunctionEntry, LibraryEntry};
use crate::errors::{Result, error};

const NAME_RULE: &str =
    "names can only contain letters, numbers, or underscores(_) and must be at least one character long";

/// Runs a library's top level, and returns its entry for the registry.
pub(super) fn describe(db: &mut Db, source: &[u8]) -> Result<LibraryEntry> {
    if source.len() > VALUE_BYTES_MAX {
        return Err(format!("ERR the library has {} bytes; the limit is {VALUE_BYTES_MAX}", source.len()).into());
    }
    let (name, code) = parse(source)?;
    let sha1 = sha1(source);
    let functions = sandbox::with(db, LIBRARY_SOURCE, |db, sandbox| {
        let compiled = sandbox.compile(&cache_key(db, &sha1), code, "function")?;
        let mut by_name = BTreeMap::new();
        let mut bytes = 0;
        for named in sandbox.registrations(compiled)?.sequence_values::<Table>() {
            let named = named.map_err(|error| registration_error(&error.to_string()))?;
            let function = function(&named).map_err(|why| registration_error(&why))?;
            bytes += function.encoded_len();
            if bytes > VALUE_BYTES_MAX {
                return Err(registration_error(&format!("names and descriptions exceed {VALUE_BYTES_MAX} bytes")));
            }
            if by_name.insert(function.name.to_ascii_lowercase(), function).is_some() {
                return Err(registration_error("Function already exists in the library"));
            }
        }
        db.hold(bytes + by_name.len() * size_of::<FunctionEntry>())?;
        Ok(by_name.into_values().collect::<Vec<_>>())
    })?;
    if functions.is_empty() {
        return Err(error("ERR No functions registered"));
    }
    Ok(LibraryEntry { name, sha1, functions })
}

/// Returns a stored library in compiled form. Its source is read only if this thread has not compiled it yet.
pub(super) fn compiled(db: &mut Db, sandbox: &Sandbox, library: &LibraryEntry) -> Result<Function> {
    let cache_key = cache_key(db, &library.sha1);
    if let Some(function) = sandbox.cached(&cache_key) {
        return Ok(function);
    }
    let source = db.library_source(library)?;
    if sha1(&source) != library.sha1 {
        return Err(error("ERR the library was modified outside the Redis API: delete it and load it again"));
    }
    sandbox.compile(&cache_key, parse(&source)?.1, "function")
}

/// Includes the database, so that a forged registry cannot name the cached code of another one.
fn cache_key(db: &Db, sha1: &str) -> String {
    format!("{}:{sha1}", db.database())
}

/// Returns a library's name, and its code from the first line break on, so that lines keep their numbers.
fn parse(source: &[u8]) -> Result<(String, &[u8])> {
    let source = source.strip_prefix(b"#!").ok_or(error("ERR Missing library metadata"))?;
    let line_end = source.iter().position(|byte| *byte == b'\n').ok_or(error("ERR Invalid library metadata"))?;
    let (line, code) = source.split_at(line_end);
    let mut words = line.split(u8::is_ascii_whitespace);
    let engine = words.next().unwrap_or_default();
    let mut name = None;
    for word in words.filter(|word| !word.is_empty()) {
        let option = word.split_at_checked("name=".len()).filter(|(option, _)| option.eq_ignore_ascii_case(b"name="));
        let (_, value) = option.ok_or_else(|| format!("ERR Invalid metadata value given: {}", quoted(word)))?;
        if name.replace(value).is_some() {
            return Err(error("ERR Invalid metadata value, name argument was given multiple times"));
        }
    }
    let name = match name.ok_or(error("ERR Library name was not given"))? {
        [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner,
        plain => plain,
    };
    let name = valid_name(name).ok_or_else(|| format!("ERR Library {NAME_RULE}"))?;
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err(format!("ERR Engine '{}' not found", quoted(engine)).into());
    }
    Ok((name, code))
}

fn valid_name(name: &[u8]) -> Option<String> {
    let is_valid = !name.is_empty() && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    is_valid.then(|| String::from_utf8_lossy(name).into_owned())
}

/// Validates the named arguments of one call of `redis.register_function`.
fn function(named: &Table) -> std::result::Result<FunctionEntry, String> {
    let mut function = FunctionEntry::default();
    let mut has_callback = false;
    for pair in named.pairs::<Value, Value>() {
        let (argument, value) = pair.map_err(|error| error.to_string())?;
        let argument = argument.as_string().map(|text| short_text(&text.as_bytes())).unwrap_or_default();
        match (argument.as_str(), value) {
            ("function_name", Value::String(name)) => {
                function.name = valid_name(&name.as_bytes()).ok_or_else(|| format!("Function {NAME_RULE}"))?;
            }
            ("description", Value::String(text)) => {
                function.description = Some(Bytes::copy_from_slice(&text.as_bytes()));
            }
            ("callback", Value::Function(_)) => has_callback = true,
            ("flags", Value::Table(given)) => function.flags = flags(&given).ok_or("unknown flag given")?,
            ("function_name" | "description" | "callback" | "flags", _) => {
                return Err(format!("the {argument} argument of redis.register_function has the wrong type"));
            }
            _ => return Err("unknown argument given to redis.register_function".to_owned()),
        }
    }
    if function.name.is_empty() {
        return Err("redis.register_function must get a function name argument".to_owned());
    }
    if has_callback { Ok(function) } else { Err("redis.register_function must get a callback argument".to_owned()) }
}

/// Returns the given flags in their standard order, or `None` if the list is invalid.
fn flags(given: &Table) -> Option<Vec<String>> {
    /// Allows for repeated flags, and bounds the work for a long list that many functions share.
    const GIVEN_MAX: usize = 4 * FLAGS.len();
    let mut found = Vec::new();
    for flag in given.sequence_values::<Value>() {
        let flag = flag.ok().filter(|_| found.len() < GIVEN_MAX)?.as_string()?.as_bytes();
        found.push(FLAGS.into_iter().find(|known| flag.eq_ignore_ascii_case(known.as_bytes()))?);
    }
    Some(FLAGS.into_iter().filter(|known| found.contains(known)).map(str::to_owned).collect())
}
