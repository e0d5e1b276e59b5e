//! Keys that expire, as they are stored: read, found again, and removed.

use bytes::Bytes;
use kv_proto::ids::LeaseId;

use super::reads::spec;
use super::split::{CHILD, order, split};
use super::*;
use crate::admin_command::AdminCommand;
use crate::command::Lifetime;
use crate::data_engine::{DataError, thread_disk_reads};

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
    let expired = |now, most| engine.view(SHARD).unwrap().expired(now, most, usize::MAX).unwrap().keys;
    assert_eq!(expired(at(1000 + TTL - 1), 9), []);
    let found = expired(at(1000 + TTL), 9);
    assert_eq!(found.iter().map(|(_, key)| key.as_ref()).collect::<Vec<_>>(), [b"a", b"b"]);
    assert_eq!(expired(at(5000), 1).len(), 1, "no more than asked");
    let limited = engine.view(SHARD).unwrap().expired(at(5000), 9, 1).unwrap();
    assert_eq!(limited.keys.len(), 1, "one key reaches the size limit");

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

/// After the timestamp of [`split`].
const START_MS: u64 = 3_000_000;
const SESSIONS: usize = 5000;
const SESSION_TTL: u64 = 60_000;

fn sessions() -> Vec<Vec<u8>> {
    (0..SESSIONS).map(|number| format!("k{number:05}").into_bytes()).collect()
}

fn put_sessions(machine: &StateMachine, index: u64) {
    let keys = sessions();
    let puts: Vec<_> = keys.iter().map(|key| ends_so(key, Expiry::After(SESSION_TTL))).collect();
    reply_to(machine, &batch(index, at(START_MS), &puts));
}

/// Returns the child of a split whose parent keeps all sessions.
async fn neighbour_of_sessions(dir: &Path) -> (DataEngine, StateMachine) {
    let (engine, mut parent) = replica(dir, Duration::ZERO);
    apply(&mut parent, &[membership(1, &[1, 2, 3])]).await;
    put_sessions(&parent, 2);
    apply(&mut parent, &[split(3, b"l", 0)]).await;
    let child = machine(&engine, CHILD);
    (engine, child)
}

#[tokio::test]
async fn an_expiry_scan_ends_at_the_first_entry_of_a_neighbour_that_is_not_due() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, child) = neighbour_of_sessions(dir.path()).await;
    reply_to(&child, &batch(1, at(START_MS + 1000), &[put_until(b"price")]));
    let now = at(START_MS + 2000);
    let scan = engine.view(CHILD).unwrap().expired(now, SESSIONS, usize::MAX).unwrap();
    assert_eq!((scan.keys.len(), scan.passed), (1, 0));
    let collect = Operation::Collect { key: b"price", expired: scan.keys[0].0 };
    reply_to(&child, &batch(2, now, &[command(collect)]));
    let scan = engine.view(CHILD).unwrap().expired(now, SESSIONS, usize::MAX).unwrap();
    assert_eq!((scan.keys.len(), scan.passed), (0, 0));
    let expiries = Arc::clone(&engine.replica_state(CHILD).unwrap().expiries);
    assert!(!expiries.is_due(at(START_MS + SESSION_TTL - 1)) && expiries.is_due(at(START_MS + 2 * SESSION_TTL)));
}

#[tokio::test]
async fn expiry_scans_pass_each_due_entry_of_a_neighbour_once_and_in_bounded_steps() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, child) = neighbour_of_sessions(dir.path()).await;
    reply_to(&child, &batch(1, at(START_MS + 2 * SESSION_TTL), &[put_until(b"price")]));
    let view = engine.view(CHILD).unwrap();
    let scans = [(); 5].map(|()| view.expired(at(START_MS + 3 * SESSION_TTL), 100, usize::MAX).unwrap());
    let cut_short = (1600, true, 0);
    assert_eq!(
        scans.map(|scan| (scan.passed, scan.is_cut_short(), scan.keys.len())),
        [cut_short, cut_short, cut_short, (200, false, 1), (0, false, 1)]
    );
}

#[tokio::test]
async fn expiry_scans_do_not_follow_the_keys_that_a_neighbour_writes_after_the_split() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, child) = neighbour_of_sessions(dir.path()).await;
    let after = |ttls: u64| START_MS + ttls * SESSION_TTL;
    let expired = |ms| {
        let scan = engine.view(CHILD).unwrap().expired(at(ms), SESSIONS, usize::MAX).unwrap();
        (scan.keys.len(), scan.passed)
    };
    let is_due = |ms| engine.replica_state(CHILD).unwrap().expiries.is_due(at(ms));
    assert_eq!(expired(START_MS + 1000), (0, 0));
    let parent = machine(&engine, SHARD);
    let later = [ends_so(b"a", Expiry::After(3 * SESSION_TTL)), ends_so(b"b", Expiry::After(9 * SESSION_TTL))];
    reply_to(&parent, &batch(4, at(START_MS + 2000), &later));
    engine.write_out(SHARD).unwrap();
    assert_eq!(expired(after(2)), (0, SESSIONS));
    assert!(!is_due(after(20)));

    let own = [ends_so(b"x", Expiry::After(2 * SESSION_TTL)), put_until(b"y")];
    reply_to(&child, &batch(1, at(after(4)), &own));
    assert!(is_due(after(5)));
    assert_eq!(expired(after(20)), (2, 0));
}

#[tokio::test]
async fn an_expired_key_that_stays_does_not_hide_later_ones() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, child) = neighbour_of_sessions(dir.path()).await;
    reply_to(&child, &batch(1, at(START_MS + 1000), &[put_until(b"locked")]));
    reply_to(&child, &batch(2, at(START_MS + 2 * SESSION_TTL), &[put_until(b"price")]));
    let view = engine.view(CHILD).unwrap();
    let scans = [(); 5].map(|()| view.expired(at(START_MS + 3 * SESSION_TTL), 100, usize::MAX).unwrap());
    assert_eq!(
        scans.map(|scan| (scan.passed, scan.keys.len())),
        [(1600, 1), (1600, 1), (3200, 1), (SESSIONS, 2), (SESSIONS, 2)]
    );
}

#[tokio::test]
async fn an_expiry_scan_passes_no_tombstones_that_are_not_due() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, machine) = replica(dir.path(), Duration::ZERO);
    put_sessions(&machine, 1);
    engine.write_out(SHARD).unwrap();
    // A snapshot keeps compactions from dropping the tombstones.
    let _snapshot = engine.store().raw_db().snapshot();
    let keys = sessions();
    let deletions: Vec<_> = keys.iter().map(|key| command(Operation::Delete { key })).collect();
    reply_to(&machine, &batch(2, at(START_MS + 1000), &deletions));
    let last = ends_so(b"last", Expiry::After(SESSION_TTL));
    reply_to(&machine, &batch(3, at(START_MS + 2000), &[put_until(b"price"), last]));
    let expired = |ms| engine.view(SHARD).unwrap().expired(at(ms), SESSIONS, usize::MAX).unwrap();
    let early = expired(START_MS + 3000);
    assert_eq!((early.keys.len(), early.passed), (1, 0));
    let late = expired(START_MS + 2 * SESSION_TTL);
    assert!(late.keys.len() == 2 && late.passed >= SESSIONS, "{late:?}");
}

#[tokio::test]
async fn keys_stay_due_after_a_change_of_the_range_has_failed_a_scan() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut machine) = replica(dir.path(), Duration::ZERO);
    reply_to(&machine, &batch(1, at(START_MS), &[put_until(b"price")]));
    let outdated = engine.view(SHARD).unwrap();
    apply(&mut machine, &[order(2, &AdminCommand::Fence { range_epoch: 0 })]).await;
    let now = at(START_MS + 1000);
    assert_eq!(outdated.expired(now, 9, usize::MAX).err(), Some(DataError::RangeChanged));
    assert!(engine.replica_state(SHARD).unwrap().expiries.is_due(now));
    assert_eq!(engine.view(SHARD).unwrap().expired(now, 9, usize::MAX).unwrap().keys.len(), 1);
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

#[tokio::test]
async fn loading_leased_keys_reads_none_of_a_neighbour() {
    let dir = tempfile::tempdir().unwrap();
    let (engine, mut parent) = replica(dir.path(), Duration::ZERO);
    apply(&mut parent, &[membership(1, &[1, 2, 3])]).await;
    // Their index entries fill about 50 blocks.
    let mut keys: Vec<_> = (0..2000).map(|number| format!("k{number:04}{}", "-".repeat(200)).into_bytes()).collect();
    keys.push(b"l".to_vec());
    let puts: Vec<_> = keys.iter().map(|key| ends_so(key, Expiry::With(LeaseId(7)))).collect();
    reply_to(&parent, &batch(2, at(START_MS), &puts));
    apply(&mut parent, &[split(3, b"l", 0)]).await;
    engine.flush_now().unwrap();
    engine.limit_caches(0);
    engine.limit_caches(100);
    let leased = |shard| engine.view(shard).unwrap().leased().unwrap();
    let before = thread_disk_reads();
    assert_eq!(leased(CHILD), [(Bytes::from_static(b"l"), Lifetime::With(LeaseId(7)))]);
    let blocks = thread_disk_reads() - before;
    assert!(blocks < 20, "{blocks} blocks");
    assert_eq!(leased(SHARD).len(), 2000);
}
