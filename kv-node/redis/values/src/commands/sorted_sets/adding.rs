//! ZADD and its options. ZINCRBY and GEOADD share the implementation.

use bytes::Bytes;
use kv_resp::Reply;

use super::scored::{Member, SortedSet};
use crate::args::{Args, float};
use crate::db::Db;
use crate::errors::{NOT_FLOAT, Result, SYNTAX, error};

/// The options of ZADD.
#[derive(Clone, Copy, Default)]
pub(crate) struct Flags {
    pub(crate) only_new: bool,
    pub(crate) only_known: bool,
    pub(crate) counts_changed: bool,
    only_greater: bool,
    only_less: bool,
    increments: bool,
}

impl Flags {
    /// Takes NX, XX or CH if one comes next.
    pub(crate) fn take_common(&mut self, args: &mut Args<'_>) -> bool {
        raise(args, [("NX", &mut self.only_new), ("XX", &mut self.only_known), ("CH", &mut self.counts_changed)])
    }

    fn take_other(&mut self, args: &mut Args<'_>) -> bool {
        raise(args, [("GT", &mut self.only_greater), ("LT", &mut self.only_less), ("INCR", &mut self.increments)])
    }

    fn check(self, pairs: usize) -> Result<()> {
        if self.only_new && self.only_known {
            Err(error("ERR XX and NX options at the same time are not compatible"))
        } else if u8::from(self.only_new) + u8::from(self.only_greater) + u8::from(self.only_less) > 1 {
            Err(error("ERR GT, LT, and/or NX options at the same time are not compatible"))
        } else if self.increments && pairs > 1 {
            Err(error("ERR INCR option supports a single increment-element pair"))
        } else {
            Ok(())
        }
    }

    /// Returns a member's new score, or `None` if an option prevents the update.
    fn decide(self, before: Option<f64>, given: f64) -> Result<Option<f64>> {
        let Some(before) = before else { return Ok((!self.only_known).then_some(given)) };
        let score = if self.increments { before + given } else { given };
        if score.is_nan() && !self.only_new {
            return Err(error("ERR resulting score is not a number (NaN)"));
        }
        let is_refused = self.only_new || (self.only_greater && score <= before) || (self.only_less && score >= before);
        Ok((!is_refused).then_some(score))
    }
}

/// Consumes the next argument if it is one of these keywords, and sets its flag.
pub(crate) fn raise<const N: usize>(args: &mut Args<'_>, flags: [(&str, &mut bool); N]) -> bool {
    flags.into_iter().find(|(word, _)| args.keyword(word)).map(|(_, flag)| *flag = true).is_some()
}

pub(super) fn zadd(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut flags = Flags { increments: args.name() == "zincrby", ..Flags::default() };
    while flags.take_common(&mut args) || flags.take_other(&mut args) {}
    let pairs = args.pairs().ok().filter(|pairs| !pairs.is_empty()).ok_or(SYNTAX)?;
    flags.check(pairs.len())?;
    let member = |[score, member]: &[Bytes; 2]| Ok((member.clone(), float(score).ok_or(NOT_FLOAT)?));
    add(db, key, flags, &pairs.iter().map(member).collect::<Result<Vec<_>>>()?)
}

/// Sets the scores that the flags permit, and returns the reply of ZADD.
pub(crate) fn add(db: &mut Db, key: &Bytes, flags: Flags, members: &[Member]) -> Result<Reply> {
    let mut set = SortedSet::or_new(db, key)?;
    let (mut added, mut changed) = (0, 0);
    let mut last = None;
    for (member, given) in members {
        let before = set.score(member)?;
        last = flags.decide(before, *given)?;
        if let Some(score) = last.filter(|_| last != before) {
            set.put(member, score)?;
            added += u64::from(before.is_none());
            changed += 1;
        }
    }
    let count = if flags.counts_changed { changed } else { added };
    if changed > 0 {
        db.notify('z', if flags.increments { "zincr" } else { "zadd" }, key);
    }
    Ok(if flags.increments { last.into() } else { count.into() })
}
