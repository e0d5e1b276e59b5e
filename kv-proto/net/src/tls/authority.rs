//! The certificate authority of a cluster, which everyone who knows the secret derives, and the certificates it issues.
//!
//! Invariants: the key of the authority is written nowhere; a certificate says who holds it: a node or an operator.
//!
//! Not here: whom to believe (trust).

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

/// Before now, for clients whose clocks are behind.
const EARLIER: Duration = Duration::from_secs(24 * 3600);

/// Who holds a certificate of the cluster's authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A node; also of a name, for clients that go by it.
    Node,
    /// Whoever knows the secret, and so may do everything.
    Operator,
    /// Somebody whom another authority knows by this name.
    Named(String),
}

impl Holder {
    /// Those that the cluster's own authority knows.
    pub(super) const OWN: [Self; 2] = [Self::Node, Self::Operator];

    /// How a certificate says it.
    pub(super) fn uri(&self) -> &'static str {
        match self {
            Self::Node => "kv:node",
            Self::Operator => "kv:operator",
            Self::Named(_) => "kv:named",
        }
    }
}

/// What the other end of a secured connection proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proven {
    /// Who it is.
    pub holder: Holder,
    /// By a certificate of this authority of the cluster; none: of another one.
    pub authority: Option<Fingerprint>,
}

/// Issues certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    fingerprint: Fingerprint,
}

/// Why no certificate was made.
#[derive(Debug, thiserror::Error)]
#[error("a certificate cannot be made: {0}")]
pub struct IssueError(String);

impl IssueError {
    fn because(error: impl ToString) -> Self {
        Self(error.to_string())
    }
}

impl Authority {
    /// Of the cluster with this secret.
    ///
    /// # Errors
    /// If the system has no random bytes.
    pub fn of(secret: &ClusterSecret) -> Result<Self, IssueError> {
        // One in four billions is no key of the curve.
        let mut keys = (0_u32..).map(|round| {
            PrivateKey::from_private_key(&ECDH_P256, &secret.derive(&format!("certificate authority {round}")))
        });
        let key = keys.find_map(Result::ok).ok_or_else(|| IssueError::because("no key"))?;
        let key: Pkcs8V1Der<'_> = key.as_der().map_err(IssueError::because)?;
        let key = KeyPair::try_from(key.as_ref()).map_err(IssueError::because)?;
        let mut params = CertificateParams::default();
        // An authority of another secret has another name, or clients that trust both could not tell them apart.
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, key.public_key_raw());
        let mark: String = digest.as_ref().iter().take(4).map(|byte| format!("{byte:02x}")).collect();
        params.distinguished_name.push(DnType::CommonName, format!("kv cluster {mark}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(&key).map_err(IssueError::because)?.der().clone();
        let fingerprint = Fingerprint::of(&certificate).ok_or_else(|| IssueError::because("no fingerprint"))?;
        Ok(Self { issuer: Issuer::new(params, key), certificate, fingerprint })
    }

    /// What others know it by.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Its own certificate, for clients that take one as a file.
    #[must_use]
    pub fn pem(&self) -> String {
        pem::encode(&self.certificate)
    }

    /// A certificate with a key of its own, for so long. A node's names are those by which clients reach it that trust no fingerprint.
    ///
    /// # Errors
    /// If a name is none, or the system has no random bytes.
    pub fn issue(&self, holder: Holder, names: &[String], valid: Duration) -> Result<Certified, IssueError> {
        let node = (holder == Holder::Node).then(|| NODE.to_owned());
        let names: Vec<String> = names.iter().cloned().chain(node).collect();
        let mut params = CertificateParams::new(names).map_err(IssueError::because)?;
        let uri = holder.uri().try_into().map_err(IssueError::because)?;
        params.subject_alt_names.push(SanType::URI(uri));
        let name = if let Holder::Named(name) = &holder { name.as_str() } else { holder.uri() };
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match holder {
            Holder::Node => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Holder::Operator | Holder::Named(_) => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        let now = SystemTime::now();
        params.not_before = (now - EARLIER).into();
        params.not_after = (now + valid).into();
        let key = KeyPair::generate().map_err(IssueError::because)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(IssueError::because)?;
        let chain = vec![certificate.der().clone(), self.certificate.clone()];
        Ok(Certified { chain, key: PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der())) })
    }
}
