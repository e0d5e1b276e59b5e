//! Lua patterns and globs, each compared with another implementation.

use kv_proto::glob::Glob;

use crate::database::Database;
use crate::support::{Seeds, fields, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "patterns",
    parsers: &[
        Parser { check: lua_pattern, seeds: lua_seeds },
        Parser { check: glob, seeds: || texts(&["u:*:[a-c]?¦u:1:bx", "*[^a\\]]\\**¦ab*"]) },
    ],
    words: "%a %c %d %l %p %s %u %w %x %z %W %b() %f[ %1 () [^ .- .*",
};

/// Backtracking is exponential in the number of repetitions, and Lua's own matcher has no time limit.
const REPETITIONS_MAX: usize = 4;
const FIELD_BYTES_MAX: usize = 24;

const SCRIPT: &str = "
    local text, pattern, replacement = unpack(ARGV)
    local results = {}
    local function note(ok, ...)
        results[#results + 1] = ok and table.concat({...}, ',') or 'error'
    end
    note(pcall(string.find, text, pattern))
    note(pcall(string.match, text, pattern, #replacement - 3))
    note(pcall(string.gsub, text, pattern, replacement))
    note(pcall(string.gsub, text, pattern, string.upper, 2))
    note(pcall(function() for first, second in string.gmatch(text, pattern) do note(true, first, second) end end))
    return table.concat(results, ';')";

/// The fields are a text, a pattern and a replacement. The sandbox's matcher agrees with that of Lua 5.1.
fn lua_pattern(input: &[u8]) -> Option<()> {
    thread_local!(static REFERENCE: mlua::Lua = mlua::Lua::new());
    let arguments @ [_, pattern, _] = fields(input)?;
    let repetitions = pattern.iter().filter(|byte| b"*+-?".contains(byte)).count();
    if repetitions > REPETITIONS_MAX || arguments.iter().any(|field| field.len() > FIELD_BYTES_MAX) {
        return None;
    }
    let expected = REFERENCE.with(|lua| {
        lua.globals().set("ARGV", arguments.map(|field| lua.create_string(field).unwrap())).unwrap();
        lua.load(SCRIPT).call::<mlua::LuaString>(()).unwrap().as_bytes().to_vec()
    });
    assert_eq!(Database::eval(SCRIPT, &arguments)?, bytes::Bytes::from(expected));
    Some(())
}

fn lua_seeds() -> Seeds {
    texts(&["key=12 b=3¦(%w+)=(%d*)¦%2%1", "f(a(b))c¦^.-%b()()c?$¦%0", "aa B-b¦%f[%a]([^%sx-z])%1¦%%"])
}

/// The fields are a pattern and a key. Greedy matching agrees with dynamic programming over the pattern's parts.
fn glob(input: &[u8]) -> Option<()> {
    let [mut pattern, key] = fields(input).filter(|_| input.len() <= 4 * FIELD_BYTES_MAX)?;
    let glob = Glob::new(pattern);
    // Whether the parts so far match the prefix of each length.
    let mut matched: Vec<bool> = (0..=key.len()).map(|length| length == 0).collect();
    while !pattern.is_empty() {
        let part = pattern.split_off(..part_length(pattern)).unwrap();
        let single = Glob::new(part);
        let matches = |length: usize| match part {
            b"*" => matched[..=length].contains(&true),
            _ => length > 0 && matched[length - 1] && single.matches(&key[length - 1..length]),
        };
        matched = (0..=key.len()).map(matches).collect();
    }
    assert_eq!(glob.matches(key), matched[key.len()]);
    glob.matches(key).then(|| assert!(key.starts_with(&glob.prefix())))
}

/// Returns the length of the first byte, escape or class of a glob.
fn part_length(pattern: &[u8]) -> usize {
    let mut length = 0;
    while let Some(&byte) = pattern.get(length) {
        length += if byte == b'\\' { 2 } else { 1 };
        if pattern[0] != b'[' || byte == b']' {
            break;
        }
    }
    length.min(pattern.len())
}
