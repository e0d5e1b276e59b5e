//! The `struct` library for Lua scripts, which packs binary data. Native sizes and byte order are those of a 64-bit
//! little-endian machine.

use mlua::{LuaString, MultiValue, Result, Value};

use super::native::{Call, Library, RESULTS_MAX, as_number, fail};

const INTEGER_BYTES_MAX: usize = 32;
const TOO_SHORT: &str = "data string too short";

pub(super) fn add(library: &Library<'_>) -> Result<()> {
    library.add("pack", pack)?;
    library.add("unpack", unpack)?;
    library.add("size", size)
}

#[derive(Clone, Copy, PartialEq)]
enum FieldType {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// A fixed-length string. Length 0 means the whole string when packing, and the preceding number when unpacking.
    Counted,
    /// A NUL-terminated string.
    Ended,
}

/// The remainder of a format string, and the options that it has set so far.
struct Format<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(call: &'a Call<'a>, rest: &'a [u8]) -> Self {
        Self { call, rest, is_big_endian: false, alignment: 1 }
    }

    /// Returns the type, aligned offset and size of the next field at or after `offset`.
    fn next(&mut self, offset: usize) -> Result<Option<(FieldType, usize, usize)>> {
        while let Some(&letter) = self.rest.split_off_first() {
            self.call.run.spend_value(0)?;
            let whole = if letter.is_ascii_lowercase() { FieldType::Signed } else { FieldType::Unsigned };
            let (sort, bytes) = match letter {
                b'b' | b'B' => (whole, 1),
                b'h' | b'H' => (whole, 2),
                b'l' | b'L' | b'T' => (whole, 8),
                b'i' | b'I' => match self.number(4)? {
                    bytes @ ..=INTEGER_BYTES_MAX => (whole, bytes),
                    bytes => return fail(format!("integral size {bytes} is larger than limit of {INTEGER_BYTES_MAX}")),
                },
                b'f' => (FieldType::Float, 4),
                b'd' => (FieldType::Float, 8),
                b'x' => (FieldType::Padding, 1),
                b'c' => (FieldType::Counted, self.number(1)?),
                b's' => (FieldType::Ended, 0),
                _ => {
                    self.set(letter)?;
                    continue;
                }
            };
            let mask = if sort == FieldType::Counted { 0 } else { bytes.clamp(1, self.alignment) - 1 };
            return Ok(Some((sort, offset + ((mask + 1 - (offset & mask)) & mask), bytes)));
        }
        Ok(None)
    }

    fn set(&mut self, letter: u8) -> Result<()> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => match self.number(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return fail(format!("alignment {other} is not a power of 2")),
            },
            _ => return self.call.bad(1, &format!("invalid format option '{}'", char::from(letter))),
        }
        Ok(())
    }

    fn number(&mut self, otherwise: usize) -> Result<usize> {
        let digits = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let Some(digits @ [_, ..]) = self.rest.split_off(..digits) else { return Ok(otherwise) };
        let number = str::from_utf8(digits).ok().and_then(|digits| digits.parse::<i32>().ok());
        number.map_or_else(|| fail("integral size overflow"), |number| Ok(number as usize))
    }

    /// Converts between the format's byte order and little-endian.
    fn turned(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut out = Vec::new();
    let mut at = 1;
    while let Some((sort, start, bytes)) = format.next(out.len())? {
        call.run.spend_value(start)?;
        out.resize(start, 0);
        at += usize::from(sort != FieldType::Padding);
        match sort {
            FieldType::Padding => out.push(0),
            FieldType::Counted | FieldType::Ended => {
                let string = call.string(at)?.as_bytes();
                let part = if bytes == 0 { Some(&*string) } else { string.get(..bytes) };
                out.extend_from_slice(part.map_or_else(|| call.bad(at + 1, "string too short"), Ok)?);
                out.extend((sort == FieldType::Ended).then_some(0));
            }
            FieldType::Signed | FieldType::Unsigned | FieldType::Float => {
                let bits = match (call.number(at)?, sort == FieldType::Float) {
                    (number, true) if bytes == 4 => (number as f32).to_bits().into(),
                    (number, true) => number.to_bits(),
                    (number @ ..0.0, false) => (number as i64).cast_unsigned(),
                    (number, false) => number as u64,
                };
                out.extend(
                    format.turned(bits.to_le_bytes().into_iter().chain(std::iter::repeat(0)).take(bytes).collect()),
                );
            }
        }
    }
    call.lua.create_string(out)
}

fn unpack(call: &Call<'_>) -> Result<MultiValue> {
    let text = call.string(1)?.as_bytes();
    let data = call.string(2)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut values = MultiValue::new();
    let Ok(position @ 1..) = usize::try_from(call.integer_or(3, 1)?) else {
        return call.bad(3, "offset must be 1 or greater");
    };
    let mut offset = position - 1;
    while let Some((sort, start, mut bytes)) = format.next(offset)? {
        let Some(rest) = data.get(start..) else { return call.bad(2, TOO_SHORT) };
        if sort == FieldType::Ended {
            bytes = rest.iter().position(|byte| *byte == 0).map_or_else(|| fail("unfinished string in data"), Ok)?;
        } else if (sort, bytes) == (FieldType::Counted, 0) {
            let length = values.pop_back().as_ref().and_then(as_number);
            bytes = length.map_or_else(|| fail("format 'c0' needs a previous size"), Ok)? as usize;
        }
        let Some(field) = rest.get(..bytes) else { return call.bad(2, TOO_SHORT) };
        offset = start + bytes + usize::from(sort == FieldType::Ended);
        match sort {
            _ if values.len() == RESULTS_MAX => return fail("too many results"),
            FieldType::Padding => {}
            FieldType::Counted | FieldType::Ended => values.push_back(Value::String(call.lua.create_string(field)?)),
            FieldType::Signed | FieldType::Unsigned | FieldType::Float => {
                values.push_back(number(sort, &format.turned(field.to_vec())))
            }
        }
    }
    values.push_back(Value::Number(offset as f64 + 1.0));
    Ok(values)
}

/// Decodes a number from little-endian bytes.
fn number(sort: FieldType, bytes: &[u8]) -> Value {
    let bits = bytes.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    Value::Number(match (sort, bytes.len()) {
        (FieldType::Float, 4) => f32::from_bits(bits as u32).into(),
        (FieldType::Float, _) => f64::from_bits(bits),
        (FieldType::Signed, _) => ((bits << unused).cast_signed() >> unused) as f64,
        _ => bits as f64,
    })
}

fn size(call: &Call<'_>) -> Result<usize> {
    let text = call.string(1)?.as_bytes();
    let mut format = Format::new(call, &text);
    let mut offset = 0;
    while let Some((sort, start, bytes)) = format.next(offset)? {
        offset = match (sort, bytes) {
            (FieldType::Ended, _) => return call.bad(1, "option 's' has no fixed size"),
            (FieldType::Counted, 0) => return call.bad(1, "option 'c0' has no fixed size"),
            _ => start + bytes,
        };
    }
    Ok(offset)
}
