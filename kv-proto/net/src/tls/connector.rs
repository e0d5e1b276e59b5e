//! The client side of TLS: verifies the server, and optionally presents a client certificate.
//!
//! Not here: the TCP connection (dial).

use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier, client::WantsClientCert};
use tokio::io::{AsyncRead, AsyncWrite};

use super::ahead::ReadAhead;
use super::fingerprint::{self, Fingerprint, NoFingerprint};
use super::roots::RootsVerifier;
use super::trust::ClusterTrust;
use super::{Certified, HTTP2, NODE, PEER_HINT, SEND_BUFFER, TlsStream, provider};

/// The servers that a client trusts.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Nodes with a certificate from one of these CAs, regardless of host name.
    Cluster(Vec<Fingerprint>),
    /// Like [`Trust::Cluster`], but ignores the certificate's validity period, and therefore the local clock.
    Peers(Vec<Fingerprint>),
    /// A server whose certificate matches the host name, and is one of these certificates or was issued by one.
    Roots(Arc<RootCertStore>),
}

/// An invalid local TLS configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(pub(super) String);

/// Performs the TLS handshake on outgoing connections, once configured. Clones share their configuration.
#[derive(Clone, Default)]
pub struct Connector {
    parts: Arc<ArcSwapOption<ConnectorConfig>>,
    /// Whether to fall back to plaintext if the server does not support TLS.
    may_be_plain: Arc<AtomicBool>,
    renewals: Arc<AtomicU64>,
}

struct ConnectorConfig {
    config: Arc<ClientConfig>,
    /// The server name (SNI) to send instead of the host name.
    name: Option<ServerName<'static>>,
}

/// A failed TLS handshake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The server closed the connection or responded in another protocol.
    #[error("it does not speak TLS")]
    NotTls,
    /// The server's certificate was rejected.
    #[error("{NOT_TRUSTED}: {0}")]
    Untrusted(String),
    /// Any other failure.
    #[error("TLS handshake failed: {0}")]
    Other(String),
}

impl Trust {
    /// Parses a PEM or DER file that contains CA certificates or a server's own certificate.
    ///
    /// # Errors
    /// Fails if the file contains no certificate, or an invalid one.
    pub fn roots(pem: &[u8]) -> Result<Self, SetupError> {
        let mut roots = RootCertStore::empty();
        let certificates = super::pem::certificates(pem);
        for certificate in certificates.map_err(|error| SetupError(format!("cannot be read: {error}")))? {
            roots
                .add(certificate)
                .map_err(|why| SetupError(format!("holds a certificate that cannot be read: {why}")))?;
        }
        if roots.is_empty() {
            return Err(SetupError("holds no certificate as PEM (-----BEGIN CERTIFICATE-----)".to_owned()));
        }
        Ok(Self::Roots(Arc::new(roots)))
    }
}

/// Parses comma-separated fingerprints of cluster CAs, or CA certificates in PEM format.
impl FromStr for Trust {
    type Err = SetupError;

    fn from_str(text: &str) -> Result<Self, SetupError> {
        if !text.trim_start().starts_with(fingerprint::PREFIX) {
            return Self::roots(text.as_bytes());
        }
        let known = text.split(',').map(str::parse).collect::<Result<_, NoFingerprint>>();
        known.map(Self::Cluster).map_err(|error| SetupError(format!("is {error}")))
    }
}

impl Connector {
    /// Creates a connector that verifies servers by `trust`, and presents `identity` when asked for a client
    /// certificate.
    ///
    /// # Errors
    /// Fails if the key does not match the certificate.
    pub fn new(trust: Trust, identity: Option<Certified>) -> Result<Self, SetupError> {
        let connector = Self::default();
        connector.renew(trust, identity)?;
        Ok(connector)
    }

    /// Replaces the trusted CAs and the client certificate in all clones.
    ///
    /// # Errors
    /// Fails like [`Connector::new`], and then keeps the previous configuration.
    pub fn renew(&self, trust: Trust, identity: Option<Certified>) -> Result<(), SetupError> {
        self.parts.store(Some(Arc::new(ConnectorConfig::new(trust, identity)?)));
        self.renewals.fetch_add(1, Ordering::Release);
        Ok(())
    }

    /// Returns how often the configuration has been set.
    #[must_use]
    pub fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Acquire)
    }

    /// Returns whether a clone of this connector exists.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.parts) > 1
    }

    /// Allows falling back to plaintext if a server does not support TLS, as needed while a cluster migrates to TLS.
    pub fn set_may_be_plain(&self, may_be_plain: bool) {
        self.may_be_plain.store(may_be_plain, Ordering::Relaxed);
    }

    /// Returns whether TLS is configured.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.parts.load().is_some()
    }

    pub(crate) fn may_be_plain(&self) -> bool {
        self.may_be_plain.load(Ordering::Relaxed)
    }

    /// Performs the handshake with `host` over `stream`.
    ///
    /// # Errors
    /// Fails if the server does not use TLS or is not trusted.
    pub async fn connect<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, io::Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let unset = || refused(HandshakeError::Other("no trusted CA is configured".to_owned()));
        let parts = self.parts.load_full().ok_or_else(unset)?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = match &parts.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host).map_err(|error| refused(HandshakeError::Other(error.to_string())))?,
        };
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(&parts.config));
        let secured = connector
            .connect_with(name, ReadAhead::new(stream), |connection| connection.set_buffer_limit(Some(SEND_BUFFER)));
        secured.await.map(TlsStream::Client).map_err(|error| refused(read(&error)))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("is_set", &self.is_set()).finish_non_exhaustive()
    }
}

impl ConnectorConfig {
    fn new(trust: Trust, identity: Option<Certified>) -> Result<Self, SetupError> {
        let is_peer = matches!(trust, Trust::Peers(_));
        let name = matches!(trust, Trust::Cluster(_) | Trust::Peers(_)).then(|| ServerName::try_from(NODE));
        let name = name.transpose().map_err(|error| SetupError(error.to_string()))?;
        let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let config = with_verifier(config.map_err(|error| SetupError(error.to_string()))?, trust);
        let mut config = match identity {
            None => config.with_no_client_auth(),
            Some(Certified { chain, key }) => {
                config.with_client_auth_cert(chain, key).map_err(|error| SetupError(error.to_string()))?
            }
        };
        config.alpn_protocols = vec![HTTP2.to_vec()];
        config.alpn_protocols.extend(is_peer.then(|| PEER_HINT.to_vec()));
        Ok(Self { config: Arc::new(config), name })
    }
}

fn with_verifier(
    config: ConfigBuilder<ClientConfig, WantsVerifier>,
    trust: Trust,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let cluster =
        |authorities, checks_validity_period| Arc::new(ClusterTrust::new(authorities, checks_validity_period));
    match trust {
        Trust::Roots(roots) => config.dangerous().with_custom_certificate_verifier(Arc::new(RootsVerifier::new(roots))),
        Trust::Cluster(authorities) => config.dangerous().with_custom_certificate_verifier(cluster(authorities, true)),
        Trust::Peers(authorities) => config.dangerous().with_custom_certificate_verifier(cluster(authorities, false)),
    }
}

fn refused(why: HandshakeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// Converts a handshake failure into an error with a readable message.
fn read(error: &io::Error) -> HandshakeError {
    use rustls::Error;
    let Some(cause) = error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) else {
        let hung_up = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
        return if hung_up { HandshakeError::NotTls } else { HandshakeError::Other(error.to_string()) };
    };
    if let Error::InvalidMessage(_) = cause {
        return HandshakeError::NotTls;
    }
    let Error::InvalidCertificate(why) = cause else { return HandshakeError::Other(cause.to_string()) };
    let message = DIAGNOSES.iter().find(|(is_it, _)| is_it(why)).map(|(_, words)| (*words).to_owned());
    HandshakeError::Untrusted(message.unwrap_or_else(|| why.to_string()))
}

/// The start of the text of every [`HandshakeError::Untrusted`].
pub const NOT_TRUSTED: &str = "it is not trusted";

/// Part of the text of every error for a certificate that no trusted CA has signed.
pub const UNKNOWN_CA: &str = "its certificate is signed by an unknown CA";

pub(super) const VERSION_1: &str =
    "the certificate is X.509 version 1, which is not supported: issue it again with a subjectAltName extension";

pub(super) fn is_version_1(why: &CertificateError) -> bool {
    matches!(webpki_error(why), Some(webpki::Error::UnsupportedCertVersion))
}

/// The cause of an error for which rustls has no variant.
fn webpki_error(why: &CertificateError) -> Option<&webpki::Error> {
    let CertificateError::Other(other) = why else { return None };
    other.0.downcast_ref()
}

/// A test for a common certificate error, and the message for that error.
type CertificateDiagnosis = (fn(&CertificateError) -> bool, &'static str);
const DIAGNOSES: [CertificateDiagnosis; 6] = [
    // The signature is bad if another CA has the name of a trusted one.
    (|why| matches!(why, CertificateError::UnknownIssuer | CertificateError::BadSignature), UNKNOWN_CA),
    // A self-signed certificate that is not among the trusted ones.
    (|why| matches!(webpki_error(why), Some(webpki::Error::CaUsedAsEndEntity)), UNKNOWN_CA),
    (is_version_1, VERSION_1),
    (
        |why| matches!(why, CertificateError::Expired | CertificateError::ExpiredContext { .. }),
        "its certificate has expired, or the local clock is ahead",
    ),
    (
        |why| matches!(why, CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }),
        "its certificate is not valid yet: the local clock is behind",
    ),
    (
        |why| matches!(why, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }),
        "its certificate does not match the host name",
    ),
];
