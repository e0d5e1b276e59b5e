//! The `bit` library for Lua scripts, and a `math.random` whose seed is private to each script run.

use mlua::Result;

use super::native::{Call, Library, fail};

type Binary = fn(i32, i32) -> i32;

const FOLDS: [(&str, Binary); 3] = [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
const SHIFTS: [(&str, Binary); 5] = [
    ("lshift", |bits, by| bits << by),
    ("rshift", |bits, by| (bits.cast_unsigned() >> by).cast_signed()),
    ("arshift", |bits, by| bits >> by),
    ("rol", |bits, by| bits.rotate_left(by.cast_unsigned())),
    ("ror", |bits, by| bits.rotate_right(by.cast_unsigned())),
];

/// Rounds an argument to an integer and returns its low 32 bits. The addition moves them to the end of the mantissa.
fn bits(call: &Call<'_>, at: usize) -> Result<i32> {
    Ok((call.number(at)? + (3_u64 << 51) as f64).to_bits() as i32)
}

pub(super) fn add_bits(bit: &Library<'_>) -> Result<()> {
    for (name, fold) in FOLDS {
        bit.add(name, move |call| {
            (2..=call.values.len()).try_fold(bits(call, 1)?, |all, at| Ok(fold(all, bits(call, at)?)))
        })?;
    }
    for (name, shift) in SHIFTS {
        bit.add(name, move |call| Ok(shift(bits(call, 1)?, bits(call, 2)? & 31)))?;
    }
    bit.add("tobit", |call| bits(call, 1))?;
    bit.add("bnot", |call| Ok(!bits(call, 1)?))?;
    bit.add("bswap", |call| Ok(bits(call, 1)?.swap_bytes()))?;
    bit.add("tohex", |call| {
        let mut all = format!("{:08x}", bits(call, 1)?);
        let digits = if call.values.len() > 1 { bits(call, 2)? } else { 8 };
        let text = all.split_off(8 - digits.unsigned_abs().min(8) as usize);
        Ok(if digits < 0 { text.to_uppercase() } else { text })
    })
}

/// Registers `math.random` and `math.randomseed`. They use POSIX's `lrand48`, so a seed yields the same sequence as in
/// Redis.
pub(super) fn add_random(math: &Library<'_>) -> Result<()> {
    math.add("randomseed", |call| {
        call.run.seed.set(Some(u64::from(call.number(1)? as i64 as u32) << 16 | 0x330e));
        Ok(())
    })?;
    math.add("random", |call| {
        let seed = call.run.seed.get().unwrap_or_else(rand::random).wrapping_mul(0x5_deec_e66d).wrapping_add(11);
        call.run.seed.set(Some(seed));
        let fraction = f64::from((seed << 16 >> 33) as i32 % i32::MAX) / f64::from(i32::MAX);
        let (least, most) = match call.values.len() {
            0 => return Ok(fraction),
            1 => (1.0, call.number(1)?.trunc()),
            2 => (call.number(1)?.trunc(), call.number(2)?.trunc()),
            _ => return fail("wrong number of arguments"),
        };
        if least > most {
            return call.bad(call.values.len(), "interval is empty");
        }
        Ok((fraction * (most - least + 1.0)).floor() + least)
    })
}
