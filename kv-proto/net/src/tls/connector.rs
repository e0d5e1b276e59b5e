//! The end of a connection that dials: whom it believes, and what it shows of itself.
//!
//! Not here: the socket below (dial).

use std::fmt;
use std::io;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwapOption;
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier, client::WantsClientCert};
use tokio::io::{AsyncRead, AsyncWrite};

use super::ahead::Ahead;
use super::fingerprint::{self, Fingerprint, NoFingerprint};
use super::roots::RootsVerifier;
use super::trust::ClusterTrust;
use super::{Certified, HTTP2, NODE, SEND_BUFFER, TlsStream, provider};

/// Whom a client believes.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Nodes with a certificate of one of these authorities, under whatever name they are reached.
    Cluster(Vec<Fingerprint>),
    /// The same, whatever their certificates' dates and this machine's clock say.
    Peers(Vec<Fingerprint>),
    /// A server whose certificate is for the name that was dialled, and is one of these or was issued by one of them.
    Roots(Arc<RootCertStore>),
}

/// What is wrong with how TLS was set up here.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SetupError(pub(super) String);

/// Secures what is dialled, once it was told how; clones share what they were last told.
#[derive(Clone, Default)]
pub struct Connector {
    parts: Arc<ArcSwapOption<Parts>>,
    /// Whether an end that speaks no TLS is spoken to without.
    may_be_plain: Arc<AtomicBool>,
}

struct Parts {
    config: Arc<ClientConfig>,
    /// Asked for in place of the host that was dialled.
    name: Option<ServerName<'static>>,
}

/// Why a connection was not secured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The other end hung up, or said something else.
    #[error("it does not speak TLS")]
    NotTls,
    /// It is not who it should be.
    #[error("it is not trusted: {0}")]
    Untrusted(String),
    /// Anything else.
    #[error("no TLS with it: {0}")]
    Other(String),
}

impl Trust {
    /// From a file with the certificates of CAs, or with a server's own, as PEM or DER.
    ///
    /// # Errors
    /// If it holds none, or something else.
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

/// Fingerprints of a cluster's authorities with commas between them, or certificates of any authorities as PEM.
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
    /// Believes these, and shows this certificate where one is asked for.
    ///
    /// # Errors
    /// If certificate and key do not belong together.
    pub fn new(trust: Trust, shows: Option<Certified>) -> Result<Self, SetupError> {
        let connector = Self::default();
        connector.renew(trust, shows)?;
        Ok(connector)
    }

    /// Believes and shows this from now on, in all clones.
    ///
    /// # Errors
    /// As for a new one; what was before stays.
    pub fn renew(&self, trust: Trust, shows: Option<Certified>) -> Result<(), SetupError> {
        self.parts.store(Some(Arc::new(Parts::new(trust, shows)?)));
        Ok(())
    }

    /// Whether an end that speaks no TLS is spoken to without, as while a cluster begins to use it.
    pub fn set_may_be_plain(&self, may_be_plain: bool) {
        self.may_be_plain.store(may_be_plain, Ordering::Relaxed);
    }

    /// Whether it secures anything.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.parts.load().is_some()
    }

    pub(crate) fn may_be_plain(&self) -> bool {
        self.may_be_plain.load(Ordering::Relaxed)
    }

    /// Secures a stream to a host.
    pub(crate) async fn connect<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, io::Error>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let unset = || refused(HandshakeError::Other("nothing says whom to trust".to_owned()));
        let parts = self.parts.load_full().ok_or_else(unset)?;
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = match &parts.name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host).map_err(|error| refused(HandshakeError::Other(error.to_string())))?,
        };
        let connector = tokio_rustls::TlsConnector::from(Arc::clone(&parts.config));
        let secured = connector
            .connect_with(name, Ahead::new(stream), |connection| connection.set_buffer_limit(Some(SEND_BUFFER)));
        secured.await.map(TlsStream::Client).map_err(|error| refused(read(&error)))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("is_set", &self.is_set()).finish_non_exhaustive()
    }
}

impl Parts {
    fn new(trust: Trust, shows: Option<Certified>) -> Result<Self, SetupError> {
        let name = matches!(trust, Trust::Cluster(_) | Trust::Peers(_)).then(|| ServerName::try_from(NODE));
        let name = name.transpose().map_err(|error| SetupError(error.to_string()))?;
        let config = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
        let config = believing(config.map_err(|error| SetupError(error.to_string()))?, trust);
        let mut config = match shows {
            None => config.with_no_client_auth(),
            Some(Certified { chain, key }) => {
                config.with_client_auth_cert(chain, key).map_err(|error| SetupError(error.to_string()))?
            }
        };
        config.alpn_protocols = vec![HTTP2.to_vec()];
        Ok(Self { config: Arc::new(config), name })
    }
}

fn believing(
    config: ConfigBuilder<ClientConfig, WantsVerifier>,
    trust: Trust,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let cluster = |authorities, dates_count| Arc::new(ClusterTrust::new(authorities, dates_count));
    match trust {
        Trust::Roots(roots) => config.dangerous().with_custom_certificate_verifier(Arc::new(RootsVerifier::new(roots))),
        Trust::Cluster(authorities) => config.dangerous().with_custom_certificate_verifier(cluster(authorities, true)),
        Trust::Peers(authorities) => config.dangerous().with_custom_certificate_verifier(cluster(authorities, false)),
    }
}

fn refused(why: HandshakeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// What went wrong, in words for people.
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
    let told = KNOWN.iter().find(|(is_it, _)| is_it(why)).map(|(_, words)| (*words).to_owned());
    HandshakeError::Untrusted(told.unwrap_or_else(|| why.to_string()))
}

/// Part of the text of every error for a certificate that no trusted CA has signed.
pub const UNKNOWN_CA: &str = "its certificate is of another authority";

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

/// What is most often wrong with a certificate, in words for people.
type Known = (fn(&CertificateError) -> bool, &'static str);
const KNOWN: [Known; 6] = [
    // The signature is bad if another CA has the name of a trusted one.
    (|why| matches!(why, CertificateError::UnknownIssuer | CertificateError::BadSignature), UNKNOWN_CA),
    // A self-signed certificate that is not among the trusted ones.
    (|why| matches!(webpki_error(why), Some(webpki::Error::CaUsedAsEndEntity)), UNKNOWN_CA),
    (is_version_1, VERSION_1),
    (
        |why| matches!(why, CertificateError::Expired | CertificateError::ExpiredContext { .. }),
        "its certificate has expired, or the clock here is ahead",
    ),
    (
        |why| matches!(why, CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. }),
        "its certificate is not valid yet: the clock here is behind",
    ),
    (
        |why| matches!(why, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }),
        "its certificate is for other names than the one dialled",
    ),
];
