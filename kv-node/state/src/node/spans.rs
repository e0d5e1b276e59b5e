//! Exports the spans of sampled requests to an OpenTelemetry collector.
//!
//! Invariants: no request waits for the collector. Spans that cannot be sent are dropped, with one warning per outage.
//!
//! Not here: sampling requests and building spans (`observe::activity`).

use std::sync::Arc;
use std::time::Duration;

use axum::http::uri::PathAndQuery;
use kv_net::dial::{Settings, dial};
use kv_node_base::config::live;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_raft::ticks;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic_prost::ProstCodec;

use super::shared::NodeShared;
use crate::observe::activity::otlp::{self, Export};

const EXPORT_INTERVAL: Duration = Duration::from_secs(1);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Exports batches of spans until cancelled.
pub async fn export(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut collector = None;
    let mut fails = false;
    while cancel.run_until_cancelled(ticks::sleep(EXPORT_INTERVAL)).await.is_some() {
        let requests = shared.activity.take_unsent();
        if requests.is_empty() {
            continue;
        }
        let view = shared.view.load_full();
        let address = live::apply(&shared.config, &view.catalog().settings).otlp_endpoint;
        if address.is_empty() {
            continue;
        }
        let known = collector.take().filter(|(at, _)| *at == address).map(|(_, channel)| channel);
        let sent = timeout(EXPORT_TIMEOUT, send(&address, known, otlp::export(&requests, shared.node(), &view)));
        let Some(sent) = cancel.run_until_cancelled(sent).await else { return };
        let sent = sent.unwrap_or_else(|late| Err(late.to_string()));
        stalls::record("trace export", sent.as_ref().err());
        match sent {
            Ok(channel) => collector = Some((address, channel)),
            Err(why) if !fails => {
                log::warn!(address, why, "cannot export spans: they are dropped until the collector accepts them")
            }
            Err(_) => {}
        }
        fails = collector.is_none();
    }
}

async fn send(address: &str, known: Option<Channel>, spans: Export) -> Result<Channel, String> {
    let channel = match known {
        Some(channel) => channel,
        None => dial(address, Settings::default()).await.map_err(|error| error.to_string())?,
    };
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.map_err(|error| error.to_string())?;
    let sent =
        grpc.unary(tonic::Request::new(spans), PathAndQuery::from_static(otlp::PATH), ProstCodec::<_, ()>::default());
    sent.await.map(|_| channel).map_err(|status| status.to_string())
}
