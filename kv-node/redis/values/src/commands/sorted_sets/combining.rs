//! ZUNION, ZINTER, ZDIFF and their variants. Members of a plain set have the score 1, as do all with AGGREGATE COUNT.
//!
//! Invariants:
//! - Scores are summed from the smallest input to the largest, as in Redis, because the order affects rounding.
//! - Every member visited is charged to the memory limit, so passing one large key many times aborts the job instead of
//!   stalling its shard queue.

use std::collections::HashMap;

use bytes::Bytes;
use kv_resp::Reply;

use super::listed;
use super::scored::{Member, decode, store};
use crate::args::{Args, float};
use crate::db::Db;
use crate::errors::{Result, SYNTAX, error};
use crate::value::Kind;

/// An intersection reads members in chunks of this size, so that LIMIT can stop it early.
const STEP: u64 = 256;

type Scores = HashMap<Bytes, f64, foldhash::fast::RandomState>;
type Aggregate = fn(f64, f64) -> f64;

const AGGREGATES: [(&str, Aggregate); 4] = [("SUM", sum), ("MIN", f64::min), ("MAX", f64::max), ("COUNT", sum)];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Union,
    Intersection,
    Difference,
}

/// Whether the result is returned, stored or counted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Output {
    Listed,
    Stored,
    Counted,
}

struct Input<'a> {
    key: &'a Bytes,
    kind: Kind,
    length: u64,
    weight: f64,
    ignores_scores: bool,
}

impl<'a> Input<'a> {
    fn open(db: &mut Db, key: &'a Bytes) -> Result<Self> {
        let kind = if db.kind(key)? == Some(Kind::Set) { Kind::Set } else { Kind::SortedSet };
        let length = db.collection(key, kind)?.map_or(0, |collection| collection.main.len());
        Ok(Self { key, kind, length, weight: 1.0, ignores_scores: false })
    }

    fn weighted(&self, value: &[u8]) -> Result<f64> {
        Ok(self.weight * if self.kind == Kind::Set || self.ignores_scores { 1.0 } else { decode(value)? })
    }

    fn score(&self, db: &mut Db, member: &[u8]) -> Result<Option<f64>> {
        db.hold(member.len() + size_of::<f64>())?;
        let Some(collection) = db.collection(self.key, self.kind)? else { return Ok(None) };
        collection.table().get(member)?.map(|value| self.weighted(&value)).transpose()
    }

    /// Returns the next cursor and about `count` members, with weighted scores.
    fn scan(&self, db: &mut Db, cursor: u64, count: u64) -> Result<(u64, Vec<Member>)> {
        let Some(collection) = db.collection(self.key, self.kind)? else { return Ok((0, Vec::new())) };
        let (next, entries) = collection.table().scan(cursor, count)?;
        db.hold(entries.iter().map(|(member, _)| member.len() + size_of::<f64>()).sum())?;
        let member = |(member, value): (Bytes, Bytes)| Ok((member, or_zero(self.weighted(&value)?)));
        Ok((next, entries.into_iter().map(member).collect::<Result<_>>()?))
    }

    fn all(&self, db: &mut Db) -> Result<Vec<Member>> {
        Ok(self.scan(db, 0, u64::MAX)?.1)
    }
}

struct Query<'a> {
    inputs: Vec<Input<'a>>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The LIMIT option; 0 means unlimited.
    limit: u64,
}

impl<'a> Query<'a> {
    fn parse(db: &mut Db, mut args: Args<'a>, operation: Operation, output: Output) -> Result<Self> {
        let Ok(count @ 1..) = usize::try_from(args.integer()?) else {
            return Err(format!("ERR at least 1 input key is needed for '{}' command", args.name()).into());
        };
        let inputs = args.take_many(count)?.iter().map(|key| Input::open(db, key)).collect::<Result<_>>()?;
        let mut query = Self { inputs, aggregate: sum, with_scores: false, limit: 0 };
        let weighs = operation != Operation::Difference && output != Output::Counted;
        while !args.is_empty() {
            if weighs && args.keyword("WEIGHTS") {
                for (input, weight) in query.inputs.iter_mut().zip(args.take_many(count)?) {
                    input.weight = float(weight).ok_or(error("ERR weight value is not a float"))?;
                }
            } else if weighs && args.keyword("AGGREGATE") {
                let (name, aggregate) = AGGREGATES.into_iter().find(|(word, _)| args.keyword(word)).ok_or(SYNTAX)?;
                query.aggregate = aggregate;
                query.inputs.iter_mut().for_each(|input| input.ignores_scores = name == "COUNT");
            } else if output == Output::Listed && args.keyword("WITHSCORES") {
                query.with_scores = true;
            } else if output == Output::Counted && args.keyword("LIMIT") {
                query.limit = args.at_least(0, "ERR LIMIT can't be negative")?;
            } else {
                return Err(SYNTAX);
            }
        }
        if operation != Operation::Difference {
            query.inputs.sort_by_key(|input| input.length);
        }
        Ok(query)
    }

    /// Returns the result, ordered by score and then by member.
    fn members(&self, db: &mut Db, operation: Operation) -> Result<Vec<Member>> {
        let mut members: Vec<Member> = match operation {
            Operation::Union => self.union(db)?.into_iter().collect(),
            Operation::Intersection => self.intersection(db)?,
            Operation::Difference => self.difference(db)?,
        };
        // Adding 0 turns -0 into 0.
        members.iter_mut().for_each(|(_, score)| *score += 0.0);
        members.sort_unstable_by(|left, right| left.1.total_cmp(&right.1).then_with(|| left.0.cmp(&right.0)));
        Ok(members)
    }

    fn union(&self, db: &mut Db) -> Result<Scores> {
        let mut scores = Scores::default();
        for input in &self.inputs {
            for (member, score) in input.all(db)? {
                scores.entry(member).and_modify(|known| *known = (self.aggregate)(*known, score)).or_insert(score);
            }
        }
        Ok(scores)
    }

    fn intersection(&self, db: &mut Db) -> Result<Vec<Member>> {
        let (smallest, others) = self.inputs.split_first().ok_or(SYNTAX)?;
        let mut found = Vec::new();
        let mut cursor = Some(0);
        while let Some(from) = cursor {
            let (next, members) = smallest.scan(db, from, STEP)?;
            cursor = (next != 0).then_some(next);
            'members: for (member, mut score) in members {
                for other in others {
                    let Some(theirs) = other.score(db, &member)? else { continue 'members };
                    score = (self.aggregate)(score, theirs);
                }
                found.push((member, score));
                if found.len() as u64 == self.limit {
                    return Ok(found);
                }
            }
        }
        Ok(found)
    }

    /// Computes the difference. Each step iterates over the remaining result or the next input, whichever is smaller.
    fn difference(&self, db: &mut Db) -> Result<Vec<Member>> {
        let (first, others) = self.inputs.split_first().ok_or(SYNTAX)?;
        let mut left: Scores = first.all(db)?.into_iter().collect();
        for other in others {
            let is_smaller = other.length <= left.len() as u64;
            let walked = if is_smaller { other.all(db)? } else { left.clone().into_iter().collect() };
            for (member, _) in walked {
                if is_smaller || other.score(db, &member)?.is_some() {
                    left.remove(&member);
                }
            }
        }
        Ok(left.into_iter().collect())
    }
}

fn sum(left: f64, right: f64) -> f64 {
    or_zero(left + right)
}

/// Replaces NaN, from infinity times 0 or infinity minus infinity, with 0.
fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

pub(super) fn list(db: &mut Db, args: Args<'_>, operation: Operation) -> Result<Reply> {
    let query = Query::parse(db, args, operation, Output::Listed)?;
    Ok(listed(query.members(db, operation)?, query.with_scores))
}

pub(super) fn keep(db: &mut Db, mut args: Args<'_>, operation: Operation) -> Result<Reply> {
    let destination = args.take()?;
    let members = Query::parse(db, args, operation, Output::Stored)?.members(db, operation)?;
    Ok(store(db, destination, &members, args.name())?.into())
}

pub(super) fn count(db: &mut Db, args: Args<'_>) -> Result<Reply> {
    Ok(Query::parse(db, args, Operation::Intersection, Output::Counted)?.intersection(db)?.len().into())
}
