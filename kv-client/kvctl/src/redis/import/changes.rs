//! What a server sends to its replicas, as commands that a client may send.
//!
//! Not here: sending them (writer), why moments are changed (held).

use bytes::Bytes;

use super::held::Held;
use crate::redis::replies::{Words, words};

/// What a command of the source means here.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// It changes no key.
    None,
    Select(u64),
    Multi,
    Exec,
    FlushDatabase,
    FlushAll,
    /// A command for the database that was selected.
    Write(Words),
}

/// Tells them apart; names are in capitals afterwards.
pub(super) fn classify(mut words: Words) -> Change {
    let Some(name) = words.first_mut() else { return Change::None };
    *name = name.to_ascii_uppercase().into();
    match &*name.clone() {
        b"PING" | b"REPLCONF" | b"PUBLISH" | b"SPUBLISH" | b"SCRIPT" => Change::None,
        b"SELECT" => Change::Select(words.get(1).and_then(|number| parsed(number)).unwrap_or(u64::MAX)),
        b"MULTI" => Change::Multi,
        b"EXEC" => Change::Exec,
        b"FLUSHDB" => Change::FlushDatabase,
        b"FLUSHALL" => Change::FlushAll,
        _ => Change::Write(words),
    }
}

/// The command to send in the place of a write: its expiry held back, and without what only a replica accepts.
pub(super) fn rewritten(words: Words, database: u64, held: &mut Held, now_ms: u64) -> Words {
    let [name, key, rest @ ..] = words.as_slice() else { return words };
    let mut hold =
        |unit: &[u8], amount: &Bytes| Some(held.hold(database, key, moment(unit, amount, now_ms)?).to_string());
    let changed = match (&**name, rest) {
        // Conditions are left out: a command is sent on only if they held. Times from now come from servers before Redis 7.
        (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT", [amount, ..]) => {
            hold(name, amount).map(|at| words!["PEXPIREAT", key, at])
        }
        (b"SETEX" | b"PSETEX", [amount, value]) => hold(name, amount).map(|at| words!["SET", key, value, "PXAT", at]),
        (b"SET", [value, options @ ..]) => {
            let at = options.iter().zip(options.iter().skip(1)).find_map(|(unit, amount)| hold(unit, amount));
            at.map(|at| vec![name.clone(), key.clone(), value.clone(), "PXAT".into(), at.into()])
        }
        (b"RENAME" | b"RENAMENX" | b"COPY", [to, ..]) => {
            held.pass_on(database, key, to);
            None
        }
        (b"DEL" | b"UNLINK", _) => {
            words.iter().skip(1).for_each(|key| held.forget(database, key));
            None
        }
        // It is sent on only if no key existed, and this can be cut into parts.
        (b"MSETNX", _) => Some([words!["MSET", key], rest.to_vec()].concat()),
        (b"XADD" | b"XTRIM", _) => without_limit(&words),
        _ => None,
    };
    changed.unwrap_or(words)
}

/// In milliseconds since 1970; None if the word names no unit of expiry.
fn moment(unit: &[u8], amount: &[u8], now_ms: u64) -> Option<u64> {
    let (factor, from) = match unit.to_ascii_uppercase().as_slice() {
        b"EX" | b"EXPIRE" | b"SETEX" => (1000, now_ms),
        b"PX" | b"PEXPIRE" | b"PSETEX" => (1, now_ms),
        b"EXAT" | b"EXPIREAT" => (1000, 0),
        b"PXAT" | b"PEXPIREAT" => (1, 0),
        _ => return None,
    };
    Some(from.saturating_add_signed(parsed::<i64>(amount)?.saturating_mul(factor)))
}

/// The source has made an approximate trim exact, and left its LIMIT, which a client may give only with `~`.
fn without_limit(words: &[Bytes]) -> Option<Words> {
    let mut at = 2;
    loop {
        at += match words.get(at)?.to_ascii_uppercase().as_slice() {
            b"LIMIT" => return Some([words.get(..at)?, words.get(at + 2..)?].concat()),
            b"NOMKSTREAM" => 1,
            b"MAXLEN" | b"MINID" if matches!(&**words.get(at + 1)?, b"=" | b"~") => 3,
            b"MAXLEN" | b"MINID" => 2,
            _ => return None,
        };
    }
}

fn parsed<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(line: &'static str) -> String {
        let words = rewritten(line.split(' ').map(Bytes::from).collect(), 0, &mut Held::default(), 5000);
        words.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn every_way_to_expire_becomes_a_moment_that_is_held_back() {
        let at = Held::default().hold(0, b"k", 7000);
        for line in ["SET k v ex 2", "SET k v NX PXAT 7000", "SETEX k 2 v", "PSETEX k 2000 v"] {
            assert_eq!(sent(line), format!("SET k v PXAT {at}"));
        }
        for line in ["EXPIRE k 2", "PEXPIREAT k 7000 GT", "EXPIREAT k 7"] {
            assert_eq!(sent(line), format!("PEXPIREAT k {at}"));
        }
        assert_eq!(sent("SET k ex KEEPTTL"), "SET k ex KEEPTTL");
    }

    #[test]
    fn an_exact_trim_loses_its_limit_and_a_field_of_that_name_stays() {
        assert_eq!(sent("XADD s MAXLEN = 5 LIMIT 100 1-1 limit 3"), "XADD s MAXLEN = 5 1-1 limit 3");
        assert_eq!(sent("XADD s 1-1 limit 3"), "XADD s 1-1 limit 3");
    }
}
