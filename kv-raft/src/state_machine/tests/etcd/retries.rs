//! A call with a session is applied once, and its retry gets the first reply, on any replica.

use kv_proto::pb::etcd::etcdserverpb::RangeRequest;

use super::*;

impl Shard {
    fn attempt(&mut self, sequence: u64, lowest_unfinished: u64, call: &Call) -> Reply {
        let (sequence, lowest_unfinished) = (Sequence(sequence), Sequence(lowest_unfinished));
        let session = Some(SessionTag { client: ClientId(7), sequence, lowest_unfinished });
        if !call.is_large_deletion {
            return self.apply(EncodedCommand::etcd_in(session, call, 0));
        }
        let encoded = &prost::Message::encode_to_vec(call);
        self.apply(EtcdOperation::LargeDeletion { encoded, generation: 0, disk_bytes: 0 }.command_in(session))
    }

    fn write_once(&mut self, sequence: u64, call: &Call) -> shard::Reply {
        let Reply::Etcd { reply, .. } = self.attempt(sequence, 1, call) else { panic!("no reply") };
        *reply
    }
}

/// Returns calls of every kind. If any ran twice, it would change keys or get another reply.
fn calls() -> Vec<Call> {
    let get = Request::RequestRange(RangeRequest { key: "a".into(), ..Default::default() });
    let nested = TxnRequest {
        compare: vec![Compare { key: "a".into(), ..Default::default() }],
        failure: vec![RequestOp { request: Some(get) }, RequestOp { request: Some(put_key("c", 0)) }],
        ..Default::default()
    };
    vec![
        txn([put_key("refused", 5)]).into(),
        grant(5).into(),
        txn([put_key("a", 0), put_key("b", 5)]).into(),
        txn([Request::RequestTxn(nested), put_key("d", 0), put_key("e", 0)]).into(),
        Kind::Revoke(5).into(),
        Kind::Compact(2).into(),
        txn([delete_keys("a", ""), delete_keys("absent", "")]).into(),
        Call { is_large_deletion: true, ..txn([delete_keys("c", "z")]).into() },
    ]
}

#[tokio::test]
async fn a_retry_changes_nothing_and_gets_the_first_reply_from_every_replica() {
    let mut leader = Shard::new();
    let first: Vec<_> = calls().iter().zip(1..).map(|(call, sequence)| leader.write_once(sequence, call)).collect();
    assert_eq!(first[0].refusal(), Refusal::LeaseNotFound);
    assert_eq!((&first[3].branches[..], first[7].results[0].changed), (&[true, false][..], 3));
    leader.write(txn([put_key("a", 0), put_key("c", 0)]));
    let mut follower = Shard::new();
    apply(&mut follower.machine, &leader.entries).await;
    assert_eq!(follower.engine.checksum(SHARD).unwrap(), leader.engine.checksum(SHARD).unwrap());
    let keys = leader.range(0, 10);
    for mut shard in [leader.copy_by_snapshot().await, leader.restart(true).await] {
        for ((call, first), sequence) in calls().iter().zip(&first).zip(1..) {
            let mut expected = shard::Reply { compacted: 2, ..first.clone() };
            for result in &mut expected.results {
                // Each operation asks for keys, and only the deletion of the absent key can have none.
                result.is_deferred |= result.found.take().is_some() || result.changed > 0;
            }
            assert_eq!(shard.write_once(sequence, call), expected, "call {sequence}");
        }
        assert_eq!(shard.range(0, 10), keys);
    }
}

#[tokio::test]
async fn a_late_attempt_of_a_finished_call_is_not_applied() {
    let mut shard = Shard::new();
    shard.attempt(2, 2, &txn([put_key("a", 0)]).into());
    assert_eq!(shard.attempt(1, 1, &txn([put_key("late", 0)]).into()), Reply::SessionStale);
    assert_eq!(shard.range(0, 10).unwrap().1, 1);
}
