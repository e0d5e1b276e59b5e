//! Strings and elements that are larger than a row, and jobs that are larger than a batch.

use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::redis_rows::{Coverage, PagedHead, page_number};
use proptest::prelude::*;

use super::*;
use crate::limits::{KEYS_ACCESSED_MAX, KEYS_CHANGED_MAX, ROW_BYTES_MAX};
use crate::rows::{Sort, below};

fn text(bytes: usize) -> String {
    let mut text = "abcdefghijklmnopqrstuvw".repeat(bytes / 23 + 1);
    text.truncate(bytes);
    text
}

fn bulk(text: &str) -> Reply {
    Bytes::from(text.to_owned()).into()
}

fn edits(memory: &Memory, job_batch: JobBatch, context: &Context) -> Vec<Edit> {
    evaluate(&[job_batch], &(Rc::new(memory.clone()) as Rc<dyn Rows>), context).unwrap().batch.edits
}

/// Asserts that a backup tool reaches exactly the stored pages from the head of the only key.
fn assert_pages_are_linked(memory: &Memory) {
    memory.sweep(0);
    let mut coverage = Coverage::default();
    if let Some(head) = memory.get(&"k".into()).unwrap().and_then(|head| PagedHead::parse(&head.value)) {
        coverage.require(&head.links);
    }
    for key in memory.keys(&below(Sort::Page.prefix()), None, usize::MAX).unwrap().0 {
        let row = memory.get(&key).unwrap().unwrap().value;
        assert!(row.len() <= ROW_BYTES_MAX && coverage.add(page_number(&key).unwrap(), &row));
    }
    assert!(coverage.is_complete() && coverage.unlinked().is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn a_long_string_behaves_like_a_byte_vector(
        steps in prop::collection::vec((0..1_600_000_usize, 1..70_000_usize, 0..1_600_000_usize), 1..8)
    ) {
        let memory = Memory::default();
        let mut model = Vec::new();
        for (offset, length, start) in steps {
            model.resize(model.len().max(offset + length), 0);
            model[offset..offset + length].copy_from_slice(text(length).as_bytes());
            assert_eq!(memory.run(&format!("SETRANGE k {offset} {}", text(length))), model.len().into());
            let part = Bytes::copy_from_slice(&model[start.min(model.len())..model.len().min(start + 40_001)]);
            let ones: usize = part.iter().map(|byte| byte.count_ones() as usize).sum();
            assert_eq!(memory.run(&format!("BITCOUNT k {start} {}", start + 40_000)), ones.into());
            assert!(memory.run(&format!("GETRANGE k {start} {}", start + 40_000)) == part.into());
        }
        assert!(memory.run("GET k") == Bytes::from(model).into());
        assert_pages_are_linked(&memory);
    }

    #[test]
    fn a_list_of_large_and_small_elements_leaks_no_page(
        steps in prop::collection::vec(
            (0..5_u8, prop_oneof![1..3000_usize, ROW_BYTES_MAX - 12..ROW_BYTES_MAX, Just(1_700_000)]), 1..14)
    ) {
        let memory = Memory::default();
        let mut model = Vec::new();
        for (step, bytes) in steps {
            let element = text(bytes);
            let middle = model.len() / 2;
            memory.run(&match step {
                0 if !model.is_empty() => { model[middle] = bulk(&element); format!("LSET k {middle} {element}") }
                1 => { model.pop(); "LTRIM k 0 -2".to_owned() }
                2 => { model.insert(0, bulk(&element)); format!("LPUSH k {element}") }
                _ => { model.push(bulk(&element)); format!("RPUSH k {element}") }
            });
            assert!(memory.run("LRANGE k 0 -1") == Reply::Array(model.clone()));
            assert_pages_are_linked(&memory);
        }
    }
}

#[test]
fn a_string_stays_one_row_for_as_long_as_it_fits() {
    for encryption_bytes in [0, 20] {
        let context = Context { encryption_bytes, ..Context::default() };
        let rows = |bytes| edits(&Memory::default(), job_batch(&[&format!("SET k {}", text(bytes))]), &context).len();
        assert_eq!(rows(VALUE_BYTES_MAX - encryption_bytes), 1);
        assert!(rows(VALUE_BYTES_MAX - encryption_bytes + 1) > 1);
    }
}

#[test]
fn a_long_string_is_changed_in_place_and_freed_when_replaced() {
    let memory = Memory::default();
    (0..2).for_each(|_| drop(memory.run(&format!("SET k {} EX 9", text(5 << 20)))));
    assert_pages_are_linked(&memory);
    for line in ["SETBIT k 8000000 1", "APPEND k x", "BITFIELD k INCRBY u8 131070 255"] {
        let written: usize = edits(&memory, job_batch(&[line]), &Context::default()).iter().map(Edit::bytes).sum();
        assert!((1..64 << 10).contains(&written), "{line} writes {written} bytes");
    }
    ["APPEND k x", "COPY k copy", "RENAME copy other", "DEL k"].into_iter().for_each(|line| drop(memory.run(line)));
    assert!(memory.run("GET other") == bulk(&(text(5 << 20) + "x")));
    assert_eq!(memory.run("TTL other"), Reply::Integer(9));
    assert!(matches!(memory.run("LLEN other"), Reply::Error(text) if text.starts_with("WRONGTYPE")));
}

#[test]
fn repeated_changes_of_one_string_are_charged_once() {
    for bytes in [500_000, 5_000_000] {
        let memory = Memory::default();
        memory.run(&format!("SET k {}", text(bytes)));
        let reply = memory.execute(job(&["SETBIT k 0 1", "SETBIT k 0 0"].repeat(10_000)), &Context::default()).reply;
        assert!(matches!(reply, Reply::Array(replies) if replies.len() == 20_000));
    }
}

#[test]
fn stored_replies_leave_space_for_encryption() {
    let memory = Memory::default();
    large_list(&memory, "a");
    let stored = edits(&memory, named(&["LPOP a 3000"]), &Context::default());
    assert!(stored.iter().filter_map(|edit| edit.value.as_ref()).all(|value| value.len() <= ROW_BYTES_MAX));
}

#[test]
fn a_job_past_a_limit_names_it_and_changes_nothing() {
    let memory = Memory::default();
    let numbered = |count, suffix: &str| (0..count).map(|key| format!(" {key}{suffix}")).collect::<String>();
    for (line, expected) in [
        (format!("MSET{}", numbered(KEYS_CHANGED_MAX, " x")), "change at most 131072 keys"),
        (format!("EXISTS{}", numbered(KEYS_ACCESSED_MAX, "")), "access at most 1048576 keys"),
    ] {
        let reply = memory.execute(job(&["SET a 1", &line]), &Context::default()).reply;
        assert!(matches!(reply, Reply::Error(text) if text.contains(expected)), "{expected}");
    }
    assert_eq!(memory.count(b""), 0);
    memory.run(&format!("HSET h f {}", text(2 << 20)));
    assert!(
        matches!(memory.run(&format!("HMGET h{}", " f".repeat(200))), Reply::Error(text) if text.contains("256 MiB"))
    );
}

#[test]
fn a_script_past_its_memory_limit_changes_nothing() {
    let memory = Memory::default();
    let reply = memory.run("EVAL redis.call('INCR','a');string.rep('x',129*2^20) 0");
    assert!(matches!(reply, Reply::Error(text) if text.contains("128 MiB")));
    assert_eq!(memory.count(b""), 0);
}
