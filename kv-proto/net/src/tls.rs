//! TLS for clients and mutual TLS between nodes, with certificates issued by the cluster or supplied by the operator.
//!
//! Each node derives the same certificate authority (CA) from the cluster secret and issues its own certificate, so
//! operators need not distribute or renew certificates. A client that pins the CA's [`fingerprint`] can authenticate a
//! node without checking its host name.
//!
//! Not here: authorization (kv-node, access).

mod renamed;
pub mod acceptor;
#[cfg_attr(feature = "sim", allow(dead_code, reason = "the simulated network is not secured"))]
pub mod connector;
pub mod roots;
mod trust;
mod issuers;
mod sessions;
mod pacing;
mod ahead;
pub mod authority;
pub mod fingerprint;
pub mod secret;
pub mod validity;
pub mod pem;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// A TLS stream with read-ahead buffering.
pub type TlsStream<T> = tokio_rustls::TlsStream<ahead::ReadAhead<T>>;

/// A certificate chain and its private key.
#[derive(Debug)]
pub struct Certified {
    /// The leaf certificate, followed by its issuers up to the CA.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the leaf certificate.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Certified {
    fn clone(&self) -> Self {
        Self { chain: self.chain.clone(), key: self.key.clone_key() }
    }
}

/// The server name (SNI) sent by nodes and by clients that pin the cluster's CA. It is not a real host.
const NODE: &str = "node.kv.internal";

/// The ALPN protocol id for gRPC.
const HTTP2: &[u8] = b"h2";

/// The ALPN protocol id for metrics scrapers and health probes.
const HTTP1: &[u8] = b"http/1.1";

/// An ALPN protocol id that nodes offer and that is never selected. It exempts the handshake from pacing, and grants
/// nothing else.
const PEER_HINT: &[u8] = b"kv-peer";

/// The send buffer size in bytes: one HTTP/2 frame to a node, plus the data that follows while it is being encrypted.
const SEND_BUFFER: usize = 256 << 10;

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
