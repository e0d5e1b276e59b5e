//! `kvctl debug bundle`: collects a support bundle from the nodes that respond.
//!
//! Not here: the bundle's content (kv-view's `bundle`).

use std::fs::File;
use std::future::poll_fn;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use futures::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, Limited};
use kv_net::dial::{Settings, dial};
use kv_proto::pb::admin::v1::{ListSettingsRequest, Node, NodeListing, NodeState};
use kv_view::bundle::{ACTIVITY, EVENTS, NodeReport, SLOW_REQUESTS, Sources, build};
use kv_view::doctor::NO_ANSWER_IN_TIME;
use kv_view::human;
use serde_json::json;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::{Service as _, StdError, http};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

/// Maximum number of nodes that are queried at the same time.
const CONCURRENT_NODES: usize = 32;

/// Maximum size of one node's metrics.
const METRICS_BYTES_MAX: usize = 64 << 20;

const ARCHIVE_EXTENSIONS: [&str; 8] = ["7z", "bz2", "gz", "tar", "tgz", "xz", "zip", "zst"];

const NEEDS_LOGIN: &str = "the HTTP port needs a login or an API key, not the cluster secret: \
                           repeat with --user NAME, or with KV_TOKEN_FILE set to a file with an API key";

/// Subcommands of `debug`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DebugCommand {
    /// Save status, settings, metrics and recent events as JSON, without secrets, keys or values
    Bundle {
        /// A new file, or - for standard output. Default: kv-bundle-TIME.json
        file: Option<PathBuf>,
    },
}

fn is_archive_name(file: &Path) -> bool {
    file.extension().is_some_and(|found| ARCHIVE_EXTENSIONS.iter().any(|known| found.eq_ignore_ascii_case(known)))
}

impl Context {
    /// Runs `debug`.
    pub(crate) async fn debug(&self, DebugCommand::Bundle { file }: &DebugCommand) -> Result<Exit, Failure> {
        if file.as_deref().is_some_and(is_archive_name) {
            return Err(Failure::usage("a bundle is one JSON document, not an archive")
                .advise("name a .json file, or compress it: kvctl debug bundle - | gzip > bundle.json.gz"));
        }
        let bundle = build(self.bundle_sources().await?);
        for part in &bundle.missing {
            self.output.note(&format!("not included: {part}"));
        }
        let path = file.as_deref().unwrap_or(Path::new(&bundle.file_name));
        let content = bundle.content.as_bytes();
        if path.as_os_str() == "-" {
            self.output.raw(content)?;
            return Ok(Exit::Ok);
        }
        let written = File::create_new(path).and_then(|mut file| file.write_all(content));
        written.map_err(|error| Failure::local("write", path, &error))?;
        let name = path.display().to_string();
        self.output.show(json!({ "file": name, "bytes": content.len(), "missing": bundle.missing }), |_| {
            format!("wrote {name} ({})", human::size(content.len() as u64))
        })?;
        Ok(Exit::Ok)
    }

    async fn bundle_sources(&self) -> Result<Sources, Failure> {
        let admin = self.admin();
        let catalog = self.catalog().await?;
        let facts = self.facts(false).await?;
        let remains = |listing: &&NodeListing| listing.node.as_ref().is_some_and(|n| n.state() != NodeState::Removed);
        let reports = facts.nodes.iter().filter(remains).map(|listing| self.node_report(listing));
        let (events, activity, slow_requests, reports) = tokio::join!(
            admin.list_cluster_events(EVENTS),
            admin.get_activity(ACTIVITY),
            admin.list_requests(SLOW_REQUESTS),
            stream::iter(reports).buffered(CONCURRENT_NODES).collect::<Vec<_>>()
        );
        Ok(Sources {
            catalog,
            facts,
            events: events.map_err(reason),
            activity: activity.map_err(reason),
            slow_requests: slow_requests.map_err(reason),
            reports,
        })
    }

    async fn node_report(&self, listing: &NodeListing) -> NodeReport {
        let node = listing.node.clone().unwrap_or_default();
        if listing.status.is_none() {
            let why = &listing.unreachable_reason;
            return NodeReport { node: node.node_id, settings: Err(why.clone()), metrics: Err(why.clone()) };
        }
        let settings = self.admin().only(&node.address).list_settings(ListSettingsRequest {}).await.map_err(reason);
        let address = http_address(&node);
        let scraped = timeout(self.global.timeout, self.scrape(&address)).await;
        let metrics = scraped.unwrap_or_else(|_| Err(NO_ANSWER_IN_TIME.into()));
        let metrics = metrics.map_err(|error| format!("{address}: {error}"));
        NodeReport { node: node.node_id, settings, metrics }
    }

    /// Reads `/metrics` from a node's HTTP port, which speaks HTTP/2 and has the certificate of the gRPC port.
    async fn scrape(&self, address: &str) -> Result<String, StdError> {
        let mut channel = dial(address, Settings { tls: Some(&self.tls), ..Settings::default() }).await?;
        // Earlier calls have obtained the token, so no login goes to this port.
        let mut authorized = tonic::Request::new(());
        self.credentials.authorize(&channel, &mut authorized).await?;
        let mut request = http::Request::get("/metrics").body(Body::empty())?;
        *request.headers_mut() = authorized.metadata().clone().into_headers();
        poll_fn(|context| channel.poll_ready(context)).await?;
        let response = channel.call(request).await?;
        if response.status() == http::StatusCode::UNAUTHORIZED {
            return Err(NEEDS_LOGIN.into());
        }
        if !response.status().is_success() {
            return Err(format!("HTTP status {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), METRICS_BYTES_MAX).collect().await?;
        Ok(String::from_utf8_lossy(&body.to_bytes()).into_owned())
    }
}

/// Returns the address of a node's HTTP port. A wildcard or loopback address would lead to kvctl's own machine, so the
/// node's gRPC host replaces it.
fn http_address(node: &Node) -> String {
    match (node.http_address.parse::<SocketAddr>(), node.address.rsplit_once(':')) {
        (Ok(http), Some((host, _))) if http.ip().is_unspecified() || http.ip().is_loopback() => {
            format!("{host}:{}", http.port())
        }
        _ => node.http_address.clone(),
    }
}

fn reason(error: kv_client::Error) -> String {
    error.read("").to_string()
}
