//! `kvctl security`: shows whether authentication is required, and converts a running insecure cluster to a secure one
//! in two steps (`start`, then `enable`).

use clap::Subcommand;
use kv_client::latest::access::{GetCallerRequest, SecurityMode, SetSecurityRequest};
use kv_proto::pb::admin::v1::NodeListing;
use kv_view::access::mode_name;
use kv_view::human;
use serde_json::{Value, json};

use crate::commands::cluster::node::id;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;

/// Subcommands of `security`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Show whether authentication is required, which nodes are ready for it, and any anonymous clients
    Status,
    /// Start securing the cluster: nodes use TLS and users can log in, but anonymous clients are still accepted
    Start,
    /// Require all clients to authenticate
    #[command(visible_alias = "require")]
    Enable {
        /// Skip a safety check: unknown-callers
        #[arg(long, value_name = "CHECK", value_parser = crate::io::values::lowercase)]
        force: Vec<String>,
    },
    /// Give anonymous clients full access again
    #[command(visible_alias = "open")]
    Disable,
}

impl Context {
    /// Runs `security`.
    pub(crate) async fn security(&self, command: &SecurityCommand) -> Result<Exit, Failure> {
        let (mode, force) = match command {
            SecurityCommand::Status => return self.security_status().await,
            SecurityCommand::Start => (SecurityMode::Started, Vec::new()),
            SecurityCommand::Enable { force } => (SecurityMode::Required, force.clone()),
            SecurityCommand::Disable => (SecurityMode::Open, Vec::new()),
        };
        let request = SetSecurityRequest { mode: mode.into(), force };
        let set = self.write("change the cluster's security", self.admin().set_security(request)).await?;
        self.note_unreached(&set.unreached_node_ids);
        self.output.show(json!({ "security": mode_name(mode) }), |_| describe_mode(mode).to_owned())?;
        Ok(Exit::Ok)
    }

    async fn security_status(&self) -> Result<Exit, Failure> {
        let found =
            self.admin().get_caller(GetCallerRequest {}).await.map_err(|error| error.read("get the security mode"))?;
        let nodes = self.members().await?;
        let json = json!({
            "security": mode_name(found.mode()),
            "nodes": nodes.iter().map(to_json).collect::<Vec<_>>(),
        });
        self.output
            .show(json, |style| format!("{}\n\n{}", describe_mode(found.mode()), table(&nodes).render(style)))?;
        Ok(Exit::Ok)
    }
}

fn describe_mode(mode: SecurityMode) -> &'static str {
    match mode {
        SecurityMode::Unspecified | SecurityMode::Open => {
            "The cluster is insecure: any client that can reach a node has full access. Run `kvctl security \
             start` to secure it."
        }
        SecurityMode::Started => {
            "The cluster is being secured: users can log in, but anonymous clients still have full access. \
             Run `kvctl security enable` to finish."
        }
        SecurityMode::Required => "The cluster is secure: all clients must authenticate.",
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
    let mut grid = Grid::new(&[">NODE", "SECRET", "ANONYMOUS CLIENTS"]);
    for listing in nodes {
        let secret = match listing.status.as_ref().map(|status| status.is_secured) {
            Some(true) => toned("known", Tone::Good),
            Some(false) => toned("missing", Tone::Warn),
            None => toned("unreachable", Tone::Bad),
        };
        let callers = listing.status.as_ref().map(|status| status.unknown_callers.join(", ")).unwrap_or_default();
        let callers = if callers.is_empty() { human::NOTHING.to_owned() } else { callers };
        grid.row(vec![Text::from(id(listing)), secret, callers.into()]);
    }
    grid
}
