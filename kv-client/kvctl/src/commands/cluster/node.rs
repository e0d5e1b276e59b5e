//! `node`: list, status, drain, undrain, remove, and where a node stands.
//!
//! Not here: what a replica costs (cost), which node is wrong (doctor).

use std::time::Duration;

use clap::Subcommand;
use kv_client::latest::access::CreateNodeTokenRequest;
use kv_proto::pb::admin::v1::{
    DrainNodeRequest, Node, NodeListing, NodeState, RemoveNodeRequest, UndrainNodeRequest, UpdateNodeRequest,
};
use kv_view::human;
use kv_view::nodes::{NodeRecordView, NodeView};
use serde_json::json;
use tokio::time::Instant;

use crate::commands::cluster::action::Waiting;
use crate::commands::cluster::dry_run::DryRun;
use crate::commands::cluster::node_view;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;

/// How often the cluster is asked how far a drain is.
const POLL: Duration = Duration::from_millis(300);

/// `node`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List nodes
    #[command(visible_alias = "ls")]
    List,
    /// Show what a node says of itself and its replicas
    #[command(visible_alias = "describe")]
    Status {
        /// As `node list` shows it; all nodes without it
        node: Option<u64>,
    },
    /// Move leaders and replicas off a node
    Drain {
        /// As `node list` shows it
        node: u64,
        /// Switch a named check off: "quorum" drains even if shards then have fewer replicas
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Take a drain back
    Undrain {
        /// As `node list` shows it
        node: u64,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Say where a node stands, and how much it takes
    Set {
        /// As `node list` shows it
        node: u64,
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        trial: DryRun,
    },
    /// Make a token by which one new node joins that does not know the cluster's secret
    Token {
        /// How long it lets a node in, at most a week
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = kv_proto::duration::parse)]
        valid: Duration,
    },
    /// Remove a drained node from the cluster
    #[command(visible_alias = "rm")]
    Remove {
        /// As `node list` shows it
        node: u64,
        /// Switch a named check off: "not-drained" removes a dead node and replaces its replicas
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
        #[command(flatten)]
        waiting: Waiting,
        #[command(flatten)]
        trial: DryRun,
    },
}

/// What `node set` changes.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Place {
    /// What fails together with it, such as a rack or a data centre: replicas of a shard go to different zones. '' takes it away
    #[arg(long)]
    zone: Option<String>,
    /// How much it takes beside a node of weight 1: 0.5 for half as much; between 0.01 and 100
    #[arg(long, value_name = "FACTOR", value_parser = parse_weight)]
    weight: Option<u32>,
}

/// In percent.
fn parse_weight(text: &str) -> Result<u32, String> {
    let factor: f64 = text.parse().map_err(|_| "it is not a number".to_owned())?;
    if !(0.01..=100.0).contains(&factor) {
        return Err("must be between 0.01 and 100".to_owned());
    }
    let percent = human::whole(100.0 * factor);
    if node_view::factor(percent).parse() != Ok(factor) {
        return Err("must have at most two decimals".to_owned());
    }
    u32::try_from(percent).map_err(|error| error.to_string())
}

impl Context {
    /// `node ...`.
    pub(crate) async fn node(&self, command: &NodeCommand) -> Result<Exit, Failure> {
        match command {
            NodeCommand::List => {
                let nodes = self.nodes().await?;
                let json = json!({ "nodes": nodes.iter().map(|node| NodeView::of(node, false)).collect::<Vec<_>>() });
                self.output.show(json, |look| node_view::table(&nodes).render(look))?;
                Ok(Exit::Ok)
            }
            NodeCommand::Status { node } => self.node_status(*node).await,
            NodeCommand::Drain { node, force, waiting, trial } => self.drain(*node, force, *waiting, *trial).await,
            NodeCommand::Undrain { node, trial } => {
                let doing = format!("undrain node {node}");
                let request = UndrainNodeRequest { node_id: *node };
                let admin = self.placement(*trial).await?;
                let record = self.place(*trial, &doing, admin.undrain_node(request)).await?.node.unwrap_or_default();
                if trial.dry_run {
                    return self.show_dry_run(&doing, "node", NodeRecordView::of(&record));
                }
                self.show_node(record, &format!("node {node} takes replicas again"))
            }
            NodeCommand::Set { node, place, trial } => self.set_node(*node, place, *trial).await,
            NodeCommand::Token { valid } => {
                let request = CreateNodeTokenRequest { valid_seconds: valid.as_secs().max(1) };
                let made = self.write("make a token", self.admin().create_node_token(request)).await?;
                let told = json!({ "token": made.token, "expires_ms": made.expires_ms });
                self.output.show(told, |_| made.token.clone())?;
                self.output
                    .note("Put it into a file on the new node, and start that with --join and --join-token-file.");
                Ok(Exit::Ok)
            }
            NodeCommand::Remove { node, force, waiting, trial } => self.remove(*node, force, *waiting, *trial).await,
        }
    }

    async fn node_status(&self, node: Option<u64>) -> Result<Exit, Failure> {
        let mut nodes = self.nodes().await?;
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
        let json = json!({ "nodes": nodes.iter().map(|node| NodeView::of(node, true)).collect::<Vec<_>>() });
        self.output.show(json, |look| {
            nodes.iter().map(|listing| node_view::describe(listing, look)).collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(Exit::Ok)
    }

    async fn set_node(&self, node: u64, place: &Place, trial: DryRun) -> Result<Exit, Failure> {
        let request = UpdateNodeRequest { node_id: node, zone: place.zone.clone(), weight: place.weight };
        let doing = format!("change node {node}");
        let admin = self.placement(trial).await?;
        let record = self.place(trial, &doing, admin.update_node(request)).await?.node.unwrap_or_default();
        let zone =
            if record.zone.is_empty() { "no zone".to_owned() } else { format!("zone {}", node_view::zone(&record)) };
        let place = format!("{zone} and weight {}", node_view::weight(&record));
        if trial.dry_run {
            return self.show_dry_run(&format!("give node {node} {place}"), "node", NodeRecordView::of(&record));
        }
        self.show_node(record, &format!("node {node} has {place}"))
    }

    async fn drain(&self, node: u64, force: &[String], waiting: Waiting, trial: DryRun) -> Result<Exit, Failure> {
        let doing = format!("drain node {node}");
        let request = DrainNodeRequest { node_id: node, force: force.to_vec() };
        let admin = self.placement(trial).await?;
        let record = self.place(trial, &doing, admin.drain_node(request)).await?.node.unwrap_or_default();
        if trial.dry_run {
            let (_, held) = self.holdings(node).await?;
            let doing = format!("{doing}, which holds {}", human::count(held, "replica"));
            return self.show_dry_run(&doing, "node", NodeRecordView::of(&record));
        }
        if waiting.no_wait {
            let text = format!("node {node} is being drained; kvctl node status {node} shows what it still holds");
            return self.show_node(record, &text);
        }
        let drained = self.follow(node, &doing, NodeState::Drained).await?;
        self.emptied(node).await?;
        self.show_node(drained, &format!("node {node} is drained: it holds no replica and takes none"))
    }

    /// Until the node itself holds nothing any more, if it answers: it learns of the last change a moment after the catalog has it.
    async fn emptied(&self, node: u64) -> Result<(), Failure> {
        let until = Instant::now() + self.global.timeout;
        loop {
            let nodes = self.nodes().await?;
            let mut listed = nodes.iter().filter(|listing| id(listing) == node);
            let holds = listed.any(|listing| listing.status.as_ref().is_some_and(|status| !status.replicas.is_empty()));
            if !holds || Instant::now() + POLL > until {
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn remove(&self, node: u64, force: &[String], waiting: Waiting, trial: DryRun) -> Result<Exit, Failure> {
        let doing = format!("remove node {node}");
        let request = RemoveNodeRequest { node_id: node, force: force.to_vec() };
        let admin = self.placement(trial).await?;
        let record = self.place(trial, &doing, admin.remove_node(request)).await?.node.unwrap_or_default();
        if trial.dry_run {
            return self.show_dry_run(&doing, "node", NodeRecordView::of(&record));
        }
        if waiting.no_wait && record.state() != NodeState::Removed {
            return self.show_node(record, &format!("node {node} is being removed; its replicas are being replaced"));
        }
        let removed = self.follow(node, &doing, NodeState::Removed).await?;
        self.show_node(removed, &format!("node {node} is removed; its id will not be used again"))
    }

    fn show_node(&self, node: Node, text: &str) -> Result<Exit, Failure> {
        self.output.show(json!({ "node": NodeRecordView::of(&node) }), |_| text.to_owned())?;
        Ok(Exit::Ok)
    }

    /// Until the node is in a state, with a bar over the replicas it still holds.
    async fn follow(&self, node: u64, doing: &str, until: NodeState) -> Result<Node, Failure> {
        let mut progress: Option<(Progress, usize)> = None;
        self.if_stopped(Failure::interrupted("no longer waiting; the cluster goes on").advise(format!(
            "kvctl node status {node} shows how far it is, kvctl node undrain {node} takes a drain back"
        )));
        loop {
            match self.holdings(node).await {
                // A removed node may no longer be listed.
                Ok((None, _)) if until == NodeState::Removed => {
                    return Ok(Node { node_id: node, state: NodeState::Removed.into(), ..Node::default() });
                }
                Ok((Some(record), _)) if record.state() == until => return Ok(record),
                Ok((record, held)) => {
                    if until == NodeState::Drained && record.is_some_and(|record| record.state() == NodeState::Active) {
                        return Err(Failure::no("CANCELLED", format!("{doing} was taken back")));
                    }
                    let (bar, whole) =
                        progress.get_or_insert_with(|| (Progress::share(&self.output, held as u64), held));
                    bar.set((whole.saturating_sub(held)) as u64, format!("{} left", human::count(held, "replica")));
                }
                Err(failure) if failure.exit == Exit::Unavailable => {
                    if let Some((bar, _)) = &progress {
                        bar.set(0, "waiting for the cluster to answer");
                    }
                }
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The node's record and how many replicas the catalog still places on it.
    async fn holdings(&self, node: u64) -> Result<(Option<Node>, usize), Failure> {
        let response = self.admin().get_catalog(kv_proto::pb::admin::v1::GetCatalogRequest {}).await;
        let catalog = response.map_err(|error| error.read("read the catalog"))?.catalog.unwrap_or_default();
        let held = catalog.shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| replica.node_id == node);
        let held = held.count();
        Ok((catalog.nodes.into_iter().find(|record| record.node_id == node), held))
    }
}

/// Its number.
pub(crate) fn id(listing: &NodeListing) -> u64 {
    listing.node.as_ref().map_or(0, |node| node.node_id)
}
