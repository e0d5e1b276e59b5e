//! Classifies the commands of a Redis replication stream, and rewrites them as commands that a client may send.
//!
//! Not here: commands newer than Redis 7.2 (`equivalents`), sending commands (`writer`), why expiry times are shifted
//! (`deferred_expiry`).

use bytes::Bytes;

use super::deferred_expiry::DeferredExpiries;
use super::equivalents::{Translation, translate};
use crate::commands::data::redis::replies::{Words, words};

/// The meaning of a command in the replication stream.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReplicatedCommand {
    /// A command that changes no key.
    None,
    Select(u64),
    Multi,
    Exec,
    FlushDatabase,
    FlushAll,
    /// Function libraries were changed. At the source they belong to no database.
    Functions(Words),
    /// A write to the selected database.
    Write(Words),
}

/// Classifies a command and converts its name to upper case.
pub(crate) fn classify(mut words: Words) -> ReplicatedCommand {
    let Some(name) = words.first_mut() else { return ReplicatedCommand::None };
    *name = name.to_ascii_uppercase().into();
    match &*name.clone() {
        b"PING" | b"REPLCONF" | b"PUBLISH" | b"SPUBLISH" | b"SCRIPT" => ReplicatedCommand::None,
        b"SELECT" => ReplicatedCommand::Select(words.get(1).and_then(|number| parsed(number)).unwrap_or(u64::MAX)),
        b"MULTI" => ReplicatedCommand::Multi,
        b"EXEC" => ReplicatedCommand::Exec,
        b"FLUSHDB" => ReplicatedCommand::FlushDatabase,
        b"FLUSHALL" => ReplicatedCommand::FlushAll,
        b"FUNCTION" => ReplicatedCommand::Functions(replacing(words)),
        _ => ReplicatedCommand::Write(words),
    }
}

/// Makes a FUNCTION command overwrite the libraries that an earlier import has left.
fn replacing(words: Words) -> Words {
    match words.as_slice() {
        [name, verb, code] if verb.eq_ignore_ascii_case(b"LOAD") => words![name, verb, "REPLACE", code],
        [name, verb, payload, policy @ ..]
            if verb.eq_ignore_ascii_case(b"RESTORE")
                && policy.iter().all(|word| word.eq_ignore_ascii_case(b"APPEND")) =>
        {
            words![name, verb, payload, "REPLACE"]
        }
        _ => words,
    }
}

/// Returns the commands that replace a write, with their expiry times deferred.
pub(crate) fn rewritten(words: Words, database: u64, expiries: &mut DeferredExpiries, now_ms: u64) -> Translation {
    let Translation { commands, losses } = translate(words);
    let commands = commands.into_iter().map(|words| with_deferred_expiry(words, database, expiries, now_ms)).collect();
    Translation { commands, losses }
}

fn with_deferred_expiry(words: Words, database: u64, expiries: &mut DeferredExpiries, now_ms: u64) -> Words {
    let [name, key, rest @ ..] = words.as_slice() else { return words };
    let mut defer =
        |unit: &[u8], amount: &Bytes| Some(expiries.defer(database, key, expiry_ms(unit, amount, now_ms)?).to_string());
    let changed = match (&**name, rest) {
        // Conditions are dropped, since a command is replicated only if they held. Servers before Redis 7 send relative
        // times.
        (b"EXPIRE" | b"PEXPIRE" | b"EXPIREAT" | b"PEXPIREAT", [amount, ..]) => {
            defer(name, amount).map(|at| words!["PEXPIREAT", key, at])
        }
        (b"SETEX" | b"PSETEX", [amount, value]) => defer(name, amount).map(|at| words!["SET", key, value, "PXAT", at]),
        (b"SET", [value, unit, amount]) => {
            defer(unit, amount).map(|at| vec![name.clone(), key.clone(), value.clone(), "PXAT".into(), at.into()])
        }
        (b"HEXPIRE" | b"HPEXPIRE" | b"HEXPIREAT" | b"HPEXPIREAT", [amount, fields @ ..]) => {
            let at = expiry_ms(&name.slice(1..), amount, now_ms).map(|at| expiries.defer_field(database, key, at));
            at.map(|at| [words!["HPEXPIREAT", key, at.to_string()], fields.to_vec()].concat())
        }
        (b"RENAME" | b"RENAMENX" | b"COPY", [to, ..]) => {
            expiries.pass_on(database, key, to);
            None
        }
        (b"DEL" | b"UNLINK", _) => {
            words.iter().skip(1).for_each(|key| expiries.forget(database, key));
            None
        }
        _ => None,
    };
    changed.unwrap_or(words)
}

/// Converts an expiry argument to Unix milliseconds. Returns `None` if `unit` is not an expiry command or option.
fn expiry_ms(unit: &[u8], amount: &[u8], now_ms: u64) -> Option<u64> {
    let (factor, from) = match unit.to_ascii_uppercase().as_slice() {
        b"EX" | b"EXPIRE" | b"SETEX" => (1000, now_ms),
        b"PX" | b"PEXPIRE" | b"PSETEX" => (1, now_ms),
        b"EXAT" | b"EXPIREAT" => (1000, 0),
        b"PXAT" | b"PEXPIREAT" => (1, 0),
        _ => return None,
    };
    Some(from.saturating_add_signed(parsed::<i64>(amount)?.saturating_mul(factor)))
}

/// Returns whether a write of this database also reads or changes another one.
pub(super) fn spans_databases(words: &[Bytes], database: u64) -> bool {
    match words.first().map(|name| &**name) {
        Some(b"MOVE" | b"SWAPDB") => true,
        Some(b"COPY") => {
            let mut options = words.iter().skip(3).zip(words.iter().skip(4));
            options.any(|(option, number)| option.eq_ignore_ascii_case(b"DB") && parsed(number) != Some(database))
        }
        Some(_) | None => false,
    }
}

fn parsed<T: std::str::FromStr>(word: &[u8]) -> Option<T> {
    std::str::from_utf8(word).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(line: &'static str) -> String {
        let words = rewritten(line.split(' ').map(Bytes::from).collect(), 0, &mut DeferredExpiries::default(), 5000);
        let words = words.commands.concat();
        words.iter().map(|word| String::from_utf8_lossy(word)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn every_way_to_expire_becomes_a_moment_that_is_held_back() {
        let at = DeferredExpiries::default().defer(0, b"k", 7000);
        for line in ["SET k v ex 2", "SET k v NX PXAT 7000", "SETEX k 2 v", "PSETEX k 2000 v", "MSETEX 1 k v XX EXAT 7"]
        {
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

    #[test]
    fn a_copy_spans_databases_only_if_it_names_another() {
        assert!(spans_databases(&["COPY", "a", "b", "REPLACE", "db", "4"].map(Bytes::from), 3));
        assert!(!spans_databases(&["COPY", "a", "b", "DB", "3", "REPLACE"].map(Bytes::from), 3));
        assert!(!spans_databases(&["COPY", "db", "db"].map(Bytes::from), 3));
    }
}
