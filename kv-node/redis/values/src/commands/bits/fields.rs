//! BITFIELD and BITFIELD_RO: integers of up to 64 bits at any bit offset of a string.

use bytes::Bytes;
use kv_resp::Reply;

use super::{bit, offset, set_bit, window};
use crate::args::{Args, integer};
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};

const BAD_TYPE: &str =
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";

/// How to handle a value that does not fit its field.
#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

#[derive(Clone, Copy)]
struct Field {
    is_signed: bool,
    width: u64,
    offset: u64,
}

impl Field {
    fn parse(args: &mut Args<'_>) -> Result<Self> {
        let (is_signed, width) = match args.take()?.split_first().map(|(sign, width)| (sign, integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => (true, width),
            Some((b'u', Some(width @ 1..=63))) => (false, width),
            _ => return Err(error(BAD_TYPE)),
        };
        let word = args.take()?;
        let offset = word.strip_prefix(b"#").map_or_else(|| offset(word, 1), |index| offset(index, width))?;
        Ok(Self { is_signed, width: width.unsigned_abs(), offset })
    }

    fn end(self) -> u64 {
        self.offset + self.width
    }

    fn least(self) -> i128 {
        if self.is_signed { -(1 << (self.width - 1)) } else { 0 }
    }

    fn wrapped(self, number: i128) -> i64 {
        ((number - self.least()).rem_euclid(1 << self.width) + self.least()) as i64
    }

    fn fitted(self, number: i128, overflow: Overflow) -> Option<i64> {
        let nearest = number.clamp(self.least(), self.least() + (1 << self.width) - 1);
        match overflow {
            Overflow::Wrap => Some(self.wrapped(number)),
            Overflow::Saturate => Some(nearest as i64),
            Overflow::Fail => (nearest == number).then_some(nearest as i64),
        }
    }

    fn read(self, string: &[u8]) -> i64 {
        self.wrapped((self.offset..self.end()).fold(0, |number, at| number << 1 | i128::from(bit(string, at))))
    }

    /// Applies the action and returns its reply, or `None` on an overflow in FAIL mode.
    fn apply(self, action: Action, string: &mut [u8]) -> Option<i64> {
        let before = self.read(string);
        let after = match action {
            Action::Get => return Some(before),
            Action::Set(number, overflow) if self.is_signed => self.fitted(number.into(), overflow)?,
            // An unsigned field treats a negative number as a very large one.
            Action::Set(number, overflow) => self.fitted(number.cast_unsigned().into(), overflow)?,
            Action::Add(number, overflow) => self.fitted(i128::from(before) + i128::from(number), overflow)?,
        };
        (0..self.width).for_each(|at| set_bit(string, self.end() - 1 - at, after >> at & 1 == 1));
        Some(if matches!(action, Action::Set(..)) { before } else { after })
    }
}

fn parse(mut args: Args<'_>) -> Result<Vec<(Field, Action)>> {
    let mut steps = Vec::new();
    let mut overflow = Overflow::Wrap;
    while let Some(following) = args.rest().len().checked_sub(1) {
        if following >= 2 && args.keyword("GET") {
            steps.push((Field::parse(&mut args)?, Action::Get));
        } else if following >= 3 && args.keyword("SET") {
            steps.push((Field::parse(&mut args)?, Action::Set(args.integer()?, overflow)));
        } else if following >= 3 && args.keyword("INCRBY") {
            steps.push((Field::parse(&mut args)?, Action::Add(args.integer()?, overflow)));
        } else if following >= 1 && args.keyword("OVERFLOW") {
            let known = [("WRAP", Overflow::Wrap), ("SAT", Overflow::Saturate), ("FAIL", Overflow::Fail)];
            let found = known.into_iter().find(|(word, _)| args.keyword(word));
            overflow = found.ok_or(error("ERR Invalid OVERFLOW type specified"))?.1;
        } else {
            return Err(SYNTAX);
        }
    }
    Ok(steps)
}

pub(super) fn run(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let steps = parse(args)?;
    let written = steps.iter().filter(|(_, action)| !matches!(action, Action::Get)).map(|(field, _)| field.end()).max();
    if written.is_some() && args.name() == "bitfield_ro" {
        return Err(error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    let needed_bytes = written.unwrap_or(0).div_ceil(8) as usize;
    let mut is_changed = needed_bytes > db.string_len(key)?.unwrap_or(0);
    if is_changed {
        db.write_string(key, needed_bytes, Bytes::new())?;
    }
    let mut replies = Vec::with_capacity(steps.len());
    for (field, action) in steps {
        let (before, bits) = window(db, key, field.offset..field.end())?;
        let mut after = before.to_vec();
        replies.push(Field { offset: bits.start, ..field }.apply(action, &mut after));
        if after != before {
            db.write_string(key, (field.offset / 8) as usize, after.into())?;
            is_changed = true;
        }
    }
    if is_changed {
        db.notify('$', "setbit", key);
    }
    Ok(Reply::array(replies))
}
