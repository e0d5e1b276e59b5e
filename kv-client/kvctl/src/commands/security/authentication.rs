//! `security`: whether the cluster asks callers who they are, and the way from open to closed.

use clap::Subcommand;
use kv_client::latest::access::{GetCallerRequest, SecurityMode, SetSecurityRequest};
use kv_proto::pb::admin::v1::{NodeListing, NodeState};
use kv_view::access::mode_name;
use kv_view::human;
use serde_json::{Value, json};

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, Tone, toned};

/// `security`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Show whether callers are asked, which nodes are ready, and who does not say who it is
    Status,
    /// Begin to close an open cluster: nodes use TLS, users can log in, and nobody is refused yet
    Start,
    /// Close the cluster: from now on everybody says who they are
    Require {
        /// Skip a check that refused: unknown-callers
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
    },
    /// Let everybody do everything again
    Open,
}

impl Context {
    /// `security ...`.
    pub(crate) async fn security(&self, command: &SecurityCommand) -> Result<Exit, Failure> {
        let (mode, force) = match command {
            SecurityCommand::Status => return self.security_status().await,
            SecurityCommand::Start => (SecurityMode::Started, Vec::new()),
            SecurityCommand::Require { force } => (SecurityMode::Required, force.clone()),
            SecurityCommand::Open => (SecurityMode::Open, Vec::new()),
        };
        let request = SetSecurityRequest { mode: mode.into(), force };
        let set = self.write("change the cluster's security", self.admin().set_security(request)).await?;
        self.note_unreached(&set.unreached_node_ids);
        self.output.show(json!({ "security": mode_name(mode) }), |_| account(mode).to_owned())?;
        Ok(Exit::Ok)
    }

    async fn security_status(&self) -> Result<Exit, Failure> {
        let found =
            self.admin().get_caller(GetCallerRequest {}).await.map_err(|error| error.read("ask the cluster"))?;
        let is_member = |listing: &NodeListing| {
            let state = listing.node.as_ref().map_or(NodeState::Removed, |node| node.state());
            !matches!(state, NodeState::Removed | NodeState::Lost)
        };
        let nodes: Vec<NodeListing> = self.nodes().await?.into_iter().filter(is_member).collect();
        let json = json!({
            "security": mode_name(found.mode()),
            "nodes": nodes.iter().map(to_json).collect::<Vec<_>>(),
        });
        self.output.show(json, |look| format!("{}\n\n{}", account(found.mode()), table(&nodes).render(look)))?;
        Ok(Exit::Ok)
    }
}

fn account(mode: SecurityMode) -> &'static str {
    match mode {
        SecurityMode::Unspecified | SecurityMode::Open => {
            "The cluster is open: whoever reaches a node may do everything. `kvctl security start` begins to close it."
        }
        SecurityMode::Started => {
            "The cluster begins to close: users can log in, and whoever does not may still do everything. `kvctl security require` ends that."
        }
        SecurityMode::Required => "The cluster is closed: everybody says who they are.",
    }
}

fn to_json(listing: &NodeListing) -> Value {
    let status = listing.status.as_ref();
    json!({
        "node": id(listing),
        "has_secret": status.map(|status| status.is_secured),
        "unknown_callers": status.map(|status| status.unknown_callers.clone()),
    })
}

fn table(nodes: &[NodeListing]) -> Grid {
    let mut grid = Grid::new(&[">NODE", "SECRET", "CALLERS THAT DO NOT SAY WHO THEY ARE"]);
    for listing in nodes {
        let secret = match listing.status.as_ref().map(|status| status.is_secured) {
            Some(true) => toned("known", Tone::Good),
            Some(false) => toned("missing", Tone::Warn),
            None => toned("no answer", Tone::Bad),
        };
        let callers = listing.status.as_ref().map(|status| status.unknown_callers.join(", ")).unwrap_or_default();
        let callers = if callers.is_empty() { human::NOTHING.to_owned() } else { callers };
        grid.row(vec![Text::from(id(listing)), secret, callers.into()]);
    }
    grid
}
