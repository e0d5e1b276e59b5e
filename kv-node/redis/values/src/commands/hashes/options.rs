//! Parses the arguments of the hash commands that take `FIELDS numfields ...`. As in Redis 8, options may precede or
//! follow the fields, and each family of commands words its errors differently.

use bytes::Bytes;

use crate::args::{Args, quoted, wrong_number};
use crate::commands::expiry::{Unit, invalid_time};
use crate::db::Expiry;
use crate::errors::{CommandError, Result, error};

/// The latest deadline that Redis accepts, in the year 4199.
const DEADLINE_MAX: u64 = (1 << 46) - 1;
const UNITS: [(&str, Unit); 4] =
    [("EX", Unit::SECONDS), ("PX", Unit::MS), ("EXAT", Unit::AT_SECONDS), ("PXAT", Unit::AT_MS)];

const NO_FIELDS: CommandError = error("ERR missing FIELDS argument");
const REPEATED_FIELDS: CommandError = error("ERR FIELDS keyword specified multiple times");

/// Parses a field list that no option may accompany.
pub(super) fn only_fields(mut args: Args<'_>) -> Result<&[Bytes]> {
    if !args.keyword("FIELDS") {
        return Err(error("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if args.at_least(1, "ERR Number of fields must be a positive integer")? != args.rest().len() as u64 {
        return Err(error("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(args.rest())
}

/// Consumes a time argument, and returns it as Unix time in milliseconds.
pub(super) fn deadline(args: &mut Args<'_>, unit: Unit, now: u64) -> Result<u64> {
    let time = args.integer()?;
    if time < 0 {
        return Err(error("ERR invalid expire time, must be >= 0"));
    }
    let at = unit.to_unix_ms(time, now).map(i64::cast_unsigned);
    at.filter(|at| *at <= DEADLINE_MAX).ok_or_else(|| invalid_time(args.name()))
}

/// Consumes the next argument if it is one of the keywords, and returns its meaning.
fn one_of<T: Copy>(args: &mut Args<'_>, keywords: &[(&str, T)]) -> Option<T> {
    keywords.iter().find(|(word, _)| args.keyword(word)).map(|(_, meaning)| *meaning)
}

fn take_words<'a>(args: &mut Args<'a>, count: u64) -> Result<&'a [Bytes]> {
    args.take_many(count.try_into().unwrap_or(usize::MAX)).map_err(|_| error("ERR wrong number of arguments"))
}

fn unknown(word: &[u8]) -> CommandError {
    format!("ERR unknown argument: {}", quoted(word)).into()
}

/// The condition under which HEXPIRE changes a field's deadline.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Condition {
    HasNone,
    HasOne,
    Later,
    Sooner,
}

impl Condition {
    const ALL: [(&'static str, Self); 4] =
        [("NX", Self::HasNone), ("XX", Self::HasOne), ("GT", Self::Later), ("LT", Self::Sooner)];

    pub(super) fn holds(self, before: Option<u64>, deadline: u64) -> bool {
        match self {
            Self::HasNone => before.is_none(),
            Self::HasOne => before.is_some(),
            Self::Later => before.is_some_and(|before| deadline > before),
            Self::Sooner => before.is_none_or(|before| deadline < before),
        }
    }
}

/// Parses the arguments of HEXPIRE that follow the time.
pub(super) fn conditional_fields(mut args: Args<'_>) -> Result<(Option<Condition>, &[Bytes])> {
    let mut condition = None;
    let mut has_conflict = false;
    let mut fields = None;
    while let Some(word) = args.rest().first() {
        if let Some(given) = one_of(&mut args, &Condition::ALL) {
            has_conflict |= condition.replace(given).is_some_and(|before| before != given);
        } else if !args.keyword("FIELDS") {
            return Err(unknown(word));
        } else if fields.is_some() {
            return Err(REPEATED_FIELDS);
        } else if args.rest().len() < 2 {
            return Err(error("ERR FIELDS requires at least numfields and one field argument"));
        } else {
            let count = args.at_least(1, "ERR Parameter `numFields` should be greater than 0")?;
            fields = Some(take_words(&mut args, count)?);
        }
    }
    let fields = fields.ok_or(NO_FIELDS)?;
    if has_conflict { Err(error("ERR Multiple condition flags specified")) } else { Ok((condition, fields)) }
}

/// The arguments of HGETEX or HSETEX.
#[derive(Default)]
pub(super) struct AccessOptions<'a> {
    /// The fields; for HSETEX, each is followed by its value.
    pub(super) words: &'a [Bytes],
    pub(super) expiry: Option<Expiry>,
    /// FXX or FNX: whether all fields or none must exist.
    pub(super) fields_exist: Option<bool>,
    /// Valkey's XX or NX: whether the key must exist or be missing.
    pub(super) key_exists: Option<bool>,
}

impl<'a> AccessOptions<'a> {
    pub(super) fn parse(mut args: Args<'a>, now: u64) -> Result<Self> {
        let sets = args.name() == "hsetex";
        let (keyword, meaning) = if sets { ("KEEPTTL", Expiry::Keep) } else { ("PERSIST", Expiry::Never) };
        let only_one = |of: &str| CommandError::from(format!("ERR Only one of {of} arguments can be specified"));
        let mut options = Self::default();
        while let Some(word) = args.rest().first() {
            let unit = one_of(&mut args, &UNITS);
            if unit.is_some() || args.keyword(keyword) {
                if options.expiry.is_some() {
                    return Err(only_one(&format!("EX, PX, EXAT, PXAT or {keyword}")));
                }
                options.expiry = Some(match unit {
                    Some(_) if args.is_empty() => return Err(error("ERR missing expire time")),
                    Some(unit) => Expiry::At(deadline(&mut args, unit, now)?),
                    None => meaning,
                });
            } else if sets && let Some(exist) = one_of(&mut args, &[("FXX", true), ("FNX", false)]) {
                if options.fields_exist.replace(exist).is_some() {
                    return Err(only_one("FXX or FNX"));
                }
            } else if sets && let Some(exists) = one_of(&mut args, &[("XX", true), ("NX", false)]) {
                if options.key_exists.replace(exists).is_some() {
                    return Err(only_one("XX or NX"));
                }
            } else if !args.keyword("FIELDS") {
                return Err(unknown(word));
            } else if !options.words.is_empty() {
                return Err(REPEATED_FIELDS);
            } else if args.is_empty() {
                return Err(wrong_number(args.name()));
            } else {
                let count = args.at_least(1, "ERR invalid number of fields")?;
                options.words = take_words(&mut args, if sets { count.saturating_mul(2) } else { count })?;
            }
        }
        if options.words.is_empty() { Err(NO_FIELDS) } else { Ok(options) }
    }
}
