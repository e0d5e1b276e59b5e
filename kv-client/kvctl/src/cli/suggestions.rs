//! Suggests the kvctl equivalent when the user types a Redis or etcdctl command.
//!
//! Not here: suggestions for misspelt kvctl commands, which clap provides.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands of other tools, each with its kvctl equivalent.
const EQUIVALENTS: &[(&[&str], &str)] = &[
    (&["set", "write"], "put KEY VALUE"),
    (&["setex", "psetex"], "put KEY VALUE --ttl 10s"),
    (&["setnx"], "cas KEY --absent --set VALUE"),
    (&["mset"], "batch FILE --atomic, with a line `put KEY VALUE` for each key"),
    (&["incrby", "increment"], "incr KEY N"),
    (&["decr", "decrby"], "incr KEY -1"),
    (&["append", "getset"], "get KEY -o json, then cas KEY --version N --set VALUE"),
    (&["read", "mget", "exists", "strlen"], "get KEY"),
    (&["delete", "unlink", "rm", "remove"], "del KEY..."),
    (&["keys", "ls", "list"], "scan --keys-only --match 'user:*'"),
    (&["dbsize", "count"], "scan --count"),
    (&["pttl", "expiretime"], "ttl KEY"),
    (&["pexpire", "expireat", "pexpireat"], "expire KEY 10s"),
    (&["multi", "exec", "eval"], "txn FILE"),
    (&["select", "use"], "-k KEYSPACE before or after any command, or use KEYSPACE in the interactive shell"),
    (&["flushdb", "flushall"], "del --all"),
    (&["save", "bgsave", "snapshot"], "backup create TARGET"),
    (&["restore"], "backup restore TARGET"),
    (&["dump"], "export FILE"),
    (&["load"], "import FILE"),
    (&["ping", "endpoint"], "health"),
    (&["info", "cluster"], "status"),
    (&["member", "members"], "node list"),
    (&["alarm", "check"], "doctor"),
    (&["move-leader"], "shard transfer-leader SHARD"),
    (&["redis-benchmark", "benchmark"], "bench put"),
];

/// Replaces clap's spelling suggestions with the equivalent kvctl command, if there is one.
pub(crate) fn translated(mut error: clap::Error) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let is_first = context(ContextKind::Usage).contains("kvctl [OPTIONS]");
    if error.kind() != ErrorKind::InvalidSubcommand || !is_first {
        return error;
    }
    let typed = context(ContextKind::InvalidSubcommand);
    let word = typed.to_lowercase();
    let tip = match equivalent(&word) {
        Some(ours) => format!("the kvctl equivalent is: {ours}"),
        None if word != typed => "commands are lowercase".to_owned(),
        None => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

fn equivalent(word: &str) -> Option<&'static str> {
    EQUIVALENTS.iter().find(|(words, _)| words.contains(&word)).map(|(_, ours)| *ours)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::Cli;

    fn context(line: &str) -> String {
        let error = Cli::typed().try_get_matches_from(line.split(' ')).unwrap_err();
        translated(error).to_string()
    }

    #[test]
    fn commands_of_other_stores_suggest_the_equivalent_command() {
        for line in ["kvctl set a b", "kvctl SET a b", "kvctl -k users set a b"] {
            let text = context(line);
            assert!(text.contains("the kvctl equivalent is: put KEY VALUE\n") && !text.contains("'get'"), "{text}");
        }
        assert!(context("kvctl keys *").contains("scan --keys-only"));
        assert!(context("kvctl GET a").contains("lowercase"));
        assert!(context("kvctl stauts").contains("'status'"), "a misspelt word of ours");
        assert!(!context("kvctl node members").contains("the kvctl equivalent is"), "it is about nodes");
    }

    #[test]
    fn suggestions_shadow_no_command_and_point_to_existing_ones() {
        let ours: Vec<String> = Cli::typed().get_subcommands().map(|command| command.get_name().to_owned()).collect();
        for (words, command) in EQUIVALENTS {
            assert!(words.iter().all(|word| !ours.iter().any(|ours| ours == word)), "{words:?}");
            let first = command.split([' ', ',']).next().unwrap();
            assert!(first == "-k" || ours.iter().any(|ours| ours == first), "{command}");
        }
    }
}
