//! What a comparison with Redis does not show of hash field expiry: the clock, the rows, permissions and standbys.

use std::collections::BTreeMap;

use kv_proto::pb::redis::v1::{Job, Rights};
use kv_proto::pb::v1::UserRange;
use kv_resp::Reply;
use rand::prelude::*;

use crate::memory::{Memory, job};
use crate::round::Context;
use crate::rows::{Batch, Edit, Row, Rows as _};

fn time(now: u64) -> Context {
    Context { now, ..Context::default() }
}

fn standby(now: u64) -> Context {
    Context { refusal: Some("READONLY".to_owned()), ..time(now) }
}

/// Flattens a reply to words, with `-` for null.
fn text(reply: &Reply) -> String {
    if let Reply::Array(items) = reply {
        items.iter().map(text).collect::<Vec<_>>().join(" ")
    } else if let Reply::Bulk(bytes) = reply {
        String::from_utf8_lossy(bytes).into_owned()
    } else if let Reply::Integer(number) = reply {
        number.to_string()
    } else if *reply == Reply::Null {
        "-".to_owned()
    } else {
        format!("{reply:?}")
    }
}

fn run(memory: &Memory, context: &Context, lines: &[&str]) -> String {
    text(&memory.execute(job(lines), context).reply)
}

fn head(memory: &Memory) -> Option<Row> {
    memory.get(&"h".into()).unwrap()
}

/// The hash `h`, whose field `a` expires at 2000 and whose field `b` never does.
fn mixed() -> Memory {
    let memory = Memory::default();
    assert_eq!(run(&memory, &time(1000), &["HSET h a 1 b 2", "HEXPIRE h 1 FIELDS 1 a"]), "2 1");
    memory
}

/// [`mixed`], with more fields that expire at 2000 than a few commands purge.
fn with_backlog() -> Memory {
    let memory = mixed();
    for chunk in 0..40 {
        let pairs: Vec<_> = (0..250).map(|n| format!("f{} {n:01000}", chunk * 250 + n)).collect();
        assert_eq!(memory.run(&format!("HSETEX h PXAT 2000 FIELDS 250 {}", pairs.join(" "))), Reply::Integer(1));
    }
    memory
}

#[test]
fn no_read_shows_an_expired_field_even_on_a_standby() {
    for (line, expected) in [
        ("HMGET h a b", "- 2"),
        ("HEXISTS h a", "0"),
        ("HLEN h", "1"),
        ("HKEYS h", "b"),
        ("HSCAN h 0", "0 b 2"),
        ("HSCAN h 0 NOVALUES", "0 b"),
        ("HRANDFIELD h 5", "b"),
        ("HRANDFIELD h -6", "b b b b b b"),
        ("HTTL h FIELDS 2 a b", "-2 -1"),
        ("SORT_RO list BY *->a GET *->a GET *->b", "- 2"),
    ] {
        let memory = mixed();
        memory.run("RPUSH list h");
        let before = head(&memory);
        assert_eq!(run(&memory, &time(1999), &["HTTL h FIELDS 1 a", "HPTTL h FIELDS 1 a"]), "1 1");
        assert_eq!(run(&memory, &standby(2000), &[line]), expected, "{line}");
        assert_eq!(head(&memory), before);
        assert_eq!(run(&memory, &time(2000), &[line]), expected, "{line}");
        assert_eq!(run(&memory, &time(1500), &["HGET h a"]), "-", "a slower clock after {line}");
    }
}

#[test]
fn a_read_only_user_expires_fields_but_cannot_write() {
    let memory = mixed();
    let rights = Rights { read: vec![UserRange::default()], write: Vec::new(), ..Rights::default() };
    let ask = |line| text(&memory.execute(Job { rights: Some(rights.clone()), ..job(&[line]) }, &time(2000)).reply);
    assert!(ask("HGETDEL h FIELDS 1 b").contains("NOPERM"));
    assert_eq!(ask("HKEYS h"), "b");
    assert_eq!(run(&memory, &time(1500), &["HKEYS h"]), "b");
}

#[test]
fn the_row_expires_with_the_last_field_and_the_key_keeps_its_own_ttl() {
    let memory = mixed();
    for (line, row_expiry, key_expiry) in [
        ("HPEXPIREAT h 3000 FIELDS 1 b", Some(3000), "-1"),
        ("PEXPIREAT h 5000", Some(3000), "5000"),
        ("HSET h c 3", Some(5000), "5000"),
        ("HDEL h b c", Some(2000), "5000"),
        ("PEXPIREAT h 2000", Some(2000), "2000"),
        ("PEXPIREAT h 1500", Some(1500), "1500"),
        ("PERSIST h", Some(2000), "-1"),
        ("HINCRBY h a 1", Some(2000), "-1"),
        ("HPERSIST h FIELDS 1 a", None, "-1"),
        ("HGETEX h PX 5 FIELDS 1 a", Some(1005), "-1"),
        ("SET h text KEEPTTL", None, "-1"),
    ] {
        memory.run(line);
        assert_eq!(head(&memory).unwrap().expires, row_expiry, "{line}");
        assert_eq!(text(&memory.run("PEXPIRETIME h")), key_expiry, "{line}");
    }
}

#[test]
fn copied_and_renamed_hashes_disappear_without_being_touched() {
    let memory = Memory::default();
    memory.run(&format!("HSETEX h PXAT 2000 FIELDS 2 a 1 b {:05000}", 2));
    memory.run("COPY h copy");
    memory.run("RENAME h renamed");
    assert_eq!(run(&memory, &time(1999), &["HLEN copy", "TTL copy", "HPTTL renamed FIELDS 1 a"]), "2 -1 1");
    assert_eq!(run(&memory, &time(2000), &["KEYS *"]), "");
    memory.sweep(1 << 40);
    assert_eq!(memory.count(b""), 0);
}

#[test]
fn an_expiry_from_another_api_becomes_the_keys_and_revives_no_field() {
    let memory = mixed();
    memory.run("HDEL h b");
    let edit = Edit { expires: Some(9000), ..Edit::put("h".into(), head(&memory).unwrap().value) };
    assert!(memory.commit(&Batch { edits: vec![edit], ..Batch::default() }));
    assert_eq!(memory.run("PEXPIRETIME h"), Reply::Integer(9000));
    assert_eq!(run(&memory, &time(2000), &["EXISTS h"]), "0");
    assert_eq!(head(&memory), None);
}

#[test]
fn many_expired_fields_are_purged_in_steps_and_stay_expired_meanwhile() {
    let memory = with_backlog();
    let rows = memory.count(b"");
    assert_eq!(run(&memory, &time(2000), &["HLEN h"]), "1");
    memory.sweep(2000);
    assert!((rows / 2..rows).contains(&memory.count(b"")));
    let writes =
        ["HINCRBY h f1 7", "HSET h f2 x", "HDEL h f3", "HPERSIST h FIELDS 1 f4", "HTTL h FIELDS 1 f1", "HLEN h"];
    assert_eq!(run(&memory, &time(1500), &writes), "7 1 0 -2 -1 3");
    for _ in 0..30 {
        assert_eq!(run(&memory, &time(1500), &["HLEN h"]), "3");
    }
    memory.sweep(2000);
    assert!(memory.count(b"") < 10);
}

#[test]
fn a_round_that_has_no_room_left_for_purging_publishes_no_event_twice() {
    let memory = with_backlog();
    memory.run("HSET other a 1 b 2");
    memory.run("HPEXPIREAT other 2000 FIELDS 1 a");
    let context = Context { notifications: "Eh".to_owned(), ..time(2000) };
    let jobs = [job(&["HLEN h", "HLEN other"]), job(&["HLEN other"])];
    let events = jobs.into_iter().flat_map(|job| memory.execute(job, &context).publications);
    assert_eq!(events.filter(|event| event.payload == "other").count(), 1);
}

#[test]
fn deleting_the_last_live_field_deletes_the_expired_ones() {
    let memory = with_backlog();
    assert_eq!(run(&memory, &time(2000), &["HDEL h b", "EXISTS h"]), "1 0");
    memory.sweep(2000);
    assert_eq!(memory.count(b""), 0);
}

#[test]
fn watch_notices_that_a_field_expired() {
    let memory = mixed();
    let versions = [1000, 1999, 2000, 2001].map(|now| run(&memory, &time(now), &["WATCH h"]));
    assert_eq!(versions[0], versions[1]);
    assert_ne!(versions[1], versions[2]);
    assert_eq!(versions[2], versions[3]);
}

#[test]
fn deadlines_need_the_feature_level() {
    let memory = Memory::default();
    let old = Context { uses_old_formats: true, ..time(1000) };
    assert_eq!(run(&memory, &old, &["HSETEX h FIELDS 1 a 1", "HTTL h FIELDS 1 a"]), "1 -1");
    let before = head(&memory);
    for line in ["HEXPIRE h 5 FIELDS 1 a", "HGETEX h EX 5 FIELDS 1 a", "HSETEX h EX 5 FIELDS 1 a 2"] {
        assert!(run(&memory, &old, &[line]).contains("needs feature level 13"), "{line}");
    }
    assert_eq!(head(&memory), before);
}

#[test]
fn changes_publish_their_events() {
    let memory = mixed();
    let context = Context { notifications: "EA".to_owned(), ..time(2000) };
    for (line, events) in [
        ("HLEN h", "hexpired"),
        ("HSETEX h EX 5 FIELDS 1 c 3", "hset hexpire"),
        ("HEXPIRE h 5 NX FIELDS 1 c", ""),
        ("HGETEX h PERSIST FIELDS 1 c", "hpersist"),
        ("HGETDEL h FIELDS 1 c", "hdel"),
        ("HEXPIRE h 0 FIELDS 1 b", "hdel del"),
    ] {
        let published = memory.execute(job(&[line]), &context).publications;
        let names: Vec<_> = published.iter().map(|one| String::from_utf8_lossy(&one.channel[15..])).collect();
        assert_eq!(names.join(" "), events, "{line}");
    }
}

#[test]
fn random_changes_match_a_map_of_deadlines() {
    for fields in [3, 1000] {
        let mut random = StdRng::seed_from_u64(fields);
        let memory = Memory::default();
        let mut model = BTreeMap::new();
        for now in 1..3000 {
            model.retain(|_, deadline| *deadline > now);
            let field = random.random_range(0..fields);
            let at = now + random.random_range(1..3 * fields);
            let before = model.remove(&field);
            let (line, after) = match random.random_range(0..9) {
                0 => (format!("HSET h {field} 1"), Some(u64::MAX)),
                1 => (format!("HDEL h {field}"), None),
                2 => (format!("HINCRBY h {field} 1"), before.or(Some(u64::MAX))),
                3 => (format!("HPERSIST h FIELDS 1 {field}"), before.map(|_| u64::MAX)),
                4 | 5 => (format!("HPEXPIREAT h {at} LT FIELDS 1 {field}"), before.map(|before| at.min(before))),
                _ => (format!("HSETEX h PXAT {at} FIELDS 1 {field} 1"), Some(at)),
            };
            model.extend(after.map(|deadline| (field, deadline)));
            run(&memory, &time(now), &[&line]);
            let found = run(&memory, &time(now), &["HLEN h", &format!("HPEXPIRETIME h FIELDS 1 {field}")]);
            assert_eq!(found, format!("{} {}", model.len(), after.map_or(-2, u64::cast_signed)), "{now}: {line}");
            let row_expiry = head(&memory).map(|row| row.expires.unwrap_or(u64::MAX));
            assert_eq!(row_expiry, model.values().max().copied(), "{now}: {line}");
        }
    }
}
