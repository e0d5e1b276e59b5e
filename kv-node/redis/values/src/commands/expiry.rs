//! When keys end.
//!
//! Not here: the options of SET and GETEX (strings).

use bytes::Bytes;
use kv_resp::Reply;

use super::commands;
use crate::args::{Args, integer, quoted};
use crate::db::Db;
use crate::fault::{Fault, NOT_INTEGER, Result, error};
use crate::spec::Keys;

commands! {
    "expire" -3 Writes Keys::FIRST => |db, args| expire(db, args, Unit::SECONDS), "key seconds [NX|XX|GT|LT]", "Has a key end in so many seconds.";
    "pexpire" -3 Writes Keys::FIRST => |db, args| expire(db, args, Unit::MS), "key milliseconds [NX|XX|GT|LT]", "Has a key end in so many milliseconds.";
    "expireat" -3 Writes Keys::FIRST => |db, args| expire(db, args, Unit::AT_SECONDS), "key unix-time-seconds [NX|XX|GT|LT]", "Has a key end at so many seconds since 1970.";
    "pexpireat" -3 Writes Keys::FIRST => |db, args| expire(db, args, Unit::AT_MS), "key unix-time-milliseconds [NX|XX|GT|LT]", "Has a key end at so many milliseconds since 1970.";
    "ttl" 2 Reads Keys::FIRST => |db, args| tell(db, args, Unit::SECONDS), "key", "Tells in how many seconds a key ends.";
    "pttl" 2 Reads Keys::FIRST => |db, args| tell(db, args, Unit::MS), "key", "Tells in how many milliseconds a key ends.";
    "expiretime" 2 Reads Keys::FIRST => |db, args| tell(db, args, Unit::AT_SECONDS), "key", "Tells when a key ends, in seconds since 1970.";
    "pexpiretime" 2 Reads Keys::FIRST => |db, args| tell(db, args, Unit::AT_MS), "key", "Tells when a key ends, in milliseconds since 1970.";
    "persist" 2 Writes + DenyOom Keys::FIRST => |db, mut args| Ok(persist(db, args.take()?)?.into()), "key", "Has a key stay for good.";
}

/// How a command counts time.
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

    /// In milliseconds since 1970, if 64 bits hold that.
    pub(super) fn moment(self, time: i64, now: u64) -> Option<i64> {
        time.checked_mul(self.ms.into())?.checked_add_unsigned(self.origin(now))
    }

    fn origin(self, now: u64) -> u64 {
        if self.is_from_now { now } else { 0 }
    }
}

pub(super) fn invalid_time(command: &str) -> Fault {
    format!("ERR invalid expire time in '{command}' command").into()
}

/// Of a key that exists. A time that has passed deletes it.
pub(super) fn expire_at(db: &mut Db, key: &Bytes, at: u64) -> Result<()> {
    db.set_expiry(key, Some(at))?;
    db.notify('g', if at <= db.now() { "del" } else { "expire" }, key);
    Ok(())
}

/// Whether the key was to end.
pub(super) fn persist(db: &mut Db, key: &Bytes) -> Result<bool> {
    let was_to_end = db.expiry(key)?.is_some();
    if was_to_end {
        db.set_expiry(key, None)?;
        db.notify('g', "persist", key);
    }
    Ok(was_to_end)
}

/// Whether NX, XX, GT and LT are given.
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
    let (key, time) = (args.take()?, args.take()?);
    let [if_none, if_any, if_later, if_sooner] = conditions(args)?;
    let at = unit.moment(integer(time).ok_or(NOT_INTEGER)?, db.now()).ok_or_else(|| invalid_time(args.name()))?;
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

fn tell(db: &mut Db, mut args: Args<'_>, unit: Unit) -> Result<Reply> {
    let (key, ms) = (args.take()?, u64::from(unit.ms));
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
    fn a_key_is_there_until_its_time_and_tells_what_is_left() {
        let memory = Memory::default();
        memory.run("SET a 1 PX 2500");
        let told = ["TTL a", "PTTL a", "EXPIRETIME a", "PEXPIRETIME a"].map(|line| memory.run(line));
        assert_eq!(told, [3, 2500, 4, 3500].map(Reply::Integer));
        let left = |now| memory.execute(job(&["PTTL a"]), &Context { now, ..Context::default() }).reply;
        assert_eq!([3499, 3500].map(left), [1, -2].map(Reply::Integer));
    }
}
