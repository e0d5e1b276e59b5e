//! The `cmsgpack` library for Lua scripts: MessagePack without the binary and extension types.

use mlua::{Error, MultiValue, Result, Table, Value};
use rmp::{Marker, encode};

use super::json::shape;
use super::native::{Call, DEPTH_MAX, Library, RESULTS_MAX, fail};

/// More deeply nested tables are packed as nil, so that packing a cyclic table terminates.
const PACKED_DEPTH_MAX: usize = 16;

pub(super) fn add(library: &Library<'_>) -> Result<()> {
    library.add("pack", |call| {
        if call.values.is_empty() {
            return call.bad(0, "MessagePack pack needs input.");
        }
        let mut out = Vec::new();
        call.values.iter().try_for_each(|value| pack(call, value, 0, &mut out))?;
        call.lua.create_string(out)
    })?;
    library.add("unpack", |call| unpack(call, 0, 0))?;
    library.add("unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?))?;
    library.add("unpack_limit", |call| unpack(call, call.number(2)? as i64, call.integer_or(3, 0)?))
}

fn pack(call: &Call<'_>, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    call.run.spend_value(out.len())?;
    if let Some(table) = value.as_table().filter(|_| depth < PACKED_DEPTH_MAX) {
        return pack_table(call, table, depth + 1, out);
    }
    let written = if let Value::String(text) = value {
        let text = text.as_bytes();
        encode::write_str_len(out, text.len() as u32).map(|_| out.extend_from_slice(&text))
    } else if let Value::Integer(whole) = value {
        encode::write_sint(out, *whole).map(drop)
    } else if let Value::Number(number) = *value {
        if f64::from(number as f32) == number {
            encode::write_f32(out, number as f32)
        } else {
            encode::write_f64(out, number)
        }
    } else {
        out.push(
            value.as_boolean().map_or(Marker::Null, |is_so| if is_so { Marker::True } else { Marker::False }).to_u8(),
        );
        Ok(())
    };
    written.map_err(Error::external)
}

fn pack_table(call: &Call<'_>, table: &Table, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    let (count, length) = shape(call, table)?;
    if count == length {
        encode::write_array_len(out, count as u32).map_err(Error::external)?;
        return (1..=count).try_for_each(|at| pack(call, &table.raw_get(at)?, depth, out));
    }
    encode::write_map_len(out, count as u32).map_err(Error::external)?;
    table.for_each(|key, value| [key, value].iter().try_for_each(|part| pack(call, part, depth, out)))
}

/// Returns all values if `limit` and `offset` are both 0. Otherwise returns the next offset (-1 at the end), followed
/// by up to `limit` values from `offset`.
fn unpack(call: &Call<'_>, limit: i64, offset: i64) -> Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let is_all = (limit, offset) == (0, 0);
    let (Ok(most), Ok(start)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return fail(format!("Invalid request to unpack with offset of {offset} and limit of {limit}."));
    };
    let Some(rest) = text.get(start..) else {
        return fail(format!("Start offset {offset} greater than input length {}.", text.len()));
    };
    let mut reader = Reader { call, rest };
    let mut values = MultiValue::new();
    while !reader.rest.is_empty() && (is_all || values.len() < most) {
        if values.len() == RESULTS_MAX {
            return fail("too many return values at once; use unpack_one or unpack_limit instead.");
        }
        values.push_back(reader.value(0)?);
    }
    if !is_all {
        values.push_front(Value::Integer(if reader.rest.is_empty() {
            -1
        } else {
            (text.len() - reader.rest.len()) as i64
        }));
    }
    Ok(values)
}

struct Reader<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.run.spend_value(0)?;
        // The markers of one type are consecutive, and each doubles the width of the previous one.
        let marker = self.unsigned(1)? as u8;
        let width = |first: u8| 1 << (marker - first);
        match marker {
            ..0x80 | 0xe0.. => Ok(Value::Integer(marker.cast_signed().into())),
            0x80..0x90 => self.table((marker & 0xf).into(), true, depth),
            0x90..0xa0 => self.table((marker & 0xf).into(), false, depth),
            0xa0..0xc0 => self.string((marker & 0x1f).into()),
            0xc0 => Ok(Value::Nil),
            0xc2 | 0xc3 => Ok(Value::Boolean(marker == 0xc3)),
            0xca => Ok(Value::Number(f32::from_bits(self.unsigned(4)? as u32).into())),
            0xcb => Ok(Value::Number(f64::from_bits(self.unsigned(8)?))),
            0xcc..=0xcf => Ok(Value::Number(self.unsigned(width(0xcc))? as f64)),
            0xd0..=0xd3 => {
                let unused = 64 - 8 * width(0xd0);
                Ok(Value::Integer((self.unsigned(width(0xd0))? << unused).cast_signed() >> unused))
            }
            0xd9..=0xdb => self.unsigned(width(0xd9)).and_then(|length| self.string(length)),
            0xdc | 0xdd => self.unsigned(2 * width(0xdc)).and_then(|count| self.table(count, false, depth)),
            0xde | 0xdf => self.unsigned(2 * width(0xde)).and_then(|count| self.table(count, true, depth)),
            _ => fail("Bad data format in input."),
        }
    }

    fn table(&mut self, count: u64, has_keys: bool, depth: usize) -> Result<Value> {
        if depth >= DEPTH_MAX {
            return fail(format!("Found too many nested data structures ({})", depth + 1));
        }
        let table = self.call.lua.create_table()?;
        for at in 1..=count {
            let key = if has_keys { self.value(depth + 1)? } else { Value::Number(at as f64) };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn string(&mut self, length: u64) -> Result<Value> {
        self.call.lua.create_string(self.take(length as usize)?).map(Value::String)
    }

    fn unsigned(&mut self, bytes: usize) -> Result<u64> {
        Ok(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn take(&mut self, bytes: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..bytes).map_or_else(|| fail("Missing bytes in input."), Ok)
    }
}
