//! Reads, counts, stores and removes ranges of a sorted set, by rank, by score or lexicographically.
//!
//! Invariants: all bounds are first converted to ranks, so a command reads only the members that it returns.

use std::ops::Range;

use bytes::Bytes;
use kv_resp::Reply;

use super::listed;
use super::scored::{Member, SortedSet, store};
use crate::args::{Args, integer, positions};
use crate::db::Db;
use crate::errors::{NOT_INTEGER, Result, SYNTAX, error};

/// The type of a range's bounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// One bound of a lexicographic range.
enum Name<'a> {
    Least,
    Greatest,
    /// A member, and whether the bound is exclusive.
    At(&'a [u8], bool),
}

enum Bounds<'a> {
    Ranks(i64, i64),
    /// The minimum and maximum, each with whether it is exclusive.
    Scores((f64, bool), (f64, bool)),
    Names(Name<'a>, Name<'a>),
}

impl<'a> Name<'a> {
    fn parse(word: &'a [u8]) -> Result<Self> {
        match word {
            b"-" => Ok(Self::Least),
            b"+" => Ok(Self::Greatest),
            [bracket @ (b'(' | b'['), name @ ..] => Ok(Self::At(name, *bracket == b'(')),
            _ => Err(error("ERR min or max not valid string range item")),
        }
    }

    fn rank(&self, set: &mut SortedSet<'_>, is_end: bool) -> Result<u64> {
        match self {
            Self::Least => Ok(0),
            Self::Greatest => Ok(set.len()),
            Self::At(name, is_open) => set.below_member(name, *is_open != is_end),
        }
    }
}

impl<'a> Bounds<'a> {
    fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Self> {
        let score = |word: &[u8]| {
            let open = word.strip_prefix(b"(");
            let score = loose_float(open.unwrap_or(word)).ok_or(error("ERR min or max is not a float"));
            score.map(|score| (score, open.is_some()))
        };
        Ok(match by {
            By::Rank => Self::Ranks(integer(min).ok_or(NOT_INTEGER)?, integer(max).ok_or(NOT_INTEGER)?),
            By::Score => Self::Scores(score(min)?, score(max)?),
            By::Lex => Self::Names(Name::parse(min)?, Name::parse(max)?),
        })
    }

    /// Converts the bounds to ranks counted from the lowest score. If `is_reversed`, rank bounds count from the
    /// highest.
    fn ranks(&self, set: &mut SortedSet<'_>, is_reversed: bool) -> Result<Range<u64>> {
        let (start, end) = match self {
            Self::Ranks(first, last) => {
                let Range { start, end } = positions(*first, *last, set.len());
                if is_reversed { (set.len() - end, set.len() - start) } else { (start, end) }
            }
            Self::Scores(min, max) => (set.below_score(min.0, min.1)?, set.below_score(max.0, !max.1)?),
            Self::Names(min, max) => (min.rank(set, false)?, max.rank(set, true)?),
        };
        Ok(start..end.max(start))
    }
}

/// Parses a float as Redis does for score bounds and SORT: leading whitespace is allowed, and an empty string is 0.
pub(crate) fn loose_float(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    std::str::from_utf8(text.trim_ascii_start()).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// The arguments of ZRANGE, or of an older command such as ZRANGEBYSCORE.
struct Query<'a> {
    key: &'a Bytes,
    bounds: Bounds<'a>,
    is_reversed: bool,
    with_scores: bool,
    /// Offset and count.
    limit: (i64, i64),
}

impl<'a> Query<'a> {
    /// Parses the arguments. For the older commands, `form` fixes the type of bounds and whether the order is reversed.
    fn parse(mut args: Args<'a>, form: Option<(By, bool)>, stores: bool) -> Result<Self> {
        let key = args.take()?;
        let first = args.take()?;
        let second = args.take()?;
        let (mut by, mut is_reversed) = form.unzip();
        let mut with_scores = false;
        let mut limit = (0, -1);
        while !args.is_empty() {
            if !stores && args.keyword("WITHSCORES") {
                with_scores = true;
            } else if args.rest().len() > 2 && args.keyword("LIMIT") {
                limit = (args.integer()?, args.integer()?);
            } else if is_reversed.is_none() && args.keyword("REV") {
                is_reversed = Some(true);
            } else if by.is_none() && args.keyword("BYLEX") {
                by = Some(By::Lex);
            } else if by.is_none() && args.keyword("BYSCORE") {
                by = Some(By::Score);
            } else {
                return Err(SYNTAX);
            }
        }
        let by = by.unwrap_or(By::Rank);
        let is_reversed = is_reversed.unwrap_or(false);
        if by == By::Rank && limit.1 != -1 {
            return Err(error("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"));
        }
        if by == By::Lex && with_scores {
            return Err(error("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        let (min, max) = if is_reversed && by != By::Rank { (second, first) } else { (first, second) };
        let limit = if by == By::Rank { (0, -1) } else { limit };
        Ok(Self { key, bounds: Bounds::parse(by, min, max)?, is_reversed, with_scores, limit })
    }

    fn members(&self, db: &mut Db) -> Result<Vec<Member>> {
        let Some(mut set) = SortedSet::of(db, self.key)? else { return Ok(Vec::new()) };
        let Range { start, end } = self.bounds.ranks(&mut set, self.is_reversed)?;
        // A negative offset skips all, and a negative count takes all.
        let at_most = |number: i64, most: u64| u64::try_from(number).map_or(most, |number| number.min(most));
        let skipped = at_most(self.limit.0, end - start);
        let count = at_most(self.limit.1, end - start - skipped);
        let first = if self.is_reversed { end - skipped - count } else { start + skipped };
        let mut members = set.range(first..first + count)?;
        if self.is_reversed {
            members.reverse();
        }
        Ok(members)
    }
}

pub(super) fn read(db: &mut Db, args: Args<'_>, form: Option<(By, bool)>) -> Result<Reply> {
    let query = Query::parse(args, form, false)?;
    Ok(listed(query.members(db)?, query.with_scores))
}

pub(super) fn copy(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let destination = args.take()?;
    let members = Query::parse(args, None, true)?.members(db)?;
    Ok(store(db, destination, &members, "zrangestore")?.into())
}

pub(super) fn count(db: &mut Db, mut args: Args<'_>, by: By) -> Result<Reply> {
    let key = args.take()?;
    let bounds = Bounds::parse(by, args.take()?, args.take()?)?;
    let Some(mut set) = SortedSet::of(db, key)? else { return Ok(Reply::Integer(0)) };
    let ranks = bounds.ranks(&mut set, false)?;
    Ok((ranks.end - ranks.start).into())
}

pub(super) fn remove(db: &mut Db, mut args: Args<'_>, by: By) -> Result<Reply> {
    let key = args.take()?;
    let bounds = Bounds::parse(by, args.take()?, args.take()?)?;
    let Some(mut set) = SortedSet::of(db, key)? else { return Ok(Reply::Integer(0)) };
    let ranks = bounds.ranks(&mut set, false)?;
    let removed = set.take(ranks)?.len();
    if removed > 0 {
        db.notify('z', args.name(), key);
    }
    Ok(removed.into())
}
