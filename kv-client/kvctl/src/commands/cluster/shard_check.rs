//! `kvctl shard check`: compares the content of a shard's replicas.

use std::time::{Duration, Instant};

use clap::Args;
use kv_proto::duration;
use kv_proto::pb::admin::v1::CheckShardRequest;
use kv_view::human;
use kv_view::shards::{CheckView, leader_of};
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// Arguments of `shard check`.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct CheckArgs {
    /// Shard ID, from `shard list`
    shard: u64,
    /// Wait this long for large replicas, instead of 3 s (exit code 5 if one has not been compared by then)
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    wait: Option<Duration>,
}

/// The pause between two polls of a check.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A running check. A new leader lacks the reports that the old one received, and a new replica never reports, so either
/// needs a new check.
#[derive(Default)]
struct Check {
    index: u64,
    leader: Option<u64>,
    epoch: u64,
}

impl Context {
    /// Starts a check or continues it, and returns its result so far.
    async fn poll_check(&self, shard_id: u64, check: &mut Check) -> Result<CheckView, Failure> {
        let listing = self.one_shard(shard_id).await?;
        let leader = leader_of(&listing).map(|leader| leader.replica_id).or(check.leader);
        let shard = listing.shard.unwrap_or_default();
        if (leader, shard.epoch) != (check.leader, check.epoch) {
            *check = Check { index: 0, leader, epoch: shard.epoch };
        }
        let found = self.admin().check_shard(CheckShardRequest { shard_id, index: check.index }).await;
        let found = found.map_err(|error| error.write(&format!("compare the replicas of shard {shard_id}")))?;
        check.index = found.index;
        Ok(CheckView::of(&shard, &found))
    }

    /// Polls a check until all replicas have reported or `wait` has passed. A check that has started outlasts errors.
    async fn compare_replicas(&self, shard: u64, wait: Duration) -> Result<CheckView, Failure> {
        let began = Instant::now();
        let mut check = Check::default();
        let mut found = Ok(self.poll_check(shard, &mut check).await?);
        while began.elapsed() < wait && !found.as_ref().is_ok_and(|found| found.missing_nodes.is_empty()) {
            tokio::time::sleep(POLL_INTERVAL).await;
            found = self.poll_check(shard, &mut check).await;
        }
        found
    }

    pub(super) async fn check_shard(&self, &CheckArgs { shard, wait }: &CheckArgs) -> Result<Exit, Failure> {
        let found = self.compare_replicas(shard, wait.unwrap_or_default()).await?;
        let json = json!(found);
        let CheckView {
            equal_nodes: equal,
            wrong_nodes: wrong,
            missing_nodes: missing,
            undecided_nodes: undecided,
            ..
        } = found;
        let named = |nodes: &[u64]| human::list(&nodes.iter().map(|node| format!("node {node}")).collect::<Vec<_>>());
        let mut lines = Vec::new();
        let mut say = |nodes: &[u64], what: &str| {
            if !nodes.is_empty() {
                lines.push(format!("{what}: {}", named(nodes)));
            }
        };
        say(&equal, if equal.len() == 1 { "no other replica to compare with" } else { "equal" });
        say(&wrong, "wrong, quarantined and being replaced");
        say(&undecided, "different, with no majority to decide which is correct");
        say(&missing, "not compared yet");
        if !missing.is_empty() && wait.is_none() {
            lines.push("the check continues in the background; kvctl doctor reports a replica that differs".to_owned());
            lines.push("to wait for the result of a large shard, add --wait 1h".to_owned());
        }
        self.output.show(json, |_| format!("shard {shard} at index {}\n{}", found.index, lines.join("\n")))?;
        let is_overdue = wait.is_some() && !missing.is_empty();
        Ok(if wrong.is_empty() && undecided.is_empty() && !is_overdue { Exit::Ok } else { Exit::Problems })
    }
}
