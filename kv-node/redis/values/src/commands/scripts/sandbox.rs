//! The per-thread Lua sandbox and its cache of compiled scripts. `sandbox.lua` builds the scripts' global environment.
//!
//! Invariants:
//! - A script leaves no state behind for the next one.
//! - A script's time and memory are bounded, even if it catches errors.
//! - A Lua state in which a script was aborted is never reused.
//!
//! Not here: the libraries (`redis`, `json`, `message_pack`, `structs`, `numbers`, `strings`).

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use kv_resp::Reply;
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, StdLib, Table, Value, VmState};

use super::json_settings::JsonSettings;
use super::memory::MEMORY_BYTES_MAX;
use super::native::{BUFFER_BYTES_MAX, Call, Library, OUT_OF_MEMORY, ScriptRun, line, type_name};
use super::redis::{self, Refusal};
use super::{NO_SCRIPT, json, long_strings, message_pack, numbers, replies, sha1, strings, structs};
use crate::db::Db;
use crate::errors::{CommandError, NOT_ADMITTED, Result};
use crate::version::RedisVersion;

/// The number of Lua instructions between timeout checks. It is small because one instruction may copy a long string.
const INSTRUCTIONS: u32 = 100;
/// A state that uses more memory after a script is garbage-collected. Unless it then uses less than half of this, it is
/// dropped with its compiled scripts.
const KEPT_BYTES_MAX: usize = 8 << 20;
/// A state is also collected if it uses this much more than twice its live memory. Lua collects only while it runs, and
/// scripts run on any thread of the blocking pool, so every idle thread would keep the garbage of its last script.
const KEPT_GARBAGE_BYTES: usize = 256 << 10;
/// The name of `sandbox.lua` in Lua's errors.
const OWN_SOURCE: &str = "sandbox";

thread_local! {
    static SANDBOX: Cell<Option<Sandbox>> = const { Cell::new(None) };
}

pub(super) struct Script<'a> {
    /// The SHA-1 of `text`.
    pub(super) name: &'a str,
    pub(super) text: &'a [u8],
    /// The source without its shebang line.
    pub(super) code: &'a [u8],
    pub(super) may_write: bool,
}

/// One run of a script or function.
pub(super) struct Invocation<'a> {
    /// The SHA-1 of the script, or the name of the function.
    pub(super) name: &'a str,
    pub(super) is_function: bool,
    pub(super) may_write: bool,
    pub(super) keys: &'a [Bytes],
    pub(super) arguments: &'a [Bytes],
}

pub(super) struct Sandbox {
    /// Compiled scripts by SHA-1, and compiled libraries by database and SHA-1.
    compiled: Table,
    compiler: Function,
    runner: Function,
    lister: Function,
    json_settings: Rc<Cell<JsonSettings>>,
    run: Rc<ScriptRun>,
    /// The version in the constants of the `redis` library.
    version: RedisVersion,
    /// The memory of the state after [`Self::trim`] last collected it.
    live_bytes: Cell<usize>,
    lua: Lua,
}

/// Runs `work` with this thread's sandbox, and charges its memory to the round. `source` is the chunk name of the code
/// that it compiles or runs.
pub(super) fn with<T>(
    db: &mut Db,
    source: &'static str,
    work: impl FnOnce(&mut Db, &Sandbox) -> Result<T>,
) -> Result<T> {
    let version = db.redis_version();
    let kept = SANDBOX.take().filter(|sandbox| sandbox.version == version);
    let sandbox =
        kept.map_or_else(|| Sandbox::new(version), Ok).map_err(|error| format!("ERR {}", explain(&error).0))?;
    sandbox.run.begin(*db.script_clock(), source);
    sandbox.json_settings.set(JsonSettings::DEFAULT);
    let lua = &sandbox.lua;
    sandbox.run.memory.begin(lua, db.memory_account());
    let result = work(db, &sandbox);
    if !sandbox.run.memory.end(sandbox.run.hit_memory_limit.get()) {
        return Err(CommandError::Abort(NOT_ADMITTED.to_owned()));
    }
    if !sandbox.run.is_aborted.get() && sandbox.trim() {
        SANDBOX.set(Some(sandbox));
    }
    result
}

impl Sandbox {
    fn new(version: RedisVersion) -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let run = Rc::new(ScriptRun::new(&lua));
        let library = |name: &str| {
            let table = lua.globals().raw_get::<Option<Table>>(name)?.map_or_else(|| lua.create_table(), Ok)?;
            lua.globals().raw_set(name, &table).map(|()| Library { lua: &lua, run: &run, table })
        };
        redis::add(&library("redis")?, version)?;
        let json_settings = json::add(&library("cjson")?)?;
        message_pack::add(&library("cmsgpack")?)?;
        structs::add(&library("struct")?)?;
        numbers::add_bits(&library("bit")?)?;
        numbers::add_random(&library("math")?)?;
        long_strings::add(&library("string")?)?;
        strings::add(&library("string")?)?;
        library("os")?.add("clock", |call| Ok(call.run.clock.get().elapsed().as_secs_f64()))?;
        let host = library("host")?;
        add_host(&host)?;
        let (compiler, runner, lister) =
            lua.load(include_str!("sandbox.lua")).set_name(format!("={OWN_SOURCE}")).call(host.table)?;
        let watched = Rc::clone(&run);
        let hook = move |_: &Lua, _: &mlua::debug::Debug| watched.check().map(|()| VmState::Continue);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS), hook)?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let live_bytes = Cell::new(lua.used_memory());
        Ok(Self {
            compiled: lua.create_table()?,
            compiler,
            runner,
            lister,
            json_settings,
            run,
            version,
            live_bytes,
            lua,
        })
    }

    /// Collects garbage if there may be much. Returns whether the state is small enough to keep.
    fn trim(&self) -> bool {
        if self.lua.used_memory() < KEPT_BYTES_MAX.min(2 * self.live_bytes.get() + KEPT_GARBAGE_BYTES) {
            return true;
        }
        let is_collected = self.lua.gc_collect().is_ok();
        self.live_bytes.set(self.lua.used_memory());
        is_collected && self.live_bytes.get() < KEPT_BYTES_MAX / 2
    }

    pub(super) fn compiled(&self, script: &Script<'_>) -> Result<Function> {
        if let Some(function) = self.cached(script.name) {
            return Ok(function);
        }
        // The cache is shared by all databases. Without this check, a user who can write raw rows could poison it under
        // the SHA-1 of another database's script.
        if sha1(script.text) != script.name {
            return Err(NO_SCRIPT);
        }
        self.compile(script.name, script.code, "script (new function)")
    }

    pub(super) fn cached(&self, cache_key: &str) -> Option<Function> {
        self.compiled.raw_get::<Option<Function>>(cache_key).ok().flatten()
    }

    /// Compiles and caches code. A syntax error calls the code `subject`.
    pub(super) fn compile(&self, cache_key: &str, code: &[u8], subject: &str) -> Result<Function> {
        let chunk = format!("@{}", self.run.source.get());
        let compiled = self.lua.create_string(code).and_then(|code| self.compiler.call((code, chunk)));
        let compiled: (Option<Function>, Value) = compiled.map_err(|error| self.abort(&error))?;
        match compiled {
            (Some(function), Value::Nil) => {
                self.compiled.raw_set(cache_key, &function).map_err(|error| self.abort(&error))?;
                Ok(function)
            }
            (_, why) => Err(format!("ERR Error compiling {subject}: {}", self.text(&why).0).into()),
        }
    }

    /// Runs a library's top level, and returns the named arguments of each call of `redis.register_function`.
    pub(super) fn registrations(&self, library: Function) -> Result<Table> {
        let listed = self.lister.call::<(bool, Value, Table)>(library);
        let (is_ok, problem, registrations) =
            listed.and_then(|listed| self.run.check().map(|()| listed)).map_err(|error| self.abort(&error))?;
        if is_ok { Ok(registrations) } else { Err(registration_error(&self.text(&problem).0)) }
    }

    /// Runs a compiled script, or a function of a compiled library. Writes made before a script error are kept, so such
    /// an error is an ordinary reply.
    pub(super) fn run(&self, db: &mut Db, function: Function, invocation: &Invocation<'_>) -> Result<Reply> {
        let lua = &self.lua;
        let run = &*self.run;
        let db = RefCell::new(db);
        let ran = lua.scope(|scope| {
            let db = &db;
            let caller = |raises: bool| {
                scope.create_function(move |lua, values| {
                    let call = Call { lua, run, name: "call", values };
                    let reply = redis::command(&call, &mut db.borrow_mut(), invocation.may_write)?;
                    if raises && let Reply::Error(text) = reply {
                        redis::refuse(text)
                    } else {
                        replies::to_lua(lua, run, reply)
                    }
                })
            };
            let [keys, arguments] = [invocation.keys, invocation.arguments]
                .map(|words| replies::list(lua, run, words.iter().cloned().map(Reply::Bulk)));
            self.runner.call::<(bool, Value, Option<usize>)>((
                function,
                keys?,
                arguments?,
                caller(true)?,
                caller(false)?,
                invocation.is_function.then_some(invocation.name),
            ))
        });
        let (is_ok, result, line) =
            ran.and_then(|ran| run.check().map(|()| ran)).map_err(|error| self.abort(&error))?;
        if !is_ok {
            return self.failure(invocation.name, &result, line);
        }
        let db = db.into_inner();
        replies::from_lua(db, run, &result, 0).or_else(|error| match run.check() {
            Ok(()) => Ok(Reply::error(format!("ERR {}", self.note(explain(&error)).0))),
            Err(error) => Err(self.abort(&error)),
        })
    }

    /// Aborts the job and marks this state for disposal. If the job has already failed, the earlier error takes
    /// precedence.
    fn abort(&self, error: &Error) -> CommandError {
        self.run.is_aborted.set(true);
        let clock = self.run.clock.get();
        let why = if clock.is_over() {
            format!("it exceeded the time limit of {}", clock.describe())
        } else {
            self.note(explain(error)).0
        };
        CommandError::Abort(format!("ERR the script was aborted and has changed nothing: {why}"))
    }

    /// Returns the reply for an uncaught error. A memory limit aborts the job instead, because Redis has no such limit.
    fn failure(&self, name: &str, problem: &Value, line: Option<usize>) -> Result<Reply> {
        let (mut text, is_reply) = self.text(problem);
        let source = self.run.source.get();
        // Lua's own error is only a string, without a source position. `error(text, 0)` can imitate it.
        let is_out_of_memory = self.run.hit_memory_limit.get() && !is_reply && text.ends_with(OUT_OF_MEMORY);
        if is_out_of_memory {
            text += &format!(
                " (a script is limited to {} MiB, and {} MiB for a string)",
                MEMORY_BYTES_MAX >> 20,
                BUFFER_BYTES_MAX >> 20
            );
        }
        // Report an error in one of the sandbox's wrapper functions at the script's call site.
        if let Some((_, rest)) = text.strip_prefix(OWN_SOURCE).and_then(|rest| rest.strip_prefix(':')?.split_once(": "))
        {
            text = line.map_or_else(|| rest.to_owned(), |line| format!("{source}:{line}: {rest}"));
        }
        let location = line.map(|line| format!(", on @{source}:{line}")).unwrap_or_default();
        let kind = if is_reply { "" } else { "ERR " };
        let text = replies::one_line(format!("{kind}{text} script: {name}{location}.").as_bytes());
        if is_out_of_memory { Err(CommandError::Abort(text)) } else { Ok(Reply::error(text)) }
    }

    /// Returns the text of a raised value without running script code, and whether that text is a complete error reply.
    fn text(&self, problem: &Value) -> (String, bool) {
        if let Value::Error(error) = problem {
            return self.note(explain(error));
        }
        let reply = problem.as_table().and_then(|table| table.raw_get::<Value>("err").ok()).filter(Value::is_string);
        let text = self.lua.coerce_string(reply.as_ref().unwrap_or(problem).clone()).ok().flatten();
        let other = || problem.as_boolean().map_or_else(|| type_name(problem).to_owned(), |is_so| is_so.to_string());
        self.note((text.map_or_else(other, |text| replies::one_line(&text.as_bytes())), reply.is_some()))
    }

    /// Records whether the explanation of an error names a memory limit, and returns it.
    fn note(&self, explanation: (String, bool)) -> (String, bool) {
        self.run.hit_memory_limit.update(|hit| hit || explanation.0 == OUT_OF_MEMORY);
        explanation
    }
}

pub(super) fn registration_error(why: &str) -> CommandError {
    format!("ERR Error registering functions: ERR {why}").into()
}

/// Registers the host functions that `sandbox.lua` needs.
fn add_host(host: &Library<'_>) -> mlua::Result<()> {
    host.table.raw_set("memory", MEMORY_BYTES_MAX)?;
    host.add("check", |call| call.run.check())?;
    host.add("line", |call| Ok(line(call.lua, call.run)))?;
    host.add("step", strings::step)?;
    host.add("explain", |call| {
        let problem = call.value(1);
        if let Value::Error(error) = problem {
            let (text, is_reply) = explain(error);
            call.run.hit_memory_limit.update(|hit| hit || text == OUT_OF_MEMORY);
            return Ok((Value::String(call.lua.create_string(text)?), is_reply));
        }
        call.run.hit_memory_limit.update(|hit| hit || problem.as_string().is_some_and(|text| *text == OUT_OF_MEMORY));
        let reply = problem.as_table().map(|table| table.raw_get::<Value>("err")).transpose()?;
        Ok((reply.filter(Value::is_string).unwrap_or_else(|| problem.clone()), false))
    })
}

/// Returns the text of an error raised in Rust, and whether that text is a complete error reply.
fn explain(mut error: &Error) -> (String, bool) {
    while let Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    if let Error::RuntimeError(text) | Error::MemoryError(text) = error {
        return (text.clone(), false);
    }
    (error.to_string(), error.downcast_ref::<Refusal>().is_some())
}
