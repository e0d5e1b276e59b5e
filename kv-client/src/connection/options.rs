//! The options that all connections of a pool share.

use std::time::Duration;

use kv_net::tls::connector::Connector;

use crate::connection::credentials::Credentials;

/// Options for connections to nodes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConnectionOptions {
    /// The timeout for connecting and opening the stream. It doubles after each timeout, up to 8 s.
    pub connect_timeout: Duration,
    /// The interval of keepalive pings on a connection that receives nothing.
    pub keepalive_interval: Duration,
    /// How long a pinged connection may stay silent before it counts as dead.
    pub keepalive_timeout: Duration,
    /// An optional user agent, sent before the library's name.
    pub user_agent: String,
    /// The TLS configuration.
    pub tls: Connector,
    /// The client's credentials.
    pub credentials: Credentials,
    /// Whether to compress large requests and responses, where the node agrees.
    pub compression: bool,
    /// Whether each unread stream, such as a watch, may buffer 2 MiB. If this is off, a connection buffers 5 MiB in
    /// all, and three unread streams block its other calls.
    pub independent_streams: bool,
    /// Whether to inform the node of calls that were dropped after they were sent. Only forwarded calls are cancelled.
    #[doc(hidden)] // Public for kv-node.
    pub sends_cancellations: bool,
}

impl Default for ConnectionOptions {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_millis(500),
            keepalive_timeout: Duration::from_secs(1),
            user_agent: String::new(),
            tls: Connector::default(),
            credentials: Credentials::default(),
            compression: false,
            independent_streams: true,
            sends_cancellations: false,
        }
    }
}
