//! Cursor parsing, options and replies shared by SCAN, HSCAN, SSCAN and ZSCAN.

use bytes::Bytes;
use kv_proto::glob::Glob;
use kv_proto::limits::PATTERN_BYTES_MAX;
use kv_proto::pb::redis::v1::ScanCost;
use kv_resp::Reply;

use crate::args::Args;
use crate::db::Db;
use crate::errors::{CommandError, Result, SYNTAX, error};
use crate::value::tree::Entry;
use crate::value::{Collection, Kind};

/// The work limit for an unusually long pattern. Matching may take text length × pattern length steps.
const STEPS_MAX: usize = 1 << 28;
/// A compiled pattern takes 32 times the memory of its text.
const LONG_PATTERN_BYTES_MAX: usize = 1 << 20;

const TOO_MANY_STEPS: CommandError =
    error("ERR the pattern is too long to match against this much data: scan with a smaller COUNT");

/// The glob pattern of MATCH or KEYS.
pub(crate) struct Pattern {
    glob: Glob,
    bytes: usize,
    /// The start of the pattern, for reports.
    excerpt: Bytes,
}

impl Pattern {
    pub(crate) fn new(text: &[u8]) -> Result<Self> {
        if text.len() > LONG_PATTERN_BYTES_MAX {
            return Err(error("ERR the pattern exceeds the limit of 1 MiB"));
        }
        let excerpt = Bytes::copy_from_slice(text.get(..PATTERN_BYTES_MAX).unwrap_or(text));
        Ok(Self { glob: Glob::new(text), bytes: text.len(), excerpt })
    }

    /// Describes the cost of a scan of the database with this pattern.
    pub(crate) fn cost(&self, examined: u64, returned: usize) -> ScanCost {
        ScanCost { key: Bytes::new(), pattern: self.excerpt.clone(), examined, returned: returned as u64 }
    }

    /// Returns the entries of the collection at `key` whose names match, and reports the cost.
    pub(crate) fn select_entries(&self, db: &mut Db, key: &Bytes, entries: Vec<Entry>) -> Result<Vec<Entry>> {
        let examined = entries.len() as u64;
        let found = self.select(entries, |(name, _)| name)?;
        db.report_scan(ScanCost { key: key.clone(), ..self.cost(examined, found.len()) });
        Ok(found)
    }

    /// Returns the literal prefix that all matches share.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        self.glob.prefix()
    }

    /// Returns a function that matches the names of one command in turn, until they exceed the work limit.
    pub(crate) fn matcher(&self) -> impl FnMut(&[u8]) -> Result<bool> {
        let mut name_bytes = 0;
        move |name| {
            name_bytes += name.len();
            self.check_work(name_bytes).map(|()| self.glob.matches(name))
        }
    }

    /// Fails if matching names of this total size may take too long.
    fn check_work(&self, name_bytes: usize) -> Result<()> {
        let is_too_long = self.bytes > PATTERN_BYTES_MAX && name_bytes.saturating_mul(self.bytes) > STEPS_MAX;
        if is_too_long { Err(TOO_MANY_STEPS) } else { Ok(()) }
    }

    /// Returns the items whose names match.
    pub(crate) fn select<T>(&self, mut items: Vec<T>, name: impl Fn(&T) -> &Bytes) -> Result<Vec<T>> {
        self.check_work(items.iter().map(|item| name(item).len()).sum())?;
        items.retain(|item| self.glob.matches(name(item)));
        Ok(items)
    }
}

/// The options that follow the cursor.
pub(crate) struct Options<'a> {
    pub(crate) pattern: Pattern,
    pub(crate) count: u64,
    /// The TYPE option, which only SCAN accepts.
    pub(crate) kind: Option<&'a Bytes>,
    /// NOVALUES of HSCAN, or NOSCORES of ZSCAN.
    pub(crate) omits_values: bool,
}

impl<'a> Options<'a> {
    pub(crate) fn parse(mut args: Args<'a>, takes_kind: bool) -> Result<Self> {
        let mut pattern = &b"*"[..];
        let mut count = 10;
        let mut kind = None;
        let mut omits_values = false;
        while !args.is_empty() {
            if args.keyword("MATCH") {
                pattern = args.take()?;
            } else if args.keyword("COUNT") {
                count = u64::try_from(args.integer()?).ok().filter(|count| *count > 0).ok_or(SYNTAX)?;
            } else if takes_kind && args.keyword("TYPE") {
                kind = Some(args.take()?);
            } else if args.keyword("NOVALUES") {
                if args.name() != "hscan" {
                    return Err(error("ERR NOVALUES option can only be used in HSCAN"));
                }
                omits_values = true;
            } else if args.name() == "zscan" && args.keyword("NOSCORES") {
                omits_values = true;
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(Self { pattern: Pattern::new(pattern)?, count, kind, omits_values })
    }
}

/// Parses a cursor as leniently as Redis: an empty one is 0, and a negative one wraps around 2^64.
pub(crate) fn cursor(text: &[u8]) -> Result<u64> {
    let number =
        if text.is_empty() { Some(0) } else { std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()) };
    let fits = |number: &i128| number.unsigned_abs() <= u64::MAX.into();
    number.filter(fits).map(|number| number as u64).ok_or(error("ERR invalid cursor"))
}

/// Builds a scan reply from the next cursor and the items.
pub(crate) fn reply<T: Into<Reply>>(next: u64, found: impl IntoIterator<Item = T>) -> Reply {
    Reply::Array(vec![next.to_string().into(), Reply::array(found)])
}

/// Implements `key cursor [MATCH pattern] [COUNT count]`. Calls `read` with the cursor and count, and returns the next
/// cursor, the matching entries, and whether the reply omits their values.
pub(crate) fn elements(
    db: &mut Db,
    mut args: Args<'_>,
    kind: Kind,
    read: impl FnOnce(&mut Collection, u64, u64) -> Result<(u64, Vec<Entry>)>,
) -> Result<(u64, Vec<Entry>, bool)> {
    let key = args.take()?;
    let cursor = cursor(args.take()?)?;
    let Some(collection) = db.collection(key, kind)? else { return Ok((0, Vec::new(), false)) };
    let options = Options::parse(args, false)?;
    let (next, entries) = read(collection, cursor, options.count)?;
    Ok((next, options.pattern.select_entries(db, key, entries)?, options.omits_values))
}
