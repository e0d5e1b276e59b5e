//! The Redis TTL commands: EXPIRE, TTL, PERSIST and their variants.
//!
//! Not here: the expiry options of SET and GETEX (`strings`).

use bytes::Bytes;
use kv_resp::Reply;

use super::commands;
use crate::args::{Args, integer, quoted};
use crate::db::Db;
use crate::errors::{CommandError, NOT_INTEGER, Result, error};
use crate::spec::Keys;

commands! {
    "expire" -3 Writes + Fast Keys::FIRST => |db, args| expire(db, args, Unit::SECONDS),
        "key seconds [NX|XX|GT|LT]", "Sets a key's TTL in seconds.";
    "pexpire" -3 Writes + Fast Keys::FIRST => |db, args| expire(db, args, Unit::MS),
        "key milliseconds [NX|XX|GT|LT]", "Sets a key's TTL in milliseconds.";
    "expireat" -3 Writes + Fast Keys::FIRST => |db, args| expire(db, args, Unit::AT_SECONDS),
        "key unix-time-seconds [NX|XX|GT|LT]", "Sets a key's expiry time, as Unix time in seconds.";
    "pexpireat" -3 Writes + Fast Keys::FIRST => |db, args| expire(db, args, Unit::AT_MS),
        "key unix-time-milliseconds [NX|XX|GT|LT]", "Sets a key's expiry time, as Unix time in milliseconds.";
    "ttl" 2 Reads + Fast Keys::FIRST => |db, args| read_expiry(db, args, Unit::SECONDS),
        "key", "Returns a key's remaining TTL in seconds.";
    "pttl" 2 Reads + Fast Keys::FIRST => |db, args| read_expiry(db, args, Unit::MS),
        "key", "Returns a key's remaining TTL in milliseconds.";
    "expiretime" 2 Reads Keys::FIRST => |db, args| read_expiry(db, args, Unit::AT_SECONDS),
        "key", "Returns a key's expiry time, as Unix time in seconds.";
    "pexpiretime" 2 Reads Keys::FIRST => |db, args| read_expiry(db, args, Unit::AT_MS),
        "key", "Returns a key's expiry time, as Unix time in milliseconds.";
    "persist" 2 Writes + Fast Keys::FIRST => |db, mut args| Ok(persist(db, args.take()?)?.into()),
        "key", "Removes a key's TTL.";
}

/// The unit of a time argument, and whether it is relative or absolute.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Unit {
    ms: u16,
    is_from_now: bool,
}

impl Unit {
    pub(super) const SECONDS: Self = Self { ms: 1000, is_from_now: true };
    pub(super) const MS: Self = Self { ms: 1, is_from_now: true };
    pub(super) const AT_SECONDS: Self = Self { ms: 1000, is_from_now: false };
    pub(super) const AT_MS: Self = Self { ms: 1, is_from_now: false };

    /// Converts a time argument to Unix time in milliseconds. Returns `None` on overflow.
    pub(super) fn to_unix_ms(self, time: i64, now: u64) -> Option<i64> {
        time.checked_mul(self.ms.into())?.checked_add_unsigned(self.origin(now))
    }

    /// Converts Unix time in milliseconds to this unit, rounding up.
    pub(super) fn rounded_up(self, at: u64, now: u64) -> u64 {
        at.saturating_sub(self.origin(now)).div_ceil(self.ms.into())
    }

    fn origin(self, now: u64) -> u64 {
        if self.is_from_now { now } else { 0 }
    }
}

pub(super) fn invalid_time(command: &str) -> CommandError {
    format!("ERR invalid expire time in '{command}' command").into()
}

/// Sets the expiry time of an existing key. A time in the past deletes the key.
pub(super) fn expire_at(db: &mut Db, key: &Bytes, at: u64) -> Result<()> {
    db.set_expiry(key, Some(at))?;
    db.notify('g', if at <= db.now() { "del" } else { "expire" }, key);
    Ok(())
}

/// Removes a key's TTL, and returns whether it had one.
pub(super) fn persist(db: &mut Db, key: &Bytes) -> Result<bool> {
    let had_ttl = db.expiry(key)?.is_some();
    if had_ttl {
        db.set_expiry(key, None)?;
        db.notify('g', "persist", key);
    }
    Ok(had_ttl)
}

/// Parses the flags NX, XX, GT and LT, returned in that order.
fn conditions(mut args: Args<'_>) -> Result<[bool; 4]> {
    let mut given = [false; 4];
    while let Some(next) = args.rest().first() {
        let known = ["NX", "XX", "GT", "LT"].into_iter().zip(&mut given).find(|(word, _)| args.keyword(word));
        *known.ok_or_else(|| format!("ERR Unsupported option {}", quoted(next)))?.1 = true;
    }
    match given {
        [true, others @ ..] if others.contains(&true) => {
            Err(error("ERR NX and XX, GT or LT options at the same time are not compatible"))
        }
        [.., true, true] => Err(error("ERR GT and LT options at the same time are not compatible")),
        _ => Ok(given),
    }
}

fn expire(db: &mut Db, mut args: Args<'_>, unit: Unit) -> Result<Reply> {
    let key = args.take()?;
    let time = args.take()?;
    let [if_none, if_any, if_later, if_sooner] = conditions(args)?;
    let at = unit.to_unix_ms(integer(time).ok_or(NOT_INTEGER)?, db.now()).ok_or_else(|| invalid_time(args.name()))?;
    let at = u64::try_from(at).unwrap_or(0);
    let is_refused = match db.expiry(key)? {
        None => if_any || if_later || db.kind(key)?.is_none(),
        Some(before) => if_none || (if_later && at <= before) || (if_sooner && at >= before),
    };
    if !is_refused {
        expire_at(db, key, at)?;
    }
    Ok((!is_refused).into())
}

fn read_expiry(db: &mut Db, mut args: Args<'_>, unit: Unit) -> Result<Reply> {
    let key = args.take()?;
    let ms = u64::from(unit.ms);
    Ok(match db.expiry(key)? {
        Some(at) => (at.saturating_sub(unit.origin(db.now())).saturating_add(ms / 2) / ms).into(),
        None => Reply::Integer(if db.kind(key)?.is_some() { -1 } else { -2 }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Memory, job};
    use crate::round::Context;

    #[test]
    fn a_key_exists_until_it_expires_and_reports_its_ttl() {
        let memory = Memory::default();
        memory.run("SET a 1 PX 2500");
        let matches = ["TTL a", "PTTL a", "EXPIRETIME a", "PEXPIRETIME a"].map(|line| memory.run(line));
        assert_eq!(matches, [3, 2500, 4, 3500].map(Reply::Integer));
        let left = |now| memory.execute(job(&["PTTL a"]), &Context { now, ..Context::default() }).reply;
        assert_eq!([3499, 3500].map(left), [1, -2].map(Reply::Integer));
    }
}
