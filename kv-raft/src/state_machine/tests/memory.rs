//! Replicas reserve memory before they copy stored values, and apply a command of any size in bounded memory.

use std::pin::pin;

use futures::FutureExt as _;
use kv_memory::{Account, Charge, Class, Owner};
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use kv_proto::pb::etcd::shard::call::Kind;

use super::crash::copy_data_directory;
use super::*;
use crate::data_engine::{DataError, Gap};
use crate::state_machine::apply::Chunk;
use crate::state_machine::footprint::DECODED_CALLS_MAX;
use crate::transaction::{Commit, Step, encode_participants};

const MIB: usize = 1 << 20;
const EXPIRY: Option<Expiry> = Some(Expiry::After(1_000_000));

/// A replica that has a large value for each of its `keys`, and a small one for the key `small`.
struct Fixture {
    engine: DataEngine,
    machine: StateMachine,
    keys: Vec<Vec<u8>>,
    next_index: u64,
    _directory: tempfile::TempDir,
}

impl Fixture {
    fn new(options: &DataOptions, replica: NewReplica, count: u8) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let engine = DataEngine::open(directory.path(), options).unwrap();
        raise_level(&engine, kv_proto::levels::NEWEST);
        let shard = replica.shard;
        engine.create(replica).unwrap();
        let machine = machine(&engine, shard);
        let keys: Vec<_> = (0..count).map(|number| vec![b'k', number]).collect();
        let mut fixture = Self { engine, machine, keys: keys.clone(), next_index: 1, _directory: directory };
        for (key, number) in keys.iter().zip(0..) {
            fixture.apply(&[put(key, &vec![number; MIB])]);
        }
        fixture.apply(&[put(b"small", b"v")]);
        fixture.engine.flush_now().unwrap();
        fixture
    }

    fn entry(&mut self, commands: &[Command<'_>]) -> Entry {
        self.next_index += 1;
        batch(self.next_index - 1, Timestamp::from_millis(self.next_index), commands)
    }

    /// Applies entries as one chunk, which must not wait.
    fn apply_chunk(&self, entries: Vec<Entry>) -> Vec<Replies> {
        let entries: Vec<_> = entries.into_iter().map(|entry| (entry, None)).collect();
        self.machine.decide_and_write(&entries, 0).now_or_never().expect("the chunk waits").unwrap()
    }

    fn apply(&mut self, commands: &[Command<'_>]) {
        let entry = self.entry(commands);
        self.apply_chunk(vec![entry]);
    }

    /// Checks that the commands wait while the account is exhausted, and release their charge afterwards.
    fn apply_after_waiting(&mut self, commands: &[Command<'_>]) {
        let account = self.engine.store().memory().clone();
        let exhausting = exhaust(&account);
        let entries = [(self.entry(commands), None)];
        let mut applying = pin!(self.machine.decide_and_write(&entries, 0));
        assert!(applying.as_mut().now_or_never().is_none(), "the chunk did not wait");
        assert!(self.engine.replicas()[0].applied < Some(entries[0].0.log_id));
        drop(exhausting);
        applying.now_or_never().unwrap().unwrap();
        assert_eq!(account.used(Class::Apply), 0);
    }
}

/// Takes all free memory and the overdraft.
fn exhaust(account: &Account) -> [Charge; 2] {
    let [mut overdraft, mut rest] = [(); 2].map(|()| account.charge(Class::Apply, Owner::default()));
    assert!(overdraft.try_overdraw(2 * account.capacity()));
    rest.set(account.capacity());
    [overdraft, rest]
}

fn expire(key: &[u8]) -> Operation<'_> {
    Operation::Expire { key, expiry: EXPIRY }
}

fn all_of(operations: Vec<Operation<'_>>) -> Command<'_> {
    Command { session: None, conditions: Vec::new(), operations }
}

#[test]
fn commands_that_copy_large_values_wait_for_memory_and_small_ones_do_not() {
    let mut fixture = Fixture::new(&options(), new_replica(SHARD, 1, HOUR), 5);
    let keys = fixture.keys.clone();
    let exhausting = exhaust(fixture.engine.store().memory());
    fixture.apply(&[put(b"small", b"w"), command(expire(b"small")), put(b"new", &vec![7; MIB])]);
    drop(exhausting);

    fixture.apply_after_waiting(&[command(expire(&keys[0]))]);
    fixture.apply_after_waiting(&[put(&keys[1], b"v")]);
    fixture.apply_after_waiting(&[command(Operation::Delete { key: &keys[2] })]);
    fixture.apply_after_waiting(&[command(Operation::DeleteRange { start: &keys[3], end: &keys[4] })]);
    fixture.apply_after_waiting(&[put(b"own", &vec![7; MIB]), command(expire(b"own"))]);

    let participants = encode_participants(&[SHARD, ShardId(8)]);
    let at = Timestamp::from_millis(1000);
    let steps = |sequence| {
        let session = Some(SessionTag { client: ClientId(1), sequence, lowest_unfinished: Sequence(1) });
        let prepare = Step::Prepare { participants: &participants, began: at, latest: Timestamp(u64::MAX) };
        let finish = Step::Finish { commit: Some(Commit { at, otherwise: false }) };
        [vec![Operation::Step(prepare), expire(&keys[4])], vec![Operation::Step(finish)]]
            .map(|operations| Command { session, ..all_of(operations) })
    };
    let [prepare, finish] = steps(Sequence(1));
    fixture.apply(&[prepare]);
    fixture.apply_after_waiting(&[finish]);
    fixture.apply_after_waiting(&steps(Sequence(2)));
}

#[test]
fn the_catalog_never_waits_for_memory() {
    let mut fixture = Fixture::new(&options(), new_replica(SYSTEM_SHARD, 1, Duration::ZERO), 1);
    let _exhausting = exhaust(fixture.engine.store().memory());
    fixture.apply(&[command(expire(&fixture.keys[0].clone()))]);
}

#[test]
fn a_replica_that_stops_while_it_waits_applies_nothing() {
    let mut fixture = Fixture::new(&options(), new_replica(SHARD, 1, Duration::ZERO), 1);
    let exhausting = exhaust(fixture.engine.store().memory());
    let entries = [(fixture.entry(&[command(expire(&fixture.keys[0].clone()))]), None)];
    let mut applying = pin!(fixture.machine.decide_and_write(&entries, 0));
    assert!(applying.as_mut().now_or_never().is_none());
    fixture.machine.is_left().store(true, std::sync::atomic::Ordering::Release);
    drop(exhausting);
    assert_eq!(applying.now_or_never(), Some(Err(DataError::NotHeld(SHARD))));
}

/// Returns replicas that apply a command of 24 MiB as a file and through the write buffer.
fn small_and_large(replica: impl Fn() -> NewReplica) -> [Fixture; 2] {
    [options(), DataOptions { write_buffer_bytes: 512 << 20, ..options() }].map(|own| Fixture::new(&own, replica(), 24))
}

#[test]
fn a_command_beyond_the_write_buffer_has_the_same_result_as_in_memory() {
    let value = vec![200; MIB];
    let results = small_and_large(|| new_replica(SHARD, 1, HOUR)).map(|mut fixture| {
        let keys = fixture.keys.clone();
        let view = fixture.engine.view(SHARD).unwrap();
        assert!(view.get(b"small").unwrap().is_some(), "the row is now cached");
        let mut large: Vec<_> = keys.iter().map(|key| expire(key)).collect();
        large.extend([expire(b"small"), Operation::Put { key: b"own", value: &value }, expire(b"own")]);
        let tag = SessionTag { client: ClientId(1), sequence: Sequence(1), lowest_unfinished: Sequence(1) };
        let rewritten = vec![23; MIB];
        let conditions = vec![Condition { key: &keys[23], expected: Expected::Value(&rewritten) }];
        let later = vec![
            Operation::Delete { key: &keys[22] },
            Operation::Put { key: &keys[21], value: b"v" },
            Operation::Expire { key: &keys[20], expiry: None },
            expire(&keys[0]),
            expire(b"earlier"),
        ];
        fixture.next_index += 1;
        let entries = vec![
            membership(fixture.next_index - 1, &[1, 2, 3]),
            fixture.entry(&[put(b"earlier", b"e")]),
            fixture.entry(&[Command { session: Some(tag), ..all_of(large) }, Command { conditions, ..all_of(later) }]),
        ];
        let replies = fixture.apply_chunk(entries);
        assert!(replies[2].0.iter().all(|reply| reply.commit().is_some()));

        let view = fixture.engine.view(SHARD).unwrap();
        let found = |key: &[u8]| view.get(key).unwrap().map(|found| (found.value.to_vec(), found.ends.at().is_some()));
        for (key, number) in keys.iter().zip(0..).filter(|(_, number)| !matches!(number, 21 | 22)) {
            assert!(found(key) == Some((vec![number; MIB], number != 20)), "key {number}");
        }
        assert!(found(b"own") == Some((value.clone(), true)));
        let small = [&keys[22][..], &keys[21], b"small", b"earlier"].map(found);
        assert_eq!(small, [None, Some((b"v".into(), false)), Some((b"v".into(), true)), Some((b"e".into(), true))]);
        // Conditions read the headers of large values.
        let conditions = vec![Condition { key: &keys[22], expected: Expected::Exists(true) }];
        let probe = fixture.entry(&[Command { conditions, ..put(b"probe", b"v") }]);
        assert_eq!(fixture.apply_chunk(vec![probe])[0].0[0].commit(), None);
        (replies, fixture.engine.checksum(SHARD).unwrap(), fixture)
    });
    let [(replies, checksum, fixture), (expected_replies, expected_checksum, _)] = results;
    assert_eq!((replies, checksum), (expected_replies, expected_checksum));
    let crashed = tempfile::tempdir().unwrap();
    copy_data_directory(&fixture.engine, crashed.path());
    let recovered = open(crashed.path()).view(SHARD).unwrap();
    assert!(recovered.applied() >= Some(log_id(fixture.next_index - 2)), "the large chunk is durable");
    assert!(recovered.is_voter() && recovered.get(&fixture.keys[23]).unwrap().unwrap().ends.at().is_some());
}

#[test]
fn etcd_puts_that_keep_large_values_wait_and_have_the_same_result_as_in_memory() {
    let replica = || NewReplica { counts_revisions: true, ..new_replica(SHARD, 1, HOUR) };
    let checksums = small_and_large(replica).map(|mut fixture| {
        let keys = fixture.keys.clone();
        let keep = |key: &Vec<u8>| PutRequest { key: key.clone().into(), ignore_value: true, ..PutRequest::default() };
        let success = keys.iter().map(|key| RequestOp { request: Some(Request::RequestPut(keep(key))) }).collect();
        let call = EncodedCommand::etcd(&Kind::Txn(TxnRequest { success, ..TxnRequest::default() }).into(), 0);
        fixture.apply_after_waiting(&[Command::decode(call.as_bytes()).unwrap()]);
        let view = fixture.engine.view(SHARD).unwrap();
        for (key, number) in keys.iter().zip(0..) {
            let found = view.get(key).unwrap().unwrap();
            assert!(found.value == vec![number; MIB] && found.revisions.version == 2, "key {number}");
        }
        fixture.engine.checksum(SHARD).unwrap()
    });
    assert_eq!(checksums[0], checksums[1]);
}

#[test]
fn a_chunk_reuses_the_etcd_calls_that_its_footprint_decoded() {
    let mut fixture = Fixture::new(&options(), NewReplica { counts_revisions: true, ..new_replica(SHARD, 1, HOUR) }, 1);
    let txn = |number: usize, value: &'static str| {
        let put = PutRequest { key: format!("key{number}").into(), value: value.into(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        Kind::Txn(TxnRequest { success, ..TxnRequest::default() })
    };
    let calls: Vec<_> =
        (0..=DECODED_CALLS_MAX).map(|number| EncodedCommand::etcd(&txn(number, "logged").into(), 0)).collect();
    let commands: Vec<_> = calls.iter().map(|call| Command::decode(call.as_bytes()).unwrap()).collect();
    let entry = fixture.entry(&commands);
    let mut chunk = Chunk::decode(SHARD, std::iter::once(&entry)).unwrap();
    let mut core = fixture.machine.core.lock();
    assert_eq!(core.measure(&mut chunk, 0), Ok(0));
    assert_eq!(chunk.decoded_calls.len(), DECODED_CALLS_MAX);
    // The first call now stands for that of a skipped command. The value of the second shows which copy is applied.
    chunk.decoded_calls[0].encoded = b"skipped";
    chunk.decoded_calls[1].call = txn(1, "reused").into();
    core.apply(&chunk).unwrap();
    let view = fixture.engine.view(SHARD).unwrap();
    for number in 0..=DECODED_CALLS_MAX {
        let found = view.get(format!("key{number}").as_bytes()).unwrap().unwrap();
        assert_eq!(&found.value[..], if number == 1 { b"reused" } else { b"logged" }, "key {number}");
    }
}

#[test]
fn watchers_get_every_command_that_their_node_would_accept_and_see_the_gap_of_a_larger_one() {
    let mut fixture = Fixture::new(&options(), new_replica(SHARD, 1, Duration::ZERO), 16);
    let keys = fixture.keys.clone();
    let watcher = fixture.engine.follow(SHARD).unwrap();
    let accepted = fixture.engine.rewrite_mib_max() as usize;
    let mut rewrite = |count: usize| {
        let before = watcher.reached();
        fixture.apply(&[all_of(keys.iter().cycle().take(count).map(|key| expire(key)).collect())]);
        let page = watcher.after(before, None, usize::MAX)?;
        Ok(page.changes.iter().map(|change| change.version.as_ref().unwrap().value.len()).collect::<Vec<_>>())
    };
    assert_eq!(rewrite(accepted), Ok(vec![MIB; 16]));
    assert!(matches!(rewrite(2 * accepted), Err(Gap::Since(_))));
    assert_eq!(rewrite(1), Ok(vec![MIB]));
}
