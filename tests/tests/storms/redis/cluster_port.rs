//! The Redis storm on the cluster port: clients follow `MOVED` while the database splits and its leaders change.
//!
//! A redirected command is sent again, so the checkers also prove that a node applies no command that it redirects.
//!
//! Not here: the cluster clients of real libraries (tests/redis).

use std::time::Duration;

use anyhow::Result;
use kv_proto::slot::SLOTS;
use redis::{Value, cmd};

use super::{Client, Port, run_storm};

impl Client {
    /// Checks that the node's slot map assigns each slot exactly once.
    pub(super) fn check_slot_map(&mut self) -> Option<()> {
        let ranges = self.query::<Vec<Vec<Value>>>(cmd("CLUSTER").arg("SLOTS"))?.observed?;
        let end = ranges.iter().try_fold(0, |next, range| match range.as_slice() {
            [Value::Int(first), Value::Int(last), _, ..] if *first == next => Some(last + 1),
            _ => None,
        });
        if end != Some(i64::from(SLOTS)) {
            self.seen.violations.lock().push(format!("a slot map with a gap or an overlap: {ranges:?}"));
        }
        Some(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: a storm of two minutes"]
async fn clients_that_follow_moved_are_linearizable_across_splits_and_failovers() -> Result<()> {
    run_storm(Port::Cluster, Duration::from_secs(kv_tier::choose(40, 120))).await
}
