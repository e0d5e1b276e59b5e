//! TLS for clients and between nodes, with certificates that a cluster makes itself or that its operator brings.
//!
//! A cluster has a secret. From it each node derives the same certificate authority and issues itself a certificate, so there is
//! nothing to hand out and nothing that expires while nodes run. Whoever trusts the authority's [`Fingerprint`] needs no
//! name of a node to be sure of it.
//!
//! Not here: who may do what (kv-node, access).

pub mod acceptor;
#[cfg_attr(kv_sim, allow(dead_code, reason = "the simulated network is not secured"))]
pub mod connector;
pub mod roots;
mod trust;
mod ahead;
pub mod authority;
pub mod fingerprint;
pub mod secret;
pub mod pem;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// What protects a connection.
pub type TlsStream<T> = tokio_rustls::TlsStream<ahead::Ahead<T>>;

/// What an end shows of itself.
#[derive(Debug)]
pub struct Certified {
    /// Its certificate, and those up to the authority.
    pub chain: Vec<CertificateDer<'static>>,
    /// Its private key.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Certified {
    fn clone(&self) -> Self {
        Self { chain: self.chain.clone(), key: self.key.clone_key() }
    }
}

/// Under what name nodes, and clients that know the cluster's authority, ask for a node. It is no host.
const NODE: &str = "node.kv.internal";

/// What follows the handshake.
const HTTP2: &[u8] = b"h2";

/// The same, of scrapers and probes.
const HTTP1: &[u8] = b"http/1.1";

/// As much as one HTTP/2 frame to a node carries, and what follows while it is encrypted.
const SEND_BUFFER: usize = 256 << 10;

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
