//! Compare-and-set and compare-and-delete for strings: the conditions of SET, MSETEX, DELEX and DELIFEQ, and the digests
//! that they compare.

use bytes::Bytes;
use kv_resp::Reply;

use crate::args::{Args, wrong_number};
use crate::db::Db;
use crate::errors::{Result, error};
use crate::value::Kind;

/// An option that makes a write conditional. A missing key is unequal to every value and digest.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition<'a> {
    Absent,
    Exists,
    Equal(&'a Bytes),
    NotEqual(&'a Bytes),
    DigestEqual(&'a Bytes),
    DigestNotEqual(&'a Bytes),
}

impl<'a> Condition<'a> {
    /// Parses the next argument if it is a condition.
    pub(super) fn parse(args: &mut Args<'a>, may_compare: bool) -> Result<Option<Self>> {
        if args.keyword("NX") {
            Ok(Some(Self::Absent))
        } else if args.keyword("XX") {
            Ok(Some(Self::Exists))
        } else if may_compare {
            Self::parse_comparison(args)
        } else {
            Ok(None)
        }
    }

    fn parse_comparison(args: &mut Args<'a>) -> Result<Option<Self>> {
        Ok(Some(if args.keyword("IFEQ") {
            Self::Equal(args.take()?)
        } else if args.keyword("IFNE") {
            Self::NotEqual(args.take()?)
        } else if args.keyword("IFDEQ") {
            Self::DigestEqual(args.take()?)
        } else if args.keyword("IFDNE") {
            Self::DigestNotEqual(args.take()?)
        } else {
            return Ok(None);
        }))
    }

    pub(super) fn holds(self, db: &mut Db, key: &Bytes) -> Result<bool> {
        Ok(match self {
            Self::Absent => db.kind(key)?.is_none(),
            Self::Exists => db.kind(key)?.is_some(),
            Self::Equal(value) => db.string_len(key)? == Some(value.len()) && db.string(key)?.as_ref() == Some(value),
            Self::NotEqual(value) => !Self::Equal(value).holds(db, key)?,
            Self::DigestEqual(expected) => has_digest(db, key, expected)?,
            Self::DigestNotEqual(unexpected) => !has_digest(db, key, unexpected)?,
        })
    }
}

pub(super) fn digest(db: &mut Db, key: &Bytes) -> Result<Option<String>> {
    Ok(db.string_hash(key)?.map(|hash| format!("{hash:016x}")))
}

/// Like Redis, checks only the length of `expected`, and only if the key exists.
fn has_digest(db: &mut Db, key: &Bytes, expected: &[u8]) -> Result<bool> {
    let Some(actual) = digest(db, key)? else { return Ok(false) };
    if actual.len() != expected.len() {
        return Err(error("ERR must be exactly 16 hexadecimal characters"));
    }
    Ok(expected.eq_ignore_ascii_case(actual.as_bytes()))
}

/// Implements DELEX.
pub(super) fn delete(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let condition = match args.rest().len() {
        0 => Condition::Exists,
        2 => match db.kind(key)? {
            None => return Ok(false.into()),
            Some(Kind::String) => Condition::parse_comparison(&mut args)?
                .ok_or(error("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?,
            Some(_) => return Err(error("ERR Key should be of string type if conditions are specified")),
        },
        _ => return Err(wrong_number(args.name())),
    };
    delete_if(db, key, condition)
}

pub(super) fn delete_if_equal(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    delete_if(db, args.take()?, Condition::Equal(args.take()?))
}

fn delete_if(db: &mut Db, key: &Bytes, condition: Condition<'_>) -> Result<Reply> {
    let is_deleted = condition.holds(db, key)? && db.delete(key)?;
    if is_deleted {
        db.notify('g', "del", key);
    }
    Ok(is_deleted.into())
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use kv_proto::pb::redis::v1::{Job, Rights};
    use kv_proto::pb::v1::UserRange;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::memory::{Memory, job};
    use crate::round::Context;

    /// What Redis 8.8 returns for the string `x`.
    const DIGEST_OF_X: &str = "eaf06c6480b2cd11";

    #[test]
    fn writes_compare_values_and_digests() {
        let memory = Memory::default();
        let refused = |text: &'static str| Reply::error(text);
        memory.run("RPUSH list x");
        for (line, expected) in [
            ("DIGEST a", Reply::Null),
            ("DELEX a IFNE x", Reply::Integer(0)),
            ("SET a x IFDEQ #", Reply::Null),
            ("SET a x IFDNE short", Reply::OK),
            ("DIGEST a", DIGEST_OF_X.into()),
            ("SET a y IFDNE # GET", "x".into()),
            ("SET a y IFDNE short GET", refused("ERR must be exactly 16 hexadecimal characters")),
            ("DELEX a IFEQ y", Reply::Integer(0)),
            ("DELEX a IFDNE #", Reply::Integer(0)),
            ("DELEX a NX x", refused("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")),
            ("DELEX a IFEQ", refused("ERR wrong number of arguments for 'delex' command")),
            ("SET a y IFDEQ EAF06C6480B2CD11", Reply::OK),
            ("DELEX a IFDEQ #", Reply::Integer(0)),
            ("DELEX a IFDNE #", Reply::Integer(1)),
            ("DELEX list IFNE y", refused("ERR Key should be of string type if conditions are specified")),
            ("DELEX list", Reply::Integer(1)),
        ] {
            assert_eq!(memory.run(&line.replace('#', DIGEST_OF_X)), expected, "{line}");
        }
    }

    #[test]
    fn a_deletion_needs_both_permissions_and_notifies() {
        let memory = Memory::default();
        memory.run("SET a x");
        let context = Context { notifications: "Eg".to_owned(), ..Context::default() };
        let run = |line, [read, write]: [usize; 2]| {
            let all = |count| vec![UserRange::default(); count];
            let rights = Some(Rights { read: all(read), write: all(write), ..Rights::default() });
            memory.execute(Job { rights, ..job(&[line]) }, &context)
        };
        for (line, rights) in
            [("DELEX a IFEQ x", [1, 0]), ("DELEX a IFEQ x", [0, 1]), ("DIGEST a", [0, 1]), ("SET a y IFDNE 0", [0, 1])]
        {
            assert!(matches!(run(line, rights).reply, Reply::Error(text) if text.starts_with("NOPERM")), "{line}");
        }
        assert!(run("DELEX a IFNE x", [1, 1]).publications.is_empty());
        assert_eq!(run("DELEX a IFEQ x", [1, 1]).publications[0].channel, "__keyevent@0__:del");
    }

    #[test]
    fn a_long_string_is_hashed_without_keeping_its_pages() -> Result<()> {
        let memory = Memory::default();
        // The chunks between the two writes are stored shorter than their size.
        memory.run(&format!("SET a {}", "x".repeat(1_200_000)));
        memory.run("SETRANGE a 2000000 y");
        let Reply::Bulk(string) = memory.run("GET a") else { panic!("the string exists") };
        let mut db = Db::new(Rc::new(memory.clone()), Context::default());
        assert_eq!(db.string_hash(&"a".into())?, Some(xxh3_64(&string)));
        assert!(db.weight().1 < 1 << 16);

        let changed = format!("{:016x}", xxh3_64(&[&string[..], b"z"].concat()));
        let transaction = job(&["APPEND a z", &format!("DELEX a IFDEQ {changed}")]);
        let replies = memory.execute(transaction, &Context::default()).reply;
        assert_eq!(replies, Reply::array([2_000_002_i64, 1]));
        Ok(())
    }
}
