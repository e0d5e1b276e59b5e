//! `kvctl node`: lists, drains and removes nodes, sets their zone and weight, and creates join tokens.
//!
//! Not here: resource usage per replica (`status`), diagnosing unhealthy nodes (`doctor`).

use std::time::Duration;

use clap::Subcommand;
use kv_client::latest::access::CreateNodeTokenRequest;
use kv_proto::pb::admin::v1::{
    DrainNodeRequest, Node, NodeListing, NodeState, RemoveNodeRequest, UndrainNodeRequest, UpdateNodeRequest,
};
use kv_proto::placement::parse_weight;
use kv_view::assessment::Assessment;
use kv_view::human;
use kv_view::nodes::NodeRecordView;
use serde_json::json;
use tokio::time::Instant;

use crate::commands::cluster::action::WaitArgs;
use crate::commands::cluster::catalog::follows_catalog;
use crate::commands::cluster::dry_run::DryRun;
use crate::commands::cluster::node_view;
use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Failure};
use crate::io::progress::Progress;

/// Interval between polls of a drain's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Subcommands of `node`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "ls")]
    List,
    /// Show the status of a node and its replicas
    #[command(visible_alias = "describe")]
    Status {
        /// Node ID, from `node list`. Default: all nodes
        node: Option<u64>,
    },
    /// Move leaders and replicas off a node
    Drain {
        /// Node ID, from `node list`
        node: u64,
        /// Skip a safety check: "quorum" drains even if shards are left with fewer replicas
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
        #[command(flatten)]
        waiting: WaitArgs,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Undo a drain, so that the node accepts replicas again
    Undrain {
        /// Node ID, from `node list`
        node: u64,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Set a node's zone or weight
    Set {
        /// Node ID, from `node list`
        node: u64,
        #[command(flatten)]
        placement: PlacementArgs,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Create a join token, which admits one new node without the cluster secret
    Token {
        /// How long the token is valid, at most a week
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration::parse)]
        valid: Duration,
    },
    /// Remove a drained node from the cluster
    #[command(visible_alias = "rm")]
    Remove {
        /// Node ID, from `node list`
        node: u64,
        /// Skip a safety check: "not-drained" removes a dead node and replaces its replicas
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
        #[command(flatten)]
        waiting: WaitArgs,
        #[command(flatten)]
        trial: DryRun,
    },
}

/// The placement attributes that `node set` can change.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct PlacementArgs {
    /// Failure domain, such as a rack or data centre; a shard's replicas are spread across zones. '' clears it
    #[arg(long)]
    zone: Option<String>,
    /// Relative share of the load, from 0.01 to 100; 0.5 is half that of a node of weight 1
    #[arg(long, value_name = "FACTOR", value_parser = parse_weight)]
    weight: Option<u32>,
}

impl Context {
    /// Runs `node`.
    pub(crate) async fn node(&self, command: &NodeCommand) -> Result<Exit, Failure> {
        match command {
            NodeCommand::List => {
                let nodes = self.nodes().await?;
                let assessment = Assessment::of(&nodes, &[]);
                let json =
                    json!({ "nodes": nodes.iter().map(|node| assessment.node_view(node, false)).collect::<Vec<_>>() });
                self.output.show(json, |style| node_view::table(&nodes).render(style))?;
                Ok(Exit::Ok)
            }
            NodeCommand::Status { node } => self.node_status(*node).await,
            NodeCommand::Drain { node, force, waiting, trial } => self.drain(*node, force, *waiting, *trial).await,
            NodeCommand::Undrain { node, trial } => {
                let doing = format!("undrain node {node}");
                let request = UndrainNodeRequest { node_id: *node };
                let admin = self.placement(*trial).await?;
                let record =
                    self.submit_change(*trial, &doing, admin.undrain_node(request)).await?.node.unwrap_or_default();
                if trial.dry_run {
                    return self.show_dry_run(&doing, "node", NodeRecordView::of(&record));
                }
                self.show_node(record, &format!("node {node} accepts replicas again"))
            }
            NodeCommand::Set { node, placement, trial } => self.set_node(*node, placement, *trial).await,
            NodeCommand::Token { valid } => {
                let request = CreateNodeTokenRequest { valid_seconds: valid.as_secs().max(1) };
                let made = self.write("create a join token", self.admin().create_node_token(request)).await?;
                let json = json!({ "token": made.token, "expires_ms": made.expires_ms });
                self.output.show(json, |_| made.token.clone())?;
                self.output.note(
                    "Save the token in a file on the new node, and start the node with --join and \
                     --join-token-file.",
                );
                Ok(Exit::Ok)
            }
            NodeCommand::Remove { node, force, waiting, trial } => self.remove(*node, force, *waiting, *trial).await,
        }
    }

    async fn node_status(&self, node: Option<u64>) -> Result<Exit, Failure> {
        let mut nodes = self.nodes().await?;
        let assessment = Assessment::of(&nodes, &[]);
        if let Some(node) = node {
            nodes.retain(|listing| id(listing) == node);
        } else {
            nodes.retain(|listing| listing.node.as_ref().is_some_and(|node| node.state() != NodeState::Removed));
        }
        if nodes.is_empty() {
            let node = node.unwrap_or_default();
            return Err(Failure::no("NOT_FOUND", format!("node {node} does not exist"))
                .advise("kvctl node list shows the nodes"));
        }
        let json = json!({ "nodes": nodes.iter().map(|node| assessment.node_view(node, true)).collect::<Vec<_>>() });
        self.output.show(json, |style| {
            let describe = |listing: &NodeListing| node_view::describe(listing, assessment.node(id(listing)), style);
            nodes.iter().map(describe).collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(Exit::Ok)
    }

    async fn set_node(&self, node: u64, placement: &PlacementArgs, trial: DryRun) -> Result<Exit, Failure> {
        let request = UpdateNodeRequest { node_id: node, zone: placement.zone.clone(), weight: placement.weight };
        let doing = format!("change node {node}");
        let admin = self.placement(trial).await?;
        let record = self.submit_change(trial, &doing, admin.update_node(request)).await?.node.unwrap_or_default();
        let zone =
            if record.zone.is_empty() { "no zone".to_owned() } else { format!("zone {}", node_view::zone(&record)) };
        let placement = format!("{zone} and weight {}", node_view::weight(&record));
        if trial.dry_run {
            return self.show_dry_run(&format!("give node {node} {placement}"), "node", NodeRecordView::of(&record));
        }
        self.show_node(record, &format!("node {node} has {placement}"))
    }

    async fn drain(&self, node: u64, force: &[String], waiting: WaitArgs, trial: DryRun) -> Result<Exit, Failure> {
        let doing = format!("drain node {node}");
        let request = DrainNodeRequest { node_id: node, force: force.to_vec() };
        let admin = self.placement(trial).await?;
        let record = self.submit_change(trial, &doing, admin.drain_node(request)).await?.node.unwrap_or_default();
        if trial.dry_run {
            let (_, held) = self.node_replica_count(node).await?;
            let doing = format!("{doing}, which holds {}", human::count(held, "replica"));
            return self.show_dry_run(&doing, "node", NodeRecordView::of(&record));
        }
        if waiting.no_wait {
            let text = format!("node {node} is being drained; kvctl node status {node} shows what it still holds");
            return self.show_node(record, &text);
        }
        let drained = self.wait_for_node_state(node, &doing, NodeState::Drained).await?;
        let state = if self.wait_until_empty(node).await? {
            "it holds no replicas and accepts no new ones"
        } else {
            "no shard needs it, but it has not confirmed that it deleted its replicas"
        };
        self.show_node(drained, &format!("node {node} is drained: {state}"))
    }

    /// Waits until the node reports no replicas, is unreachable or sick, or the wait times out. A node applies the last
    /// removal shortly after the catalog does.
    /// Returns whether the node has confirmed that.
    async fn wait_until_empty(&self, node: u64) -> Result<bool, Failure> {
        let until = self.follow_deadline();
        loop {
            let nodes = self.nodes().await?;
            let status = nodes.iter().find(|listing| id(listing) == node).and_then(|listing| listing.status.as_ref());
            let Some(status) = status else { return Ok(false) };
            if status.replicas.is_empty() || !follows_catalog(status) || Instant::now() + POLL_INTERVAL > until {
                return Ok(status.replicas.is_empty());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove(&self, node: u64, force: &[String], waiting: WaitArgs, trial: DryRun) -> Result<Exit, Failure> {
        let doing = format!("remove node {node}");
        let request = RemoveNodeRequest { node_id: node, force: force.to_vec() };
        let admin = self.placement(trial).await?;
        let response = self.submit_change(trial, &doing, admin.remove_node(request)).await?;
        let record = response.node.unwrap_or_default();
        if trial.dry_run {
            return self.show_dry_run(&doing, "node", NodeRecordView::of(&record));
        }
        self.output.note(&match response.audit_keeper_ids.as_slice() {
            [] => format!(
                "the audit log of node {node} was not copied in full: if its data directory still exists, save audit/ \
                 and audit-copies/ from it; `kvctl audit verify` shows what the cluster has"
            ),
            keepers => format!("the audit log of node {node} is kept on {}", human::nodes(keepers)),
        });
        if waiting.no_wait && record.state() != NodeState::Removed {
            return self.show_node(record, &format!("node {node} is being removed; its replicas are being replaced"));
        }
        let removed = self.wait_for_node_state(node, &doing, NodeState::Removed).await?;
        self.show_node(removed, &format!("node {node} is removed; its id will not be used again"))
    }

    fn show_node(&self, node: Node, text: &str) -> Result<Exit, Failure> {
        self.output.show(json!({ "node": NodeRecordView::of(&node) }), |_| text.to_owned())?;
        Ok(Exit::Ok)
    }

    /// Waits until the node reaches the state `until`, showing the remaining replicas as a progress bar.
    async fn wait_for_node_state(&self, node: u64, doing: &str, until: NodeState) -> Result<Node, Failure> {
        let mut progress: Option<(Progress, usize)> = None;
        self.if_stopped(
            Failure::interrupted("no longer waiting; the operation continues in the cluster").advise(format!(
                "kvctl node status {node} shows the progress; kvctl node undrain {node} cancels a drain"
            )),
        );
        loop {
            match self.node_replica_count(node).await {
                // A removed node may no longer be listed.
                Ok((None, _)) if until == NodeState::Removed => {
                    return Ok(Node { node_id: node, state: NodeState::Removed.into(), ..Node::default() });
                }
                Ok((Some(record), _)) if record.state() == until => return Ok(record),
                Ok((record, held)) => {
                    if until == NodeState::Drained && record.is_some_and(|record| record.state() == NodeState::Active) {
                        return Err(Failure::no("CANCELLED", format!("{doing} was cancelled")));
                    }
                    let (bar, whole) =
                        progress.get_or_insert_with(|| (Progress::share(&self.output, held as u64), held));
                    bar.set((whole.saturating_sub(held)) as u64, format!("{} left", human::count(held, "replica")));
                }
                Err(failure) if failure.exit == Exit::Unavailable => {
                    if let Some((bar, _)) = &progress {
                        bar.set(0, "waiting for the cluster to respond");
                    }
                }
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the node's record and how many replicas the catalog still places on it.
    async fn node_replica_count(&self, node: u64) -> Result<(Option<Node>, usize), Failure> {
        let catalog = self.catalog().await?;
        let held = catalog.shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| replica.node_id == node);
        let held = held.count();
        Ok((catalog.nodes.into_iter().find(|record| record.node_id == node), held))
    }
}

/// Returns the node's ID.
pub(crate) fn id(listing: &NodeListing) -> u64 {
    listing.node.as_ref().map_or(0, |node| node.node_id)
}
