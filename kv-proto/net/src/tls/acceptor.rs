//! The server side of TLS: selects the certificate to present, and identifies the peer by its client certificate.
//!
//! Not here: whether a client must authenticate (kv-node, access).

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;

use super::ahead::ReadAhead;
use super::authority::PeerIdentity;
use super::connector::{SetupError, Trust, VERSION_1, is_version_1};
use super::fingerprint::Fingerprint;
use super::issuers::{Issuers, not_after_ms};
use super::pacing::HandshakePacing;
use super::sessions::SessionCache;
use super::trust::ClusterTrust;
use super::validity::Validity;
use super::{Certified, HTTP1, HTTP2, NODE, PEER_HINT, SEND_BUFFER, TlsStream, pem, provider};

/// The first byte of a TLS handshake record.
const HANDSHAKE: u8 = 0x16;

/// Returns whether a connection that starts with this byte uses TLS.
#[must_use]
pub fn is_tls(first: u8) -> bool {
    first == HANDSHAKE
}

impl Certified {
    /// Parses a certificate chain and its private key, in any format that [`pem`] supports.
    ///
    /// # Errors
    /// Fails if either is missing or unreadable, or if the key does not match the certificate.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, SetupError> {
        let chain = pem::certificates(chain);
        let chain = chain.map_err(|error| SetupError(format!("the certificate cannot be read: {error}")))?;
        if chain.is_empty() {
            return Err(SetupError("there is no certificate as PEM (-----BEGIN CERTIFICATE-----)".to_owned()));
        }
        let key = pem::private_key(key);
        let key = key.map_err(|error| SetupError(format!("the private key cannot be read: {error}")))?;
        let certified = Self { chain, key };
        certified.clone().loaded()?;
        Ok(certified)
    }

    /// Returns the certificate's expiry time in Unix milliseconds, or `None` if it cannot be parsed.
    #[must_use]
    pub fn expires_ms(&self) -> Option<u64> {
        not_after_ms(self.chain.first()?)
    }

    fn loaded(self) -> Result<Arc<CertifiedKey>, SetupError> {
        let loaded = CertifiedKey::from_der(self.chain, self.key, &provider());
        let wrong = |error: rustls::Error| {
            SetupError(if matches!(error, rustls::Error::InconsistentKeys(_)) {
                "the private key is not the certificate's; in a chain, the key's certificate comes first".to_owned()
            } else if matches!(&error, rustls::Error::InvalidCertificate(why) if is_version_1(why)) {
                VERSION_1.to_owned()
            } else {
                error.to_string()
            })
        };
        loaded.map(Arc::new).map_err(wrong)
    }
}

/// Performs the TLS handshake on incoming connections. The default value rejects all handshakes until it is configured.
#[derive(Default)]
pub struct Acceptor {
    parts: ArcSwapOption<AcceptorConfig>,
    /// Whether TLS is required for everything except health checks.
    is_tls_required: AtomicBool,
    /// Increases whenever a change may invalidate established connections.
    version: AtomicU64,
    pacing: HandshakePacing,
}

struct AcceptorConfig {
    config: Arc<ServerConfig>,
    trust: Arc<ClusterTrust>,
    issuers: Issuers,
    sessions: Arc<SessionCache>,
}

/// The certificate with which a peer has identified itself.
#[derive(Clone, Debug)]
pub struct PeerCertificate {
    /// The identity in the certificate.
    pub identity: PeerIdentity,
    /// When the certificate ends. The server must then close the connection.
    pub validity: Validity,
}

/// The fingerprints of the cluster's CAs, and optional external CAs for client certificates.
type TrustedCas = (Vec<Fingerprint>, Option<Arc<RootCertStore>>);

/// Parses the CA certificates in a PEM file.
///
/// # Errors
/// Fails if the file contains no valid certificate.
pub fn authorities_of(pem: &[u8]) -> Result<Arc<RootCertStore>, SetupError> {
    if let Trust::Roots(roots) = Trust::roots(pem)? {
        Ok(roots)
    } else {
        Err(SetupError("holds no certificate".to_owned()))
    }
}

/// Selects the server certificate by SNI: one for [`NODE`], and one for all other names.
#[derive(Debug)]
struct CertificateResolver {
    nodes: Arc<CertifiedKey>,
    clients: Arc<CertifiedKey>,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(if hello.server_name() == Some(NODE) { &self.nodes } else { &self.clients }))
    }
}

impl Acceptor {
    /// Creates an acceptor that presents `own` to nodes, and `for_clients`, if given, to clients that do not pin the
    /// cluster's CA. It accepts client certificates issued by the `trusted` CAs.
    ///
    /// # Errors
    /// Fails if a key does not match its certificate.
    pub fn new(own: Certified, for_clients: Option<Certified>, trusted: TrustedCas) -> Result<Self, SetupError> {
        let acceptor = Self::default();
        acceptor.renew(own, for_clients, trusted)?;
        Ok(acceptor)
    }

    /// Replaces the certificates and the trusted CAs. The [`Validity`] of a removed CA's certificates ends.
    ///
    /// # Errors
    /// Fails like [`Acceptor::new`], and then keeps the previous configuration.
    pub fn renew(&self, own: Certified, for_clients: Option<Certified>, trusted: TrustedCas) -> Result<(), SetupError> {
        let mut new = parts(own, for_clients, trusted)?;
        if let Some(previous) = self.parts.load_full() {
            new.issuers.take_over(&previous.issuers);
        }
        let new = Arc::new(new);
        let before = self.parts.swap(Some(Arc::clone(&new)));
        if before.is_some_and(|before| !new.trust.trusts_all_of(&before.trust)) {
            self.version.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Sets whether TLS is required for everything except health checks.
    pub fn set_tls_required(&self, is_tls_required: bool) {
        if self.is_tls_required.swap(is_tls_required, Ordering::Relaxed) != is_tls_required && is_tls_required {
            self.version.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns whether TLS is required for everything except health checks.
    #[must_use]
    pub fn is_tls_required(&self) -> bool {
        self.is_tls_required.load(Ordering::Relaxed)
    }

    /// Returns a counter that changes when established connections must be rechecked with [`Acceptor::still_allows`].
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    /// Returns whether an established connection is still allowed, given whether it uses TLS and the peer's identity.
    /// Only [`PeerCertificate::validity`] covers the certificates of external CAs.
    #[must_use]
    pub fn still_allows(&self, is_secured: bool, proven: Option<&PeerIdentity>) -> bool {
        let authority = proven.and_then(|proven| proven.authority);
        let is_trusted = |authority| self.parts.load().as_ref().is_some_and(|parts| parts.trust.trusts(authority));
        (is_secured || !self.is_tls_required()) && authority.is_none_or(is_trusted)
    }

    /// Like [`Acceptor::handshake`], for a server that needs only the peer's identity.
    ///
    /// # Errors
    /// Fails like [`Acceptor::handshake`].
    pub async fn accept<S>(&self, stream: S) -> io::Result<(TlsStream<S>, Option<PeerIdentity>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let (secured, certificate) = self.handshake(stream).await?;
        Ok((secured, certificate.map(|certificate| certificate.identity)))
    }

    /// Performs the handshake. Returns the stream, and the peer's certificate if it presented one. The handshakes of
    /// clients are paced, and those of nodes are not.
    ///
    /// # Errors
    /// Fails if the peer does not use TLS, or if its certificate is untrusted or has expired.
    pub async fn handshake<S>(&self, stream: S) -> io::Result<(TlsStream<S>, Option<PeerCertificate>)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let parts = self.parts.load_full().ok_or(io::ErrorKind::Unsupported)?;
        let started = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), ReadAhead::new(stream)).await?;
        let is_peer = started.client_hello().alpn().is_some_and(|mut offered| offered.any(|id| id == PEER_HINT));
        let start = || {
            started.into_stream_with(Arc::clone(&parts.config), |connection| {
                connection.set_buffer_limit(Some(SEND_BUFFER))
            })
        };
        let secured = if is_peer { start().await } else { self.pacing.run(start).await }?;
        let chain = secured.get_ref().1.peer_certificates().unwrap_or_default();
        let Some(identity) = parts.trust.proven(chain) else { return Ok((TlsStream::Server(secured), None)) };
        let validity = parts.issuers.validity(&identity, chain);
        // If the certificate has ended during the handshake, the new session ends at once.
        parts.sessions.expire_at(validity.as_ref().map_or(0, |validity| validity.expires_ms));
        let validity = validity.ok_or_else(|| io::Error::other("the peer's certificate is no longer valid"))?;
        Ok((TlsStream::Server(secured), Some(PeerCertificate { identity, validity })))
    }
}

impl fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Acceptor")
    }
}

fn parts(
    own: Certified,
    for_clients: Option<Certified>,
    (authorities, others): TrustedCas,
) -> Result<AcceptorConfig, SetupError> {
    let nodes = own.loaded()?;
    let clients = for_clients.map_or_else(|| Ok(Arc::clone(&nodes)), Certified::loaded)?;
    let config = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config.map_err(|error| SetupError(error.to_string()))?;
    let issuers = Issuers::new(&authorities, others.as_deref());
    let mut trust = ClusterTrust::new(authorities, false);
    if let Some(others) = others {
        let verifier = WebPkiClientVerifier::builder_with_provider(others, provider()).build();
        trust = trust.with_clients_of(verifier.map_err(|error| SetupError(error.to_string()))?);
    }
    let trust = Arc::new(trust);
    let mut config = config
        .with_client_cert_verifier(Arc::<ClusterTrust>::clone(&trust))
        .with_cert_resolver(Arc::new(CertificateResolver { nodes, clients }));
    config.alpn_protocols = vec![HTTP2.to_vec(), HTTP1.to_vec()];
    let sessions = Arc::new(SessionCache::default());
    config.session_storage = Arc::<SessionCache>::clone(&sessions);
    Ok(AcceptorConfig { config: Arc::new(config), trust, issuers, sessions })
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::super::authority::{Authority, Holder};
    use super::super::connector::{Connector, Trust};
    use super::super::secret::ClusterSecret;
    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn authority() -> Authority {
        Authority::of(&ClusterSecret::generate().unwrap()).unwrap()
    }

    fn node(authority: &Authority, names: &[&str]) -> Certified {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        authority.issue(Holder::Node, &names, DAY).unwrap()
    }

    /// What the dialling end found, and whom the other one took it for.
    async fn meet(acceptor: &Acceptor, connector: &Connector, host: &str) -> Result<Option<Holder>, String> {
        let (near, far) = duplex(4096);
        let words = |error: io::Error| error.to_string();
        let (connected, accepted) = tokio::join!(
            async {
                let mut secured = connector.connect(host, near).await.map_err(words)?;
                secured.write_all(b"?").await.map_err(words)?;
                secured.flush().await.map_err(words)?;
                secured.read_u8().await.map_err(words)
            },
            async {
                let (mut secured, proven) = acceptor.accept(far).await.map_err(words)?;
                let asked = secured.read_u8().await.map_err(words)?;
                secured.write_all(&[asked]).await.map_err(words)?;
                secured.flush().await.map_err(words)?;
                Ok::<_, String>(proven.map(|proven| proven.holder))
            }
        );
        assert!(connected.as_ref().is_ok_and(|answer| *answer == b'?') || connected.is_err());
        connected.and(accepted)
    }

    #[tokio::test]
    async fn a_handshake_succeeds_only_with_the_ca_of_the_same_cluster_secret() {
        let secret = ClusterSecret::generate().unwrap();
        // Each end derives the authority for itself.
        let (ours, same, other) = (Authority::of(&secret).unwrap(), Authority::of(&secret).unwrap(), authority());
        assert_eq!(ours.fingerprint(), same.fingerprint());
        let acceptor = Acceptor::new(node(&ours, &[]), None, (vec![ours.fingerprint()], None)).unwrap();
        let connector =
            |trusts: &Authority, shows| Connector::new(Trust::Cluster(vec![trusts.fingerprint()]), shows).unwrap();

        assert_eq!(
            meet(&acceptor, &connector(&same, Some(node(&same, &[]))), "10.0.0.1").await,
            Ok(Some(Holder::Node))
        );
        let operator = same.issue(Holder::Operator, &[], DAY).unwrap();
        assert_eq!(meet(&acceptor, &connector(&same, Some(operator.clone())), "a").await, Ok(Some(Holder::Operator)));
        assert_eq!(meet(&acceptor, &connector(&same, None), "a").await, Ok(None));
        let stranger = meet(&acceptor, &connector(&other, None), "a").await;
        assert_eq!(stranger, Err("it is not trusted: its certificate is signed by an unknown CA".to_owned()));
        assert!(meet(&acceptor, &connector(&ours, Some(node(&other, &[]))), "a").await.is_err());
        // An operator's certificate is none of a node.
        let posing = Acceptor::new(operator, None, (vec![ours.fingerprint()], None)).unwrap();
        assert!(meet(&posing, &connector(&ours, None), "a").await.is_err());
    }

    #[tokio::test]
    async fn a_node_overtakes_clients_that_wait_for_their_handshakes() {
        let ours = authority();
        let acceptor = Acceptor::new(node(&ours, &[]), None, (vec![ours.fingerprint()], None)).unwrap();
        let client = Connector::new(Trust::Cluster(vec![ours.fingerprint()]), None).unwrap();
        let peer = Connector::new(Trust::Peers(vec![ours.fingerprint()]), Some(node(&ours, &[]))).unwrap();
        let mut earlier = Box::pin(acceptor.pacing.run(|| std::future::ready(())));
        assert!(earlier.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

        let mut waiting = Box::pin(meet(&acceptor, &client, "a"));
        tokio::select! {
            biased;
            _ = &mut waiting => panic!("the client did not wait"),
            met = meet(&acceptor, &peer, "a") => assert_eq!(met, Ok(Some(Holder::Node))),
        }
        let config_users = Arc::strong_count(&acceptor.parts.load_full().unwrap().config);
        assert_eq!(config_users, 1, "rustls has not begun the waiting handshake");
        drop(earlier);
        assert_eq!(waiting.await, Ok(None));
    }

    #[test]
    fn a_connection_stays_allowed_until_its_ca_is_removed_or_tls_is_required() {
        let (old, new) = (authority(), authority());
        let of =
            |authority: &Authority| PeerIdentity { holder: Holder::Node, authority: Some(authority.fingerprint()) };
        let trusted = |authorities: &[&Authority]| (authorities.iter().map(|one| one.fingerprint()).collect(), None);
        let acceptor = Acceptor::new(node(&old, &[]), None, trusted(&[&old])).unwrap();
        acceptor.renew(node(&new, &[]), None, trusted(&[&new, &old])).unwrap();
        assert_eq!((acceptor.version(), acceptor.still_allows(true, Some(&of(&old)))), (0, true));
        acceptor.renew(node(&new, &[]), None, trusted(&[&new])).unwrap();
        assert_eq!((acceptor.version(), acceptor.still_allows(true, Some(&of(&old)))), (1, false));
        assert!(
            acceptor.still_allows(true, Some(&of(&new)))
                && acceptor.still_allows(true, None)
                && acceptor.still_allows(false, None)
        );
        acceptor.set_tls_required(true);
        assert_eq!(
            (acceptor.version(), acceptor.still_allows(false, None), acceptor.still_allows(true, None)),
            (2, false, true)
        );
    }

    #[tokio::test]
    async fn certificate_expiry_is_checked_by_clients_but_not_between_nodes() {
        let ours = authority();
        let expired = ours.issue(Holder::Node, &[], Duration::ZERO).unwrap();
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let acceptor = Acceptor::new(expired.clone(), None, (vec![ours.fingerprint()], None)).unwrap();
        let client = Connector::new(Trust::Cluster(vec![ours.fingerprint()]), None).unwrap();
        let refused = meet(&acceptor, &client, "a").await.unwrap_err();
        assert_eq!(refused, "it is not trusted: its certificate has expired, or the local clock is ahead");
        let peer = Connector::new(Trust::Peers(vec![ours.fingerprint()]), Some(expired)).unwrap();
        assert_eq!(meet(&acceptor, &peer, "a").await, Ok(Some(Holder::Node)));
    }

    #[tokio::test]
    async fn a_client_with_a_ca_file_verifies_the_host_name() {
        let (ours, public) = (authority(), authority());
        let own = node(&ours, &["node1.example", "10.0.0.1"]);
        let by_file =
            |authority: &Authority| Connector::new(Trust::roots(authority.pem().as_bytes()).unwrap(), None).unwrap();
        let acceptor = Acceptor::new(own.clone(), None, (vec![ours.fingerprint()], None)).unwrap();
        for name in ["node1.example", "10.0.0.1"] {
            assert_eq!(meet(&acceptor, &by_file(&ours), name).await, Ok(None), "{name}");
        }
        let elsewhere = meet(&acceptor, &by_file(&ours), "node2.example").await.unwrap_err();
        assert_eq!(elsewhere, "it is not trusted: its certificate does not match the host name");
        // What the operator brought is for clients; nodes, and clients that know the cluster, see the cluster's.
        acceptor.renew(own, Some(node(&public, &["kv.example"])), (vec![ours.fingerprint()], None)).unwrap();
        assert_eq!(meet(&acceptor, &by_file(&public), "kv.example").await, Ok(None));
        let knows = Connector::new(Trust::Cluster(vec![ours.fingerprint()]), None).unwrap();
        assert_eq!(meet(&acceptor, &knows, "kv.example").await, Ok(None));
    }

    #[tokio::test]
    async fn a_certificate_of_the_client_ca_identifies_a_user_and_never_a_node() {
        let (ours, company, other) = (authority(), authority(), authority());
        let clients = authorities_of(company.pem().as_bytes()).unwrap();
        let acceptor = Acceptor::new(node(&ours, &[]), None, (vec![ours.fingerprint()], Some(clients))).unwrap();
        let shows = |shown| Connector::new(Trust::Cluster(vec![ours.fingerprint()]), Some(shown)).unwrap();
        let ann = company.issue(Holder::Named("ann".into()), &[], DAY).unwrap();
        assert_eq!(meet(&acceptor, &shows(ann), "a").await, Ok(Some(Holder::Named("ann".into()))));
        // Whatever it says of itself.
        let posing = company.issue(Holder::Operator, &[], DAY).unwrap();
        assert_eq!(meet(&acceptor, &shows(posing.clone()), "a").await, Ok(Some(Holder::Named("kv:operator".into()))));
        let mut mixed = posing;
        mixed.chain.push(node(&ours, &[]).chain[1].clone());
        assert!(meet(&acceptor, &shows(mixed), "a").await.is_err());
        let bob = other.issue(Holder::Named("bob".into()), &[], DAY).unwrap();
        assert!(meet(&acceptor, &shows(bob), "a").await.is_err());
    }

    #[tokio::test]
    async fn a_session_is_resumed_with_its_certificate_until_a_certificate_expires() {
        let (ours, company) = (authority(), authority());
        let clients = authorities_of(company.pem().as_bytes()).unwrap();
        let acceptor = Acceptor::new(node(&ours, &[]), None, (vec![ours.fingerprint()], Some(clients))).unwrap();
        let ann = company.issue(Holder::Named("ann".into()), &[], DAY).unwrap();
        let expires_ms = ann.expires_ms().unwrap() + 1000;
        let connector = Connector::new(Trust::Cluster(vec![ours.fingerprint()]), Some(ann)).unwrap();
        let is_resumed = async || {
            let (near, far) = duplex(1 << 16);
            let (connected, accepted) = tokio::join!(connector.connect("a", near), acceptor.handshake(far));
            let (mut server, certificate) = accepted.unwrap();
            assert_eq!(certificate.unwrap().validity.expires_ms, expires_ms);
            // The client receives its session tickets with the first data.
            server.write_all(b"?").await.unwrap();
            server.flush().await.unwrap();
            connected.unwrap().read_u8().await.unwrap();
            server.get_ref().1.handshake_kind() == Some(rustls::HandshakeKind::Resumed)
        };
        assert_eq!([is_resumed().await, is_resumed().await], [false, true]);
        acceptor.parts.load_full().unwrap().sessions.expire_at(1000);
        assert_eq!([is_resumed().await, is_resumed().await], [false, true]);
    }

    #[test]
    fn unusable_certificate_files_are_refused_with_the_cause() {
        let no_files = Trust::roots(b"hello").unwrap_err().to_string();
        assert_eq!(no_files, "holds no certificate as PEM (-----BEGIN CERTIFICATE-----)");
        let refused = Certified::from_pem(b"", b"").unwrap_err().to_string();
        assert_eq!(refused, "there is no certificate as PEM (-----BEGIN CERTIFICATE-----)");
        let refused = Certified::from_pem(authority().pem().as_bytes(), b"").unwrap_err().to_string();
        assert!(refused.starts_with("the private key cannot be read"), "{refused}");
    }
}
