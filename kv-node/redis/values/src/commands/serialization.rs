//! DUMP and RESTORE, which exchange single values with Redis and Valkey in their RDB format.
//!
//! Invariants: RESTORE stores a value completely or refuses it. It never drops a part that kv cannot store.
//!
//! Not here: the format (kv-dumps); converting streams (`streams::serialized`).

use bytes::Bytes;
use kv_dumps::redis::{Payload, PayloadError, Typed};
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_resp::Reply;

use super::commands;
use super::sorted_sets::scored::SortedSet;
use super::streams::serialized;
use crate::args::Args;
use crate::db::{Db, Expiry};
use crate::errors::{CommandError, Result, SYNTAX, damaged, error};
use crate::spec::Keys;
use crate::value::Kind;

commands! {
    "dump" 2 Reads Keys::FIRST => dump, "key", "Serializes a value in the format of Redis, without its TTL.";
    "restore" -4 Writes + DenyOom Keys::FIRST => restore,
        "key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
        "Creates a key from the result of DUMP. IDLETIME and FREQ have no effect.";
}

/// The memory limit for decoding one payload.
pub(super) const DECODED_BYTES_MAX: u64 = 256 << 20;

/// Returns the error reply for a payload that cannot be read.
pub(super) fn refusal(why: PayloadError) -> CommandError {
    match why {
        PayloadError::Footer => error("ERR DUMP payload version or checksum are wrong"),
        PayloadError::Malformed => error("ERR Bad data format"),
        PayloadError::TooLarge => CommandError::Abort(format!(
            "ERR the payload needs more than {} MiB of memory: copy the value in parts",
            DECODED_BYTES_MAX >> 20
        )),
    }
}

fn dump(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let Some(kind) = db.kind(key)? else { return Ok(Reply::Null) };
    Ok(Payload::write(&read(db, key, kind)?).ok_or_else(damaged)?.into())
}

/// Reads the whole value of an existing key.
fn read(db: &mut Db, key: &Bytes, kind: Kind) -> Result<Typed> {
    Ok(match kind {
        Kind::String => Typed::String(db.string(key)?.ok_or_else(damaged)?),
        Kind::List => {
            let entries = db.collection(key, kind)?.ok_or_else(damaged)?.main.range(0..u64::MAX)?;
            Typed::List(entries.into_iter().map(|(_, element)| element).collect())
        }
        Kind::Set => {
            let entries = db.collection(key, kind)?.ok_or_else(damaged)?.table().all()?;
            Typed::Set(entries.into_iter().map(|(member, _)| member).collect())
        }
        Kind::SortedSet => Typed::SortedSet(SortedSet::of(db, key)?.ok_or_else(damaged)?.range(0..u64::MAX)?),
        Kind::Hash => {
            let mut hash = db.hash(key)?.ok_or_else(damaged)?;
            let fields = hash.all()?.into_iter().map(|(name, value)| hash.deadline(&name).map(|at| (name, value, at)));
            Typed::Hash(fields.collect::<Result<_>>()?)
        }
        Kind::Stream => Typed::Stream(Box::new(serialized::read(db, key)?)),
    })
}

#[derive(Default)]
struct RestoreOptions {
    replaces: bool,
    is_absolute: bool,
}

impl RestoreOptions {
    /// IDLETIME and FREQ are only validated, because they serve eviction.
    fn parse(mut args: Args<'_>) -> Result<Self> {
        let mut options = Self::default();
        let mut has_idle_time = false;
        let mut has_frequency = false;
        while !args.is_empty() {
            if args.keyword("REPLACE") {
                options.replaces = true;
            } else if args.keyword("ABSTTL") {
                options.is_absolute = true;
            } else if !has_frequency && args.keyword("IDLETIME") {
                u64::try_from(args.integer()?).map_err(|_| error("ERR Invalid IDLETIME value, must be >= 0"))?;
                has_idle_time = true;
            } else if !has_idle_time && args.keyword("FREQ") {
                u8::try_from(args.integer()?).map_err(|_| error("ERR Invalid FREQ value, must be >= 0 and <= 255"))?;
                has_frequency = true;
            } else {
                return Err(SYNTAX);
            }
        }
        Ok(options)
    }
}

fn restore(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let ttl = args.integer();
    let payload = args.take()?;
    let options = RestoreOptions::parse(args)?;
    if db.kind(key)?.is_some() && !options.replaces {
        return Err(error("BUSYKEY Target key name already exists."));
    }
    let ttl = u64::try_from(ttl?).map_err(|_| error("ERR Invalid TTL value, must be >= 0"))?;
    let payload = Payload::read_untrusted(payload, DECODED_BYTES_MAX).map_err(refusal)?;
    check_supported(db, &payload)?;

    let now = db.now();
    let expires = (ttl != 0).then_some(if options.is_absolute { ttl } else { now.saturating_add(ttl) });
    let is_over = |expires: Option<u64>| expires.is_some_and(|at| at <= now);
    let has_expired =
        is_over(expires) || matches!(&payload.value, Typed::Hash(fields) if fields.iter().all(|(.., at)| is_over(*at)));
    let existed = db.delete(key)?;
    if !has_expired {
        write(db, key, payload.value)?;
        db.set_expiry(key, expires)?;
        db.notify('g', "restore", key);
    } else if existed {
        db.notify('g', "del", key);
    }
    Ok(Reply::OK)
}

fn check_supported(db: &Db, payload: &Payload) -> Result<()> {
    let unsupported = match &payload.value {
        Typed::Unread(what) => *what,
        Typed::Stream(_) if payload.had_idempotency => "a stream with idempotency state (IDMP)",
        Typed::Stream(stream) if serialized::has_released_entries(stream) => "a stream with released entries (XNACK)",
        Typed::Hash(fields) if fields.iter().any(|(.., expires)| expires.is_some()) => {
            return db.require_new_formats("hash field expiry");
        }
        Typed::String(_) | Typed::List(_) | Typed::Set(_) | Typed::SortedSet(_) | Typed::Hash(_) | Typed::Stream(_) => {
            return Ok(());
        }
    };
    Err(format!("ERR the payload holds {unsupported}, which is not supported").into())
}

/// Stores a supported value under a key that does not exist.
fn write(db: &mut Db, key: &Bytes, value: Typed) -> Result<()> {
    match value {
        Typed::String(string) => db.set_string(key, string, Expiry::Never),
        Typed::List(elements) => {
            let list = &mut db.collection_or_new(key, Kind::List)?.main;
            elements.into_iter().try_for_each(|element| list.insert_at(u64::MAX, (Bytes::new(), element)))
        }
        Typed::Set(members) => {
            let mut table = db.collection_or_new(key, Kind::Set)?.table();
            members.into_iter().try_for_each(|member| table.put(&member, Bytes::new()).map(drop))
        }
        Typed::SortedSet(members) => {
            let mut set = SortedSet::or_new(db, key)?;
            members.into_iter().try_for_each(|(member, score)| set.put(&member, score))
        }
        Typed::Hash(fields) => db.edit_hash(key, |hash| {
            for (name, value, expires) in fields {
                hash.put(&name, value)?;
                if let Some(at) = expires {
                    hash.expire_at(&name, at.min(EXPIRES_MS_MAX))?;
                }
            }
            Ok(())
        }),
        Typed::Stream(stream) => serialized::write(db, key, *stream),
        Typed::Unread(_) => Err(damaged()),
    }
}

#[cfg(test)]
mod tests;
