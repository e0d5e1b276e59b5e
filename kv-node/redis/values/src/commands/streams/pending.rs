//! XACK, XPENDING, XCLAIM and XAUTOCLAIM: the commands for stream entries that were delivered but not acknowledged.

use std::ops::Range;

use bytes::Bytes;
use kv_resp::Reply;

use super::entries::counted;
use super::group::{Activity, Group, PendingEntry, now, open};
use super::id::Id;
use super::stream::{Entry, Stream, entry_replies, first};
use crate::args::{Args, integer, quoted};
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};

/// XAUTOCLAIM scans at most this many pending entries per entry that it may claim.
const SCAN_FACTOR: u64 = 10;
/// The chunk size for reading pending entries when the number needed is unknown.
const STEP: u64 = 128;

pub(super) fn acknowledge(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let mut count = 0_u64;
    if let Some(mut stream) = Stream::open(db, args.take()?)?
        && let Some(group) = stream.group(args.take()?)?
    {
        for id in args.rest().iter().map(|id| Id::parse(id)).collect::<Result<Vec<_>>>()? {
            count += u64::from(stream.remove_pending(&group, id)?);
        }
    }
    Ok(count.into())
}

pub(super) fn list(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let name = args.take()?;
    let now = now(db);
    match args.rest().len() {
        0 => return open(db, key, name, "").and_then(|(mut stream, group)| summary(&mut stream, &group)),
        3..=6 => {}
        _ => return Err(SYNTAX),
    }
    let least_idle = if args.keyword("IDLE") { args.integer()? } else { 0 };
    let start = args.take()?;
    let end = args.take()?;
    let count = usize::try_from(args.integer()?).unwrap_or(0);
    let start = Id::start(start)?;
    let end = Id::end(end)?;
    let (mut stream, group) = open(db, key, name, "")?;
    let mut left = stream.pending_between(&group, args.rest().first(), start, end)?;
    let mut found = Vec::new();
    while !left.is_empty() && found.len() < count {
        let step: Range<u64> = first(left.clone(), STEP.min((count - found.len()) as u64));
        left.start = step.end;
        found.extend(stream.pending_at(&group, step)?.into_iter().filter(|one| one.idle(now) >= least_idle));
    }
    let show = |one: PendingEntry| {
        vec![one.id.into(), one.consumer.clone().into(), one.idle(now).into(), one.deliveries.into()]
    };
    Ok(Reply::array(found.into_iter().map(show).map(Reply::Array)))
}

fn summary(stream: &mut Stream<'_>, group: &Group) -> Result<Reply> {
    let all = stream.pending_between(group, None, Id::MIN, Id::MAX)?;
    if all.is_empty() {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Null, Reply::Null, Reply::NullArray]));
    }
    let mut id_at = |at| stream.pending_at(group, at..at + 1).map(|found| Reply::from(found.first().map(|one| one.id)));
    let least = id_at(all.start)?;
    let greatest = id_at(all.end - 1)?;
    let mut consumers = Vec::new();
    for consumer in stream.consumers(group)? {
        if let count @ 1.. = stream.count_pending(group, Some(&consumer.name))? {
            consumers.push(Reply::array([consumer.name, count.to_string().into()]));
        }
    }
    Ok(Reply::Array(vec![(all.end - all.start).into(), least, greatest, Reply::Array(consumers)]))
}

/// The options and results of one XCLAIM or XAUTOCLAIM.
struct Claim<'a> {
    consumer: &'a Bytes,
    now: i64,
    least_idle: i64,
    delivered: i64,
    deliveries: Option<i64>,
    is_just_id: bool,
    claimed: Vec<Entry>,
    /// Pending entries that have been deleted from the stream.
    gone: Vec<Id>,
}

impl<'a> Claim<'a> {
    fn new(args: &mut Args<'a>, now: i64) -> Result<Self> {
        let consumer = args.take()?;
        let least_idle = number(args, "min-idle-time")?;
        let (claimed, gone) = Default::default();
        Ok(Self { consumer, now, least_idle, delivered: now, deliveries: None, is_just_id: false, claimed, gone })
    }

    /// Parses the options of XCLAIM, and returns FORCE and LASTID.
    fn options(&mut self, mut args: Args<'_>) -> Result<(bool, Id)> {
        let mut is_forced = false;
        let mut last = Id::MIN;
        while let Ok(option) = args.take() {
            match (option.to_ascii_uppercase().as_slice(), args.is_empty()) {
                (b"FORCE", _) => is_forced = true,
                (b"JUSTID", _) => self.is_just_id = true,
                (b"IDLE", false) => self.delivered = self.now.saturating_sub(number(&mut args, "IDLE option")?),
                (b"TIME", false) => self.delivered = number(&mut args, "TIME option")?,
                (b"RETRYCOUNT", false) => self.deliveries = Some(number(&mut args, "RETRYCOUNT option")?),
                (b"LASTID", false) => last = Id::parse(args.take()?)?,
                _ => return Err(format!("ERR Unrecognized XCLAIM option '{}'", quoted(option)).into()),
            }
        }
        if !(0..self.now).contains(&self.delivered) {
            self.delivered = self.now;
        }
        Ok((is_forced, last))
    }

    /// Claims an entry if it has been idle long enough. `before` is `None` when FORCE claims an entry that is not
    /// pending.
    fn take(&mut self, stream: &mut Stream<'_>, group: &Group, id: Id, before: Option<PendingEntry>) -> Result<()> {
        let entry = stream.get(id)?;
        if entry.1.is_none() {
            self.gone.push(id);
            stream.remove_pending(group, id)?;
        } else if before.as_ref().is_none_or(|before| before.idle(self.now) >= self.least_idle) {
            let counted = before.map_or(1, |before| before.deliveries).saturating_add((!self.is_just_id).into());
            let deliveries = self.deliveries.filter(|count| *count >= 0).unwrap_or(counted);
            stream.put_pending(
                group,
                &PendingEntry { id, consumer: self.consumer.clone(), delivered: self.delivered, deliveries },
            )?;
            self.claimed.push(entry);
        }
        Ok(())
    }

    /// Updates the consumer, and returns the claimed entries.
    fn finish(self, db: &mut Db, key: &Bytes, group: &Group) -> Result<Reply> {
        let activity = if self.claimed.is_empty() { Activity::of_empty_poll(db, key) } else { Activity::Acquired };
        let is_new = Stream::open_or_new(db, key)?.touch_consumer(group, self.consumer, self.now, activity)?;
        counted(db, is_new.into(), "xgroup-createconsumer", key);
        if self.is_just_id {
            return Ok(Reply::array(self.claimed.into_iter().map(|(id, _)| id)));
        }
        entry_replies(db, self.claimed).map(Reply::Array)
    }
}

fn number(args: &mut Args<'_>, what: &str) -> Result<i64> {
    integer(args.take()?)
        .ok_or_else(|| format!("ERR Invalid {what} argument for {}", args.name().to_uppercase()).into())
}

pub(super) fn claim(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let now = now(db);
    let (mut stream, mut group) = open(db, key, args.take()?, "")?;
    let mut claim = Claim::new(&mut args, now)?;
    let ids: Vec<_> = args.rest().iter().map_while(|id| Id::parse(id).ok()).collect();
    args.take_many(ids.len())?;
    let (is_forced, last) = claim.options(args)?;
    group.last = group.last.max(last);
    stream.put_group(&group)?;
    for id in ids {
        let before = stream.pending(&group, id)?;
        if is_forced || before.is_some() {
            claim.take(&mut stream, &group, id, before)?;
        }
    }
    claim.finish(db, key, &group)
}

pub(super) fn claim_idle(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    const NO_COUNT: &str = "ERR COUNT must be > 0";
    let key = args.take()?;
    let name = args.take()?;
    let mut claim = Claim::new(&mut args, now(db))?;
    let start = Id::start(args.take()?)?;
    let mut count = 100;
    while !args.is_empty() {
        if args.keyword("COUNT") {
            count = Some(args.at_least(1, NO_COUNT)?).filter(|count| *count < 1 << 59).ok_or(error(NO_COUNT))?;
        } else if args.keyword("JUSTID") {
            claim.is_just_id = true;
        } else {
            return Err(SYNTAX);
        }
    }
    let (mut stream, group) = open(db, key, name, "")?;
    let mut next = stream.pending_from(&group, None, start, 1)?.pop();
    let mut scan_budget = count * SCAN_FACTOR;
    while let Some(pending) =
        next.take_if(|_| scan_budget > 0 && claim.claimed.len() + claim.gone.len() < count as usize)
    {
        let id = pending.id;
        claim.take(&mut stream, &group, id, Some(pending))?;
        next = id.next().map_or(Ok(Vec::new()), |after| stream.pending_from(&group, None, after, 1))?.pop();
        scan_budget -= 1;
    }
    let gone = Reply::array(std::mem::take(&mut claim.gone));
    Ok(Reply::Array(vec![next.map_or(Id::MIN, |next| next.id).into(), claim.finish(db, key, &group)?, gone]))
}
