//! Deletes stream entries that consumer groups may still refer to: XDELEX, XACKDEL, and the options KEEPREF, DELREF and
//! ACKED, which XADD and XTRIM also take.

use bytes::Bytes;
use kv_resp::Reply;

use super::group::Group;
use super::id::Id;
use super::stream::Stream;
use crate::args::Args;
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};

// The replies for a single ID.
const NOT_FOUND: Reply = Reply::Integer(-1);
const DELETED: Reply = Reply::Integer(1);
const STILL_REFERENCED: Reply = Reply::Integer(2);

/// How a deletion treats the references that consumer groups have to an entry.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum ReferencePolicy {
    /// KEEPREF: the entry stays pending.
    #[default]
    Keep,
    /// DELREF: the entry is no longer pending in any group.
    Delete,
    /// ACKED: the entry is deleted only if every group has read and acknowledged it.
    OnlyAcknowledged,
}

impl ReferencePolicy {
    /// Consumes the next argument if it names a policy and `chosen` is still empty. Returns whether it did.
    pub(super) fn take(args: &mut Args<'_>, chosen: &mut Option<Self>) -> bool {
        if chosen.is_some() {
            return false;
        }
        let all = [("KEEPREF", Self::Keep), ("DELREF", Self::Delete), ("ACKED", Self::OnlyAcknowledged)];
        *chosen = all.into_iter().find(|(word, _)| args.keyword(word)).map(|(_, policy)| policy);
        chosen.is_some()
    }

    /// Deletes the oldest entries among the first `candidates`, at most `most` of them, and returns their number.
    pub(super) fn trim(self, stream: &mut Stream<'_>, candidates: u64, most: u64) -> Result<u64> {
        let count = candidates.min(most);
        if count == 0 {
            return Ok(0);
        }
        match self {
            Self::Keep => {}
            Self::Delete => remove_references(stream, count)?,
            Self::OnlyAcknowledged => return trim_acknowledged(stream, candidates, most),
        }
        stream.trees.main.remove_range(0..count)?;
        Ok(count)
    }

    /// Prepares the deletion of one entry, and returns whether the policy allows it.
    fn release(self, stream: &mut Stream<'_>, groups: &[Group], id: Id) -> Result<bool> {
        for group in groups {
            if self == Self::Delete {
                stream.remove_pending(group, id)?;
            } else if self == Self::OnlyAcknowledged && (id > group.last || stream.pending(group, id)?.is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Removes the first `count` entries of the stream from the pending entries of all groups.
fn remove_references(stream: &mut Stream<'_>, count: u64) -> Result<()> {
    let oldest = stream.id_at(0)?;
    let newest = stream.id_at(count.saturating_sub(1))?;
    for group in stream.groups()? {
        let positions = stream.pending_between(&group, None, oldest, newest)?;
        for pending in stream.pending_at(&group, positions)? {
            if stream.get(pending.id)?.1.is_some() {
                stream.remove_pending(&group, pending.id)?;
            }
        }
    }
    Ok(())
}

/// Deletes whole runs of entries between pending ones, so that most pages are freed without being read.
fn trim_acknowledged(stream: &mut Stream<'_>, candidates: u64, most: u64) -> Result<u64> {
    let groups = stream.groups()?;
    let read_by_all = groups.iter().map(|group| group.last).min().unwrap_or(Id::MAX);
    let candidates = candidates.min(stream.between(Id::MIN, read_by_all)?.end);
    let mut kept = 0;
    let mut removed = 0;
    while kept + removed < candidates && removed < most {
        let start = stream.id_at(kept)?;
        let mut run = (candidates - kept).min(most) - removed;
        for group in &groups {
            if let Some(pending) = stream.pending_from(group, None, start, 1)?.pop() {
                run = run.min(stream.trees.main.rank(&pending.id.key())?.saturating_sub(kept));
            }
        }
        stream.trees.main.remove_range(kept..kept + run)?;
        removed += run;
        kept += u64::from(run == 0);
    }
    Ok(removed)
}

fn policy_and_ids(mut args: Args<'_>) -> Result<(ReferencePolicy, &[Bytes])> {
    let mut policy = None;
    let mut ids = None;
    while !args.is_empty() {
        if args.keyword("IDS") {
            let count = args.at_least(1, "ERR Number of IDs must be a positive integer")?;
            let listed = args.take_many(count.try_into().unwrap_or(usize::MAX));
            ids = Some(listed.map_err(|_| error("ERR The `numids` parameter must match the number of arguments"))?);
        } else if !ReferencePolicy::take(&mut args, &mut policy) {
            return Err(SYNTAX);
        }
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(SYNTAX)?))
}

/// XDELEX, and XACKDEL, which deletes only entries that are pending in its group.
pub(super) fn delete(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let name = if args.name() == "xackdel" { Some(args.take()?) } else { None };
    let stream = Stream::open(db, key)?;
    let (policy, ids) = policy_and_ids(args)?;
    let mut replies = vec![NOT_FOUND; ids.len()];
    let Some(mut stream) = stream else { return Ok(Reply::Array(replies)) };
    let acknowledging = name.map_or(Ok(None), |name| stream.group(name))?;
    if name.is_some() && acknowledging.is_none() {
        return Ok(Reply::Array(replies));
    }
    let ids = ids.iter().map(|id| Id::parse(id)).collect::<Result<Vec<_>>>()?;
    let groups = if policy == ReferencePolicy::Keep { Vec::new() } else { stream.groups()? };
    let length = stream.len();
    for (id, reply) in ids.into_iter().zip(&mut replies) {
        if let Some(group) = &acknowledging
            && !stream.remove_pending(group, id)?
        {
            continue;
        }
        if !policy.release(&mut stream, &groups, id)? {
            *reply = STILL_REFERENCED;
        } else if stream.remove(id)? || acknowledging.is_some() {
            *reply = DELETED;
        }
    }
    if stream.len() < length {
        stream.save();
        db.notify('t', "xdel", key);
    }
    Ok(Reply::Array(replies))
}
