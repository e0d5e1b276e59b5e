//! What a comparison with Redis 7.0 cannot show: what 7.2 has more, chance, waiting and notifications.

use std::collections::BTreeSet;

use kv_resp::Reply;

use crate::memory::{Memory, job};
use crate::round::Context;

/// With the members m0, m1, ..., each with its number as its score.
fn filled(count: usize) -> Memory {
    let memory = Memory::default();
    memory.run(&format!("ZADD z{}", (0..count).map(|at| format!(" {at} m{at}")).collect::<String>()));
    memory
}

fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(items) = reply else { panic!("{reply:?} is no array") };
    items
}

fn distinct(items: &[Reply]) -> usize {
    items.iter().map(|item| format!("{item:?}")).collect::<BTreeSet<_>>().len()
}

#[test]
fn a_rank_includes_its_score_on_request() {
    let memory = filled(1000);
    assert_eq!(memory.run("ZRANK z m700 WITHSCORE"), Reply::Array(vec![Reply::Integer(700), 700.0.into()]));
    assert_eq!(memory.run("ZREVRANK z m700 withscore"), Reply::Array(vec![Reply::Integer(299), 700.0.into()]));
    assert_eq!(memory.run("ZRANK z none WITHSCORE"), Reply::NullArray);
    assert_eq!(memory.run("ZRANK z m1 WITHSCORES"), Reply::error("ERR syntax error"));
}

#[test]
fn random_members_repeat_only_with_a_negative_count() {
    let memory = filled(300);
    assert_eq!(distinct(&items(memory.run("ZRANDMEMBER z 200"))), 200);
    let repeated = items(memory.run("ZRANDMEMBER z -1000"));
    assert_eq!((repeated.len(), (100..=300).contains(&distinct(&repeated))), (1000, true));
    assert!(matches!(memory.run("ZRANDMEMBER z -9223372036854775807"), Reply::Error(text) if text.contains("MiB")));
}

#[test]
fn a_scan_gives_every_member_of_a_large_set_once() {
    let (memory, mut cursor, mut seen) = (filled(1000), "0".to_owned(), Vec::new());
    while seen.is_empty() || cursor != "0" {
        let [Reply::Bulk(next), found] = &items(memory.run(&format!("ZSCAN z {cursor} COUNT 64")))[..] else {
            panic!()
        };
        cursor = String::from_utf8_lossy(next).into_owned();
        seen.extend(items(found.clone()));
    }
    assert_eq!((seen.len(), distinct(&seen)), (2000, 2000));
}

#[test]
fn a_blocking_pop_waits_for_all_its_keys_only_if_none_exists() {
    let memory = filled(1);
    let run = |line| memory.execute(job(&[line]), &Context::default());
    assert!(run("BZPOPMAX y z 0").wait.is_none());
    for line in ["BZPOPMIN y z 1.5", "BZMPOP 1.5 2 y z MAX COUNT 3"] {
        let answer = run(line);
        let wait = answer.wait.unwrap();
        assert_eq!((answer.reply, wait.keys, wait.timeout_ms), (Reply::NullArray, vec!["y".into(), "z".into()], 1500));
    }
}

#[test]
fn only_actual_changes_notify_subscribers() {
    let (memory, context) = (filled(2), Context { notifications: "KA".to_owned(), ..Context::default() });
    let lines = ["ZADD z 0 m0", "ZINCRBY z 1 m0", "ZREM z x", "ZUNIONSTORE y 1 z", "ZDIFFSTORE y 2 z z", "ZPOPMIN z 5"];
    let told: Vec<_> = memory.execute(job(&lines), &context).publications.into_iter().map(|one| one.payload).collect();
    assert_eq!(told, ["zincr", "zunionstore", "del", "zpopmin", "del"]);
}

#[test]
fn aggregate_count_sums_the_weights_of_the_inputs_that_have_a_member() {
    let memory = Memory::default();
    memory.run("ZADD x 50 a 60 b");
    memory.run("ZADD y 70 a");
    let scores = |line| {
        memory.run(line);
        memory.run("ZMSCORE to a b")
    };
    assert_eq!(scores("ZUNIONSTORE to 2 x y AGGREGATE COUNT"), Reply::array([2.0, 1.0].map(Reply::Double)));
    let weighted = scores("ZINTERSTORE to 2 x y AGGREGATE COUNT WEIGHTS 2 3");
    assert_eq!(weighted, Reply::array([Reply::Double(5.0), Reply::Null]));
}
