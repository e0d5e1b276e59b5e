//! What SCAN, HSCAN, SSCAN and ZSCAN share: the cursor, the options, the reply.

use bytes::Bytes;
use kv_proto::glob::Glob;
use kv_proto::limits::PATTERN_BYTES_MAX;
use kv_resp::Reply;

use crate::args::Args;
use crate::db::Db;
use crate::fault::{Result, SYNTAX, error};
use crate::value::tree::Entry;
use crate::value::{Collection, Kind};

/// Matching may take a step for each byte of a text times each of the pattern. A pattern of unusual length gets no more than these.
const STEPS_MAX: usize = 1 << 28;

/// What MATCH and KEYS choose by.
pub(crate) struct Pattern {
    glob: Glob,
    bytes: usize,
}

impl Pattern {
    pub(crate) fn new(text: &[u8]) -> Self {
        Self { glob: Glob::new(text), bytes: text.len() }
    }

    /// What all that fits begins with.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        self.glob.prefix()
    }

    /// The items whose names fit.
    pub(crate) fn select<T>(&self, mut items: Vec<T>, name: impl Fn(&T) -> &Bytes) -> Result<Vec<T>> {
        let steps = || items.iter().map(|item| name(item).len()).sum::<usize>().saturating_mul(self.bytes);
        if self.bytes > PATTERN_BYTES_MAX && steps() > STEPS_MAX {
            return Err(error("ERR the pattern is too long to be matched with so much: scan with a smaller COUNT"));
        }
        items.retain(|item| self.glob.matches(name(item)));
        Ok(items)
    }
}

/// What follows a cursor.
pub(crate) struct Options<'a> {
    pub(crate) pattern: Pattern,
    pub(crate) count: u64,
    /// The name of a type; only SCAN takes one.
    pub(crate) kind: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    pub(crate) fn parse(mut args: Args<'a>, takes_kind: bool) -> Result<Self> {
        let (mut pattern, mut count, mut kind) = (&b"*"[..], 10, None);
        while !args.is_empty() {
            if args.keyword("MATCH") {
                pattern = args.take()?;
            } else if args.keyword("COUNT") {
                count = u64::try_from(args.integer()?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
            } else if takes_kind && args.keyword("TYPE") {
                kind = Some(args.take()?);
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(Self { pattern: Pattern::new(pattern), count, kind })
    }
}

/// Read as loosely as Redis does: an empty one is 0, and a negative one counts down from 2^64.
pub(crate) fn cursor(text: &[u8]) -> Result<u64> {
    let number =
        if text.is_empty() { Some(0) } else { std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()) };
    let fits = |number: &i128| number.unsigned_abs() <= u64::MAX.into();
    number.filter(fits).map(|number| number as u64).ok_or(error("ERR invalid cursor"))
}

/// The next cursor, and what was found.
pub(crate) fn reply<T: Into<Reply>>(next: u64, found: impl IntoIterator<Item = T>) -> Reply {
    Reply::Array(vec![next.to_string().into(), Reply::array(found)])
}

/// Of `key cursor [MATCH pattern] [COUNT count]`: the next cursor and the entries whose keys fit, among those that `read` gives for a
/// cursor and a count.
pub(crate) fn elements(
    db: &mut Db,
    mut args: Args<'_>,
    kind: Kind,
    read: impl FnOnce(&mut Collection, u64, u64) -> Result<(u64, Vec<Entry>)>,
) -> Result<(u64, Vec<Entry>)> {
    let (key, cursor) = (args.take()?, cursor(args.take()?)?);
    let Some(collection) = db.collection(key, kind)? else { return Ok((0, Vec::new())) };
    let options = Options::parse(args, false)?;
    let (next, entries) = read(collection, cursor, options.count)?;
    Ok((next, options.pattern.select(entries, |(name, _)| name)?))
}
