//! Converts between Redis replies and Lua values, without calling any metamethod.

use bytes::Bytes;
use kv_resp::{Reply, double_text};
use mlua::{IntoLua, Lua, Result, Table, Value};

use super::native::{ScriptRun, as_number, fail};
use crate::db::Db;

/// Nodes send replies to each other as protobuf messages, whose depth is limited.
const DEPTH_MAX: usize = 30;
/// The length limit of a status or error reply.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Makes text valid for a status or error reply. As in Redis, it is truncated at the first NUL byte.
pub(super) fn one_line(text: &[u8]) -> String {
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text.get(..LINE_BYTES_MAX).unwrap_or(text)).replace(['\r', '\n'], " ")
}

/// Converts a reply to the value that `redis.call` returns.
pub(super) fn to_lua(lua: &Lua, run: &ScriptRun, reply: Reply) -> Result<Value> {
    run.spend_value(0)?;
    let is_resp3 = run.is_resp3.get();
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    let table = |pairs: &mut dyn Iterator<Item = (Reply, Reply)>| {
        let table = lua.create_table()?;
        for (key, value) in pairs {
            table.raw_set(to_lua(lua, run, key)?, to_lua(lua, run, value)?)?;
        }
        table.into_lua(lua)
    };
    let two = |(one, other)| Reply::Array(vec![one, other]);
    match reply {
        Reply::Null | Reply::NullArray => Ok(if is_resp3 { Value::Nil } else { Value::Boolean(false) }),
        Reply::Status(line) => tagged("ok", line.into_lua(lua)?),
        Reply::Error(line) => tagged("err", line.into_lua(lua)?),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Bulk(bytes) => lua.create_string(bytes).map(Value::String),
        Reply::Double(number) if is_resp3 => tagged("double", Value::Number(number)),
        Reply::Double(number) => double_text(number).into_lua(lua),
        Reply::Boolean(is_so) => Ok(if is_resp3 { Value::Boolean(is_so) } else { Value::Integer(is_so.into()) }),
        Reply::Set(items) if is_resp3 => {
            tagged("set", table(&mut items.into_iter().map(|item| (item, Reply::Boolean(true))))?)
        }
        Reply::Array(items) | Reply::Set(items) => list(lua, run, items.into_iter()),
        Reply::Map(pairs) | Reply::NestedMap(pairs) if is_resp3 => tagged("map", table(&mut pairs.into_iter())?),
        Reply::Pairs(pairs) if is_resp3 => list(lua, run, pairs.into_iter().map(two)),
        Reply::NestedMap(pairs) => list(lua, run, pairs.into_iter().map(two)),
        Reply::Map(pairs) | Reply::Pairs(pairs) => list(lua, run, pairs.into_iter().flat_map(<[Reply; 2]>::from)),
        Reply::Text(text) if is_resp3 => {
            tagged("verbatim_string", lua.create_table_from([("format", "txt"), ("string", &text)])?.into_lua(lua)?)
        }
        Reply::Text(text) => text.into_lua(lua),
    }
}

pub(super) fn list(lua: &Lua, run: &ScriptRun, items: impl Iterator<Item = Reply>) -> Result<Value> {
    let table = lua.create_table_with_capacity(items.size_hint().0, 0)?;
    for (at, item) in (1..).zip(items) {
        table.raw_seti(at, to_lua(lua, run, item)?)?;
    }
    Ok(Value::Table(table))
}

/// Converts a script's result to a reply. The reply is charged to the memory limit, because shared references can make
/// it far larger than the Lua value.
pub(super) fn from_lua(db: &mut Db, run: &ScriptRun, value: &Value, depth: usize) -> Result<Reply> {
    hold(db, run, size_of::<Reply>() + value.as_string().map_or(0, |text| text.as_bytes().len()))?;
    if let Value::Table(table) = value {
        return if depth < DEPTH_MAX { from_table(db, run, table, depth + 1) } else { fail("reached lua stack limit") };
    }
    Ok(match (value.as_string(), as_number(value), value.as_boolean()) {
        (Some(text), ..) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        (_, Some(number), _) => Reply::Integer(if number.abs() < i64::MAX as f64 { number as i64 } else { i64::MIN }),
        (.., Some(is_so)) if run.is_resp3.get() => Reply::Boolean(is_so),
        (.., Some(true)) => Reply::Integer(1),
        _ => Reply::Null,
    })
}

fn hold(db: &mut Db, run: &ScriptRun, bytes: usize) -> Result<()> {
    if let Err(fault) = db.hold(bytes) {
        db.fail(fault);
        run.is_aborted.set(true);
        return run.check();
    }
    run.spend_value(0)
}

fn from_table(db: &mut Db, run: &ScriptRun, table: &Table, depth: usize) -> Result<Reply> {
    if let Some(reply) = scalar(table)? {
        hold(db, run, reply.bytes())?;
        return Ok(reply);
    }
    let mut convert = |value: Value| from_lua(db, run, &value, depth);
    if let Value::Table(map) = table.raw_get("map")? {
        let pairs = map.pairs().map(|pair| pair.and_then(|(key, value)| Ok((convert(key)?, convert(value)?))));
        return pairs.collect::<Result<_>>().map(Reply::Map);
    }
    if let Value::Table(set) = table.raw_get("set")? {
        return set.pairs::<Value, Value>().map(|pair| convert(pair?.0)).collect::<Result<_>>().map(Reply::Set);
    }
    table.sequence_values().map(|value| convert(value?)).collect::<Result<_>>().map(Reply::Array)
}

/// Converts a table that represents a scalar reply, such as `{ok = "OK"}`.
fn scalar(table: &Table) -> Result<Option<Reply>> {
    let string = |table: &Table, field: &str| {
        table.raw_get::<Value>(field).map(|value| value.as_string().map(|text| text.as_bytes()))
    };
    Ok(Some(if let Some(text) = string(table, "err")? {
        Reply::error(one_line(&text))
    } else if let Some(text) = string(table, "ok")? {
        Reply::Status(one_line(&text).into())
    } else if let Some(number) = as_number(&table.raw_get("double")?) {
        Reply::Double(number)
    } else if let Some(digits) = string(table, "big_number")? {
        one_line(&digits).into()
    } else if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
        && let (Some(_), Some(text)) = (string(&verbatim, "format")?, string(&verbatim, "string")?)
    {
        Reply::Text(String::from_utf8_lossy(&text).into_owned())
    } else {
        return Ok(None);
    }))
}
