//! `upgrade`: which feature level the cluster is at, and raising it once every node runs a newer build.
//!
//! Not here: when a level comes into force (kv-node, controller).

use std::time::Duration;

use clap::Subcommand;
use kv_proto::levels::{FIRST, of_catalog};
use kv_proto::pb::admin::v1::{FinishUpgradeRequest, GetCatalogRequest, NodeListing, NodeState};
use kv_view::human;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text};

/// Nodes note a level and the cluster takes it within a few of these.
const POLL: Duration = Duration::from_millis(100);

/// `upgrade`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the feature level, and whether an upgrade can be finished
    Status,
    /// Use what all nodes' builds know; no node can go back to an earlier build then
    Finish,
}

/// The feature levels of a cluster.
struct Levels {
    in_force: u32,
    /// On its way if it is higher.
    next: u32,
    nodes: Vec<Member>,
}

struct Member {
    id: u64,
    address: String,
    version: String,
    /// The newest that its build knows, and that its data folder may be used at; None if it does not answer.
    levels: Option<(u32, u32)>,
}

impl Context {
    /// `upgrade ...`.
    pub(crate) async fn upgrade(&self, command: &UpgradeCommand) -> Result<Exit, Failure> {
        if matches!(command, UpgradeCommand::Finish) {
            let request = FinishUpgradeRequest {};
            let asked = self.write("finish the upgrade", self.admin().finish_upgrade(request)).await?;
            let until = Instant::now() + self.global.timeout;
            while self.feature_levels().await?.0 < asked.next_feature_level {
                if Instant::now() + POLL > until {
                    let why = format!("feature level {} is on its way, and not in force yet", asked.next_feature_level);
                    return Err(Failure::unavailable(why).advise("kvctl upgrade status shows what it waits for"));
                }
                tokio::time::sleep(POLL).await;
            }
        }
        let levels = self.levels().await?;
        self.output.show(levels.json(), |look| format!("{}\n\n{}", levels.account(), levels.table().render(look)))?;
        Ok(Exit::Ok)
    }

    async fn levels(&self) -> Result<Levels, Failure> {
        let (in_force, next) = self.feature_levels().await?;
        let nodes = self.nodes().await?;
        let state = |listing: &NodeListing| listing.node.as_ref().map_or(NodeState::Removed, |node| node.state());
        let members = nodes.iter().filter(|listing| !matches!(state(listing), NodeState::Removed | NodeState::Lost));
        Ok(Levels { in_force, next, nodes: members.map(member).collect() })
    }

    /// That in force, and the next one.
    async fn feature_levels(&self) -> Result<(u32, u32), Failure> {
        let catalog =
            self.admin().get_catalog(GetCatalogRequest {}).await.map_err(|error| error.read("read the catalog"))?;
        let catalog = catalog.catalog.unwrap_or_default();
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

impl Levels {
    /// Where the cluster stands, and what there is to do.
    fn account(&self) -> String {
        let Self { in_force, next, nodes } = self;
        let those = |is_meant: &dyn Fn(&Member) -> bool| {
            let ids: Vec<u64> = nodes.iter().filter(|node| is_meant(node)).map(|node| node.id).collect();
            (!ids.is_empty()).then(|| human::nodes(&ids))
        };
        let is_silent = |node: &Member| node.levels.is_none();
        let at = format!("The cluster is at feature level {in_force}");
        if next > in_force {
            let lacks = |node: &Member| node.levels.is_none_or(|(_, noted)| noted < *next);
            return match those(&lacks) {
                Some(who) => format!("{at}, {next} is on its way: it waits for {who}."),
                None => format!("{at}, {next} is on its way."),
            };
        }
        let newest = nodes.iter().filter_map(|node| node.levels).map(|(known, _)| known).max().unwrap_or(FIRST);
        if newest <= *in_force
            && let Some(who) = those(&is_silent)
        {
            return format!("{at}, the newest that the nodes which answer know; {who} may know more.");
        }
        if newest <= *in_force {
            return format!("{at}, the newest that its nodes know: there is nothing to finish.");
        }
        if let Some(who) = those(&|node| node.levels.is_some_and(|(known, _)| known < newest)) {
            return format!("{at}. Newer builds know {newest}: upgrade {who} too.");
        }
        if let Some(who) = those(&is_silent) {
            return format!("{at}. Newer builds know {newest}: {who} must answer before the upgrade can be finished.");
        }
        format!("{at}, and every node knows {newest}: `kvctl upgrade finish` raises it. No node can go back then.")
    }

    fn table(&self) -> Grid {
        let mut grid = Grid::new(&[">NODE", "ADDRESS", "VERSION", ">LEVEL KNOWN", ">LEVEL NOTED"]);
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
    fn the_account_says_what_is_left_to_do() {
        let account = |in_force, next, levels: [Option<(u32, u32)>; 3]| {
            let member = |(id, levels)| Member { id, address: String::new(), version: String::new(), levels };
            Levels { in_force, next, nodes: (1..).zip(levels).map(member).collect() }.account()
        };
        let [old, new, noted] = [Some((2, 2)), Some((3, 2)), Some((3, 3))];
        let cases = [
            (account(2, 2, [old; 3]), "level 2, the newest that its nodes know"),
            (account(2, 2, [old, None, old]), "the nodes which answer know; node 2 may know more"),
            (account(2, 2, [new, old, old]), "Newer builds know 3: upgrade nodes 2 and 3 too."),
            (account(2, 2, [new, None, new]), "node 2 must answer before"),
            (account(2, 2, [new; 3]), "every node knows 3: `kvctl upgrade finish` raises it"),
            (account(2, 3, [noted, new, None]), "3 is on its way: it waits for nodes 2 and 3."),
            (account(2, 3, [noted; 3]), "3 is on its way."),
        ];
        for (account, expected) in cases {
            assert!(account.contains(expected), "{account}");
        }
    }
}
