//! Support for Lua functions that are implemented in Rust: argument access, errors, and the running script's time and
//! memory limits.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::memory::ScriptMemory;
use crate::db::ScriptClock;

/// The size limit of a string that is built outside the Lua state, and of all arguments of one command.
pub(super) const BUFFER_BYTES_MAX: usize = 128 << 20;
/// A longer string that is built outside the Lua state is charged like the state.
const UNCHARGED_BUFFER_BYTES_MAX: usize = 1 << 20;
/// The growth of a Lua state after which a full garbage collection is due.
const COLLECTION_STEP_BYTES: usize = 96 << 20;
/// The nesting limit for JSON and MessagePack, which are processed recursively.
pub(super) const DEPTH_MAX: usize = 200;
/// The most values that Lua lets a function return.
pub(super) const RESULTS_MAX: usize = 8000;
/// The chunk name of a script in Lua's error messages.
pub(super) const SCRIPT_SOURCE: &str = "user_script";
/// The chunk name of a function library.
pub(super) const LIBRARY_SOURCE: &str = "user_function";
/// The text of Lua's allocation error.
pub(super) const OUT_OF_MEMORY: &str = "not enough memory";
/// The number of small steps, such as byte comparisons, between two timeout checks.
const STEPS: usize = 1 << 14;
/// The number of stack frames that are searched for the script's own function.
const CALLERS_MAX: usize = 16;

/// All state that a script can change outside Lua. It is reset for each script.
pub(super) struct ScriptRun {
    pub(super) clock: Cell<ScriptClock>,
    pub(super) memory: ScriptMemory,
    /// The chunk name of the running code.
    pub(super) source: Cell<&'static str>,
    /// The memory in use after the last full garbage collection.
    live_bytes: Cell<usize>,
    steps: Cell<usize>,
    /// The script has been aborted and must not continue, even if it catches the error.
    pub(super) is_aborted: Cell<bool>,
    /// The script has hit a memory limit. This distinguishes that error from one of its own with the same text.
    pub(super) hit_memory_limit: Cell<bool>,
    /// Set by `redis.setresp`.
    pub(super) is_resp3: Cell<bool>,
    /// The state of `math.random`, seeded on first use.
    pub(super) seed: Cell<Option<u64>>,
}

impl ScriptRun {
    pub(super) fn new(lua: &Lua) -> Self {
        let (source, live_bytes, steps, is_aborted, hit_memory_limit, is_resp3, seed) = Default::default();
        Self {
            clock: Cell::new(ScriptClock::start()),
            memory: ScriptMemory::new(lua),
            source,
            live_bytes,
            steps,
            is_aborted,
            hit_memory_limit,
            is_resp3,
            seed,
        }
    }

    pub(super) fn begin(&self, clock: ScriptClock, source: &'static str) {
        self.clock.set(clock);
        self.source.set(source);
        self.live_bytes.set(0);
        self.hit_memory_limit.set(false);
        self.is_resp3.set(false);
        self.seed.set(None);
    }

    /// Collects garbage after large allocations. Lua 5.1's incremental collector falls behind them, and does not run
    /// when memory is exhausted. This must not be called while Lua parses: see `compile` in `sandbox.lua`.
    pub(super) fn collect_if_due(&self, lua: &Lua) -> Result<()> {
        if lua.used_memory() > self.live_bytes.get() + COLLECTION_STEP_BYTES {
            lua.gc_collect()?;
            self.live_bytes.set(lua.used_memory());
        }
        Ok(())
    }

    /// Fails if the script has been aborted, has timed out, or must wait for memory.
    pub(super) fn check(&self) -> Result<()> {
        self.is_aborted.set(self.is_aborted.get() || self.clock.get().is_over() || !self.memory.update(0));
        if self.is_aborted.get() { fail("the script was aborted") } else { Ok(()) }
    }

    /// Counts work and periodically checks the timeout, for Rust loops that Lua's instruction hook cannot interrupt.
    pub(super) fn spend(&self, steps: usize) -> Result<()> {
        let steps = self.steps.get().saturating_add(steps);
        self.steps.set(if steps < STEPS { steps } else { 0 });
        if steps < STEPS { Ok(()) } else { self.check() }
    }

    /// Counts the work of converting one value to or from Lua, and checks the `bytes` built so far against the memory
    /// limit.
    pub(super) fn spend_value(&self, bytes: usize) -> Result<()> {
        if bytes > BUFFER_BYTES_MAX {
            self.hit_memory_limit.set(true);
            return fail(OUT_OF_MEMORY);
        }
        if bytes > UNCHARGED_BUFFER_BYTES_MAX && !self.memory.update(bytes) {
            return self.check();
        }
        self.spend(STEPS / 64)
    }
}

/// Returns an error that the script sees as `text`, prefixed with its source position.
pub(super) fn fail<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::RuntimeError(text.into()))
}

/// Returns the current line of the running script.
pub(super) fn line(lua: &Lua, run: &ScriptRun) -> Option<usize> {
    let chunk = format!("@{}", run.source.get());
    let own = |frame: &mlua::debug::Debug| {
        frame.current_line().filter(|_| frame.source().source.as_deref() == Some(chunk.as_str()))
    };
    (0..CALLERS_MAX).find_map(|level| lua.inspect_stack(level, own).flatten())
}

/// Returns the type name that Lua 5.1 uses for a value.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value.type_name() {
        "integer" => "number",
        "lightuserdata" | "error" => "userdata",
        name => name,
    }
}

/// Returns the value of a number, without coercing strings.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    value.as_number().or_else(|| value.as_integer().map(|whole| whole as f64))
}

/// One call from Lua to Rust. Arguments are numbered from 1.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    pub(super) run: &'a ScriptRun,
    pub(super) name: &'static str,
    pub(super) values: MultiValue,
}

impl Call<'_> {
    pub(super) fn value(&self, at: usize) -> &Value {
        self.values.get(at - 1).unwrap_or(&Value::Nil)
    }

    pub(super) fn bad<T>(&self, at: usize, why: &str) -> Result<T> {
        fail(format!("bad argument #{at} to '{}' ({why})", self.name))
    }

    fn expected<T>(&self, at: usize, kind: &str) -> Result<T> {
        self.bad(at, &format!("{kind} expected, got {}", self.values.get(at - 1).map_or("no value", type_name)))
    }

    pub(super) fn string(&self, at: usize) -> Result<LuaString> {
        self.lua.coerce_string(self.value(at).clone())?.map_or_else(|| self.expected(at, "string"), Ok)
    }

    pub(super) fn number(&self, at: usize) -> Result<f64> {
        self.lua.coerce_number(self.value(at).clone())?.map_or_else(|| self.expected(at, "number"), Ok)
    }

    pub(super) fn integer_or(&self, at: usize, otherwise: i64) -> Result<i64> {
        if self.value(at).is_nil() { Ok(otherwise) } else { Ok(self.number(at)? as i64) }
    }
}

/// A Lua table in which Rust functions are registered.
pub(super) struct Library<'a> {
    pub(super) lua: &'a Lua,
    pub(super) run: &'a Rc<ScriptRun>,
    pub(super) table: Table,
}

impl Library<'_> {
    pub(super) fn add<R: IntoLuaMulti>(
        &self,
        name: &'static str,
        body: impl Fn(&Call<'_>) -> Result<R> + 'static,
    ) -> Result<()> {
        let run = Rc::clone(self.run);
        let function = move |lua: &Lua, values| {
            body(&Call { lua, run: &run, name, values }).map_err(|mut error| {
                if let (Error::RuntimeError(text), Some(line)) = (&mut error, line(lua, &run)) {
                    text.insert_str(0, &format!("{}:{line}: ", run.source.get()));
                }
                error
            })
        };
        self.table.raw_set(name, self.lua.create_function(function)?)
    }
}
