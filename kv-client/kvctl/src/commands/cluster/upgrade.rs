//! `kvctl upgrade`: shows and raises the feature level, the cluster version that enables new formats after a rolling
//! upgrade.
//!
//! Not here: restarting the nodes (`rolling`); deciding when a level takes effect (kv-node's `controller`).

mod rolling;
mod checks;

use std::time::Duration;

use clap::Subcommand;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::levels::{FAST_FAILOVER, FIRST, of_catalog};
use kv_proto::pb::admin::v1::{FinishUpgradeRequest, Keyspace, NodeListing};
use kv_view::human;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Text};

/// Interval between polls while nodes record the new level and the cluster activates it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Subcommands of `upgrade`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the feature level, and whether an upgrade can be finished
    Status,
    /// Restart the nodes one at a time, wait for each to catch up, and finish the upgrade
    Run(rolling::RunArgs),
    /// Raise the feature level to the highest that all nodes support; nodes cannot be downgraded afterwards
    Finish,
}

/// The feature levels of a cluster.
struct FeatureLevels {
    in_force: u32,
    /// The pending level, if higher than the active one.
    next: u32,
    nodes: Vec<Member>,
}

struct Member {
    id: u64,
    address: String,
    version: String,
    /// The highest level that the node's build supports, and the level recorded in its data directory. `None` if the
    /// node is unreachable.
    levels: Option<(u32, u32)>,
}

impl Context {
    /// Runs `upgrade`.
    pub(crate) async fn upgrade(&self, command: &UpgradeCommand) -> Result<Exit, Failure> {
        let mut restarted = None;
        match command {
            UpgradeCommand::Status => {}
            UpgradeCommand::Finish => self.finish_upgrade(self.global.timeout).await?,
            UpgradeCommand::Run(args) => {
                let nodes = self.restart_nodes(args).await?;
                if args.trial.dry_run {
                    let subject = if nodes.is_empty() { "no node".to_owned() } else { human::nodes(&nodes) };
                    let then = if args.finishes() { ", then finish the upgrade" } else { "" };
                    return self.show_dry_run(&format!("restart {subject}{then}"), "restarted_nodes", nodes);
                }
                if args.finishes() {
                    self.finish_upgrade(args.node_timeout).await?;
                }
                restarted = Some(("restarted_nodes".to_owned(), json!(nodes)));
            }
        }
        let levels = self.levels().await?;
        let mut json = levels.json();
        if let Value::Object(fields) = &mut json {
            fields.extend(restarted);
        }
        self.output.show(json, |style| format!("{}\n\n{}", levels.summary(), levels.table().render(style)))?;
        Ok(Exit::Ok)
    }

    /// Raises the feature level, and waits until it is active.
    async fn finish_upgrade(&self, limit: Duration) -> Result<(), Failure> {
        let request = FinishUpgradeRequest {};
        let asked = self.write("finish the upgrade", self.admin().finish_upgrade(request)).await?;
        let until = Instant::now() + limit;
        let catalog = loop {
            let catalog = self.catalog().await?;
            if of_catalog(catalog.feature_level, catalog.next_feature_level).0 >= asked.next_feature_level {
                break catalog;
            }
            if Instant::now() + POLL_INTERVAL > until {
                let why = format!("feature level {} is pending and not active yet", asked.next_feature_level);
                return Err(Failure::unavailable(why).advise("kvctl upgrade status shows what it waits for"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        self.await_catalog().await;
        // An upgrade leaves fast failover off.
        let is_slow = |keyspace: &Keyspace| keyspace.keyspace_id == SYSTEM_KEYSPACE.0 && !keyspace.fast_failover;
        if asked.next_feature_level >= FAST_FAILOVER && catalog.keyspaces.iter().any(is_slow) {
            self.output.note(
                "fast failover is off in the keyspace system and in keyspaces from before the upgrade; \
                 to turn it on: kvctl keyspace update NAME --fast-failover on",
            );
        }
        Ok(())
    }

    async fn levels(&self) -> Result<FeatureLevels, Failure> {
        let (in_force, next) = self.feature_levels().await?;
        Ok(FeatureLevels { in_force, next, nodes: self.members().await?.iter().map(member).collect() })
    }

    /// Returns the active and the pending feature level.
    pub(crate) async fn feature_levels(&self) -> Result<(u32, u32), Failure> {
        let catalog = self.catalog().await?;
        Ok(of_catalog(catalog.feature_level, catalog.next_feature_level))
    }
}

fn member(listing: &NodeListing) -> Member {
    let node = listing.node.clone().unwrap_or_default();
    let levels = |known: u32, noted: u32| (known.max(FIRST), noted.max(FIRST));
    let status = listing.status.as_ref();
    Member {
        id: id(listing),
        address: node.address,
        version: status.map_or(node.version, |status| status.version.clone()),
        levels: status.map(|status| levels(status.known_feature_level, status.noted_feature_level)),
    }
}

impl FeatureLevels {
    /// Summarizes the state of the upgrade and the next step.
    fn summary(&self) -> String {
        let Self { in_force, next, nodes } = self;
        let nodes_where = |predicate: &dyn Fn(&Member) -> bool| {
            let ids: Vec<u64> = nodes.iter().filter(|node| predicate(node)).map(|node| node.id).collect();
            (!ids.is_empty()).then(|| human::nodes(&ids))
        };
        let is_unreachable = |node: &Member| node.levels.is_none();
        let at = format!("The cluster is at feature level {in_force}");
        if next > in_force {
            let lacks = |node: &Member| node.levels.is_none_or(|(_, noted)| noted < *next);
            return match nodes_where(&lacks) {
                Some(who) => format!("{at}; level {next} is pending and waits for {who}."),
                None => format!("{at}; level {next} is pending."),
            };
        }
        let newest = nodes.iter().filter_map(|node| node.levels).map(|(known, _)| known).max().unwrap_or(FIRST);
        if newest <= *in_force
            && let Some(who) = nodes_where(&is_unreachable)
        {
            return format!("{at}, the highest that the reachable nodes support; {who} may support a higher one.");
        }
        if newest <= *in_force && nodes.iter().zip(nodes.iter().skip(1)).any(|(one, next)| one.version != next.version)
        {
            return format!("{at}, the highest that its nodes support. They run different versions.");
        }
        if newest <= *in_force {
            return format!("{at}, the highest that its nodes support.");
        }
        if let Some(who) = nodes_where(&|node| node.levels.is_some_and(|(known, _)| known < newest)) {
            return format!("{at}. Newer builds support {newest}: upgrade {who} too.");
        }
        if let Some(who) = nodes_where(&is_unreachable) {
            return format!("{at}. Newer builds support {newest}: {who} must be reachable to finish the upgrade.");
        }
        format!(
            "{at}, and every node supports {newest}: `kvctl upgrade finish` raises it. Nodes cannot be downgraded \
         afterwards."
        )
    }

    fn table(&self) -> Grid {
        let mut grid = Grid::new(&[">NODE", "ADDRESS", "VERSION", ">SUPPORTED LEVEL", ">RECORDED LEVEL"]);
        for node in &self.nodes {
            let level =
                |level: Option<u32>| Text::from(level.map_or_else(|| human::NOTHING.to_owned(), |l| l.to_string()));
            grid.row(vec![
                node.id.into(),
                node.address.as_str().into(),
                node.version.as_str().into(),
                level(node.levels.map(|(known, _)| known)),
                level(node.levels.map(|(_, noted)| noted)),
            ]);
        }
        grid
    }

    fn json(&self) -> Value {
        let node = |node: &Member| {
            json!({
                "node": node.id,
                "address": node.address,
                "version": node.version,
                "known_feature_level": node.levels.map(|(known, _)| known),
                "noted_feature_level": node.levels.map(|(_, noted)| noted),
            })
        };
        json!({
            "feature_level": self.in_force,
            "next_feature_level": self.next,
            "nodes": self.nodes.iter().map(node).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_the_remaining_upgrade_step() {
        let summary = |in_force, next, levels: [Option<(u32, u32)>; 3]| {
            let member = |(id, levels)| Member { id, address: String::new(), version: String::new(), levels };
            FeatureLevels { in_force, next, nodes: (1..).zip(levels).map(member).collect() }.summary()
        };
        let [old, new, noted] = [Some((2, 2)), Some((3, 2)), Some((3, 3))];
        let cases = [
            (summary(2, 2, [old; 3]), "level 2, the highest that its nodes support"),
            (summary(2, 2, [old, None, old]), "the reachable nodes support; node 2 may support a higher one"),
            (summary(2, 2, [new, old, old]), "Newer builds support 3: upgrade nodes 2 and 3 too."),
            (summary(2, 2, [new, None, new]), "node 2 must be reachable to finish"),
            (summary(2, 2, [new; 3]), "every node supports 3: `kvctl upgrade finish` raises it"),
            (summary(2, 3, [noted, new, None]), "3 is pending and waits for nodes 2 and 3."),
            (summary(2, 3, [noted; 3]), "3 is pending."),
        ];
        for (summary, expected) in cases {
            assert!(summary.contains(expected), "{summary}");
        }
    }
}
