//! Classifies the commands of a Redis replication stream, and rewrites them as commands that a client may send.
//!
//! Not here: commands newer than Redis 7.2 (`equivalents`), sending commands (`writer`), why expiry times are shifted
//! (`deferred_expiry`), applying writes that span databases (`cross_database`).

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

/// A write that names another database than the selected one.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CrossDatabaseWrite {
    Transfer(Transfer),
    Swap([u64; 2]),
    /// The command has unknown arguments, so it may change any database.
    Unknown,
}

/// A MOVE or COPY. It always replaces the target key, because a primary replicates it only if it was applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Transfer {
    pub(super) is_move: bool,
    /// The database of the source key.
    pub(super) from: u64,
    pub(super) source: Bytes,
    /// The database of the target key.
    pub(super) to: u64,
    pub(super) target: Bytes,
}

impl Transfer {
    pub(super) fn name(&self) -> &'static str {
        if self.is_move { "MOVE" } else { "COPY" }
    }
}

/// Parses a write of this database. Returns `None` if it involves no other database.
pub(super) fn cross_database_write(words: &[Bytes], database: u64) -> Option<CrossDatabaseWrite> {
    let transfer = |is_move: bool, source: &Bytes, target: &Bytes, to: u64| {
        let (source, target) = (source.clone(), target.clone());
        CrossDatabaseWrite::Transfer(Transfer { is_move, from: database, source, to, target })
    };
    let (name, arguments) = words.split_first()?;
    let write = match (&**name, arguments) {
        (b"MOVE", [key, to]) => parsed(to).map(|to| transfer(true, key, key, to)),
        (b"SWAPDB", [first, second]) => {
            parsed(first).zip(parsed(second)).map(|(first, second)| CrossDatabaseWrite::Swap([first, second]))
        }
        (b"MOVE" | b"SWAPDB", _) => None,
        (b"COPY", [source, target, options @ ..]) => match copy_databases(options) {
            Some(named) if named.iter().all(|to| *to == database) => return None,
            named => named.and_then(|mut named| named.pop()).map(|to| transfer(false, source, target, to)),
        },
        _ => return None,
    };
    Some(write.unwrap_or(CrossDatabaseWrite::Unknown))
}

/// Returns the databases in the options of COPY, of which the last counts. Returns `None` if an option is unknown.
fn copy_databases(options: &[Bytes]) -> Option<Vec<u64>> {
    let mut databases = Vec::new();
    let mut options = options.iter();
    while let Some(option) = options.next() {
        match option.to_ascii_uppercase().as_slice() {
            b"DB" => databases.push(parsed(options.next()?)?),
            b"REPLACE" => {}
            _ => return None,
        }
    }
    Some(databases)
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
    fn every_form_of_expiry_becomes_a_deferred_absolute_time() {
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

    fn in_database_3(line: &'static str) -> Option<CrossDatabaseWrite> {
        cross_database_write(&Vec::from_iter(line.split(' ').map(Bytes::from)), 3)
    }

    #[test]
    fn a_copy_spans_databases_only_if_it_names_another() {
        let copy = Transfer { is_move: false, from: 3, source: "a".into(), to: 4, target: "b".into() };
        assert_eq!(in_database_3("COPY a b DB 5 REPLACE db 4"), Some(CrossDatabaseWrite::Transfer(copy)));
        assert_eq!(in_database_3("COPY a b DB 3 REPLACE"), None);
        assert_eq!(in_database_3("COPY db db"), None);
    }

    #[test]
    fn unknown_arguments_may_name_any_database() {
        for line in ["COPY a b NEW", "COPY a b DB", "MOVE a 1 NEW", "MOVE a b", "SWAPDB 1"] {
            assert_eq!(in_database_3(line), Some(CrossDatabaseWrite::Unknown), "{line}");
        }
    }
}
