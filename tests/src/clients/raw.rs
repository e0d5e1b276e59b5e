//! The generated gRPC clients without kv-client, for requests that kv-client would never send.

use std::time::Duration;

use anyhow::{Context as _, bail};
use kv_client::tls::connector::Connector;
use kv_net::dial::{Settings, dial};
use kv_proto::errors::ServiceError;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use kv_proto::pb::v1::RequestHeader;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_tier::limit;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::clients::secured;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The request timeout that [`header`] sets.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A call that has no response this long after its request's timeout counts as hung.
const RESPONSE_MARGIN: Duration = Duration::from_secs(20);

/// Connects to the data service of the node at this address.
pub async fn kv(address: &str) -> anyhow::Result<KvServiceClient<Channel>> {
    // The client's limit is above the server's, so that the server is the one to refuse a large message.
    let bytes = 8 * MESSAGE_BYTES_MAX;
    Ok(KvServiceClient::new(channel(address).await?).max_decoding_message_size(bytes).max_encoding_message_size(bytes))
}

/// Connects to the admin service of the node at this address.
pub async fn admin(address: &str) -> anyhow::Result<AdminServiceClient<Channel>> {
    Ok(AdminServiceClient::new(channel(address).await?).max_decoding_message_size(8 * MESSAGE_BYTES_MAX))
}

/// Opens a new connection. On a secure cluster it authenticates as an operator.
pub async fn channel(address: &str) -> anyhow::Result<Channel> {
    if let Some(secured) = secured::of(address) {
        return tls_channel(address, &secured.operator).await;
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.connect_timeout(limit(CONNECT_TIMEOUT)).timeout(limit(REQUEST_TIMEOUT) + RESPONSE_MARGIN);
    endpoint.connect().await.with_context(|| format!("connecting to {address}"))
}

/// Opens a new connection with this TLS configuration.
pub async fn tls_channel(address: &str, tls: &Connector) -> anyhow::Result<Channel> {
    let settings = Settings { within: Some(limit(CONNECT_TIMEOUT)), tls: Some(tls), ..Settings::default() };
    dial(address, settings).await.with_context(|| format!("connecting to {address}"))
}

/// A header for the default keyspace, with a timeout of 10 s, or 60 s in the gate. A test that expects a timeout sets a
/// shorter one.
#[must_use]
pub fn header() -> Option<RequestHeader> {
    let timeout_ms = u32::try_from(limit(REQUEST_TIMEOUT).as_millis()).unwrap_or(u32::MAX);
    Some(RequestHeader { timeout_ms, ..RequestHeader::default() })
}

/// Decodes the error of a call that must be refused, and fails if the call succeeded.
pub fn refusal<T: std::fmt::Debug>(response: Result<tonic::Response<T>, Status>) -> anyhow::Result<ServiceError> {
    match response {
        Ok(response) => bail!("the call succeeded instead of being refused: {response:?}"),
        Err(status) => Ok(ServiceError::from_status(&status)),
    }
}
