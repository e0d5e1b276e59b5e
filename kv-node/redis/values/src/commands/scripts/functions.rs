//! FUNCTION and FCALL: named Lua functions, which are loaded in libraries and run like scripts.
//!
//! Loading a library that is already stored with the same source succeeds and writes nothing. Cluster clients send the
//! command to every node, and applications with limited permissions send it when they start.
//!
//! Not here: validating a library (`library`); storage and permissions (`db`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_dumps::redis::Payload;
use kv_resp::Reply;

use super::native::LIBRARY_SOURCE;
use super::sandbox::{self, Invocation};
use super::{KEYS, NO_WRITES, NOT_BUSY, NOT_READ_ONLY, library, take_keys};
use crate::args::{Args, quoted};
use crate::commands::commands;
use crate::commands::keys::scanning::Pattern;
use crate::commands::serialization::{DECODED_BYTES_MAX, refusal};
use crate::commands::streams::help;
use crate::db::{Db, FunctionEntry, LibraryEntry};
use crate::errors::{NO_LIBRARY, Result, error};
use crate::spec::Keys;

commands! {
    "fcall" -3 Script + DenyOom + CallsCommands KEYS => call,
        "function numkeys [key [key ...]] [arg [arg ...]]", "Runs a function of a library atomically.";
    "fcall_ro" -3 Script KEYS => call,
        "function numkeys [key [key ...]] [arg [arg ...]]", "Runs a function that has the no-writes flag.";
    "function|load" -3 Script + DenyOom Keys::None => load,
        "[REPLACE] code", "Stores a library of Lua functions in the database, and returns its name.";
    "function|delete" 3 Script Keys::None => delete, "library", "Deletes a library with its functions.";
    "function|flush" -2 Script Keys::None => flush, "[ASYNC|SYNC]", "Deletes all libraries of the database.";
    "function|list" -2 Script Keys::None => list,
        "[LIBRARYNAME pattern] [WITHCODE]", "Describes the libraries of the database.";
    "function|stats" 2 Script Keys::None => stats, "", "Counts the libraries and functions of the database.";
    "function|kill" 2 Script Keys::None => |_, _| Err(NOT_BUSY),
        "", "Always returns NOTBUSY: functions are aborted automatically at their time limit.";
    "function|dump" 2 Script Keys::None => dump, "", "Serializes all libraries of the database.";
    "function|restore" -3 Script + DenyOom Keys::None => restore,
        "payload [FLUSH|APPEND|REPLACE]", "Loads the libraries that FUNCTION DUMP serialized.";
    "function|help" 2 Script Keys::None => |_, _| Ok(help(COMMANDS, "function|")),
        "", "Lists the subcommands of FUNCTION.";
}

/// What loading does to the libraries that are already stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LoadPolicy {
    Append,
    Replace,
    Flush,
}

fn call(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let name = args.take()?;
    let libraries = db.libraries()?;
    let found = libraries.iter().find_map(|library| {
        Some((library, library.functions.iter().find(|function| name.eq_ignore_ascii_case(function.name.as_bytes()))?))
    });
    let (library, function) = found.ok_or(error("ERR Function not found"))?;
    let count = args.integer().map_err(|_| error("ERR Bad number of keys provided"))?;
    let keys = take_keys(count, &mut args)?;
    let may_write = !function.flags.iter().any(|flag| flag == NO_WRITES);
    if may_write && args.name() == "fcall_ro" {
        return Err(NOT_READ_ONLY);
    }
    let invocation = Invocation { name: &function.name, is_function: true, may_write, keys, arguments: args.rest() };
    sandbox::with(db, LIBRARY_SOURCE, |db, sandbox| {
        let compiled = library::compiled(db, sandbox, library)?;
        sandbox.run(db, compiled, &invocation)
    })
}

fn load(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let source = args.take_last()?;
    let policy = if args.keyword("REPLACE") { LoadPolicy::Replace } else { LoadPolicy::Append };
    if let Ok(option) = args.take() {
        return Err(format!("ERR Unknown option given: {}", quoted(option)).into());
    }
    Ok(install(db, vec![source.clone()], policy)?.pop_first().into())
}

fn restore(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let payload = args.take()?;
    let policies = [("APPEND", LoadPolicy::Append), ("REPLACE", LoadPolicy::Replace), ("FLUSH", LoadPolicy::Flush)];
    let policy = policies.into_iter().find(|(word, _)| args.keyword(word)).map(|(_, policy)| policy);
    args.end()
        .map_err(|_| error("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."))?;
    let sources = Payload::read_libraries(payload, DECODED_BYTES_MAX).map_err(refusal)?;
    install(db, sources, policy.unwrap_or(LoadPolicy::Append))?;
    Ok(Reply::OK)
}

/// Stores all of the libraries or none, and returns their names.
fn install(db: &mut Db, sources: Vec<Bytes>, policy: LoadPolicy) -> Result<BTreeSet<String>> {
    let mut all = BTreeMap::new();
    if policy != LoadPolicy::Flush {
        all.extend(db.libraries()?.iter().map(|library| (library.name.clone(), library.clone())));
    }
    let mut names = BTreeSet::new();
    let mut loaded = Vec::new();
    for source in sources {
        let library = library::describe(db, &source)?;
        let differs = all.get(&library.name).is_some_and(|stored| stored.sha1 != library.sha1);
        if !names.insert(library.name.clone()) || (differs && policy == LoadPolicy::Append) {
            return Err(format!("ERR Library '{}' already exists", quoted(library.name.as_bytes())).into());
        }
        loaded.push((library.sha1.clone(), source));
        all.insert(library.name.clone(), library);
    }
    let mut taken = BTreeSet::new();
    for function in all.values().flat_map(|library| &library.functions) {
        if !taken.insert(function.name.to_ascii_lowercase()) {
            return Err(format!("ERR Function {} already exists", quoted(function.name.as_bytes())).into());
        }
    }
    db.set_libraries(all.into_values().collect(), &loaded)?;
    Ok(names)
}

fn delete(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let name = args.take()?;
    let mut libraries = db.libraries()?.to_vec();
    let position = libraries.iter().position(|library| *name == library.name);
    libraries.remove(position.ok_or(error(NO_LIBRARY))?);
    db.set_libraries(libraries, &[])?;
    Ok(Reply::OK)
}

fn flush(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let _ = args.keyword("ASYNC") || args.keyword("SYNC");
    args.end().map_err(|_| error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"))?;
    db.flush_libraries()?;
    Ok(Reply::OK)
}

fn dump(db: &mut Db, _: Args<'_>) -> Result<Reply> {
    let sources = db.libraries()?.iter().map(|library| db.library_source(library)).collect::<Result<Vec<_>>>()?;
    Ok(Payload::write_libraries(&sources).into())
}

fn list(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let mut with_code = false;
    let mut pattern = None;
    while !args.is_empty() {
        if !with_code && args.keyword("WITHCODE") {
            with_code = true;
        } else if pattern.is_none() && args.keyword("LIBRARYNAME") {
            pattern = Some(args.take().map_err(|_| error("ERR library name argument was not given"))?);
        } else {
            return Err(format!("ERR Unknown argument {}", quoted(args.take()?)).into());
        }
    }
    let pattern = pattern.map_or(Bytes::from_static(b"*"), |pattern| pattern.to_ascii_lowercase().into());
    let libraries = db.libraries()?;
    let named: Vec<_> =
        libraries.iter().map(|library| (Bytes::from(library.name.to_ascii_lowercase()), library)).collect();
    let mut replies = Vec::new();
    for (_, library) in Pattern::new(&pattern)?.select(named, |(name, _)| name)? {
        replies.push(library_reply(library, with_code.then(|| db.library_source(library)).transpose()?));
    }
    Ok(Reply::Array(replies))
}

fn library_reply(library: &LibraryEntry, source: Option<Bytes>) -> Reply {
    let fields = [
        ("library_name", library.name.clone().into()),
        ("engine", "LUA".into()),
        ("functions", Reply::array(library.functions.iter().map(function_reply))),
    ];
    Reply::record(fields.into_iter().chain(source.map(|source| ("library_code", Reply::Bulk(source)))))
}

fn function_reply(function: &FunctionEntry) -> Reply {
    Reply::record([
        ("name", function.name.clone().into()),
        ("description", function.description.clone().into()),
        ("flags", Reply::Set(function.flags.iter().map(|flag| Reply::Status(flag.clone().into())).collect())),
    ])
}

fn stats(db: &mut Db, _: Args<'_>) -> Result<Reply> {
    let libraries = db.libraries()?;
    let functions: usize = libraries.iter().map(|library| library.functions.len()).sum();
    let counts = Reply::record([("libraries_count", libraries.len().into()), ("functions_count", functions.into())]);
    Ok(Reply::record([("running_script", Reply::Null), ("engines", Reply::record([("LUA", counts)]))]))
}

#[cfg(test)]
mod tests;
