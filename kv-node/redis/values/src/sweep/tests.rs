//! The sweep beside clients that write rows one by one, as restore did before it copied whole values; and reads of damaged values.

use kv_proto::slot::Slot;
use kv_resp::Reply;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::*;
use crate::memory::{Memory, job};
use crate::round::{Context, JobBatch, evaluate};
use crate::rows::{Among, Position};

const DAY_MS: u64 = 25 * 3600 * 1000;

/// Enough pages that trimming most of them leaves a garbage row.
const ELEMENTS: usize = 200;

/// All rows, as a backup has them.
pub(super) fn dump(memory: &Memory) -> Vec<Edit> {
    let (keys, _) = memory.keys(&Among::default(), None, usize::MAX).unwrap();
    let edit = |key: Bytes| {
        let row = memory.get(&key).unwrap().unwrap();
        Edit { key, value: Some(row.value), expires: row.expires }
    };
    keys.into_iter().map(edit).collect()
}

fn write(memory: &Memory, edits: &[Edit]) {
    assert!(memory.commit(&Batch { edits: edits.to_vec(), ..Batch::default() }));
}

/// A database with the large list `a`.
fn with_list() -> Memory {
    let memory = Memory::default();
    let elements: String = (0..ELEMENTS).map(|number| format!(" {number:01500}")).collect();
    memory.run(&format!("RPUSH a{elements}"));
    memory
}

fn length(memory: &Memory, key: &str) -> std::result::Result<usize, String> {
    let reply = memory.run(&format!("LRANGE {key} 0 -1"));
    if let Reply::Array(elements) = reply { Ok(elements.len()) } else { Err(format!("{reply:?}")) }
}

/// Sweeps at the time `now`, with the knowledge of earlier sweeps.
fn sweep_knowing(memory: &Memory, now: u64, earlier: &LinkedValues) -> LinkedValues {
    let rows: Rc<dyn Rows> = Rc::new(memory.clone());
    let commit = |batch: Batch| {
        memory.commit(&batch);
        Ok(())
    };
    let linked = search_orphans(&rows, now, earlier, None, &commit).unwrap().linked;
    garbage(&rows, &commit).unwrap();
    linked
}

fn assert_nothing_leaks(memory: &Memory) {
    memory.run("FLUSHDB");
    memory.sweep(DAY_MS);
    assert_eq!(memory.count(b""), 0);
}

#[test]
fn rows_restored_in_any_order_between_sweeps_stay_whole() {
    let mut random = StdRng::seed_from_u64(kv_tier::seed());
    for removal in ["DEL a", "LTRIM a 0 0", "LTRIM a 1 0", "FLUSHDB", "PEXPIRE a -1", "SET a x GET", "SET a x"] {
        for rows_between_sweeps in [7, 60, usize::MAX] {
            let memory = with_list();
            let mut backup = dump(&memory);
            backup.shuffle(&mut random);
            memory.run(removal);
            for rows in backup.chunks(rows_between_sweeps) {
                write(&memory, rows);
                memory.sweep(2000);
            }
            memory.sweep(DAY_MS);
            assert_eq!(length(&memory, "a"), Ok(ELEMENTS), "{removal}, {rows_between_sweeps}");
            assert_nothing_leaks(&memory);
        }
    }
}

#[test]
fn a_restore_between_the_reads_and_any_batch_of_a_sweep_stays_whole() {
    for (removal, batch_number) in [("DEL a", 0), ("DEL a", 1), ("LTRIM a 0 0", 0), ("LTRIM a 0 0", 1)] {
        let memory = with_list();
        let backup = dump(&memory);
        memory.run(removal);
        let batches = std::cell::Cell::new(0);
        let commit = |batch: Batch| {
            if batches.replace(batches.get() + 1) == batch_number {
                write(&memory, &backup);
            }
            memory.commit(&batch);
            Ok(())
        };
        garbage(&(Rc::new(memory.clone()) as Rc<dyn Rows>), &commit).unwrap();
        memory.sweep(DAY_MS);
        assert_eq!(length(&memory, "a"), Ok(ELEMENTS), "{removal}, {batch_number}");
    }
}

#[test]
fn a_garbage_row_does_not_apply_to_a_live_head() {
    let memory = with_list();
    let head: Vec<Edit> = dump(&memory).into_iter().filter(|edit| edit.key == "a").collect();
    memory.run("DEL a");
    write(&memory, &head);
    memory.sweep(DAY_MS);
    assert_eq!((length(&memory, "a"), memory.count(&Sort::Garbage.prefix())), (Ok(ELEMENTS), 0));
    assert_nothing_leaks(&memory);
}

#[test]
fn pages_that_are_newer_than_their_garbage_row_do_not_leak() {
    let memory = with_list();
    let pages: Vec<Edit> = dump(&memory).into_iter().filter(|edit| Sort::Page.matches(&edit.key)).collect();
    memory.run("DEL a");
    write(&memory, &pages);
    memory.sweep(2000);
    assert_eq!(memory.count(&Sort::Page.prefix()), pages.len());
    assert_eq!(memory.count(&Sort::Garbage.prefix()), 1, "without it, a stalled copy would publish these pages");
    memory.sweep(DAY_MS);
    assert_eq!(memory.count(b""), 0);
}

#[test]
fn a_value_with_a_recently_written_page_is_no_orphan() {
    /// Shows all pages as written at the end of the first day.
    struct RecentPages(Memory);

    impl Rows for RecentPages {
        fn get(&self, key: &Bytes) -> Result<Option<Row>> {
            let recent = |row: Row| if Sort::Page.matches(key) { Row { version: DAY_MS << 16, ..row } } else { row };
            Ok(self.0.get(key)?.map(recent))
        }

        fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
            self.0.keys(among, from, most)
        }
    }

    let memory = with_list();
    memory.run("SET a x");
    let rows: Rc<dyn Rows> = Rc::new(RecentPages(memory.clone()));
    for (now, garbage_rows) in [(DAY_MS + 1, 0), (DAY_MS + GRACE_MS, 1)] {
        let commit = |batch: Batch| {
            memory.commit(&batch);
            Ok(())
        };
        search_orphans(&rows, now, &LinkedValues::default(), None, &commit).unwrap();
        assert_eq!(memory.count(&Sort::Garbage.prefix()), garbage_rows);
    }
}

#[test]
fn the_next_sweep_frees_an_overwritten_value_if_its_head_was_seen() {
    for key in ["a", "b"] {
        let memory = with_list();
        memory.run(&format!("RENAME a {key}"));
        let linked = sweep_knowing(&memory, 0, &LinkedValues::default());
        assert_eq!(linked.has_renamed(), key == "b");
        memory.run(&format!("SET {key} x"));
        sweep_knowing(&memory, 0, &linked);
        assert_eq!(memory.count(b""), 1, "{key}");
    }
}

#[test]
fn the_next_sweep_frees_an_overwritten_value_that_a_command_reported() {
    let memory = with_list();
    let version = memory.get(&"a".into()).unwrap().unwrap().version;
    let mut reported = LinkedValues::default();
    for id in written_values(&Batch { edits: dump(&memory), ..Batch::default() }) {
        reported.insert(id, version);
    }
    memory.run("SET a x");
    for (slot, is_freed) in [(Slot::of(b"b"), false), (Slot::of(b"a"), true)] {
        let mut linked = LinkedValues::default();
        linked.merge(&reported, &(slot..=slot));
        sweep_knowing(&memory, 0, &linked);
        assert_eq!(memory.count(b"") == 1, is_freed);
    }
}

/// Returns the ID of the large value `a`, and the version of its head.
fn linked_head(memory: &Memory) -> (ValueId, u64) {
    let head = memory.get(&"a".into()).unwrap().unwrap();
    (PagedHead::parse(&head.value).unwrap().id, head.version)
}

fn free(memory: &Memory, (id, version): (ValueId, u64)) -> Option<LiveHead> {
    let commit = |batch: Batch| {
        memory.commit(&batch);
        Ok(())
    };
    free_expired(&(Rc::new(memory.clone()) as Rc<dyn Rows>), id, version, &commit).unwrap()
}

fn advance_to(memory: &Memory, now: u64) {
    memory.execute(job(&["PING"]), &Context { now, ..Context::default() });
}

#[test]
fn a_scheduled_value_is_freed_once_it_has_expired_also_under_another_key() {
    for key in ["a", "b"] {
        let memory = with_list();
        memory.run("PEXPIREAT a 2000");
        let (id, version) = linked_head(&memory);
        memory.run(&format!("RENAME a {key}"));
        memory.run(&format!("PEXPIREAT {key} 3000"));
        advance_to(&memory, 2000);
        let head = free(&memory, (id, version)).unwrap();
        assert_eq!((head.expires, length(&memory, key)), (Some(3000), Ok(ELEMENTS)));
        advance_to(&memory, 3000);
        assert_eq!((free(&memory, (id, head.version)), memory.count(b"")), (None, 0));
    }
}

#[test]
fn a_scheduled_value_keeps_rows_that_a_restore_wrote_after_its_head() {
    for order in [[Sort::Owner, Sort::Page], [Sort::Page, Sort::Owner]] {
        let memory = with_list();
        let (heads, rest): (Vec<Edit>, Vec<Edit>) = dump(&memory).into_iter().partition(|edit| edit.key == "a");
        memory.run("PEXPIREAT a 2000");
        let scheduled = linked_head(&memory);
        advance_to(&memory, 2000);
        for sort in order {
            write(&memory, &rest.iter().filter(|edit| sort.matches(&edit.key)).cloned().collect::<Vec<_>>());
            assert_eq!(free(&memory, scheduled), None);
        }
        write(&memory, &heads);
        assert_eq!(length(&memory, "a"), Ok(ELEMENTS), "{order:?}");
    }
}

#[test]
fn a_search_does_not_rewrite_the_garbage_row_of_a_flushed_value() {
    let memory = with_list();
    let linked = sweep_knowing(&memory, 0, &LinkedValues::default());
    memory.run("FLUSHDB");
    search_orphans(&(Rc::new(memory.clone()) as Rc<dyn Rows>), 0, &linked, None, &|batch| panic!("{batch:?}")).unwrap();
}

#[test]
fn restored_pages_wait_an_hour_for_their_head_even_if_an_earlier_head_was_seen() {
    for removal in ["DEL a", "SET a x"] {
        for order in [[Sort::Owner, Sort::Page], [Sort::Page, Sort::Owner]] {
            let memory = with_list();
            let (heads, rest): (Vec<Edit>, Vec<Edit>) = dump(&memory).into_iter().partition(|edit| edit.key == "a");
            let mut linked = sweep_knowing(&memory, 0, &LinkedValues::default());
            memory.run(removal);
            for sort in order {
                let rows: Vec<Edit> = rest.iter().filter(|edit| sort.matches(&edit.key)).cloned().collect();
                write(&memory, &rows);
                linked = sweep_knowing(&memory, GRACE_MS - 1, &linked);
            }
            write(&memory, &heads);
            assert_eq!(length(&memory, "a"), Ok(ELEMENTS), "{removal}, {order:?}");
            assert_nothing_leaks(&memory);
        }
    }
}

#[test]
fn a_value_with_missing_pages_returns_an_error_and_can_be_deleted() {
    for lost in [Sort::Page, Sort::Owner] {
        let memory = with_list();
        let row = dump(&memory).into_iter().rfind(|edit| lost.matches(&edit.key)).unwrap();
        write(&memory, &[Edit::delete(row.key)]);
        for lines in [&["LRANGE a 0 -1"][..], &["COPY a b"], &["SET c 1", "LRANGE a 0 -1"]] {
            let reply = memory.execute(job(lines), &Context::default()).reply;
            let expected = "ERR the value of key 'a' is damaged: its pages are missing";
            assert!(matches!(&reply, Reply::Error(text) if text.starts_with(expected)), "{lines:?}: {reply:?}");
        }
        assert_eq!((memory.run("EXISTS a b c"), memory.run("DEL a")), (Reply::Integer(1), Reply::Integer(1)));
        memory.sweep(2000);
        assert_eq!(memory.count(b""), 0);
    }
}

#[test]
fn a_copied_head_cannot_take_the_pages_of_another_key() {
    let memory = with_list();
    write(&memory, &[Edit::put("b".into(), memory.get(&"a".into()).unwrap().unwrap().value)]);
    for line in ["RENAME b c", "COPY b c", "LTRIM b 0 0"] {
        assert!(matches!(memory.run(line), Reply::Error(text) if text.contains("belong to another key")), "{line}");
    }
    memory.run("PEXPIRE b -1");
    memory.sweep(DAY_MS);
    assert_eq!(length(&memory, "a"), Ok(ELEMENTS));
}

#[test]
fn a_value_that_changes_while_it_is_read_is_not_reported_as_damaged() {
    /// Reads heads from the first database and all other rows from the second.
    struct Skewed(Memory, Memory);

    impl Rows for Skewed {
        fn get(&self, key: &Bytes) -> Result<Option<Row>> {
            if key == "a" { self.0.get(key) } else { self.1.get(key) }
        }

        fn keys(&self, _: &Among, _: Option<&(Slot, Bytes)>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
            Ok((Vec::new(), None))
        }
    }

    let (old, new) = (Memory::default(), with_list());
    write(&old, &dump(&new));
    new.run("LSET a 0 changed");
    for skewed in [Skewed(old.clone(), new.clone()), Skewed(new.clone(), old.clone())] {
        let job_batch = JobBatch { jobs: vec![job(&["LINDEX a 0"])], ..JobBatch::default() };
        let round = evaluate(&[job_batch], &(Rc::new(skewed) as Rc<dyn Rows>), &Context::default()).unwrap();
        assert!(!new.commit(&round.batch), "the reply must not be confirmed");
    }
}
