//! Keys that expire, as they are stored: read, found again, and removed.

use bytes::Bytes;
use kv_proto::ids::LeaseId;

use super::reads::spec;
use super::*;
use crate::command::Lifetime;

/// How long the keys of a test live, in milliseconds.
const TTL: u64 = 100;

fn put_until(key: &[u8]) -> Command<'_> {
    let operation = Operation::PutUntil { key, value: b"v", expiry: Expiry::After(TTL) };
    Command { session: None, conditions: Vec::new(), operations: vec![operation] }
}

fn at(ms: u64) -> Timestamp {
    Timestamp::from_millis(ms)
}

#[tokio::test]
async fn expired_keys_are_unreadable_and_listed_for_removal_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = replica(dir.path(), HOUR);
    reply_to(&machine, &batch(1, at(1000), &[put_until(b"a"), put_until(b"b"), put(b"c", b"v")]));
    let seen = |engine: &DataEngine| {
        let view = engine.view(SHARD).unwrap();
        let scanned = view.scan(&spec(None, false)).unwrap().entries.len();
        let many = view.get_many(&[b"a", b"b", b"c"], None, usize::MAX).unwrap().into_iter().flatten().count();
        // Once from memory and once from the disk.
        assert_eq!(view.get(b"a").unwrap(), view.get_cached(b"a").unwrap().unwrap());
        (scanned, many, view.get(b"a").unwrap().is_some())
    };
    assert_eq!(seen(&engine), (3, 3, true));
    reply_to(&machine, &batch(2, at(1000 + TTL - 1), &[]));
    reply_to(&machine, &batch(3, at(1000 + TTL - 1), &[put(b"d", b"v")]));
    assert_eq!(seen(&engine), (4, 3, true), "a moment is left");
    reply_to(&machine, &batch(4, at(1000 + TTL), &[put(b"d", b"v")]));
    assert_eq!(seen(&engine), (2, 1, false));

    // The past is as it was.
    let view = engine.view(SHARD).unwrap();
    let then = |ms| view.get_at(b"a", at(ms).next()).unwrap().is_some();
    assert_eq!([1000, 1000 + TTL - 1, 1000 + TTL].map(then), [true, true, false]);

    drop(machine);
    engine.close().await;
    drop((view, engine));
    let engine = open(dir.path());
    assert_eq!(seen(&engine), (2, 1, false));
    let expired = |now, most| engine.view(SHARD).unwrap().expired(now, most, usize::MAX).unwrap();
    assert_eq!(expired(at(1000 + TTL - 1), 9), []);
    let found = expired(at(1000 + TTL), 9);
    assert_eq!(found.iter().map(|(_, key)| key.as_ref()).collect::<Vec<_>>(), [b"a", b"b"]);
    assert_eq!(expired(at(5000), 1).len(), 1, "no more than asked");
    assert_eq!(engine.view(SHARD).unwrap().expired(at(5000), 9, 1).unwrap().len(), 1, "one key reaches the size limit");

    let machine = self::machine(&engine, SHARD);
    let collect = found.iter().map(|(expired, key)| Operation::Collect { key, expired: *expired }).collect();
    let command = Command { session: None, conditions: Vec::new(), operations: collect };
    reply_to(&machine, &batch(5, at(2000), std::slice::from_ref(&command)));
    assert_eq!(expired(at(5000), 9), []);
}

fn ends_so(key: &[u8], expiry: Expiry) -> Command<'_> {
    let operation = Operation::PutUntil { key, value: b"v", expiry };
    Command { session: None, conditions: Vec::new(), operations: vec![operation] }
}

#[tokio::test]
async fn leased_keys_survive_a_restart_and_a_renewal_emits_no_change() {
    let (dir, lease) = (tempfile::tempdir().unwrap(), LeaseId(7));
    let (engine, machine) = replica(dir.path(), HOUR);
    let mut followed = engine.follow(SHARD).unwrap();
    let written =
        [ends_so(b"l", Expiry::Lease(TTL)), ends_so(b"x", Expiry::With(lease)), ends_so(b"y", Expiry::With(lease))];
    reply_to(&machine, &batch(1, at(1000), &written));
    reply_to(&machine, &batch(2, at(1000), &[put(b"y", b"for good")]));
    let before = engine.view(SHARD).unwrap().get(b"l").unwrap().unwrap();
    let renew = Operation::Expire { key: b"l", expiry: Some(Expiry::Lease(TTL)) };
    reply_to(
        &machine,
        &batch(3, at(1050), &[Command { session: None, conditions: Vec::new(), operations: vec![renew] }]),
    );
    let after = engine.view(SHARD).unwrap().get(b"l").unwrap().unwrap();
    assert_eq!((before.commit, &before.value), (after.commit, &after.value));
    assert_ne!(before.ends, after.ends);
    followed.news().await;
    let told = followed.after(Timestamp(0), None, usize::MAX).unwrap().changes;
    assert_eq!(told.iter().map(|change| change.key.as_ref()).collect::<Vec<_>>(), [b"l", b"x", b"y", b"y"]);

    drop((machine, followed));
    engine.close().await;
    drop(engine);
    let engine = open(dir.path());
    let leased = engine.view(SHARD).unwrap().leased().unwrap();
    let ended = Lifetime::Lease { until: 0, owner: 0 };
    assert_eq!(
        leased,
        [(b"l", after.ends), (b"x", Lifetime::With(lease)), (b"y", ended)]
            .map(|(key, ends)| (Bytes::from_static(key), ends))
    );
}
