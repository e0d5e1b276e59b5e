use std::collections::BTreeSet;

use super::*;
use crate::memory::{Memory, job};
use crate::round::Context;

fn texts(reply: Reply) -> Vec<String> {
    if let Reply::Array(items) | Reply::Set(items) = reply {
        return items.into_iter().flat_map(texts).collect();
    }
    let Reply::Bulk(bytes) = reply else { panic!("{reply:?}") };
    vec![String::from_utf8(bytes.into()).unwrap()]
}

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    (0..count).map(word).collect::<Vec<_>>().join(" ")
}

/// All that a scan gives, sorted, and how many calls that took.
fn scanned(memory: &Memory, command: &str, options: &str) -> (Vec<String>, usize) {
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    for calls in 1.. {
        let mut page = texts(memory.run(&format!("{command} {cursor} {options}")));
        cursor = page.remove(0);
        found.extend(page);
        if cursor == "0" {
            found.sort();
            return (found, calls);
        }
    }
    unreachable!()
}

#[test]
fn a_scan_returns_each_key_and_element_once_over_several_calls() {
    let memory = Memory::default();
    let mut names: Vec<_> = (0..600).map(|number| format!("k{number}")).collect();
    names.sort();
    memory.run(&format!("MSET {}", words(600, |number| format!("k{number} x"))));
    memory.run(&format!("SADD set {}", names.join(" ")));
    for (command, options) in [("SCAN", "MATCH k*"), ("SCAN", "TYPE string COUNT 1000"), ("SSCAN set", "COUNT 7")] {
        let (found, calls) = scanned(&memory, command, options);
        assert!(found == names && calls > 1, "{command} {options}");
    }
    memory.run(&format!("HSET hash {}", words(600, |number| format!("k{number} x"))));
    assert_eq!(scanned(&memory, "HSCAN hash", "MATCH k59[89]").0, ["k598", "k599", "x", "x"]);
}

#[test]
fn a_long_pattern_is_not_matched_with_long_members() {
    let (memory, long) = (Memory::default(), "a".repeat(100_000));
    memory.run(&format!("SADD set {long}{long}"));
    assert!(
        matches!(memory.run(&format!("SSCAN set 0 MATCH *{long}b")), Reply::Error(text) if text.contains("too long"))
    );
}

#[test]
fn random_selection_reaches_every_key_and_element() {
    let memory = Memory::default();
    assert_eq!(memory.run("RANDOMKEY"), Reply::Null);
    memory.run("SADD a a b");
    memory.run("HSET b a 1 b 2");
    for line in ["RANDOMKEY", "SRANDMEMBER a", "SRANDMEMBER a 1", "SRANDMEMBER a -3", "HRANDFIELD b", "HRANDFIELD b 1"]
    {
        let seen: BTreeSet<_> = (0..200).flat_map(|_| texts(memory.run(line))).collect();
        assert_eq!(Vec::from_iter(seen), ["a", "b"], "{line}");
    }
    assert_eq!(texts(memory.run("HRANDFIELD b -7")).len(), 7);
    assert!(matches!(memory.run("SRANDMEMBER a -9223372036854775807"), Reply::Error(text) if text.contains("MiB")));
}

#[test]
fn each_member_is_popped_only_once() {
    let memory = Memory::default();
    memory.run(&format!("SADD a {}", words(600, |number| format!("m{number}"))));
    let popped = ["SPOP a", "SPOP a 300", "SPOP a 200", "SPOP a 200"].map(|line| texts(memory.run(line)));
    assert_eq!(popped.each_ref().map(Vec::len), [1, 300, 200, 99]);
    assert_eq!((BTreeSet::from_iter(popped.concat()).len(), memory.run("EXISTS a")), (600, Reply::Integer(0)));
}

#[test]
fn reported_encodings_and_sizes_follow_the_content_of_a_value() {
    let memory = Memory::default();
    for line in ["SET a 12", "SET b x", "SADD c 1", "SADD d x", "RPUSH e x"] {
        memory.run(line);
    }
    memory.run(&format!("RPUSH f {}", words(1000, |_| "x".repeat(100))));
    let told = ["a", "b", "c", "d", "e", "f"].map(|key| memory.run(&format!("OBJECT ENCODING {key}")));
    assert_eq!(told, ["int", "embstr", "intset", "listpack", "listpack", "quicklist"].map(Reply::from));
    assert!(matches!(memory.run("MEMORY USAGE f"), Reply::Integer(100_000..110_000)));
    assert!(matches!(memory.run("OBJECT HELP"), Reply::Array(lines) if lines.len() == 13));
}

#[test]
fn commands_that_span_databases_are_refused() {
    let memory = Memory::default();
    memory.run("SET a 1");
    for line in ["MOVE a 1", "SWAPDB 0 1", "COPY a b DB 1"] {
        assert!(matches!(memory.run(line), Reply::Error(text) if text.contains("cannot span databases")), "{line}");
    }
}

#[test]
fn writes_publish_their_events_in_order() {
    let (memory, context) = (Memory::default(), Context { notifications: "KA".into(), ..Context::default() });
    for (line, expected) in [
        ("SET a 1 EX 5", "set expire"),
        ("SET a 1 NX", ""),
        ("DECR a", "incrby"),
        ("GETEX a PERSIST", "persist"),
        ("RENAME a b", "rename_from rename_to"),
        ("EXPIRE b -1", "del"),
        ("RPUSH a x", "rpush"),
        ("RPOPLPUSH a b", "lpush rpop del"),
        ("LTRIM b 1 0", "ltrim del"),
        ("SADD a x", "sadd"),
        ("SMOVE a b x", "srem del sadd"),
        ("SUNIONSTORE a b", "sunionstore"),
        ("SDIFFSTORE a b b", "del"),
        ("HSET a x 1", "hset"),
        ("HDEL a x", "hdel del"),
    ] {
        let told = memory.execute(job(&[line]), &context).publications;
        let events: Vec<_> = told.iter().map(|told| String::from_utf8_lossy(&told.payload)).collect();
        assert_eq!(events.join(" "), expected, "{line}");
    }
}

#[test]
fn a_pattern_that_would_compile_to_too_much_memory_is_refused() {
    let pattern = "a".repeat((1 << 20) + 1);
    for command in ["KEYS", "SCAN 0 MATCH", "FUNCTION LIST LIBRARYNAME"] {
        let reply = Memory::default().run(&format!("{command} {pattern}"));
        assert_eq!(reply, Reply::error("ERR the pattern exceeds the limit of 1 MiB"), "{command}");
    }
}
