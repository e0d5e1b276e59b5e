//! What the functions that are written in Rust have in common: their arguments, their errors, and the run that they are part of.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

/// All other commands of its shard wait for a script.
pub(super) const TIME_MAX: Duration = Duration::from_secs(5);
/// Of a Lua state, and of a string that is put together outside it.
pub(super) const MEMORY_BYTES_MAX: usize = 64 << 20;
/// Of JSON and MessagePack, which are read and written by recursion.
pub(super) const DEPTH_MAX: usize = 200;
/// As many values as Lua lets a function return.
pub(super) const RESULTS_MAX: usize = 8000;
/// Lua's name for the text of a script.
pub(super) const SOURCE: &str = "@user_script";
/// So many small steps, such as comparing a byte, are taken between two looks at the clock.
const STEPS: usize = 1 << 14;
/// The script's own function is looked for among so many callers.
const CALLERS_MAX: usize = 16;

/// All that a script can change outside Lua. It is set anew for each.
pub(super) struct Run {
    began: Cell<Instant>,
    steps: Cell<usize>,
    /// Nothing more of it is to run, whatever it catches.
    pub(super) is_ended: Cell<bool>,
    /// As `redis.setresp` says.
    pub(super) is_resp3: Cell<bool>,
    /// Of `math.random`; drawn when it is first needed.
    pub(super) seed: Cell<Option<u64>>,
}

impl Run {
    pub(super) fn new() -> Self {
        let (steps, is_ended, is_resp3, seed) = Default::default();
        Self { began: Cell::new(Instant::now()), steps, is_ended, is_resp3, seed }
    }

    pub(super) fn begin(&self, began: Instant) {
        self.began.set(began);
        self.is_resp3.set(false);
        self.seed.set(None);
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.get().elapsed()
    }

    /// Fails from the moment that the script is to end.
    pub(super) fn check(&self) -> Result<()> {
        self.is_ended.set(self.is_ended.get() || self.elapsed() > TIME_MAX);
        if self.is_ended.get() { fail("the script was ended") } else { Ok(()) }
    }

    /// The same, now and then, for loops that Lua's hook does not see.
    pub(super) fn spend(&self, steps: usize) -> Result<()> {
        let steps = self.steps.get().saturating_add(steps);
        self.steps.set(if steps < STEPS { steps } else { 0 });
        if steps < STEPS { Ok(()) } else { self.check() }
    }

    /// The same for one value that goes into Lua or comes out of it, with the bytes that were put together so far.
    pub(super) fn spend_value(&self, bytes: usize) -> Result<()> {
        if bytes > MEMORY_BYTES_MAX { fail("not enough memory") } else { self.spend(STEPS / 64) }
    }
}

/// An error that a script sees as this text after its position.
pub(super) fn fail<T>(text: impl Into<String>) -> Result<T> {
    Err(Error::RuntimeError(text.into()))
}

/// The line of the script that is running.
pub(super) fn line(lua: &Lua) -> Option<usize> {
    let own =
        |frame: &mlua::debug::Debug| frame.current_line().filter(|_| frame.source().source.as_deref() == Some(SOURCE));
    (0..CALLERS_MAX).find_map(|level| lua.inspect_stack(level, own).flatten())
}

/// As Lua calls it.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value.type_name() {
        "integer" => "number",
        "lightuserdata" | "error" => "userdata",
        name => name,
    }
}

/// Of a number; a string is none.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    value.as_number().or_else(|| value.as_integer().map(|whole| whole as f64))
}

/// One call. Arguments are counted from 1.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    pub(super) run: &'a Run,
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

/// A table that functions are added to.
pub(super) struct Library<'a> {
    pub(super) lua: &'a Lua,
    pub(super) run: &'a Rc<Run>,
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
                if let (Error::RuntimeError(text), Some(line)) = (&mut error, line(lua)) {
                    text.insert_str(0, &format!("user_script:{line}: "));
                }
                error
            })
        };
        self.table.raw_set(name, self.lua.create_function(function)?)
    }
}
