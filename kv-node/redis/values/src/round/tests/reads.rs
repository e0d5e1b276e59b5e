//! Read-only jobs while another client writes.

use std::cell::Cell;
use std::ops::Range;

use super::*;
use crate::rows::{Among, Position, Row};

/// Commits a transaction just before each read whose number is in `busy`. The key `locked` cannot be read.
struct Interleaved {
    memory: Memory,
    transaction: &'static [&'static str],
    busy: Range<u64>,
    reads: Cell<u64>,
}

impl Rows for Interleaved {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        if self.busy.contains(&self.reads.replace(self.reads.get() + 1)) {
            self.memory.execute(job(self.transaction), &Context::default());
        }
        if key == "locked" { Err(CommandError::Unreadable) } else { self.memory.get(key) }
    }

    fn keys(&self, _: &Among, _: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        Err(CommandError::Unreadable)
    }
}

impl CurrentRows for Interleaved {
    fn generation(&self) -> u64 {
        self.reads.get().clamp(self.busy.start, self.busy.end)
    }

    /// Each transaction takes a second.
    fn advance_time(&self) -> u64 {
        5000 + 1000 * (self.generation() - self.busy.start)
    }
}

fn read(memory: &Memory, jobs: &[Job], transaction: &'static [&'static str], busy: Range<u64>) -> Vec<Option<Reply>> {
    let rows = Rc::new(Interleaved { memory: memory.clone(), transaction, busy, reads: Cell::new(0) });
    let answers = evaluate_reads(jobs, rows, Context { now: 5000, ..Context::default() }, &|_, run| Some(run()));
    answers.into_iter().map(|answer| Some(answer?.reply)).collect()
}

#[test]
fn reads_never_see_half_of_a_write_or_go_back_in_time() {
    for at in 0..8 {
        let memory = Memory::default();
        large_list(&memory, "list");
        let jobs = ["LLEN list", "EXISTS a", "LLEN list", "EXISTS b c", "EXISTS a"].map(|line| job(&[line]));
        let replies = read(&memory, &jobs, &["DEL list", "MSET a 1 b 1 c 1"], at..at + 1);
        let [old, new] = [[3000, 0, 3000, 0, 0], [0, 1, 0, 2, 1]].map(|all| numbers(all.map(Some)));
        let before = replies.iter().zip(&old).take_while(|(reply, old)| reply == old).count();
        assert_eq!(replies[before..], new[before..], "a write before read {at}");
    }
}

#[test]
fn constant_writes_defer_only_jobs_with_several_keys() {
    let jobs = job_batch(&["STRLEN a", "MGET a b", "EXISTS b"]).jobs;
    assert_eq!(read(&Memory::default(), &jobs, &["MSET a 1 b 1"], 0..99), numbers([Some(1), None, Some(1)]));
}

#[test]
fn a_job_that_needs_the_log_defers_the_later_jobs_of_its_connection_only() {
    let memory = Memory::default();
    ["SET expired 1 PX 1", "HSET h old 1 new 1", "HPEXPIRE h 1 FIELDS 1 old"]
        .map(|line| memory.run(line))
        .iter()
        .for_each(|reply| assert!(!matches!(reply, Reply::Error(_))));
    for line in ["GET locked", "GET expired", "HGET h old"] {
        let jobs = [job(&[line]), Job { connection: 1, ..job(&["EXISTS a"]) }, job(&["EXISTS a"])];
        assert_eq!(read(&memory, &jobs, &[], 0..0), numbers([None, Some(0), None]), "{line}");
    }
}

#[test]
fn a_job_that_sees_a_write_does_not_see_a_key_that_expired_before_it() {
    let memory = Memory::default();
    memory.run("SET lock 1 PXAT 5500");
    let jobs = job_batch(&["EXISTS lock", "EXISTS lock taken"]).jobs;
    assert_eq!(read(&memory, &jobs, &["SET taken 1"], 1..2), numbers([Some(1), None]));
    let jobs = job_batch(&["GET lock", "GET taken", "GET lock"]).jobs;
    let bulk = |text: &'static str| Some(Reply::Bulk(text.into()));
    assert_eq!(read(&memory, &jobs, &["SET taken 2"], 1..2), [bulk("1"), bulk("2"), None]);
}

#[test]
fn get_has_the_same_response_as_in_an_execution_round() {
    let memory = Memory::default();
    memory.execute(
        job(&["SET a 1", "SET b 2 PXAT 5001", "RPUSH list 1", "SETRANGE long 2000000 x"]),
        &Context::default(),
    );
    let marked = pb::Command { words: vec!["SET".into(), "marked".into(), kv_proto::redis_rows::TYPED.into()] };
    memory.execute(Job { commands: vec![marked], ..Job::default() }, &Context::default());
    let only_a = Rights { read: vec![UserRange { start: "a".into(), end: "b".into() }], ..Rights::default() };
    let context = Context { now: 5000, ..Context::default() };
    for key in ["a", "b", "list", "long", "marked", "missing", &"k".repeat(100_000)] {
        let get = job(&[&format!("gEt {key}")]);
        for job in
            [Job { rights: Some(only_a.clone()), ..get.clone() }, Job { is_transaction: true, ..get.clone() }, get]
        {
            let rows =
                Rc::new(Interleaved { memory: memory.clone(), transaction: &[], busy: 0..0, reads: Cell::new(0) });
            let answers = evaluate_reads(std::slice::from_ref(&job), rows, context.clone(), &|_, run| Some(run()));
            assert!(answers == [Some(memory.execute(job, &context))], "{key:.9}");
        }
    }
}
