//! Finds the CA of a peer's certificate, and so how long its connection may last.
//!
//! Invariants: the certificates of nodes and operators do not expire here, so that a wrong clock cannot lock them out.
//! They end with their cluster secret.
//!
//! Not here: the verification during a handshake (`trust`).

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage};

use super::authority::PeerIdentity;
use super::fingerprint::Fingerprint;
use super::provider;
use super::validity::{TrustedKeys, Validity};

/// The CAs whose certificates a server accepts from its peers.
pub(super) struct Issuers {
    cluster: TrustedKeys<Fingerprint>,
    external: TrustedKeys<TrustAnchor<'static>>,
}

impl Issuers {
    pub(super) fn new(cluster: &[Fingerprint], external: Option<&RootCertStore>) -> Self {
        let external = external.map(|store| store.roots.clone()).unwrap_or_default();
        Self { cluster: TrustedKeys::new(cluster.to_vec()), external: TrustedKeys::new(external) }
    }

    /// Ends the certificates of the CAs that only `previous` has.
    pub(super) fn take_over(&mut self, previous: &Self) {
        self.cluster.take_over(&previous.cluster);
        self.external.take_over(&previous.external);
    }

    /// Returns the validity of the chain with which a peer has proved its identity, or `None` if the chain has ended.
    pub(super) fn validity(&self, peer: &PeerIdentity, chain: &[CertificateDer<'_>]) -> Option<Validity> {
        if let Some(authority) = &peer.authority {
            return Some(Validity {
                expires_ms: Validity::NEVER,
                signer: Some(self.cluster.signer_of(authority)?.clone()),
            });
        }
        // rustls does not reveal the path that it has verified, and a peer may send certificates that are not on it.
        let (first, others) = chain.split_first()?;
        let certificate = EndEntityCert::try_from(first).ok()?;
        let algorithms = provider().signature_verification_algorithms.all;
        let anchors = self.external.keys();
        let usage = KeyUsage::client_auth();
        let path =
            certificate.verify_for_usage(algorithms, anchors, others, UnixTime::now(), usage, None, None).ok()?;
        let mut last_second_ms = not_after_ms(first)?;
        for intermediate in path.intermediate_certificates() {
            last_second_ms = last_second_ms.min(not_after_ms(&intermediate.der())?);
        }
        let signer = self.external.signer_of(&path.anchor().to_owned())?.clone();
        Some(Validity { expires_ms: last_second_ms.saturating_add(1000), signer: Some(signer) })
    }
}

/// Returns the start of the last second in which a certificate is valid, in Unix milliseconds.
pub(super) fn not_after_ms(certificate: &[u8]) -> Option<u64> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    u64::try_from(certificate.validity().not_after.timestamp()).ok()?.checked_mul(1000)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::super::authority::Holder;
    use super::*;

    /// Returns a certificate, and the issuer that signs with its key.
    fn issue(
        name: &str,
        not_after_seconds: u64,
        by: Option<&Issuer<'_, KeyPair>>,
    ) -> (CertificateDer<'static>, Issuer<'static, KeyPair>) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.not_after = (UNIX_EPOCH + Duration::from_secs(not_after_seconds)).into();
        if name != "ann" {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let key = KeyPair::generate().unwrap();
        let certificate = by.map_or_else(|| params.self_signed(&key), |issuer| params.signed_by(&key, issuer));
        (certificate.unwrap().der().clone(), Issuer::new(params, key))
    }

    #[test]
    fn a_chain_ends_with_the_first_certificate_on_its_path() {
        let now = UnixTime::now().as_secs();
        let (root, by_root) = issue("root", now + 9000, None);
        let mut store = RootCertStore::empty();
        store.add(root).unwrap();
        let issuers = Issuers::new(&[], Some(&store));
        let peer = PeerIdentity { holder: Holder::Named("ann".into()), authority: None };
        let expires_ms = |own, of_intermediate| {
            let (intermediate, by_intermediate) = issue("intermediate", of_intermediate, Some(&by_root));
            let unrelated = issue("unrelated", now - 5, None).0;
            let chain = [issue("ann", own, Some(&by_intermediate)).0, unrelated, intermediate];
            issuers.validity(&peer, &chain).map(|validity| validity.expires_ms)
        };
        assert_eq!(expires_ms(now + 1000, now + 2000), Some((now + 1001) * 1000));
        assert_eq!(expires_ms(now + 3000, now + 2000), Some((now + 2001) * 1000));
        assert_eq!(expires_ms(now - 5, now + 2000), None);
    }
}
