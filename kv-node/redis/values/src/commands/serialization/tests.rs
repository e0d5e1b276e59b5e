//! What an exchange with real servers does not show: refusals, and exact times.

use bytes::Bytes;
use kv_dumps::redis::{Payload, Stream, StreamId, Typed};
use kv_resp::Reply;

use crate::memory::{Memory, job};
use crate::round::Context;

fn restore(memory: &Memory, value: &Typed, context: &Context) -> Reply {
    let mut job = job(&["RESTORE k 0 payload REPLACE"]);
    job.commands[0].words[3] = Payload::write(value).unwrap();
    memory.execute(job, context).reply
}

fn stream(ids: &[u64]) -> Typed {
    let entries = ids.iter().map(|ms| (StreamId(*ms, 0), vec!["f".into(), "v".into()])).collect();
    Typed::Stream(Box::new(Stream { entries, last_id: StreamId(5, 0), entries_added: 2, ..Stream::default() }))
}

#[test]
fn a_value_that_no_command_could_create_is_refused_and_replaces_nothing() {
    let memory = Memory::default();
    memory.run("SET k kept");
    for value in [
        Typed::List(Vec::new()),
        Typed::Set(vec!["a".into(); 2]),
        Typed::SortedSet(vec![("a".into(), f64::NAN)]),
        Typed::SortedSet(vec![("a".into(), 1.0), ("a".into(), 2.0)]),
        Typed::Hash(vec![("a".into(), Bytes::new(), None); 2]),
        stream(&[0]),
        stream(&[6]),
        stream(&[2, 1]),
        stream(&[1, 1]),
        stream(&[1, 2, 3]),
    ] {
        assert_eq!(restore(&memory, &value, &Context::default()), Reply::error("ERR Bad data format"), "{value:?}");
        assert_eq!(memory.run("GET k"), "kept".into());
    }
    assert_eq!(restore(&memory, &stream(&[1, 5]), &Context::default()), Reply::OK);
}

#[test]
fn field_deadlines_are_kept_or_refused() {
    let memory = Memory::default();
    let fields = [("a", Some(1000)), ("b", Some(1001)), ("c", None), ("d", Some(1 << 40))];
    let fields = fields.map(|(name, at)| (Bytes::from(name), Bytes::from("v"), at));
    let hash = Typed::Hash(fields.to_vec());
    let refused = restore(&memory, &hash, &Context { uses_old_formats: true, ..Context::default() });
    assert!(matches!(refused, Reply::Error(text) if text.contains("feature level")));

    let context = Context { now: 1000, ..Context::default() };
    assert_eq!(restore(&memory, &hash, &context), Reply::OK);
    assert_eq!(memory.run("HPEXPIRETIME k FIELDS 4 a b c d"), Reply::array([-2_i64, 1001, -1, 1 << 40]));
    assert_eq!(memory.run("DUMP k"), Payload::write(&Typed::Hash(fields[1..].to_vec())).into());

    assert_eq!(restore(&memory, &Typed::Hash(fields[..1].to_vec()), &context), Reply::OK);
    assert_eq!(memory.run("EXISTS k"), Reply::Integer(0));
}

#[test]
fn decoding_stops_at_the_memory_budget() {
    for value in [Typed::String(vec![0; 900].into()), Typed::List(vec![Bytes::new(); 20]), stream(&[1, 2])] {
        let payload = Payload::write(&value).unwrap();
        assert_eq!(Payload::read_untrusted(&payload, 2000).unwrap().value, value);
        assert_eq!(Payload::read_untrusted(&payload, 800), Err(super::PayloadError::TooLarge));
    }
}
