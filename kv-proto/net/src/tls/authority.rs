//! The cluster's certificate authority (CA), derived deterministically from the cluster secret.
//!
//! Invariants: the CA's private key is never stored; each certificate identifies its holder as a node or an operator.
//!
//! Not here: certificate verification (trust).

use std::time::{Duration, SystemTime};

use aws_lc_rs::agreement::{ECDH_P256, PrivateKey};
use aws_lc_rs::encoding::{AsDer as _, Pkcs8V1Der};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::fingerprint::Fingerprint;
use super::secret::ClusterSecret;
use super::{Certified, NODE, pem};

/// How far certificates are backdated, for clients whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(24 * 3600);

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A node. Its certificate may also list host names, for clients that verify them.
    Node,
    /// A holder of the cluster secret, who has full access.
    Operator,
    /// A client with this common name, certified by an external CA.
    Named(String),
}

impl Holder {
    /// The holders that the cluster's own CA certifies.
    pub(super) const OWN: [Self; 2] = [Self::Node, Self::Operator];

    /// Returns the subject alternative name (a URI) that identifies this kind of holder.
    pub(super) fn uri(&self) -> &'static str {
        match self {
            Self::Node => "kv:node",
            Self::Operator => "kv:operator",
            Self::Named(_) => "kv:named",
        }
    }
}

/// The identity that a peer proved with its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The certificate's subject.
    pub holder: Holder,
    /// The cluster CA that issued the certificate, or `None` for an external CA.
    pub authority: Option<Fingerprint>,
}

#[doc(hidden)]
pub use self::PeerIdentity as Proven;

/// The cluster's CA, which issues node and operator certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    fingerprint: Fingerprint,
}

/// A failure to issue a certificate.
#[derive(Debug, thiserror::Error)]
#[error("cannot issue a certificate: {0}")]
pub struct IssueError(String);

impl IssueError {
    fn because(error: impl ToString) -> Self {
        Self(error.to_string())
    }
}

impl Authority {
    /// Derives the CA from the cluster secret.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn of(secret: &ClusterSecret) -> Result<Self, IssueError> {
        // About one derived value in four billion is not a valid P-256 key.
        let mut keys = (0_u32..).map(|round| {
            PrivateKey::from_private_key(&ECDH_P256, &secret.derive(&format!("certificate authority {round}")))
        });
        let key = keys.find_map(Result::ok).ok_or_else(|| IssueError::because("no key"))?;
        let key: Pkcs8V1Der<'_> = key.as_der().map_err(IssueError::because)?;
        let key = KeyPair::try_from(key.as_ref()).map_err(IssueError::because)?;
        let mut params = CertificateParams::default();
        // Each CA needs a distinct name, so that a client that trusts several can distinguish them.
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, key.public_key_raw());
        let mark: String = digest.as_ref().iter().take(4).map(|byte| format!("{byte:02x}")).collect();
        params.distinguished_name.push(DnType::CommonName, format!("kv cluster {mark}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(&key).map_err(IssueError::because)?.der().clone();
        let fingerprint = Fingerprint::of(&certificate).ok_or_else(|| IssueError::because("no fingerprint"))?;
        Ok(Self { issuer: Issuer::new(params, key), certificate, fingerprint })
    }

    /// Returns the fingerprint by which clients pin this CA.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Returns the CA certificate as PEM, for clients that need a CA file.
    #[must_use]
    pub fn pem(&self) -> String {
        pem::encode(&self.certificate)
    }

    /// Issues a certificate with a new key and the lifetime `valid`. `names` are a node's host names, for clients that
    /// do not pin the fingerprint.
    ///
    /// # Errors
    /// Fails if a name is invalid or the system's random number generator fails.
    pub fn issue(&self, holder: Holder, names: &[String], valid: Duration) -> Result<Certified, IssueError> {
        let node = (holder == Holder::Node).then(|| NODE.to_owned());
        let names: Vec<String> = names.iter().cloned().chain(node).collect();
        let mut params = CertificateParams::new(names).map_err(IssueError::because)?;
        let uri = holder.uri().try_into().map_err(IssueError::because)?;
        params.subject_alt_names.push(SanType::URI(uri));
        let name = if let Holder::Named(name) = &holder { name.as_str() } else { holder.uri() };
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        // RFC 5280 requires it, and Python's ssl module refuses a certificate without it.
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = match holder {
            Holder::Node => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Holder::Operator | Holder::Named(_) => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        let now = SystemTime::now();
        params.not_before = (now - BACKDATE).into();
        params.not_after = (now + valid).into();
        let key = KeyPair::generate().map_err(IssueError::because)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(IssueError::because)?;
        let chain = vec![certificate.der().clone(), self.certificate.clone()];
        Ok(Certified { chain, key: PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der())) })
    }
}
