//! The commands that read or change the TTL of hash fields: HEXPIRE, HTTL, HPERSIST, HGETEX, HSETEX and their variants.
//!
//! Not here: removing fields once they have expired (`db::field_expiry`).

use bytes::Bytes;
use kv_resp::Reply;

use super::options::{AccessOptions, conditional_fields, deadline, only_fields};
use crate::args::Args;
use crate::commands::expiry::Unit;
use crate::db::{Db, Expiry};
use crate::errors::Result;
use crate::value::hash::Hash;

// The replies for a single field.
const NO_FIELD: Reply = Reply::Integer(-2);
const NO_TTL: Reply = Reply::Integer(-1);
const UNCHANGED: Reply = Reply::Integer(0);
const CHANGED: Reply = Reply::Integer(1);
const DELETED: Reply = Reply::Integer(2);

/// One change of TTL that a command applies to several fields.
struct TtlChange {
    expiry: Expiry,
    /// The keyspace event, once a field has changed.
    event: Option<&'static str>,
}

impl TtlChange {
    fn new(db: &Db, expiry: Expiry) -> Result<Self> {
        if matches!(expiry, Expiry::At(_)) {
            db.require_new_formats("hash field expiry")?;
        }
        Ok(Self { expiry, event: None })
    }

    /// Changes a live field, and returns the reply for it.
    fn apply(&mut self, hash: &mut Hash<'_>, field: &[u8]) -> Result<Reply> {
        let (event, reply) = match self.expiry {
            Expiry::Keep => return Ok(UNCHANGED),
            Expiry::Never => match hash.take_deadline(field)? {
                Some(_) => ("hpersist", CHANGED),
                None => return Ok(NO_TTL),
            },
            Expiry::At(at) => {
                let remains = hash.expire_at(field, at)?;
                if remains { ("hexpire", CHANGED) } else { ("hdel", DELETED) }
            }
        };
        self.event = Some(event);
        Ok(reply)
    }

    fn notify(self, db: &mut Db, key: &Bytes) {
        if let Some(event) = self.event {
            db.notify('h', event, key);
        }
    }
}

/// Returns an array with the reply of `visit` for each live field and its value, and `missing` for the others.
fn each_field(
    hash: &mut Hash<'_>,
    fields: &[Bytes],
    missing: &Reply,
    mut visit: impl FnMut(&mut Hash<'_>, &[u8], Bytes) -> Result<Reply>,
) -> Result<Reply> {
    let replies = fields.iter().map(|field| match hash.get(field)? {
        Some(value) => visit(hash, field, value),
        None => Ok(missing.clone()),
    });
    replies.collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn expire(db: &mut Db, mut args: Args<'_>, unit: Unit) -> Result<Reply> {
    let key = args.take()?;
    db.hash(key)?;
    let at = deadline(&mut args, unit, db.now())?;
    let (condition, fields) = conditional_fields(args)?;
    let mut change = TtlChange::new(db, Expiry::At(at))?;
    let reply = db.edit_hash(key, |hash| {
        each_field(hash, fields, &NO_FIELD, |hash, field, _| {
            let before = hash.deadline(field)?;
            let holds = condition.is_none_or(|condition| condition.holds(before, at));
            if holds { change.apply(hash, field) } else { Ok(UNCHANGED) }
        })
    })?;
    change.notify(db, key);
    Ok(reply)
}

pub(super) fn read_expiry(db: &mut Db, mut args: Args<'_>, unit: Unit) -> Result<Reply> {
    let now = db.now();
    let hash = db.hash(args.take()?)?;
    let fields = only_fields(args)?;
    let Some(mut hash) = hash else { return Ok(Reply::Array(vec![NO_FIELD; fields.len()])) };
    each_field(&mut hash, fields, &NO_FIELD, |hash, field, _| {
        Ok(hash.deadline(field)?.map_or(NO_TTL, |at| unit.rounded_up(at, now).into()))
    })
}

pub(super) fn persist(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    db.hash(key)?;
    let fields = only_fields(args)?;
    let mut change = TtlChange::new(db, Expiry::Never)?;
    let reply =
        db.edit_hash(key, |hash| each_field(hash, fields, &NO_FIELD, |hash, field, _| change.apply(hash, field)))?;
    change.notify(db, key);
    Ok(reply)
}

pub(super) fn get_and_expire(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    db.hash(key)?;
    let options = AccessOptions::parse(args, db.now())?;
    let mut change = TtlChange::new(db, options.expiry.unwrap_or(Expiry::Keep))?;
    let reply = db.edit_hash(key, |hash| {
        each_field(hash, options.words, &Reply::Null, |hash, field, value| {
            change.apply(hash, field).map(|_| value.into())
        })
    })?;
    change.notify(db, key);
    // Bound the reply, because a field with a long value may be requested many times.
    db.hold(reply.bytes()).map(|()| reply)
}

pub(super) fn set_and_expire(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let options = AccessOptions::parse(args, db.now())?;
    let (pairs, _) = options.words.as_chunks::<2>();
    let exists = db.hash(key)?.is_some();
    let mut change = TtlChange::new(db, options.expiry.unwrap_or(Expiry::Never))?;
    if options.key_exists.is_some_and(|wanted| wanted != exists) {
        return Ok(UNCHANGED);
    }
    if let Some(wanted) = options.fields_exist {
        for [field, _] in pairs {
            if super::get(db, key, field)?.is_some() != wanted {
                return Ok(UNCHANGED);
            }
        }
    }
    db.edit_hash(key, |hash| {
        for [field, value] in pairs {
            hash.put(field, value.clone())?;
            change.apply(hash, field)?;
        }
        Ok(())
    })?;
    db.notify('h', "hset", key);
    if options.expiry.is_some() {
        change.notify(db, key);
    }
    Ok(CHANGED)
}
