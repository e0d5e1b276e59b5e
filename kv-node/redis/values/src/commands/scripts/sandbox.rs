//! The Lua state of a thread, with the scripts that it has compiled. `sandbox.lua` builds what they see.
//!
//! Invariants: nothing that a script does is there for the next; a script takes bounded time and memory, whatever it catches; a state
//! in which one was ended is not used again.
//!
//! Not here: the libraries (redis, json, message_pack, structs, numbers, strings).

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use kv_resp::Reply;
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, StdLib, Table, Value, VmState};

use super::native::{Call, Library, MEMORY_BYTES_MAX, Run, SOURCE, TIME_MAX, line, type_name};
use super::redis::{self, Refusal};
use super::{NO_SCRIPT, json, message_pack, numbers, replies, sha1, strings, structs};
use crate::db::Db;
use crate::fault::{Fault, Result};

/// The clock is asked after so many instructions, any of which may copy a long string.
const INSTRUCTIONS: u32 = 250;
/// A state that holds more between scripts is collected, and given up with all that it has compiled unless that frees half.
const KEPT_BYTES_MAX: usize = MEMORY_BYTES_MAX / 4;
/// The name of `sandbox.lua` in Lua's errors.
const OWN_SOURCE: &str = "sandbox";

thread_local! {
    static SANDBOX: Cell<Option<Sandbox>> = const { Cell::new(None) };
}

pub(super) struct Script<'a> {
    /// The SHA-1 of its text.
    pub(super) name: &'a str,
    pub(super) text: &'a [u8],
    /// Its text without the line of flags.
    pub(super) code: &'a [u8],
    pub(super) may_write: bool,
}

pub(super) struct Sandbox {
    /// Functions by the names of their scripts.
    compiled: Table,
    compiler: Function,
    runner: Function,
    run: Rc<Run>,
    lua: Lua,
}

/// Lends the state of this thread for one script, whose time counts from then.
pub(super) fn with<T>(began: Instant, work: impl FnOnce(&Sandbox) -> Result<T>) -> Result<T> {
    let sandbox = SANDBOX.take().map_or_else(Sandbox::new, Ok).map_err(|error| format!("ERR {}", explain(&error).0))?;
    sandbox.run.begin(began);
    let result = work(&sandbox);
    let (lua, is_ended) = (&sandbox.lua, sandbox.run.is_ended.get());
    if !is_ended
        && (lua.used_memory() < KEPT_BYTES_MAX || (lua.gc_collect().is_ok() && lua.used_memory() < KEPT_BYTES_MAX / 2))
    {
        SANDBOX.set(Some(sandbox));
    }
    result
}

impl Sandbox {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::new())?;
        let run = Rc::new(Run::new());
        let library = |name: &str| {
            let table = lua.globals().raw_get::<Option<Table>>(name)?.map_or_else(|| lua.create_table(), Ok)?;
            lua.globals().raw_set(name, &table).map(|()| Library { lua: &lua, run: &run, table })
        };
        redis::add(&library("redis")?)?;
        json::add(&library("cjson")?)?;
        message_pack::add(&library("cmsgpack")?)?;
        structs::add(&library("struct")?)?;
        numbers::add_bits(&library("bit")?)?;
        numbers::add_chance(&library("math")?)?;
        strings::add(&library("string")?)?;
        library("os")?.add("clock", |call| Ok(call.run.elapsed().as_secs_f64()))?;
        let host = library("host")?;
        add_host(&host)?;
        let (compiler, runner) =
            lua.load(include_str!("sandbox.lua")).set_name(format!("={OWN_SOURCE}")).call(host.table)?;
        let watched = Rc::clone(&run);
        let hook = move |_: &Lua, _: &mlua::debug::Debug| watched.check().map(|()| VmState::Continue);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS), hook)?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        Ok(Self { compiled: lua.create_table()?, compiler, runner, run, lua })
    }

    pub(super) fn compiled(&self, script: &Script<'_>) -> Result<Function> {
        if let Ok(Some(function)) = self.compiled.raw_get(script.name) {
            return Ok(function);
        }
        // Whoever can write rows could else put a text of theirs under the name of another database's script.
        if sha1(script.text) != script.name {
            return Err(NO_SCRIPT);
        }
        let compiled = self.lua.create_string(script.code).and_then(|code| self.compiler.call((code, SOURCE)));
        let compiled: (Option<Function>, Value) = compiled.map_err(|error| self.give_up(&error))?;
        match compiled {
            (Some(function), Value::Nil) => {
                self.compiled.raw_set(script.name, &function).map_err(|error| self.give_up(&error))?;
                Ok(function)
            }
            (_, why) => Err(format!("ERR Error compiling script (new function): {}", self.text(&why).0).into()),
        }
    }

    /// Runs it with its keys and its other arguments. What it wrote before an error stays, so that is a reply like any other.
    pub(super) fn run(
        &self,
        db: &mut Db,
        script: &Script<'_>,
        function: Function,
        words: [&[Bytes]; 2],
    ) -> Result<Reply> {
        let (lua, run, db) = (&self.lua, &*self.run, RefCell::new(db));
        let ran = lua.scope(|scope| {
            let db = &db;
            let caller = |raises: bool| {
                scope.create_function(move |lua, values| {
                    let call = Call { lua, run, name: "call", values };
                    let reply = redis::command(&call, &mut db.borrow_mut(), script.may_write)?;
                    if raises && let Reply::Error(text) = reply {
                        redis::refuse(text)
                    } else {
                        replies::to_lua(lua, run, reply)
                    }
                })
            };
            let [keys, arguments] = words.map(|words| replies::list(lua, run, words.iter().cloned().map(Reply::Bulk)));
            self.runner.call::<(bool, Value, Option<usize>)>((
                function,
                keys?,
                arguments?,
                caller(true)?,
                caller(false)?,
            ))
        });
        let (is_ok, result, line) =
            ran.and_then(|ran| run.check().map(|()| ran)).map_err(|error| self.give_up(&error))?;
        if !is_ok {
            return Ok(self.failure(script, &result, line));
        }
        let db = db.into_inner();
        replies::from_lua(db, run, &result, 0).or_else(|error| match run.check() {
            Ok(()) => Ok(Reply::error(format!("ERR {}", explain(&error).0))),
            Err(error) => Err(self.give_up(&error)),
        })
    }

    /// Ends the job, and with it this state. If the job has failed already, it is answered with that.
    fn give_up(&self, error: &Error) -> Fault {
        self.run.is_ended.set(true);
        let why = if self.run.elapsed() > TIME_MAX {
            format!("it ran for {} seconds", TIME_MAX.as_secs())
        } else {
            explain(error).0
        };
        Fault::Abort(format!("ERR the script was ended, and has changed nothing: {why}"))
    }

    fn failure(&self, script: &Script<'_>, problem: &Value, line: Option<usize>) -> Reply {
        let (mut text, is_reply) = self.text(problem);
        // A function that stands in for one of Lua's fails where the script called it.
        if let Some((_, rest)) = text.strip_prefix(OWN_SOURCE).and_then(|rest| rest.strip_prefix(':')?.split_once(": "))
        {
            text = line.map_or_else(|| rest.to_owned(), |line| format!("user_script:{line}: {rest}"));
        }
        let place = line.map(|line| format!(", on {SOURCE}:{line}")).unwrap_or_default();
        let kind = if is_reply { "" } else { "ERR " };
        Reply::error(replies::one_line(format!("{kind}{text} script: {}{place}.", script.name).as_bytes()))
    }

    /// What a script raised, without running any of its code; and whether that is an error reply as it is.
    fn text(&self, problem: &Value) -> (String, bool) {
        if let Value::Error(error) = problem {
            return explain(error);
        }
        let reply = problem.as_table().and_then(|table| table.raw_get::<Value>("err").ok()).filter(Value::is_string);
        let text = self.lua.coerce_string(reply.as_ref().unwrap_or(problem).clone()).ok().flatten();
        let other = || problem.as_boolean().map_or_else(|| type_name(problem).to_owned(), |is_so| is_so.to_string());
        (text.map_or_else(other, |text| replies::one_line(&text.as_bytes())), reply.is_some())
    }
}

/// What `sandbox.lua` needs.
fn add_host(host: &Library<'_>) -> mlua::Result<()> {
    host.table.raw_set("memory", MEMORY_BYTES_MAX)?;
    host.add("check", |call| call.run.check())?;
    host.add("line", |call| Ok(line(call.lua)))?;
    host.add("step", strings::step)?;
    host.add("explain", |call| {
        let problem = call.value(1);
        if let Value::Error(error) = problem {
            let (text, is_reply) = explain(error);
            return Ok((Value::String(call.lua.create_string(text)?), is_reply));
        }
        let reply = problem.as_table().map(|table| table.raw_get::<Value>("err")).transpose()?;
        Ok((reply.filter(Value::is_string).unwrap_or_else(|| problem.clone()), false))
    })
}

/// The text of an error that Rust raised, and whether it is an error reply as it is.
fn explain(mut error: &Error) -> (String, bool) {
    while let Error::CallbackError { cause, .. } = error {
        error = cause;
    }
    if let Error::RuntimeError(text) | Error::MemoryError(text) = error {
        return (text.clone(), false);
    }
    (error.to_string(), error.downcast_ref::<Refusal>().is_some())
}
