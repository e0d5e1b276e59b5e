//! Runs the checks of a server's certificates without a handshake, for the fuzz targets in tests/fuzz.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::ServerCertVerifier as _;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, UnixTime};

use super::chain::Trust;
use super::{Verifier, certificate, server_name};

/// Certificates and revocation lists in DER.
pub struct Presented<'a> {
    /// The server's own certificate, followed by the others that it sends.
    pub sent: &'a [Vec<u8>],
    /// The content of `sslrootcert`.
    pub roots: &'a [Vec<u8>],
    /// The content of `sslcrl`.
    pub crls: &'a [Vec<u8>],
}

impl Presented<'_> {
    /// Checks the certificates as `verify-full` does, or without a host as `verify-ca` does.
    ///
    /// # Errors
    /// If they are refused.
    pub fn verify(&self, host: Option<&str>, now_seconds: u64) -> Result<(), rustls::Error> {
        let trust = Trust {
            roots: self.roots.iter().cloned().map(Into::into).collect(),
            crls: self.crls.iter().cloned().map(Into::into).collect(),
        };
        let verifier = Verifier {
            algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
            trust: Some(Arc::new(trust)),
            host: host.map(str::to_owned),
        };
        let sent: Vec<_> = self.sent.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
        let (leaf, intermediates) = sent.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let name = server_name(host.unwrap_or_default(), Ipv4Addr::new(192, 0, 2, 1).into());
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now_seconds));
        verifier.verify_server_cert(leaf, intermediates, &name, &[], now).map(drop)
    }
}

/// Returns a certificate's hash for channel binding.
pub fn end_point_hash(der: &[u8]) -> Option<Vec<u8>> {
    certificate::end_point_hash(der)
}
