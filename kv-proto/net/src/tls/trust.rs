//! Verifies that a certificate was issued by one of the cluster's CAs, which are pinned by fingerprint.
//!
//! Invariants: host names are not checked, because these CAs issue certificates only to nodes and operators.
//!
//! Not here: certificates from external CAs, which rustls verifies.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme};
use webpki::{EndEntityCert, Error as WebPkiError, KeyUsage};

use super::authority::{Holder, PeerIdentity};
use super::fingerprint::Fingerprint;
use super::provider;

/// A verifier that accepts certificates issued by the cluster's CAs.
#[derive(Clone, Debug)]
pub(super) struct ClusterTrust {
    authorities: Vec<Fingerprint>,
    /// False between nodes, so that a wrong clock cannot disconnect them.
    checks_validity_period: bool,
    /// Verifies client certificates from external CAs.
    others: Option<Arc<dyn ClientCertVerifier>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClusterTrust {
    pub(super) fn new(authorities: Vec<Fingerprint>, checks_validity_period: bool) -> Self {
        Self {
            authorities,
            checks_validity_period,
            others: None,
            algorithms: provider().signature_verification_algorithms,
        }
    }

    /// Also accepts the client certificates that `others` accepts.
    pub(super) fn with_clients_of(mut self, others: Arc<dyn ClientCertVerifier>) -> Self {
        self.others = Some(others);
        self
    }

    pub(super) fn trusts(&self, authority: Fingerprint) -> bool {
        self.authorities.contains(&authority)
    }

    pub(super) fn trusts_all_of(&self, other: &Self) -> bool {
        other.authorities.iter().all(|authority| self.trusts(*authority))
    }

    /// Returns the identity in a certificate chain that has already been verified.
    pub(super) fn proven(&self, chain: &[CertificateDer<'_>]) -> Option<PeerIdentity> {
        let (first, others) = chain.split_first()?;
        let Some(authority) = self.authority_in(others) else {
            let (_, certificate) = x509_parser::parse_x509_certificate(first).ok()?;
            // The last common name is the most specific, and the one that etcd uses.
            let name = certificate.subject().iter_common_name().last()?.as_str().ok()?.to_owned();
            return Some(PeerIdentity { holder: Holder::Named(name), authority: None });
        };
        let certificate = EndEntityCert::try_from(first).ok()?;
        let mut names = certificate.valid_uri_names();
        let holder = names.find_map(|name| Holder::OWN.into_iter().find(|holder| holder.uri() == name))?;
        Some(PeerIdentity { holder, authority: Fingerprint::of(authority) })
    }

    /// Finds the certificate of a cluster CA in `others`.
    fn authority_in<'c, 'd>(&self, others: &'c [CertificateDer<'d>]) -> Option<&'c CertificateDer<'d>> {
        let is_known = |fingerprint| self.authorities.contains(&fingerprint);
        others.iter().find(|other| Fingerprint::of(other).is_some_and(is_known))
    }

    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
        usage: fn() -> KeyUsage,
    ) -> Result<(), Error> {
        let authority = self.authority_in(others).ok_or(CertificateError::UnknownIssuer)?;
        let anchors = [webpki::anchor_from_trusted_cert(authority).map_err(|_| CertificateError::BadEncoding)?];
        let certificate = EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let at = |time| {
            let algorithms = self.algorithms.all;
            certificate.verify_for_usage(algorithms, &anchors, &[], time, usage(), None, None).map(|_| ())
        };
        let checked = match at(now) {
            Err(
                WebPkiError::CertExpired { not_after: time, .. }
                | WebPkiError::CertNotValidYet { not_before: time, .. },
            ) if !self.checks_validity_period => at(time),
            checked => checked,
        };
        checked.map_err(|error| {
            let why = if let WebPkiError::CertExpired { time, not_after } = error {
                CertificateError::ExpiredContext { time, not_after }
            } else if let WebPkiError::CertNotValidYet { time, not_before } = error {
                CertificateError::NotValidYetContext { time, not_before }
            } else {
                CertificateError::Other(OtherError(Arc::new(error)))
            };
            why.into()
        })
    }
}

impl ServerCertVerifier for ClusterTrust {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(certificate, others, now, KeyUsage::server_auth).map(|()| ServerCertVerified::assertion())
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

impl ClientCertVerifier for ClusterTrust {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if let Some(by_others) = self.others.as_ref().filter(|_| self.authority_in(others).is_none()) {
            return by_others.verify_client_cert(certificate, others, now);
        }
        self.check(certificate, others, now, KeyUsage::client_auth).map(|()| ClientCertVerified::assertion())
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
