//! The table of Redis data commands and their dispatcher. Each data type has its own module.
//!
//! Invariants: a command validates all its arguments and keys before it changes anything. It does so in the same order
//! as Redis, so that it returns the same error.

mod scripts;
mod serialization;
mod streams;
mod geo;
mod sort;
mod sorted_sets;
mod sets;
mod hashes;
mod lists;
mod hyperloglog;
mod bits;
mod strings;
mod expiry;
mod keys;
mod server;
mod lookups;

use std::sync::LazyLock;

use bytes::Bytes;
use kv_resp::Reply;

pub use self::streams::BlockingClaim;
use crate::args::Args;
use crate::db::{Db, denied};
use crate::errors::{CommandError, Result, TOO_LONG};
use crate::spec::{Spec, Table};

/// A command's implementation, which receives the arguments after the name.
type Run = fn(&mut Db, Args<'_>) -> Result<Reply>;

/// One row of a command table.
type Command = (Spec, Run);

/// Declares a command table. Each row is `name arity effect [+ flag] keys => function, syntax, summary;`.
macro_rules! commands {
    ($(
        $name:literal $arity:literal $effect:ident $(+ $flag:ident)* $keys:expr
            => $run:expr, $syntax:literal, $summary:literal;
    )+) => {
        pub(super) const COMMANDS: &[$crate::commands::Command] = &[$((
            $crate::spec::Spec {
                name: $name,
                arity: $arity,
                effect: $crate::spec::Effect::$effect,
                flags: &[$($crate::spec::Flag::$flag),*],
                keys: $keys,
                syntax: $syntax,
                summary: $summary,
            },
            $run,
        ),)+];
    };
}
pub(crate) use commands;

/// The command tables, each with the group that COMMAND DOCS reports.
const GROUPS: [(&str, &[Command]); 16] = [
    ("string", strings::COMMANDS),
    ("bitmap", bits::COMMANDS),
    ("hyperloglog", hyperloglog::COMMANDS),
    ("generic", keys::COMMANDS),
    ("generic", expiry::COMMANDS),
    ("generic", sort::COMMANDS),
    ("generic", serialization::COMMANDS),
    ("hash", hashes::COMMANDS),
    ("list", lists::COMMANDS),
    ("set", sets::COMMANDS),
    ("sorted-set", sorted_sets::COMMANDS),
    ("geo", geo::COMMANDS),
    ("stream", streams::COMMANDS),
    ("scripting", scripts::COMMANDS),
    ("scripting", scripts::FUNCTION_COMMANDS),
    ("server", server::COMMANDS),
];

static TABLE: LazyLock<Table<Run>> = LazyLock::new(|| GROUPS.iter().flat_map(|(_, group)| *group).copied().collect());

/// Returns the group and specification of every command.
pub fn specs() -> impl Iterator<Item = (&'static str, &'static Spec)> {
    GROUPS.into_iter().flat_map(|(group, commands)| commands.iter().map(move |(spec, _)| (group, spec)))
}

/// Looks up the command that `words` invoke, and checks its arity.
pub fn find(words: &[Bytes]) -> Result<&'static Spec> {
    TABLE.find(words).map(|(spec, _)| spec)
}

/// Returns whether `words` invoke a known command, even if with the wrong number of arguments.
pub(crate) fn is_known(words: &[Bytes]) -> bool {
    TABLE.contains(words)
}

/// Runs one command. An error that aborts the whole job is recorded in `db`, and the reply is then a placeholder error.
pub(crate) fn call(db: &mut Db, words: &[Bytes]) -> Reply {
    let ended = || Reply::error("ERR the transaction was aborted");
    if db.has_failed() {
        return ended();
    }
    // A script's commands are judged one by one.
    let caller_needs_storage = db.needs_storage;
    let ran = TABLE.find(words).and_then(|(spec, run)| {
        // Catch most permission errors before any change, because aborting after a change makes the whole round run
        // again.
        if spec.effect.writes()
            && let Some(key) = spec.keys.first(words).filter(|key| !db.may_write(key))
            && !spec.keys.of(words).iter().any(|key| db.may_write(key))
        {
            return Err(denied(key));
        }
        db.needs_storage = spec.needs_storage(words);
        db.begin_command();
        let reply = run(db, Args::new(spec.name, words.get(spec.name_words()..).unwrap_or_default()));
        lookups::count(db, spec, words);
        reply
    });
    let settled = db.settle().and(ran);
    db.needs_storage = caller_needs_storage;
    match settled {
        Ok(reply) => reply,
        // Redis would accept this value, so no application expects its transaction to continue without it.
        Err(CommandError::Error(text)) if CommandError::Error(text.clone()) == TOO_LONG => {
            db.fail(CommandError::Abort(text.into_owned()));
            ended()
        }
        Err(CommandError::Error(text)) => Reply::Error(text),
        Err(fault) => {
            db.fail(fault);
            ended()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{Effect, Flag};

    #[test]
    fn every_command_is_found_in_any_case_and_under_no_other_name() {
        for (_, spec) in specs() {
            let call = |name: &str, separator| {
                let mut words: Vec<Bytes> = name.split(separator).map(|word| word.to_owned().into()).collect();
                words.resize(words.len().max(spec.arity.unsigned_abs() as usize), "0".into());
                find(&words).ok().map(|found| found.name)
            };
            assert_eq!([call(spec.name, '|'), call(&spec.name.to_uppercase(), '|')], [Some(spec.name); 2]);
            assert_eq!(call(&format!("{}\0", spec.name), '|'), None, "{}", spec.name);
            assert_eq!(call(spec.name, ' ').is_some(), spec.name_words() == 1, "{}", spec.name);
        }
    }

    #[test]
    fn a_command_that_may_store_its_result_needs_storage_only_if_it_does() {
        for query in ["SORT a GET store", "GEORADIUS a 0 0 1 km", "GEORADIUSBYMEMBER a store 1 km"] {
            let commands = crate::memory::job(&[query, &format!("{query} STORE a")]).commands;
            let needs = commands.iter().map(|command| find(&command.words).unwrap().needs_storage(&command.words));
            assert_eq!(needs.collect::<Vec<_>>(), [false, true], "{query}");
        }
    }

    #[test]
    fn clients_know_which_commands_are_read_only() {
        let scripting = "
            eval_ro evalsha_ro fcall_ro function|dump function|help function|list function|stats script|exists
            script|help";
        for (_, spec) in specs() {
            let has_effect = spec.effect.writes() || spec.effect == Effect::Script || spec.name.ends_with("publish");
            let expected = !has_effect || scripting.split_whitespace().any(|name| name == spec.name);
            let words: Vec<String> = spec.name.split('|').map(str::to_uppercase).collect();
            assert_eq!(kv_resp::is_read_only(&words), expected, "{}", spec.name);
        }
    }

    /// A new write command must either declare `DenyOom` or be added to this list.
    #[test]
    fn only_the_listed_write_commands_are_exempt_from_the_storage_quota() {
        let exempt = "
            blmove getex hexpire hexpireat hgetdel hgetex hpersist hpexpire hpexpireat lmove persist rename renamenx
            smove xackdel xdelex xgroup|setid
            fcall_ro function|delete function|dump function|flush function|help function|kill function|list
            function|stats
            blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin del evalsha_ro expire expireat flushdb getdel
            hdel lmpop lpop lrem ltrim move pexpire pexpireat rpop rpoplpush script|exists script|flush script|help
            script|kill spop srem swapdb unlink xack xdel xgroup|delconsumer xgroup|destroy xtrim zmpop zpopmax
            zpopmin zrem zremrangebylex zremrangebyrank zremrangebyscore
            delex delifeq";
        for (_, spec) in specs() {
            let may_write = spec.effect.writes() || spec.effect == Effect::Script;
            let is_exempt = exempt.split_whitespace().any(|name| name == spec.name);
            assert_eq!(spec.flags.contains(&Flag::DenyOom), may_write && !is_exempt, "{}", spec.name);
        }
    }
}
