//! Generates `docs/redis/commands.md` from the command tables.

use kv_values::spec::Flag;

use crate::commands::{Command, all};

const INTRODUCTION: &str = "\
# Redis commands

<!-- Generated from the command tables: WRITE_DOCS=1 cargo test -p kv-redis reference -->

This page lists every Redis command that a node recognizes. [Redis](README.md) explains how to connect, the limits, and the
differences from Redis. `COMMAND DOCS`, and `help` in redis-cli, show the same summaries.

A command marked † may use more storage. It is refused while the database's tenant is over its storage quota, as Redis refuses
`denyoom` commands at `maxmemory`. `SORT` and the `GEORADIUS` commands are refused only if they store their result.
A script or function is aborted with `OOM`, without effect, only if it calls such a command.
";

/// The heading for each command group, in the order of the page.
const HEADINGS: [(&str, &str); 16] = [
    ("generic", "Keys and expiry"),
    ("string", "Strings"),
    ("hash", "Hashes"),
    ("list", "Lists"),
    ("set", "Sets"),
    ("sorted-set", "Sorted sets"),
    ("stream", "Streams"),
    ("bitmap", "Bitmaps"),
    ("hyperloglog", "HyperLogLog"),
    ("geo", "Geospatial indexes"),
    ("transactions", "Transactions"),
    ("scripting", "Lua scripts"),
    ("pubsub", "Pub/sub"),
    ("connection", "Connections"),
    ("server", "Server"),
    ("cluster", "Cluster"),
];

/// COMMAND DOCS reports most transaction commands as connection commands, where readers would not look for them.
fn group(command: &Command) -> &'static str {
    if matches!(command.spec.name, "multi" | "exec" | "discard" | "unwatch") { "transactions" } else { command.group }
}

fn row(Command { spec, .. }: &Command) -> String {
    let name = spec.name.replace('|', " ").to_uppercase();
    let mark = if spec.flags.contains(&Flag::DenyOom) { " †" } else { "" };
    let syntax = if spec.syntax.is_empty() { String::new() } else { format!("`{}`", spec.syntax.replace('|', "\\|")) };
    format!("| `{name}`{mark} | {} | {syntax} |\n", spec.summary)
}

#[test]
fn the_command_reference_is_up_to_date() {
    for command in all() {
        assert!(HEADINGS.iter().any(|(name, _)| *name == group(command)), "{} has no heading", command.spec.name);
    }
    let sections = HEADINGS.map(|(name, heading)| {
        let rows: String = all().iter().filter(|command| group(command) == name).map(row).collect();
        format!("\n## {heading}\n\n| command | summary | arguments |\n|---|---|---|\n{rows}")
    });
    let page = format!("{INTRODUCTION}{}", sections.concat());

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/redis/commands.md");
    if std::env::var_os("WRITE_DOCS").is_some() {
        std::fs::write(path, page).unwrap();
    } else {
        let is_current = std::fs::read_to_string(path).is_ok_and(|written| written == page);
        assert!(is_current, "docs/redis/commands.md is out of date: run this test with WRITE_DOCS=1");
    }
}
