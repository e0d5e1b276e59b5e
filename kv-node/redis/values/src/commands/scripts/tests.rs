//! What a comparison with Redis does not show: that scripts are kept apart, and within bounds.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::redis::v1::{Command, Job, Rights};
use kv_resp::Reply;

use super::sha1;
use crate::db::REAL_BASE_TIMEOUT;
use crate::errors::Result;
use crate::memory::Memory;
use crate::round::{Context, Guard, JobBatch, evaluate_guarded};
use crate::rows::{Among, Position, Row, Rows};

fn eval_as(memory: &Memory, rights: Option<Rights>, script: &str) -> Reply {
    let words = ["EVAL", script, "0"].map(|word| word.to_owned().into()).to_vec();
    memory.execute(Job { commands: vec![Command { words }], rights, ..Job::default() }, &Context::default()).reply
}

fn eval(script: &str) -> Reply {
    eval_as(&Memory::default(), None, script)
}

#[track_caller]
fn assert_fails(script: &str, part: &str) {
    let reply = eval(script);
    assert!(matches!(&reply, Reply::Error(text) if text.contains(part)), "{script}: {reply:?}");
}

#[test]
fn globals_shared_between_scripts_are_read_only() {
    for script in [
        "x = 1",
        "tostring = 1",
        "_G.x = 1",
        "string.len = 1",
        "redis.call = 1",
        "cjson.null = 1",
        "rawset(_G, 'x', 1)",
        "rawset(math, 'pi', 3)",
        "table.insert(bit, 1)",
        "getmetatable('').__index = {}",
        "getmetatable('').__index.len = 1",
        "rawget(_G, 'string').len = 1",
        "loadstring('x = 1')()",
        "coroutine.wrap(function() x = 1 end)()",
    ] {
        assert_fails(script, "Attempt to modify a readonly table");
    }
    assert_fails("setmetatable(_G, {})", "protected metatable");
    assert_eq!(
        eval("return {getmetatable(_G), getmetatable(redis), ('ab'):len()}"),
        Reply::array([None, None, Some(2_i64)])
    );
}

#[test]
fn a_script_leaves_no_seed_no_protocol_and_no_arguments() {
    let draw = "return {math.random(2^30), math.random(2^30)}";
    let after_seed = || [eval("math.randomseed(1) redis.setresp(3) KEYS[1] = 'left'"), eval(draw)];
    assert_ne!(after_seed(), after_seed());
    assert_eq!(eval("return {#KEYS, true}"), Reply::array([0_i64, 1]));
}

#[test]
fn json_settings_last_for_one_run_and_one_instance() {
    let script = "local before = cjson.encode(1.25) cjson.encode_number_precision(1)
        return {before, cjson.encode(1.25), cjson.new().encode(1.25)}";
    for _ in 0..2 {
        assert_eq!(eval(script), Reply::array(["1.25", "1", "1.25"]));
    }
    assert_eq!(
        eval("cjson.decode_array_with_array_mt(true) return cjson.encode(cjson.decode('[[],{}]'))"),
        "[[],{}]".into()
    );
    assert_fails("cjson.decode_max_depth(2^30) cjson.decode(('['):rep(100000))", "too many nested");
}

#[test]
fn a_script_selects_only_its_own_database() {
    assert_eq!(eval("return redis.call('SELECT', 0)"), Reply::OK);
    assert_fails("redis.call('SELECT', 1)", "cannot span databases");
}

#[test]
fn a_script_takes_a_value_of_64_mib_and_many_keys() {
    let run = |script: &str, keys: usize, rest: Vec<Bytes>| {
        let mut job = crate::memory::job(&[&format!("EVAL {script} {keys}")]);
        job.commands[0].words.extend(rest);
        Memory::default().execute(job, &Context::default()).reply
    };
    let value = Bytes::from(vec![b'x'; 64 << 20]);
    assert!(run("return(redis.call('ECHO',ARGV[1]))", 0, vec![value.clone()]) == Reply::Bulk(value));
    let words = (0..300_000).map(|number| format!("key:{number}").into()).collect();
    assert_eq!(run("return{#KEYS,#ARGV}", 100_000, words), Reply::array([100_000_i64, 200_000]));
}

#[test]
fn a_script_cannot_escape_the_lua_sandbox() {
    for name in "io debug require package module loadfile dofile print newproxy getfenv setfenv host".split(' ') {
        assert_fails(&format!("return {name}"), "nonexistent global variable");
    }
    let kinds = eval("return {type(string.dump), type(('').dump), type(os.execute), type(os.clock())}");
    assert_eq!(kinds, Reply::array(["nil", "nil", "nil", "number"]));
}

#[test]
fn only_text_is_compiled() {
    assert_fails("\x1bLuaQ", "binary chunks");
    assert_fails("assert(loadstring('\\27LuaQ'))", "binary chunks");
    assert_fails(
        "local parts = {'LuaQ', '\\27'} assert(load(function() return table.remove(parts) end))",
        "binary chunks",
    );
}

#[test]
fn a_load_reader_that_collects_garbage_does_not_run_while_lua_parses() {
    let script = "local parts = {'error(\"here\") end f()', 'local function f() '}
        load(function() collectgarbage() return table.remove(parts) end, '=' .. 'name')()";
    assert_fails(script, "name:1: here");
}

#[test]
fn script_memory_is_limited_and_freed_for_the_next_script() {
    for script in [
        "local all = {} for i = 1, 600 do all[i] = ('x'):rep(2^20 + i) end",
        "return ('x'):rep(2^31)",
        "return ('x'):rep(1024):rep(2^20)",
        "return (('x'):rep(1024):rep(1024):gsub('^.*', ('%0'):rep(200)))",
        "local s, all = ('x'):rep(1024):rep(1024), {} for i = 1, 200 do all[i] = s end return cmsgpack.pack(all)",
    ] {
        assert_fails(script, "not enough memory");
        assert_eq!(eval("return #('x'):rep(1024):rep(8192)"), Reply::Integer(8 << 20));
    }
}

#[test]
fn a_script_that_runs_too_long_is_aborted_and_changes_nothing() {
    let endless = [
        "while true do redis.call('GET', 'same') end",
        "while true do pcall(function() while true do end end) end",
        "local function spin() while true do end end while true do xpcall(spin, spin) end",
        "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
        "local function f(n) if n > 0 then coroutine.wrap(f)(n - 1) coroutine.wrap(f)(n - 1) end end f(60)",
        "while true do pcall(string.find, ('a'):rep(99), ('a*'):rep(30) .. 'b') end",
        "while true do loadstring('local a return ' .. ('a and '):rep(60000) .. 'a') end",
        "local t = {} for i = 1, 9 do t[i] = t end while true do pcall(cmsgpack.pack, t) end",
    ];
    for script in endless {
        let memory = Memory::default();
        let usual = REAL_BASE_TIMEOUT.replace(Duration::from_millis(kv_tier::choose(500, 5000)));
        let reply = eval_as(&memory, None, &format!("redis.call('XADD', 's', '1', 'a', 'b') {script}"));
        REAL_BASE_TIMEOUT.set(usual);
        assert!(matches!(&reply, Reply::Error(text) if text.contains("5 seconds")), "{script}: {reply:?}");
        assert_eq!(eval_as(&memory, None, "return redis.call('XLEN', 's')"), Reply::Integer(0));
    }
}

#[test]
fn a_script_stops_once_its_job_has_failed() {
    let script = "while true do pcall(redis.pcall, 'XLEN', 's') end";
    let reply = eval_as(&Memory::default(), Some(Rights::default()), script);
    assert_eq!(reply, Reply::error("NOPERM this user has no permissions to access the 's' key"));
}

#[test]
fn extreme_arguments_are_errors() {
    for (script, part) in [
        ("return ('a'):rep(300000):find(('a?'):rep(300000))", "pattern too complex"),
        ("return unpack({}, -2^31, 2^31 - 1)", "too many results"),
        ("return unpack({}, 0, 2^31 - 1)", "too many results"),
        ("table.insert({}, -2^31, 1)", "out of bounds"),
        ("local function f() return 1 + f() end f()", "stack overflow"),
        ("local function f() assert(pcall(f)) end f()", "stack overflow"),
        ("return struct.pack('i2147483648', 1)", "overflow"),
        ("return struct.unpack('c2147483647', 'a', 2^63)", "too short"),
        ("return cmsgpack.unpack(('\\161a'):rep(9000))", "too many"),
        ("error({})", "ERR table"),
        ("error(setmetatable({}, {__tostring = function() while true do end end}))", "ERR table"),
    ] {
        assert_fails(script, part);
    }
    assert_eq!(eval("return {(''):rep(2^31 - 1), bit.tohex(255, -2^31)}"), Reply::array(["", "000000FF"]));
}

#[test]
fn a_command_takes_thousands_of_arguments() {
    let script = "local t = {} for i = 1, 7800 do t[i] = 'f' .. i end return redis.call('XADD', 's', '1', unpack(t))";
    assert_eq!(eval(script), "1-0".into());
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth| format!("local t = 1 for i = 1, {depth} do t = {{t}} end return t");
    assert!(matches!(eval(&nested(30)), Reply::Array(_)));
    assert_fails(&nested(31), "stack limit");
    assert_fails("local t = {} t.map = {[t] = t} return t", "stack limit");
    assert_fails("local t = {} t[1] = t return cjson.encode(t)", "excessive nesting");
    assert_fails("return cjson.decode(('['):rep(100000))", "too many nested");
    assert_fails("return cmsgpack.unpack(('\\145'):rep(100000))", "too many nested");
    let deep =
        "local function f(n) if n > 0 then assert(pcall(f, n - 1)) else cjson.decode(('['):rep(999)) end end f(190)";
    assert_fails(deep, "too many nested");
}

#[test]
fn one_string_that_is_named_many_times_counts_each_time() {
    let many = "local s, t = ('x'):rep(1024):rep(4096), {} for i = 1, 5000 do t[i] = s end";
    assert_fails(&format!("{many} return t"), "MiB");
    assert_fails(&format!("{many} redis.pcall('ECHO', unpack(t))"), "MiB");
}

#[test]
fn an_error_of_the_script_is_not_mistaken_for_the_memory_limit() {
    let memory = Memory::default();
    eval_as(&memory, None, "redis.call('INCR', 'n') error('the job has not enough memory')");
    eval_as(&memory, None, "redis.call('INCR', 'n') error('not enough memory')");
    eval_as(&memory, None, "redis.call('INCR', 'n') error(select(2, pcall(string.rep, 'x', 2^30)))");
    assert_eq!(memory.run("INCRBY n 0"), Reply::Integer(2));
}

#[test]
fn writes_before_a_script_error_are_kept() {
    let (memory, script) = (Memory::default(), "redis.call('XADD', 's', '1', 'a', 'b')\nerror('late')");
    let error = format!("ERR user_script:2: late script: {}, on @user_script:2.", sha1(script.as_bytes()));
    assert_eq!([eval_as(&memory, None, script), memory.run("XLEN s")], [Reply::error(error), Reply::Integer(1)]);
}

#[test]
fn a_compiled_script_is_found_only_in_a_database_that_stores_it() {
    let (memory, call) = (Memory::default(), format!("EVALSHA {} 0", sha1(b"return(1)")));
    assert_eq!([memory.run("EVAL return(1) 0"), memory.run(&call)], [1, 1].map(Reply::Integer));
    let unknown = Reply::error("NOSCRIPT No matching script. Please use EVAL.");
    assert_eq!(Memory::default().run(&call), unknown);
    assert_eq!([memory.run("SCRIPT FLUSH"), memory.run(&call)], [Reply::OK, unknown]);
}

#[test]
fn numbers_are_passed_with_the_fewest_digits_that_round_trip() {
    let echoed = eval("local t = {0.1, 1e17, 1e30, -3} for i = 1, #t do t[i] = redis.call('ECHO', t[i]) end return t");
    assert_eq!(echoed, Reply::array(["0.1", "100000000000000000", "1e+30", "-3"]));
}

/// Empty rows, in which reading the key `bug` panics.
struct PanickingRows;

impl Rows for PanickingRows {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        assert_ne!(key, "bug", "expected");
        Ok(None)
    }

    fn keys(&self, _: &Among, _: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        Ok((Vec::new(), None))
    }
}

/// A command that panicked may be half applied, so the script must not go on to commit it.
#[test]
fn a_script_cannot_catch_a_panic_and_leaves_nothing_behind() {
    let rows: Rc<dyn Rows> = Rc::new(PanickingRows);
    let guard: Guard<'_> = &|_, run| catch_unwind(AssertUnwindSafe(run)).ok();
    for caught in [
        "redis.pcall('GET', 'bug')",
        "pcall(get)",
        "pcall(pcall, get)",
        "xpcall(get, function() end)",
        "xpcall(error, get)",
        "coroutine.resume(coroutine.create(get))",
        "pcall(coroutine.wrap(get))",
        "pcall(load, get)",
    ] {
        let script = format!("local function get() redis.call('GET', 'bug') end redis.call('SET', 'a', 1) {caught}");
        let words = ["EVAL", script.as_str(), "0"].map(|word| word.to_owned().into()).to_vec();
        let jobs = vec![Job { commands: vec![Command { words }], ..Job::default() }];
        let job_batches = [JobBatch { jobs, ..JobBatch::default() }];
        let round = evaluate_guarded(&job_batches, &rows, &Context::default(), guard).unwrap();
        assert!(round.batch.edits.is_empty(), "{caught}");
        let reply = &round.answers[0][0].as_ref().unwrap().reply;
        assert!(matches!(reply, Reply::Error(text) if text.contains("panic")), "{caught}: {reply:?}");
        assert_eq!(eval("return 1"), Reply::Integer(1), "after {caught}");
    }
}

/// Rows of a node that reserves at most 8 MiB for a round.
#[derive(Default)]
struct ScarceMemory {
    memory: Memory,
    is_repeated: Cell<bool>,
}

impl Rows for ScarceMemory {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        self.memory.get(key)
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.memory.keys(among, from, most)
    }

    fn reserve_memory(&self, bytes: usize) -> Option<usize> {
        self.is_repeated.update(|is_repeated| is_repeated || bytes > 8 << 20);
        (bytes <= 8 << 20).then_some(8 << 20)
    }

    fn repeat_with_more_memory(&self) {
        self.is_repeated.set(true);
    }
}

#[test]
fn a_script_that_outgrows_its_reservation_is_repeated_even_if_it_catches_the_error() {
    let concatenation = format!("local s = string.rep('x', 1e6) return #(s{})", " .. s".repeat(30));
    for (body, is_repeated) in [
        ("return #string.rep('x', 1e6)", false),
        ("return #string.rep('x', 3e7)", true),
        ("local t = {} for i = 1, 1e6 do t[i] = {} end", true),
        ("return #cjson.decode('[' .. string.rep('{},', 3e5) .. '1]')", true),
        (concatenation.as_str(), true),
    ] {
        for call in ["f()", "pcall(f)", "xpcall(f, tostring)", "coroutine.resume(coroutine.create(f))"] {
            let script = format!("redis.call('set', 'a', 1) local function f() {body} end {call} return 1");
            assert_eq!(eval(&script), Reply::Integer(1), "{script}");
            let words = ["EVAL", script.as_str(), "0"].map(|word| word.to_owned().into()).to_vec();
            let job = Job { commands: vec![Command { words }], ..Job::default() };
            let rows = Rc::new(ScarceMemory::default());
            let batch = JobBatch { jobs: vec![job], ..JobBatch::default() };
            let round = crate::round::evaluate(&[batch], &(Rc::clone(&rows) as Rc<dyn Rows>), &Context::default());
            let wrote_nothing = round.unwrap().batch.edits.is_empty();
            assert_eq!((rows.is_repeated.get(), wrote_nothing), (is_repeated, is_repeated), "{script}");
        }
    }
}

#[test]
fn the_script_of_a_full_tenant_reads_and_deletes_but_adds_nothing() {
    let memory = Memory::default();
    memory.run("MSET a 1 b 2");
    let full = Context { is_tenant_full: true, ..Context::default() };
    let eval = |script: &str| memory.execute(crate::memory::job(&[&format!("EVAL {script} 0")]), &full).reply;
    assert_eq!(eval("return(redis.call('GET','a'))"), Reply::Bulk("1".into()));
    let refused = eval("redis.call('DEL','a');redis.pcall('SET','c','3')");
    assert!(matches!(&refused, Reply::Error(text) if text.starts_with("OOM")), "{refused:?}");
    assert_eq!(eval("return(redis.call('DEL','a','b','c'))"), Reply::Integer(2));
    assert_eq!(memory.count(&crate::rows::Sort::Script.prefix()), 0);
}
