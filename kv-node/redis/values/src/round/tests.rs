mod large;
mod page_hints;
mod reads;

use kv_proto::pb::redis::v1::{Rights, Watched};
use kv_proto::pb::v1::UserRange;
use kv_proto::slot::Slot;

use super::*;
use crate::memory::{Memory, job};

fn job_batch(lines: &[&str]) -> JobBatch {
    let jobs = (0..).zip(lines).map(|(connection, line)| Job { connection, ..job(&[line]) }).collect();
    JobBatch { jobs, ..JobBatch::default() }
}

fn named(lines: &[&str]) -> JobBatch {
    JobBatch { name: Some(job_batch_name(Slot::of(b"a"), &[b"1"])), ..job_batch(lines) }
}

fn replies(memory: &Memory, job_batches: &[JobBatch]) -> Vec<Option<Reply>> {
    memory.round(job_batches, &Context::default()).into_iter().flatten().map(|answer| Some(answer?.reply)).collect()
}

fn numbers<const N: usize>(expected: [Option<i64>; N]) -> [Option<Reply>; N] {
    expected.map(|number| number.map(Reply::Integer))
}

fn old_level() -> Context {
    Context { uses_old_formats: true, ..Context::default() }
}

fn large_list(memory: &Memory, key: &str) {
    assert_eq!(
        memory.run(&format!("RPUSH {key}{}", format!(" {}", "x".repeat(1000)).repeat(3000))),
        Reply::Integer(3000)
    );
}

#[test]
fn jobs_see_earlier_jobs_and_a_hot_key_is_written_once() {
    let rows: Rc<dyn Rows> = Rc::new(Memory::default());
    let round = evaluate(&[job_batch(&["INCR a", "INCR a", "SET b 1"])], &rows, &Context::default()).unwrap();
    assert_eq!(round.batch.conditions, [("a".into(), None)], "b was not read");
    assert_eq!(round.batch.edits, [Edit::put("a".into(), "2"), Edit::put("b".into(), "1")]);
}

#[test]
fn a_round_that_missed_a_script_does_not_commit_where_the_script_is_loaded() {
    let successor = Memory::default();
    successor.run("SCRIPT LOAD return");
    let call = "EVALSHA 63143b6f8007b98c53ca2149822777b3566f9241 0";
    let replaced_leader: Rc<dyn Rows> = Rc::new(Memory::default());
    let round = evaluate(&[job_batch(&["SET a 1", call])], &replaced_leader, &Context::default()).unwrap();
    assert!(!successor.commit(&round.batch));
    assert!(Memory::default().commit(&round.batch));

    let flush = JobBatch { jobs: vec![job(&["SCRIPT FLUSH", call])], ..JobBatch::default() };
    let round = evaluate(&[flush], &(Rc::new(successor) as Rc<dyn Rows>), &Context::default()).unwrap();
    assert!(round.batch.conditions.is_empty(), "the round itself deleted the script");
}

#[test]
fn a_round_that_found_a_script_does_not_commit_after_a_flush() {
    let memory = Memory::default();
    let call = "EVALSHA 63143b6f8007b98c53ca2149822777b3566f9241 0";
    let evaluate_at = |now| {
        let rows: Rc<dyn Rows> = Rc::new(memory.clone());
        evaluate(&[job_batch(&[call, call])], &rows, &Context { now, ..Context::default() }).unwrap()
    };
    memory.run("EVAL return 0");
    let found = evaluate_at(1000);
    assert!(found.batch.conditions.len() == 1 && memory.commit(&found.batch));
    let expired = evaluate_at(1 << 40);
    memory.run("SCRIPT FLUSH");
    assert!(!memory.commit(&found.batch));
    assert!(expired.saw_expired && memory.commit(&expired.batch), "an expired script counts as missing");
}

#[test]
fn a_repeated_batch_gets_the_same_replies_and_is_applied_once() {
    let (memory, sent) = (Memory::default(), named(&["INCR a", "EXISTS a", "INCR a"]));
    let twice = [sent.clone(), sent];
    assert_eq!(replies(&memory, &twice), numbers([Some(1), Some(1), Some(2)]), "the second waits for the next round");
    assert_eq!(replies(&memory, &twice[..1]), numbers([Some(1), None, Some(2)]));
    assert_eq!(memory.run("GET a"), "2".into());
}

#[test]
fn a_read_before_a_write_of_its_connection_is_remembered_however_large() {
    let (memory, mut sent) = (Memory::default(), named(&[""]));
    large_list(&memory, "a");
    sent.jobs = vec![job(&["LRANGE a 0 2000", "DEL a"])];
    assert!(replies(&memory, &[sent.clone()]) == replies(&memory, &[sent.clone()]));
    (sent.name, sent.jobs) = (Some("other".into()), vec![job(&["EXISTS b"]), job(&["INCR b"])]);
    assert_eq!(
        [replies(&memory, &[sent.clone()]), replies(&memory, &[sent])],
        [numbers([Some(0), Some(1)]), numbers([Some(0), Some(1)])]
    );
}

#[test]
fn a_retry_that_found_nothing_prevents_its_delayed_first_attempt_from_applying() {
    let (memory, first) = (Memory::default(), named(&["GETDEL a"]));
    assert_eq!(replies(&memory, &[JobBatch { is_repeat: true, ..first.clone() }]), [Some(Reply::Null)]);
    memory.run("SET a job");
    assert_eq!((replies(&memory, &[first]), memory.run("GET a")), (vec![Some(Reply::Null)], "job".into()));
}

#[test]
fn a_job_that_touches_a_forbidden_key_changes_nothing_and_affects_no_other_job() {
    let own = vec![UserRange { start: "a".into(), end: "b".into() }];
    let rights = Some(Rights { read: own.clone(), write: own, ..Rights::default() });
    let (memory, mut sent) = (Memory::default(), job_batch(&["INCR a"]));
    sent.jobs.push(Job { rights, ..job(&["INCR a", "MSET a 9 b 9"]) });
    assert_eq!(replies(&memory, &[sent.clone()]), numbers([Some(1), None]));
    sent.jobs.remove(0);
    assert!(matches!(&replies(&memory, &[sent])[..], [Some(Reply::Error(text))] if text.starts_with("NOPERM")));
    assert_eq!(memory.run("MGET a b"), Reply::array([Some("1"), None]));
}

#[test]
fn only_a_user_that_may_write_all_keys_deletes_a_lease() {
    let memory = Memory::default();
    let delete = |start: &'static str, end: &'static str, key: &str| {
        memory.run(&format!("SET {key} x"));
        let ranges = vec![UserRange { start: start.into(), end: end.into() }];
        let rights = Some(Rights { read: ranges.clone(), write: ranges, ..Rights::default() });
        let jobs = vec![Job { rights, ..job(&[&format!("DEL {key}")]) }];
        replies(&memory, &[JobBatch { jobs, ..job_batch(&[]) }]) == numbers([Some(1)])
    };
    assert!(delete("lease:", "lease;", "lease:notes") && delete("", "", "lease:00000000000000a7"));
    assert!(!delete("lease:", "lease;", "lease:00000000000000a7"));
}

#[test]
fn watch_waits_for_the_version_written_in_its_round_and_exec_checks_it() {
    let memory = Memory::default();
    assert_eq!(replies(&memory, &[job_batch(&["INCR a", "WATCH a", "INCR a"])]), numbers([Some(1), None, None]));
    let Reply::Array(versions) = memory.run("WATCH a") else { panic!() };
    let [Reply::Bulk(version)] = &versions[..] else { panic!() };
    let watched = vec![Watched { key: "a".into(), version: u64::from_be_bytes(version[..].try_into().unwrap()) }];
    let exec = Job { watched, ..job(&["INCR a", "PING"]) };
    let both = replies(&memory, &[JobBatch { jobs: vec![exec.clone(), exec], ..JobBatch::default() }]);
    assert!(matches!(&both[..], [Some(Reply::Array(_)), Some(Reply::NullArray)]), "{both:?}");
}

#[test]
fn a_round_conflicts_with_a_key_that_comes_and_goes_or_appears_before_its_commit() {
    let memory = Memory::default();
    let rows: Rc<dyn Rows> = Rc::new(memory.clone());
    let batch_of = |job| {
        evaluate(&[JobBatch { jobs: vec![job], ..JobBatch::default() }], &rows, &Context::default()).unwrap().batch
    };
    let watched = vec![Watched { key: "a".into(), version: memory.absence_versions(&["a".into()]).unwrap()[0] }];
    let exec = batch_of(Job { watched, ..job(&["SET b 1", "PING"]) });
    memory.execute(job(&["SET a 1", "DEL a"]), &Context::default());
    assert!(exec.needs_commit() && !memory.commit(&exec));

    let flush = batch_of(job(&["FLUSHDB"]));
    memory.run("SET a 1");
    assert!(flush.needs_commit() && !memory.commit(&flush));
    large_list(&memory, "pages");
    let write = vec![UserRange::default()];
    let rights = Some(Rights { write, ..Rights::default() });
    assert!(memory.commit(&batch_of(Job { rights, ..job(&["SET a 2", "FLUSHDB", "SET c 1"]) })));
    assert_eq!(memory.run("KEYS *"), Reply::array(["c"]));
}

#[test]
fn a_flush_that_conflicts_gets_its_own_round_and_fails_alone() {
    let memory = Memory::default();
    let isolated = Context { isolates_flush: true, ..Context::default() };
    let answered = |lines: &[&str]| memory.round(&[job_batch(lines)], &isolated).iter().flatten().flatten().count();
    assert_eq!(answered(&["SET a 1", "SET b 1", "FLUSHDB", "SET c 1"]), 2);
    assert_eq!(memory.run("EXISTS a b"), Reply::Integer(2));
    assert_eq!(answered(&["FLUSHDB", "SET c 1"]), 1);

    memory.run("SET a 1");
    let refused = Context { refuses_flush: true, ..Context::default() };
    let answers = memory.round(&[job_batch(&["FLUSHDB", "SET b 1"])], &refused);
    assert!(matches!(answers[0][0].as_ref().unwrap().reply, Reply::Error(_)));
    assert!(answers[0][1].is_none(), "the next job is left for the next round, and does not fail");
    assert_eq!(memory.run("EXISTS a"), Reply::Integer(1));
}

#[test]
fn stored_responses_outlive_the_expiry_of_the_last_retry_of_a_client() {
    let memory = Memory::default();
    let attempt = |sent: u64, now: u64| {
        let retry = JobBatch { is_repeat: true, expires: Some(sent + JOB_BATCH_LIFETIME_MS), ..named(&["INCR a"]) };
        memory.round(&[retry], &Context { now, ..Context::default() });
    };
    attempt(0, 0);
    attempt(REPLY_RETENTION_MS, REPLY_RETENTION_MS + JOB_BATCH_LIFETIME_MS);
    assert_eq!(memory.run("INCR a"), Reply::Integer(2));
}

#[test]
fn a_job_batch_expires_before_its_stored_responses() {
    let memory = Memory::default();
    let rows: Rc<dyn Rows> = Rc::new(memory.clone());
    // The sender's clock is far ahead.
    let expires = 2 * REPLY_RETENTION_MS;
    let sent = [JobBatch { expires: Some(expires), ..named(&["SET a old"]) }];
    let late = evaluate(&sent, &rows, &Context::default()).unwrap().batch;
    memory.round(&sent, &Context::default());
    for now in [0, expires, expires + 1] {
        memory.execute(job(&["SET a new"]), &Context { now, ..Context::default() });
        assert!(!memory.commit(&late), "at {now}");
    }
}

#[test]
fn before_the_upgrade_only_a_new_value_may_exceed_a_batch() {
    let memory = Memory::default();
    let pairs: String = (0..5000).map(|number| format!(" {number} x")).collect();
    let long = "x".repeat(2 << 20);
    for line in
        [format!("MSET{pairs}"), format!("SET b {long}"), format!("RPUSH b {long}"), "SETBIT b 9000000 1".into()]
    {
        let reply = memory.execute(job(&["SET a 1", &line]), &old_level()).reply;
        assert!(matches!(reply, Reply::Error(text) if text.contains("kvctl upgrade finish")));
    }
    assert_eq!(memory.count(b""), 0);
    large_list(&memory, "a");
    memory.run(&format!("RPUSH a{}", format!(" {}", "x".repeat(1000)).repeat(3000)));
    assert_eq!(
        (memory.execute(job(&["COPY a b"]), &old_level()).reply, memory.run("LLEN b")),
        (Reply::Integer(1), Reply::Integer(6000))
    );
    assert!(memory.run("LRANGE a 0 -1") == memory.run("LRANGE b 0 -1"));
}

#[test]
fn the_replies_of_a_transaction_are_bounded_together() {
    let memory = Memory::default();
    large_list(&memory, "a");
    let answer = memory.execute(job(&["LRANGE a 0 -1"; 100]), &Context::default());
    assert!(matches!(answer.reply, Reply::Error(text) if text.contains("256 MiB")));
}

#[test]
fn a_head_that_was_copied_to_another_key_leads_to_no_pages() {
    let memory = Memory::default();
    large_list(&memory, "a");
    let copy = Edit::put("b".into(), memory.get(&"a".into()).unwrap().unwrap().value);
    memory.commit(&Batch { edits: vec![copy], ..Batch::default() });
    let run = |line| memory.execute(job(&[line]), &Context { is_last_try: true, ..Context::default() }).reply;
    assert!(matches!(run("LPOP b"), Reply::Error(text) if text.starts_with("WRONGTYPE")));
    assert_eq!(run("DEL b"), Reply::Integer(1));
    memory.sweep(u64::MAX);
    assert!(matches!(run("LRANGE a 0 -1"), Reply::Array(all) if all.len() == 3000));
}

#[test]
fn pages_written_ahead_of_a_failed_batch_change_no_value() {
    let memory = Memory::default();
    memory.run("RPUSH a first");
    let push = format!("RPUSH a{}", format!(" {}", "y".repeat(1000)).repeat(5000));
    let late = evaluate(&[job_batch(&[&push])], &(Rc::new(memory.clone()) as Rc<dyn Rows>), &old_level()).unwrap();
    memory.run(&format!("RPUSH a{}", format!(" {}", "x".repeat(1000)).repeat(10)));
    let before = memory.run("LRANGE a 0 -1");
    assert!(
        !late.ahead.is_empty() && late.ahead.iter().all(|ahead| memory.commit(ahead)) && !memory.commit(&late.batch)
    );
    assert!(
        memory.execute(job(&["LRANGE a 0 -1"]), &Context { is_last_try: true, ..Context::default() }).reply == before
    );
}

#[test]
fn a_new_value_that_would_just_fill_a_batch_leaves_room_for_encryption() {
    const GROWTH_BYTES: usize = 20;
    let rows: Rc<dyn Rows> = Rc::new(Memory::default());
    let mut goes_ahead = Vec::new();
    for elements in (3900..4200).step_by(20) {
        let push = format!("RPUSH a{}", format!(" {}", "x".repeat(1000)).repeat(elements));
        let round = evaluate(&[job_batch(&[&push])], &rows, &old_level()).unwrap();
        let bytes: usize = round.batch.edits.iter().map(|edit| edit.bytes() + GROWTH_BYTES).sum();
        assert!(bytes <= BATCH_BYTES_MAX, "{elements} elements take {bytes} bytes");
        goes_ahead.push(!round.ahead.is_empty());
    }
    assert!(goes_ahead.contains(&true) && goes_ahead.contains(&false), "the sizes miss the limit: {goes_ahead:?}");
}

#[test]
fn the_sweep_deletes_exactly_the_unreferenced_rows() {
    let (memory, day) = (Memory::default(), 25 * 3600 * 1000);
    ["deleted", "overwritten", "expired", "renamed"].into_iter().for_each(|key| large_list(&memory, key));
    for line in ["DEL deleted", "SET overwritten x", "PEXPIRE expired 1", "RENAME renamed kept", "LTRIM kept 0 999"] {
        memory.run(line);
    }
    let kept = memory.execute(job(&["LRANGE kept 0 -1"]), &Context { now: 2000, ..Context::default() }).reply;
    let before = memory.count(b"");
    memory.sweep(2000);
    let soon = memory.count(b"");
    memory.sweep(day);
    assert!(before > soon && soon > memory.count(b"") && memory.run("LRANGE kept 0 -1") == kept);
    memory.run("DEL kept overwritten");
    memory.sweep(day);
    assert_eq!(memory.count(b""), 0);
}

#[test]
fn a_job_that_asks_for_all_memory_does_not_overflow_the_size_of_its_round() {
    let memory = Memory::default();
    memory.run("SADD set a");
    let replies = replies(&memory, &[job_batch(&["SRANDMEMBER set -9223372036854775807", "SCARD set"])]);
    assert!(matches!(&replies[0], Some(Reply::Error(text)) if text.contains("MiB of memory")), "{replies:?}");
}

#[test]
fn a_job_that_panics_changes_nothing_and_spares_the_jobs_before_it() {
    let rows: Rc<dyn Rows> = Rc::new(Memory::default());
    let evaluate = |lines: &[&str]| {
        let guard: Guard<'_> = &|job, run| (job.commands[0].words[1] != "bug").then_some(run());
        let round = evaluate_guarded(&[job_batch(lines)], &rows, &Context::default(), guard).unwrap();
        let replies: Vec<_> = round.answers.into_iter().flatten().map(|answer| Some(answer?.reply)).collect();
        (replies, round.batch.edits)
    };
    let (replies, edits) = evaluate(&["INCR a", "INCR bug", "INCR b"]);
    assert_eq!((replies, edits), (numbers([Some(1), None, None]).into(), vec![Edit::put("a".into(), "1")]));
    assert_eq!(evaluate(&["INCR bug", "INCR b"]), (vec![Some(Reply::error(PANICKED)), None], Vec::new()));
}
