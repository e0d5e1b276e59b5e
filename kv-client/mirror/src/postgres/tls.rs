//! TLS to a PostgreSQL server, with libpq's rules.
//!
//! Invariants: in every mode the server proves that it has the key of its certificate, which channel binding relies on.
//!
//! Not here: TLS to nodes (kv-net), and when a connection does without TLS (server).

pub(super) mod fuzzing;
mod settings;
mod chain;
mod certificate;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, OtherError, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream as Secured;

use self::certificate::Invalid;
use self::chain::Trust;
use super::error::{Result, TableError};

pub(super) use self::settings::{Files, Mode, Settings};

/// The ALPN name, which `sslnegotiation=direct` requires.
const PROTOCOL: &[u8] = b"postgresql";

/// Secures a connection to one host.
#[derive(Clone)]
pub(super) struct Tls {
    connector: TlsConnector,
    name: ServerName<'static>,
    started: Arc<AtomicBool>,
}

/// Checks a server's certificate.
#[derive(Debug)]
struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    /// None if every certificate is accepted.
    trust: Option<Arc<Trust>>,
    /// The host that the certificate must name, with `verify-full`.
    host: Option<String>,
}

impl Tls {
    pub(super) fn new(settings: &Settings, files: &Files, host: &str, address: IpAddr) -> Result<Self> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = Verifier {
            algorithms: provider.signature_verification_algorithms,
            trust: files.trust.clone(),
            host: (settings.mode == Mode::VerifyFull).then(|| host.to_owned()),
        };
        let builder = ClientConfig::builder_with_provider(provider).with_protocol_versions(&settings.versions);
        let builder = builder.map_err(|error| TableError::refused(format!("TLS: {error}"), ""))?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &files.identity {
            Some(identity) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(identity)))),
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = settings.sends_sni;
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        let name = server_name(host, address);
        Ok(Self { connector: TlsConnector::from(Arc::new(config)), name, started: Arc::default() })
    }

    /// Whether a server agreed to TLS, so that a handshake began.
    pub(super) fn was_started(&self) -> bool {
        self.started.load(Ordering::Relaxed)
    }
}

/// The address stands in for a host that is neither a DNS name nor an IP address.
fn server_name(host: &str, address: IpAddr) -> ServerName<'static> {
    ServerName::try_from(host.to_owned()).unwrap_or_else(|_| address.into())
}

impl From<Invalid> for Error {
    fn from(invalid: Invalid) -> Self {
        Self::Other(OtherError(Arc::new(invalid)))
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> std::result::Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        let chain = trust.verify(leaf, intermediates, now, self.algorithms.all)?;
        if let Some(host) = &self.host {
            certificate::verify_host(&certificate::parse(leaf)?, host)?;
            if chain.has_name_constraints {
                // The constraints were checked only against the alternative names, so a common name must not count.
                verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    // rustls' own functions for the two signatures cannot parse a certificate of version 1, so only its key is passed
    // on.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, Error> {
        let scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let algorithms = scheme.map_or(&[][..], |(_, algorithms)| *algorithms);
        if certificate::has_signed(&certificate::parse(leaf)?, message, signed.signature(), algorithms) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> std::result::Result<HandshakeSignatureValid, Error> {
        let leaf = certificate::parse(leaf)?;
        verify_tls13_signature_with_raw_key(message, &leaf.public_key().raw.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> MakeTlsConnect<S> for Tls {
    type Stream = Stream<S>;
    type TlsConnect = Self;
    type Error = Infallible;

    fn make_tls_connect(&mut self, _host: &str) -> std::result::Result<Self, Infallible> {
        Ok(self.clone())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> TlsConnect<S> for Tls {
    type Stream = Stream<S>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Stream<S>>>;

    fn connect(self, stream: S) -> Self::Future {
        self.started.store(true, Ordering::Relaxed);
        Box::pin(async move { Ok(Stream(self.connector.connect(self.name, stream).await?)) })
    }
}

/// A secured connection.
pub(super) struct Stream<S>(Secured<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> TlsStream for Stream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        let leaf = self.0.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let hash = leaf.and_then(|leaf| certificate::end_point_hash(leaf));
        hash.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
