use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer, KeyPair,
    NameConstraints, date_time_ymd,
};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::*;
use crate::tls::connector::{Connector, Trust, UNKNOWN_CA};
use crate::tls::pem;

/// As `openssl req -x509` makes it, and valid from 2020 to 2120.
fn params(common_name: &str, alternative_names: &[&str]) -> CertificateParams {
    let names: Vec<String> = alternative_names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2120, 1, 1);
    params
}

fn self_signed(params: &CertificateParams) -> CertificateDer<'static> {
    params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
}

fn verify(trusted: &CertificateDer<'_>, presented: &CertificateDer<'_>, host: &str, year: u64) -> Result<(), Error> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.clone()).unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 24 * 3600));
    let name = ServerName::try_from(host).unwrap();
    RootsVerifier::new(Arc::new(roots)).verify_server_cert(presented, &[], &name, &[], now).map(drop)
}

#[test]
fn a_trusted_certificate_is_valid_for_its_own_names() {
    for (common_name, alternative_names, valid, invalid) in [
        ("kv", &["localhost", "127.0.0.1"][..], &["localhost", "127.0.0.1"][..], &["kv", "127.0.0.2"][..]),
        ("kv", &["127.0.0.1"], &["127.0.0.1"], &["kv"]),
        ("KV.example", &[], &["kv.example"], &["a.kv.example", "example"]),
        ("10.0.0.1", &[], &["10.0.0.1"], &["10.0.0.2"]),
        ("*.kv.example", &[], &["a.kv.example"], &["kv.example", "a.b.kv.example"]),
        ("*.example", &[], &[], &["kv.example"]),
        ("*.0.0.1", &[], &[], &["10.0.0.1"]),
    ] {
        for is_ca in [IsCa::Ca(BasicConstraints::Unconstrained), IsCa::ExplicitNoCa] {
            let mut params = params(common_name, alternative_names);
            params.is_ca = is_ca;
            let certificate = self_signed(&params);
            for host in valid {
                assert_eq!(verify(&certificate, &certificate, host, 2030), Ok(()), "{common_name} for {host}");
            }
            for host in invalid {
                let error = verify(&certificate, &certificate, host, 2030).unwrap_err();
                assert!(format!("{error:?}").contains("NotValidForName"), "{common_name} for {host}: {error}");
            }
        }
    }
}

#[test]
fn a_trusted_certificate_is_checked_for_validity_purpose_and_constraints() {
    let mut params = params("kv", &["kv"]);
    let certificate = self_signed(&params);
    assert_eq!(verify(&certificate, &certificate, "kv", 2019), Err(CertificateError::NotValidYet.into()));
    assert_eq!(verify(&certificate, &certificate, "kv", 2121), Err(CertificateError::Expired.into()));

    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let of_client = self_signed(&params);
    assert_eq!(verify(&of_client, &of_client, "kv", 2030), Err(CertificateError::InvalidPurpose.into()));

    // The owner of a constrained CA signs its certificate again, without the constraints.
    let (key, mut params) = (KeyPair::generate().unwrap(), self::params("kv", &["kv"]));
    let unconstrained = params.self_signed(&key).unwrap();
    let permitted_subtrees = vec![GeneralSubtree::DnsName("other.example".into())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
    let constrained = params.self_signed(&key).unwrap();
    assert!(verify(constrained.der(), unconstrained.der(), "kv", 2030).is_err());
    assert!(verify(constrained.der(), constrained.der(), "kv", 2030).is_err());
}

#[test]
fn an_issued_certificate_needs_its_issuer_or_itself_and_an_alternative_name() {
    let (key, ca_params) = (KeyPair::generate().unwrap(), params("ca", &[]));
    let ca = ca_params.self_signed(&key).unwrap();
    let issuer = Issuer::new(ca_params, key);
    let issue = |alternative_names: &[&str]| {
        let mut params = params("kv", alternative_names);
        params.is_ca = IsCa::NoCa;
        params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap().der().clone()
    };
    let leaf = issue(&["kv"]);
    assert_eq!(verify(ca.der(), &leaf, "kv", 2030), Ok(()));
    assert_eq!(verify(&leaf, &leaf, "kv", 2030), Ok(()));
    assert!(verify(ca.der(), &leaf, "other", 2030).is_err());
    assert!(verify(&leaf, &issue(&["kv"]), "kv", 2030).is_err());
    assert!(verify(ca.der(), &issue(&[]), "kv", 2030).is_err());
}

#[derive(Debug)]
struct Presents(Arc<CertifiedKey>);

impl ResolvesServerCert for Presents {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

/// A handshake with a server that presents `certificate` and signs with `key`, whether or not they belong together.
async fn handshake(trusted: &CertificateDer<'_>, certificate: &CertificateDer<'static>, key: &KeyPair) -> String {
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let key = CertifiedKey::new(vec![certificate.clone()], provider().key_provider.load_private_key(key).unwrap());
    let config = rustls::ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config.unwrap().with_no_client_auth().with_cert_resolver(Arc::new(Presents(Arc::new(key))));
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let connector = Connector::new(Trust::roots(pem::encode(trusted).as_bytes()).unwrap(), None).unwrap();
    let (near, far) = tokio::io::duplex(1 << 16);
    let (connected, _) = tokio::join!(connector.connect("kv", near), acceptor.accept(far));
    connected.map_or_else(|error| error.to_string(), |_| "connected".to_owned())
}

#[tokio::test]
async fn only_the_owner_of_a_self_signed_certificate_is_trusted() {
    let (key, other_key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let trusted = params("kv", &["kv"]).self_signed(&key).unwrap();
    let lookalike = params("kv", &["kv"]).self_signed(&other_key).unwrap();
    assert_eq!(handshake(trusted.der(), trusted.der(), &key).await, "connected");
    assert!(handshake(trusted.der(), trusted.der(), &other_key).await.starts_with("it is not trusted"));
    assert!(handshake(trusted.der(), lookalike.der(), &other_key).await.contains(UNKNOWN_CA));
}
