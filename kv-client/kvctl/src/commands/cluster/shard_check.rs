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

impl Context {
    /// Runs a check, and polls its result until all replicas have reported or `wait` has passed.
    async fn compare_replicas(&self, shard_id: u64, wait: Duration) -> Result<CheckView, Failure> {
        let began = Instant::now();
        let doing = format!("compare the replicas of shard {shard_id}");
        let (mut index, mut leader) = (0, None);
        loop {
            let listing = self.one_shard(shard_id).await?;
            // A new leader lacks the reports that the old one received, so it needs a new check.
            let current = leader_of(&listing).map(|leader| leader.replica_id);
            if std::mem::replace(&mut leader, current) != current {
                index = 0;
            }
            let found = self.admin().check_shard(CheckShardRequest { shard_id, index }).await;
            let found = found.map_err(|error| error.write(&doing))?;
            if found.missing_replica_ids.is_empty() || began.elapsed() >= wait {
                return Ok(CheckView::of(&listing.shard.unwrap_or_default(), &found));
            }
            index = found.index;
        }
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
        say(&equal, "equal");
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
