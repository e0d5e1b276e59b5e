//! Verifies a server's certificate against trusted certificates, as curl does.
//!
//! webpki accepts only a chain that leads up to a trusted CA. It refuses a server that presents the trusted certificate
//! itself, such as the one that `openssl req -x509` makes, which is marked as a CA and may have its name only as the
//! common name.
//!
//! Invariants: the validity, key purpose and host name of the presented certificate are always checked. Only a
//! certificate with the subject and the key of a trusted one without name constraints needs no chain. The owner of that
//! key could sign any certificate anyway.
//!
//! Not here: the cluster's own CA, which is known by its fingerprint (trust).

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::provider;

/// Accepts a server whose certificate is one of the trusted ones, or was issued by one of them.
#[derive(Debug)]
pub struct RootsVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl RootsVerifier {
    /// Trusts these certificates.
    #[must_use]
    pub fn new(roots: Arc<RootCertStore>) -> Self {
        Self { roots, algorithms: provider().signature_verification_algorithms }
    }

    /// Whether the certificate has the subject and the key of a trusted one.
    fn is_root(&self, certificate: &CertificateDer<'_>) -> bool {
        let Ok(anchor) = webpki::anchor_from_trusted_cert(certificate) else { return false };
        anchor.name_constraints.is_none() && self.roots.roots.contains(&anchor.to_owned())
    }
}

/// The checks of a certificate that needs no chain.
fn verify_root(certificate: &CertificateDer<'_>, name: &ServerName<'_>, now: UnixTime) -> Result<(), Error> {
    let (_, fields) = x509_parser::parse_x509_certificate(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < fields.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > fields.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    let purposes = fields.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
    if purposes.is_some_and(|purposes| !purposes.value.server_auth) {
        return Err(CertificateError::InvalidPurpose.into());
    }
    let by_alternative_name = verify_server_name(&ParsedCertificate::try_from(certificate)?, name);
    by_alternative_name.or_else(|error| if is_common_name(&fields, name) { Ok(()) } else { Err(error) })
}

/// Whether the common name is this host. It counts only in a certificate without alternative host names (RFC 6125,
/// 6.4.4).
fn is_common_name(certificate: &X509Certificate<'_>, name: &ServerName<'_>) -> bool {
    let is_host = |name: &GeneralName<'_>| matches!(name, GeneralName::DNSName(_) | GeneralName::IPAddress(_));
    let Ok(alternatives) = certificate.subject_alternative_name() else { return false };
    if alternatives.is_some_and(|names| names.value.general_names.iter().any(is_host)) {
        return false;
    }
    let Some(Ok(common)) = certificate.subject().iter_common_name().last().map(|common| common.as_str()) else {
        return false;
    };
    let host = name.to_str();
    match (common.strip_prefix("*."), name) {
        (Some(domain), ServerName::DnsName(_)) => {
            domain.contains('.') && host.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain))
        }
        _ => common.eq_ignore_ascii_case(&host),
    }
}

impl ServerCertVerifier for RootsVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        if self.is_root(certificate) {
            verify_root(certificate, name, now)?;
        } else {
            verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests;
