//! XREAD and XREADGROUP, which read from streams and may block.
//!
//! Invariants: a read that finds nothing writes only to create its consumer, or once in several seconds to record it as
//! seen. Otherwise it would wake the other blocked readers, which would write and wake it in turn.

use bytes::Bytes;
use kv_resp::Reply;

use super::entries::counted;
use super::group::{self, Activity, Group, PendingEntry, now};
use super::id::Id;
use super::idle::{Delivery, IdleClaim};
use super::stream::{Entry, Stream, entry_replies};
use crate::args::{Args, integer};
use crate::db::Db;
use crate::errors::{CommandError, Result, SYNTAX, error};

const ERROR_SUFFIX: &str = " in XREADGROUP with GROUP option";
const NEW_WITHOUT_GROUP: CommandError =
    error("ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.");

#[derive(Default)]
struct Request<'a> {
    /// The group and the consumer.
    reader: Option<(&'a Bytes, &'a Bytes)>,
    count: u64,
    timeout_ms: Option<u64>,
    /// The CLAIM option.
    min_idle_ms: Option<i64>,
    needs_no_ack: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

/// Returns the keys: the first half of the arguments after STREAMS. A group or consumer may itself be named STREAMS.
pub(super) fn keys(words: &[Bytes]) -> Vec<&Bytes> {
    let mut args = Args::new("", words.get(1..).unwrap_or_default());
    while !args.keyword("STREAMS") {
        let skipped = if args.keyword("GROUP") { 2 } else { 1 };
        if args.take_many(skipped).is_err() {
            return Vec::new();
        }
    }
    args.rest().iter().take(args.rest().len() / 2).collect()
}

impl<'a> Request<'a> {
    fn parse(mut args: Args<'a>, now: i64) -> Result<Self> {
        let mut request = Self { count: u64::MAX, ..Self::default() };
        let name = args.name();
        let in_group = |option| match name {
            "xread" => {
                Err(format!("ERR The {option} option is only supported by XREADGROUP. You called XREAD instead."))
            }
            _ => Ok(()),
        };
        while !(args.rest().len() > 1 && args.keyword("STREAMS")) {
            if args.keyword("BLOCK") {
                request.timeout_ms = Some(timeout(args.take()?, now)?);
            } else if args.keyword("COUNT") {
                request.count = args.integer()?.try_into().ok().filter(|count| *count > 0).unwrap_or(u64::MAX);
            } else if args.keyword("GROUP") {
                request.reader = Some((args.take()?, args.take()?));
                in_group("GROUP")?;
            } else if args.keyword("CLAIM") {
                let ms = integer(args.take()?);
                in_group("CLAIM")?;
                let ms = ms.ok_or(error("ERR min-idle-time is not an integer or out of range"))?;
                if ms < 0 {
                    return Err(error("ERR min-idle-time must be a positive integer"));
                }
                request.min_idle_ms = Some(ms);
            } else if args.keyword("NOACK") {
                request.needs_no_ack = true;
                in_group("NOACK")?;
            } else {
                return Err(SYNTAX);
            }
        }
        (request.keys, request.ids) = args.rest().split_at(args.rest().len() / 2);
        if request.keys.len() != request.ids.len() {
            let accepted = if name == "xread" { "ID, '+', or '$'" } else { "ID or '>'" };
            let needed = format!("for each stream key an {accepted} must be specified.");
            return Err(format!("ERR Unbalanced '{name}' list of streams: {needed}").into());
        }
        if name != "xread" && request.reader.is_none() {
            return Err(error("ERR Missing GROUP option for XREADGROUP"));
        }
        Ok(request)
    }

    /// Resolves the ID after which to read. `Id::MAX` represents `>`.
    fn resolve(&self, db: &mut Db, key: &Bytes, id: &[u8]) -> Result<Id> {
        let stream = match self.reader {
            Some((group, _)) => Some(group::open(db, key, group, ERROR_SUFFIX)?.0),
            None => Stream::open(db, key)?,
        };
        match (id, self.reader) {
            (b"$", None) => Ok(stream.map_or(Id::MIN, |stream| stream.last)),
            (b"+", None) => {
                let newest = stream.map_or(Ok(Id::MIN), |mut stream| stream.id_at(stream.len().saturating_sub(1)))?;
                Ok(Id(newest.0.saturating_sub(1)))
            }
            (b"$", Some(_)) => Err(meaningless_in_group('$')),
            (b"+", Some(_)) => Err(meaningless_in_group('+')),
            (b">", None) => Err(NEW_WITHOUT_GROUP),
            (b">", Some(_)) => Ok(Id::MAX),
            _ => Id::parse(id),
        }
    }

    /// Reads one stream. Returns `None` if the stream is omitted from the reply.
    fn serve(&self, db: &mut Db, key: &Bytes, after: Id, claim: Option<&mut IdleClaim>) -> Result<Option<Vec<Reply>>> {
        let Some((name, consumer)) = self.reader else {
            let entries = Stream::open(db, key)?.map(|mut stream| stream.after(after, self.count)).transpose()?;
            return entries.filter(|entries| !entries.is_empty()).map(|entries| entry_replies(db, entries)).transpose();
        };
        // CLAIM has no effect on a read of the consumer's own pending entries.
        let claim = claim.filter(|_| after == Id::MAX);
        let claimed = claim.map(|claim| claim.take(db, key, name, consumer, self.count)).transpose()?;
        let claimed_count = claimed.as_ref().map_or(0, Vec::len) as u64;
        let now = now(db);
        let empty_poll = Activity::of_empty_poll(db, key);
        let (mut stream, mut group) = group::open(db, key, name, ERROR_SUFFIX)?;
        let entries = match after.next() {
            Some(start) => self.deliver_again(&mut stream, &group, start, now)?,
            None => self.deliver(&mut stream, &mut group, consumer, self.count - claimed_count, now)?,
        };
        let activity = if claimed_count > 0 {
            Activity::Acquired
        } else if entries.is_empty() {
            empty_poll
        } else if after == Id::MAX && !self.needs_no_ack {
            Activity::Acquired
        } else {
            Activity::Read
        };
        let is_new = stream.touch_consumer(&group, consumer, now, activity)?;
        counted(db, is_new.into(), "xgroup-createconsumer", key);
        let replies = match claimed {
            Some(claimed) => {
                delivery_replies(db, claimed.into_iter().chain(entries.into_iter().map(Delivery::from)).collect())?
            }
            None => entry_replies(db, entries)?,
        };
        Ok(Some(replies).filter(|replies| after != Id::MAX || !replies.is_empty()))
    }

    fn deliver(
        &self,
        stream: &mut Stream<'_>,
        group: &mut Group,
        consumer: &Bytes,
        count: u64,
        now: i64,
    ) -> Result<Vec<Entry>> {
        let entries = stream.after(group.last, count)?;
        for &(id, _) in &entries {
            // The counter misses entries that were trimmed or deleted before the group read them.
            let may_have_skipped = group.last < stream.id_at(0)? || stream.has_gap_from(group.last);
            group.read = match group.read {
                Some(read) if !may_have_skipped => Some(read.saturating_add(1)),
                Some(_) | None => stream.added_through(id)?,
            };
            group.last = id;
            if !self.needs_no_ack {
                stream.put_pending(
                    group,
                    &PendingEntry { id, consumer: consumer.clone(), delivered: now, deliveries: 1 },
                )?;
            }
        }
        stream.put_group(group)?;
        Ok(entries)
    }

    fn deliver_again(&self, stream: &mut Stream<'_>, group: &Group, start: Id, now: i64) -> Result<Vec<Entry>> {
        let own = stream.pending_from(group, self.reader.map(|(_, consumer)| consumer), start, self.count)?;
        let again = |pending: PendingEntry| {
            let entry = stream.get(pending.id)?;
            let deliveries = pending.deliveries.saturating_add(1);
            if entry.1.is_some() {
                stream.put_pending(group, &PendingEntry { delivered: now, deliveries, ..pending })?;
            }
            Ok(entry)
        };
        own.into_iter().map(again).collect()
    }
}

/// Converts deliveries to entries with two more elements: the idle time and the number of earlier deliveries.
fn delivery_replies(db: &Db, deliveries: Vec<Delivery>) -> Result<Vec<Reply>> {
    let (entries, counters): (Vec<_>, Vec<_>) =
        deliveries.into_iter().map(|one| (one.entry, [one.idle_ms, one.deliveries])).unzip();
    db.hold(entries.len() * 2 * size_of::<Reply>())?;
    let mut replies = entry_replies(db, entries)?;
    for (reply, counters) in replies.iter_mut().zip(counters) {
        if let Reply::Array(elements) = reply {
            elements.extend(counters.map(Reply::Integer));
        }
    }
    Ok(replies)
}

/// The options of an XREADGROUP with both BLOCK and CLAIM. Pending entries become idle without a change of their key, so
/// the timeout in this command's `Wait` only says when to attempt it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockingClaim {
    /// The argument of BLOCK.
    pub timeout_ms: u64,
    /// The argument of CLAIM.
    pub min_idle_ms: i64,
}

impl BlockingClaim {
    /// Returns `None` for any other command.
    #[must_use]
    pub fn of(words: &[Bytes]) -> Option<Self> {
        let (_, rest) = words.split_first().filter(|(name, _)| name.eq_ignore_ascii_case(b"XREADGROUP"))?;
        let request = Request::parse(Args::new("xreadgroup", rest), 0).ok()?;
        Some(Self { timeout_ms: request.timeout_ms?, min_idle_ms: request.min_idle_ms? })
    }
}

fn meaningless_in_group(id: char) -> CommandError {
    format!(
        "ERR The {id} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by \
         specifying a proper ID, or use the > ID to get new messages. The {id} ID would just return an empty result set."
    )
    .into()
}

fn timeout(text: &[u8], now: i64) -> Result<u64> {
    let ms = integer(text).ok_or(error("ERR timeout is not an integer or out of range"))?;
    ms.checked_add(now).ok_or(error("ERR timeout is out of range"))?;
    ms.try_into().map_err(|_| error("ERR timeout is negative"))
}

pub(super) fn read(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    let request = Request::parse(args, now(db))?;
    let ids = request.keys.iter().zip(request.ids).map(|(key, id)| request.resolve(db, key, id));
    let ids = ids.collect::<Result<Vec<_>>>()?;
    let mut found = Vec::new();
    let mut claim = request.min_idle_ms.map(IdleClaim::new);
    for (key, after) in request.keys.iter().zip(&ids) {
        if let Some(entries) = request.serve(db, key, *after, claim.as_mut())? {
            db.hold(entries.len() * size_of::<Reply>())?;
            found.push((key.clone().into(), Reply::Array(entries)));
        }
    }
    if !found.is_empty() {
        return Ok(Reply::NestedMap(found));
    }
    if let Some(timeout_ms) = request.timeout_ms {
        // Retry with the ID that `$` or `+` resolved to now. Resolving it again would skip new entries.
        let retry = request.ids.iter().any(|id| id == "$" || id == "+").then(|| {
            let before = args.rest().iter().take(args.rest().len() - ids.len()).cloned();
            ["XREAD".into()].into_iter().chain(before).chain(ids.iter().map(|id| id.to_string().into())).collect()
        });
        let timeout_ms = claim.map_or(timeout_ms, |claim| claim.sleep_ms(timeout_ms));
        db.wait(request.keys, timeout_ms, request.reader.is_some(), retry);
    }
    Ok(Reply::NullArray)
}
