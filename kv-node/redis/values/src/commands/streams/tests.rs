//! What a comparison with Redis 7.0 does not show: the clock, waiting, notifications, and what 7.2 added.

use kv_resp::Reply;

use crate::commands::find;
use crate::memory::{Memory, job};
use crate::round::{Context, JobResponse};

fn at(memory: &Memory, now: u64, line: &str) -> JobResponse {
    memory.execute(job(&[line]), &Context { now, notifications: "Et".to_owned(), ..Context::default() })
}

fn with_group() -> Memory {
    let memory = Memory::default();
    assert_eq!(memory.run("XGROUP CREATE s g $ MKSTREAM"), Reply::OK);
    memory
}

#[test]
fn ids_follow_the_clock_and_never_go_back() {
    let memory = Memory::default();
    let ids = [5, 5, 3, 9].map(|now| at(&memory, now, "XADD s * a b").reply);
    assert_eq!(ids, ["5-0", "5-1", "5-2", "9-0"].map(Reply::from));
}

#[test]
fn approximate_trimming_respects_its_limit() {
    let memory = Memory::default();
    (0..10).for_each(|_| drop(memory.run("XADD s * a b")));
    let trimmed = ["XTRIM s MAXLEN ~ 2 LIMIT 3", "XTRIM s MAXLEN ~ 2 LIMIT 0", "XTRIM s MINID ~ 2000"];
    assert_eq!(trimmed.map(|line| memory.run(line)), [3, 5, 2].map(Reply::Integer));
}

#[test]
fn a_blocked_read_resumes_from_the_last_id_at_its_start() {
    let memory = Memory::default();
    memory.run("XADD s 7-1 a b");
    let wait = at(&memory, 1, "XREAD BLOCK 50 STREAMS s none $ $").wait.unwrap();
    assert_eq!((wait.keys, wait.timeout_ms, wait.consumes), (vec!["s".into(), "none".into()], 50, false));
    assert_eq!(wait.retry, job(&["XREAD BLOCK 50 STREAMS s none 7-1 0-0"]).commands.pop());
}

#[test]
fn a_consumer_that_finds_nothing_does_not_write_each_time() {
    let memory = with_group();
    let versions = [10, 20].map(|now| {
        assert!(at(&memory, now, "XREADGROUP GROUP g c BLOCK 0 STREAMS s >").wait.is_some());
        memory.run("WATCH s")
    });
    assert_eq!(versions[0], versions[1]);
    assert_eq!(memory.run("XGROUP CREATECONSUMER s g c"), Reply::Integer(0));
}

#[test]
fn an_entry_is_claimed_once_it_was_idle_for_long_enough() {
    let memory = with_group();
    memory.run("XADD s 1-1 a b");
    at(&memory, 100, "XREADGROUP GROUP g c STREAMS s >");
    let claimed = [149, 150].map(|now| at(&memory, now, "XCLAIM s g d 50 1-1 JUSTID").reply);
    assert_eq!(claimed, [Reply::Array(Vec::new()), Reply::array(["1-1"])]);
    let pending = Reply::Array(vec!["1-1".into(), "d".into(), Reply::Integer(20), Reply::Integer(1)]);
    assert_eq!(at(&memory, 170, "XPENDING s g IDLE 20 - + 5").reply, Reply::array([pending]));
}

#[test]
fn a_consumer_that_never_got_an_entry_was_never_active() {
    let memory = with_group();
    at(&memory, 100, "XAUTOCLAIM s g c 0 -");
    let [pending, idle, inactive] = [0, 30, -1].map(Reply::Integer);
    let told = Reply::record([("name", "c".into()), ("pending", pending), ("idle", idle), ("inactive", inactive)]);
    assert_eq!(at(&memory, 130, "XINFO CONSUMERS s g").reply, Reply::array([told]));
}

#[test]
fn writes_publish_their_events() {
    let memory = with_group();
    for (line, events) in [
        ("XADD s MAXLEN 0 1 a b", "xadd xtrim"),
        ("XADD s 2 a b", "xadd"),
        ("XREADGROUP GROUP g c STREAMS s >", "xgroup-createconsumer"),
        ("XDEL s 2", "xdel"),
        ("XDEL s 2", ""),
        ("XADD s 3 a b", "xadd"),
        ("XDELEX s ACKED IDS 1 3", ""),
        ("XDELEX s IDS 1 3", "xdel"),
        ("XSETID s 9", "xsetid"),
        ("XGROUP SETID s g 0", "xgroup-setid"),
        ("XGROUP DELCONSUMER s g c", "xgroup-delconsumer"),
        ("XGROUP DESTROY s g", "xgroup-destroy"),
        ("XGROUP CREATE s g 0", "xgroup-create"),
    ] {
        let told = at(&memory, 1, line).publications;
        let told: Vec<_> = told.iter().map(|one| String::from_utf8_lossy(&one.channel[15..])).collect();
        assert_eq!(told.join(" "), events, "{line}");
    }
}

#[test]
fn keys_are_found_regardless_of_the_group_name() {
    let words = &job(&["XREADGROUP GROUP streams streams COUNT 1 STREAMS a b > >"]).commands[0].words;
    assert_eq!(find(words).unwrap().keys.of(words), ["a", "b"]);
}

#[test]
fn the_last_id_is_not_set_below_one_that_was_deleted() {
    let memory = Memory::default();
    let [.., set] = ["XADD s 5 a b", "XDEL s 5", "XSETID s 4"].map(|line| memory.run(line));
    assert_eq!(set, Reply::error("ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"));
}

/// Returns one field of the first record in an XINFO reply.
fn described(memory: &Memory, now: u64, line: &str, field: &'static str) -> Reply {
    let Reply::Array(records) = at(memory, now, line).reply else { panic!("{line} failed") };
    let Reply::Map(fields) = &records[0] else { panic!("{records:?}") };
    let field = Reply::from(field);
    fields.iter().find(|(name, _)| *name == field).unwrap().1.clone()
}

#[test]
fn a_polling_consumer_is_seen_once_per_interval_but_is_not_active() {
    for poll in ["XREADGROUP GROUP g c STREAMS s >", "XAUTOCLAIM s g c 99999 -"] {
        let memory = with_group();
        memory.run("XADD s 1 a b");
        at(&memory, 100, "XREADGROUP GROUP g c STREAMS s >");
        for (now, idle) in [(4999, 4899), (5200, 0), (9999, 4799), (10_000, 0)] {
            at(&memory, now, poll);
            let times = ["idle", "inactive"].map(|field| described(&memory, now, "XINFO CONSUMERS s g", field));
            assert_eq!(times, [idle, now - 100].map(Reply::from), "{poll} at {now}");
        }
        let standby = Context { now: 20_000, refusal: Some("READONLY".to_owned()), ..Context::default() };
        assert_eq!(memory.execute(job(&[poll]), &standby).reply, at(&memory, 20_000, poll).reply);
    }
}

#[test]
fn the_lag_leaves_out_entries_that_were_removed_unread() {
    let memory = with_group();
    (1..=9).for_each(|id| drop(memory.run(&format!("XADD s {id} a b"))));
    for (line, lag) in [
        ("XREADGROUP GROUP g c COUNT 1 STREAMS s >", Some(8_i64)),
        ("XTRIM s MAXLEN 4", Some(4)),
        ("XREADGROUP GROUP g c COUNT 1 STREAMS s >", Some(3)),
        ("XDEL s 7", None),
        ("XREADGROUP GROUP g c STREAMS s >", Some(0)),
        ("XADD s MAXLEN 0 10 a b", Some(0)),
    ] {
        memory.run(line);
        assert_eq!(described(&memory, 1000, "XINFO GROUPS s", "lag"), Reply::from(lag), "{line}");
    }
}

#[test]
fn a_wait_for_the_newest_entry_misses_none() {
    let wait = at(&with_group(), 1, "XREAD BLOCK 50 STREAMS s +").wait.unwrap();
    assert_eq!(wait.retry, job(&["XREAD BLOCK 50 STREAMS s 0-0"]).commands.pop());
}

#[test]
fn trimming_acknowledged_entries_keeps_pending_and_unread_ones() {
    let memory = with_group();
    (1..=9).for_each(|id| drop(memory.run(&format!("XADD s {id} a b"))));
    memory.run("XREADGROUP GROUP g c COUNT 7 STREAMS s >");
    memory.run("XACK s g 1 3 4 6 7");
    let lines = ["XTRIM s MAXLEN ~ 0 LIMIT 2 ACKED", "XTRIM s MAXLEN 0 ACKED", "XDEL s 2 5 8 9"];
    assert_eq!(lines.map(|line| memory.run(line)), [2, 3, 4].map(Reply::Integer));
}

/// Returns the reply for the stream `s` with entries given as their ID, idle time and number of deliveries.
fn claimed(entries: &[(&'static str, i64, i64)]) -> Reply {
    let entry = |&(id, idle, deliveries): &(&'static str, i64, i64)| {
        Reply::Array(vec![id.into(), Reply::array(["a", "b"]), idle.into(), deliveries.into()])
    };
    Reply::NestedMap(vec![("s".into(), Reply::array(entries.iter().map(entry)))])
}

#[test]
fn a_read_claims_the_longest_idle_entries_before_new_ones() {
    let memory = with_group();
    (1..=502).for_each(|id| drop(memory.run(&format!("XADD s {id} a b"))));
    at(&memory, 900, "XREADGROUP GROUP g c COUNT 500 STREAMS s >");
    for (id, time) in [(2, 300), (7, 100), (250, 400), (499, 200)] {
        memory.run(&format!("XCLAIM s g c 0 {id} TIME {time}"));
    }
    memory.run("XDEL s 7");
    let read = |options| memory.run(&format!("XREADGROUP GROUP g d CLAIM 600 {options} STREAMS s >"));
    assert_eq!(read("COUNT 2"), claimed(&[("499-0", 800, 2), ("2-0", 700, 2)]));
    assert_eq!(read("COUNT 2 NOACK"), claimed(&[("250-0", 600, 2), ("501-0", 0, 0)]));
    let owned = |id: &'static str| Reply::Array(vec![id.into(), "d".into(), Reply::Integer(0), Reply::Integer(3)]);
    assert_eq!(memory.run("XPENDING s g - + 9 d"), Reply::array(["2-0", "250-0", "499-0"].map(owned)));
    let history = ["", "CLAIM 0 "].map(|claim| memory.run(&format!("XREADGROUP GROUP g d {claim}STREAMS s 0")));
    assert_eq!(history[0], history[1]);
}

#[test]
fn a_blocked_claim_sleeps_until_an_entry_can_be_idle() {
    let memory = with_group();
    let line = |options| format!("XREADGROUP GROUP g d {options} STREAMS s >");
    let sleep = |options| at(&memory, 400, &line(options)).wait.unwrap().timeout_ms;
    assert_eq!(["BLOCK 0 CLAIM 9000", "BLOCK 0 CLAIM 0", "BLOCK 70 CLAIM 9000"].map(sleep), [9000, 500, 70]);
    memory.run("XADD s 1 a b");
    at(&memory, 100, "XREADGROUP GROUP g c STREAMS s >");
    assert_eq!(["BLOCK 0 CLAIM 9000", "BLOCK 0 CLAIM 301", "BLOCK 0"].map(sleep), [8700, 1, 0]);
    let claim = |options| super::BlockingClaim::of(&job(&[&line(options)]).commands[0].words);
    let both = super::BlockingClaim { timeout_ms: 70, min_idle_ms: 9 };
    assert_eq!(["BLOCK 70 CLAIM 9", "BLOCK 70", "CLAIM 9"].map(claim), [Some(both), None, None]);
}
