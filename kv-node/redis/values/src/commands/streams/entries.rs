//! The commands that add, list and delete stream entries: XADD, XRANGE, XDEL, XTRIM and related ones.

use bytes::Bytes;
use kv_resp::Reply;

use super::id::Id;
use super::references::ReferencePolicy;
use super::stream::{Stream, entry_replies, first};
use crate::args::{Args, wrong_number};
use crate::db::Db;
use crate::errors::{NO_KEY, Result, SYNTAX, error};

/// The default LIMIT for approximate trimming with `~`.
const TRIMMED_MAX: u64 = 10_000;

#[derive(Clone, Copy)]
enum Threshold {
    Length(u64),
    Least(Id),
}

/// The options that XADD and XTRIM share.
#[derive(Default)]
struct Trimming {
    threshold: Option<Threshold>,
    is_rough: bool,
    limit: Option<u64>,
    policy: Option<ReferencePolicy>,
}

impl Trimming {
    /// Consumes the next argument if it is a trimming option, and returns whether it was.
    fn take(&mut self, args: &mut Args<'_>) -> Result<bool> {
        if ReferencePolicy::take(args, &mut self.policy) {
            return Ok(true);
        }
        if args.rest().len() < 2 {
            return Ok(false);
        }
        if args.keyword("LIMIT") {
            self.limit = Some(unsigned(args, "ERR The LIMIT argument must be >= 0.")?);
            return Ok(true);
        }
        let is_length = args.keyword("MAXLEN");
        if !is_length && !args.keyword("MINID") {
            return Ok(false);
        }
        if self.threshold.is_some() {
            return Err(error("ERR syntax error, MAXLEN and MINID options at the same time are not compatible"));
        }
        self.is_rough = args.rest().len() > 1 && !args.keyword("=") && args.keyword("~");
        self.threshold = Some(if is_length {
            Threshold::Length(unsigned(args, "ERR The MAXLEN argument must be >= 0.")?)
        } else {
            Threshold::Least(Id::parse(args.take()?)?)
        });
        Ok(true)
    }

    fn check(&self, is_needed: bool) -> Result<()> {
        Err(error(match (self.threshold, self.limit) {
            (None, Some(1..)) => "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if is_needed => "ERR syntax error, XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !self.is_rough => "ERR syntax error, LIMIT cannot be used without the special ~ option",
            _ => return Ok(()),
        }))
    }

    /// Trims the stream, and returns the number of entries removed.
    fn apply(&self, stream: &mut Stream<'_>) -> Result<u64> {
        let (candidates, excess) = match self.threshold {
            None => return Ok(0),
            Some(Threshold::Length(length)) => (stream.len(), stream.len().saturating_sub(length)),
            Some(Threshold::Least(id)) => (stream.trees.main.rank(&id.key())?, u64::MAX),
        };
        let limit = self.limit.or(self.is_rough.then_some(TRIMMED_MAX)).filter(|limit| *limit > 0);
        self.policy.unwrap_or_default().trim(stream, candidates, excess.min(limit.unwrap_or(u64::MAX)))
    }
}

fn unsigned(args: &mut Args<'_>, if_negative: &'static str) -> Result<u64> {
    args.integer()?.try_into().map_err(|_| error(if_negative))
}

/// The ID argument of XADD: `*`, `ms-*` or an explicit ID.
#[derive(Clone, Copy, PartialEq)]
enum RequestedId {
    Any,
    Within(u64),
    Exactly(Id),
}

impl RequestedId {
    fn parse(text: &[u8]) -> Result<Self> {
        match text.strip_suffix(b"-*") {
            _ if text == b"*" => Ok(Self::Any),
            Some(ms) if !ms.contains(&b'-') => Ok(Self::Within(Id::parse(ms)?.ms())),
            Some(_) | None => Id::parse(text).map(Self::Exactly),
        }
    }

    fn after(self, last: Id, now: u64) -> Result<Id> {
        let next =
            last.next().ok_or(error("ERR The stream has exhausted the last possible ID, unable to add more items"))?;
        let id = match self {
            Self::Any => Some(next.max(Id::new(now, 0))),
            Self::Within(ms) => Some(next.max(Id::new(ms, 0))).filter(|id| id.ms() == ms),
            Self::Exactly(id) => Some(id).filter(|id| *id >= next),
        };
        id.ok_or(error("ERR The ID specified in XADD is equal or smaller than the target stream top item"))
    }
}

pub(super) fn add(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut trimming = Trimming::default();
    let mut makes = true;
    let now = db.now();
    loop {
        if args.keyword("NOMKSTREAM") {
            makes = false;
        } else if !trimming.take(&mut args)? {
            break;
        }
    }
    let wanted = args.take().ok().map(|text| RequestedId::parse(text)).transpose()?;
    trimming.check(false)?;
    let has_pairs = !args.pairs()?.is_empty();
    let wanted = wanted.filter(|_| has_pairs).ok_or_else(|| wrong_number("xadd"))?;
    if wanted == RequestedId::Exactly(Id::MIN) {
        return Err(error("ERR The ID specified in XADD must be greater than 0-0"));
    }
    if !makes && db.kind(key)?.is_none() {
        return Ok(Reply::Null);
    }
    let mut stream = Stream::open_or_new(db, key)?;
    let id = wanted.after(stream.last, now)?;
    stream.append(id, args.rest())?;
    let trimmed = trimming.apply(&mut stream)?;
    db.notify('t', "xadd", key);
    counted(db, trimmed, "xtrim", key);
    Ok(id.into())
}

pub(super) fn trim(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut trimming = Trimming::default();
    while trimming.take(&mut args)? {}
    args.end()?;
    trimming.check(true)?;
    let trimmed = Stream::open(db, key)?.map_or(Ok(0), |mut stream| trimming.apply(&mut stream))?;
    Ok(counted(db, trimmed, "xtrim", key))
}

/// Returns `count` as a reply, and sends the keyspace notification unless it is 0.
pub(super) fn counted(db: &mut Db, count: u64, event: &str, key: &Bytes) -> Reply {
    if count > 0 {
        db.notify('t', event, key);
    }
    count.into()
}

pub(super) fn length(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    Ok(Stream::open(db, args.take()?)?.map_or(0, |stream| stream.len()).into())
}

pub(super) fn range(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let one = args.take()?;
    let other = args.take()?;
    let is_reversed = args.name() == "xrevrange";
    let (start, end) = if is_reversed { (other, one) } else { (one, other) };
    let start = Id::start(start)?;
    let end = Id::end(end)?;
    let mut count = u64::MAX;
    while args.keyword("COUNT") {
        count = args.integer()?.try_into().unwrap_or(0);
    }
    args.end()?;
    let Some(mut stream) = Stream::open(db, key)? else { return Ok(Reply::Array(Vec::new())) };
    if count == 0 {
        return Ok(Reply::NullArray);
    }
    let all = stream.between(start, end)?;
    let mut entries = stream.at(if is_reversed {
        all.end.saturating_sub(count).max(all.start)..all.end
    } else {
        first(all, count)
    })?;
    if is_reversed {
        entries.reverse();
    }
    entry_replies(db, entries).map(Reply::Array)
}

pub(super) fn delete(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut count = 0;
    let Some(mut stream) = Stream::open(db, key)? else { return Ok(Reply::Integer(0)) };
    for id in args.rest().iter().map(|id| Id::parse(id)).collect::<Result<Vec<_>>>()? {
        count += u64::from(stream.remove(id)?);
    }
    stream.save();
    Ok(counted(db, count, "xdel", key))
}

pub(super) fn set_id(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let smaller = |what, than| Err(format!("ERR The {what} specified in XSETID is smaller than {than}").into());
    let key = args.take()?;
    let last = Id::parse(args.take()?)?;
    let mut added = None;
    let mut deleted = Id::MIN;
    while !args.is_empty() {
        if args.keyword("ENTRIESADDED") {
            added = Some(unsigned(&mut args, "ERR entries_added must be positive")?);
        } else if args.keyword("MAXDELETEDID") {
            deleted = Id::parse(args.take()?)?;
            if last < deleted {
                return smaller("ID", "the provided max_deleted_entry_id");
            }
        } else {
            return Err(SYNTAX);
        }
    }
    let mut stream = Stream::open(db, key)?.ok_or(NO_KEY)?;
    if last < stream.deleted {
        return smaller("ID", "current max_deleted_entry_id");
    }
    if last < stream.id_at(stream.len().saturating_sub(1))? {
        return smaller("ID", "the target stream top item");
    }
    if added.is_some_and(|added| added < stream.len()) {
        return smaller("entries_added", "the target stream length");
    }
    (stream.last, stream.added) = (last, added.map_or(stream.added, u64::cast_signed));
    if deleted != Id::MIN {
        stream.deleted = deleted;
    }
    stream.save();
    db.notify('t', "xsetid", key);
    Ok(Reply::OK)
}
