//! What a busy store leaves to the other stores of its node.

use std::time::Duration;

use futures::FutureExt as _;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, PageRequest};
use tokio::time::Instant;

use crate::turns::{CALLS_MAX, SCANS_MAX, Turns, WAITING_MAX};
use crate::{Budget, Error};

const MIB: usize = 1 << 20;

fn page(key_bytes: usize, range_end: &'static str) -> Call {
    Kind::Page(PageRequest { key: vec![1; key_bytes].into(), range_end: range_end.into(), ..Default::default() }).into()
}

#[tokio::test(start_paused = true)]
async fn calls_beyond_a_stores_limits_wait_and_renewals_do_not() {
    let turns = Turns::new(&Budget::new(256 * MIB));
    let deadline = Instant::now() + Duration::from_secs(1);
    let all_turns = |call: &Call| -> Vec<_> {
        std::iter::from_fn(|| turns.take(call, deadline).now_or_never()).map(Result::unwrap).collect()
    };
    assert_eq!(all_turns(&page(MIB, "")).len(), 7);
    let scans = all_turns(&page(1, "z"));
    let get = page(1, "");
    let mut gets = all_turns(&get);
    assert_eq!((scans.len(), gets.len()), (SCANS_MAX, CALLS_MAX));
    assert!(turns.take(&Kind::Renew(1).into(), deadline).now_or_never().unwrap().is_ok());

    let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| turns.take(&get, deadline).boxed()).collect();
    assert!(waiting.iter_mut().all(|call| call.now_or_never().is_none()));
    assert!(matches!(turns.take(&get, deadline).now_or_never(), Some(Err(Error::TooManyRequests))));
    gets.pop();
    let _first = waiting.remove(0).await.unwrap();
    assert!(matches!(waiting.remove(0).await, Err(Error::TooManyRequests)));
}

#[test]
fn a_store_that_fills_the_budget_leaves_memory_for_the_others() {
    let node = Budget::new(64 * MIB);
    let fill = |store: &Budget| -> Vec<_> {
        std::iter::repeat_with(|| store.charge()).map_while(|mut one| one.grow(MIB).ok().map(|()| one)).collect()
    };
    let busy = fill(&node.for_store());
    let second = fill(&node.for_store());
    let third = fill(&node.for_store());
    assert_eq!([busy.len(), second.len(), third.len()], [56, 3, 3]);
    drop((busy, second, third));
    assert!(node.for_store().charge().grow(64 * MIB).is_ok(), "one response may use all of it");
}
