//! The arguments of all Redis commands on keys.

use bytes::Bytes;
use kv_resp::Reply;

use crate::command_seeds;
use crate::database::{Database, ROWS, commands, is_error};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "commands",
    parsers: &[Parser { check, seeds: command_seeds::all }],
    words: "NX XX GT LT EX PX CH BY u63 i1 #1 (1 [1 1-* 180 85.05112878",
};

fn check(input: &[u8]) -> Option<()> {
    run_intact(&Database::with_rows(&ROWS), commands(input))
}

/// No command damages a value, and RESTORE accepts the DUMP of every value that a command wrote.
pub(super) fn run_intact(database: &Database, commands: Vec<Vec<Bytes>>) -> Option<()> {
    let run = |words| {
        let reply = database.run(words);
        assert!(!matches!(&reply, Reply::Error(error) if error.contains(" is damaged: ")), "{reply:?}");
        reply
    };
    let mut has_succeeded = false;
    for words in commands {
        let spec = kv_values::commands::find(&words).ok()?;
        let written = spec.keys.first(&words).filter(|_| spec.effect.writes()).cloned();
        if is_error(&run(words)) {
            continue;
        }
        has_succeeded = true;
        if let Some(Reply::Bulk(dump)) = written.map(|key| run(vec!["DUMP".into(), key])) {
            kv_dumps::redis::Payload::read_untrusted(&dump, u64::MAX).expect("a dump is valid");
        }
    }
    has_succeeded.then_some(())
}
