//! The certificates of a PostgreSQL server, as a mirror checks them: chains, revocation lists, host names and the hash
//! for channel binding.

use std::net::IpAddr;
use std::sync::LazyLock;

use aws_lc_rs::digest::{SHA224, SHA256, SHA384, SHA512, digest};
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};
use kv_mirror::postgres::fuzzing::{Presented, end_point_hash};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, NameConstraints, RevokedCertParams,
    SigningKey as _, date_time_ymd,
};
use x509_parser::certificate::X509Certificate;
use x509_parser::revocation_list::CertificateRevocationList;

use crate::support::{SEPARATOR, Seeds, join, split, text, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "certificates",
    parsers: &[
        Parser { check: chain, seeds: chain_seeds },
        Parser { check: host_name, seeds: host_name_seeds },
        Parser { check: channel_binding, seeds: channel_binding_seeds },
    ],
    words: "*. .. :: 200101000000Z 400101000000Z",
};

/// A day in 2027.
const NOW_SECONDS: u32 = 1_800_000_000;
/// Bounds the exhaustive search of [`Graph`].
const ITEMS_MAX: usize = 8;
/// The only domain for which [`constrained_ca`] may issue certificates.
const DOMAIN: &str = "example.com";

/// The roles of the items in a chain's input. The first certificate that the server sends is its own.
const ROOT: u8 = 0;
const SENT: u8 = 1;
const CRL: u8 = 2;
/// In place of the number of a key: the item is already signed.
const SIGNED: u8 = 0xff;

const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;
const ED25519_ALGORITHM: &[u8] = b"\x06\x03\x2b\x65\x70";
const VERSION_3: &[u8] = b"\xa0\x03\x02\x01\x02";

/// Ed25519 is deterministic, so an input yields the same certificates in every run.
static KEYS: LazyLock<[KeyPair; 4]> = LazyLock::new(|| {
    [0, 1, 2, 3].map(|seed| {
        let key = Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap().to_pkcs8v1().unwrap();
        KeyPair::try_from(key.as_ref()).unwrap()
    })
});

/// Encodes a DER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, low @ 0..=0x7f] => vec![low],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &length[..], content].concat()
}

/// Returns the content of the first element of valid DER.
fn content(der: &[u8]) -> &[u8] {
    match der[1] {
        0x81 => &der[3..][..usize::from(der[2])],
        0x82 => &der[4..][..usize::from(u16::from_be_bytes([der[2], der[3]]))],
        length => &der[2..][..usize::from(length)],
    }
}

/// Makes a certificate or a revocation list of the content of its signed part.
fn sign(body: &[u8], key: &KeyPair, algorithm: &[u8]) -> Vec<u8> {
    let body = element(SEQUENCE, body);
    let signature = element(BIT_STRING, &[&[0], &key.sign(&body).unwrap()[..]].concat());
    element(SEQUENCE, &[body, element(SEQUENCE, algorithm), signature].concat())
}

/// The fields are a host name, which may be empty, and items: a role, the number of the key with which the target signs
/// the item, and its body. A chain is accepted only if an independent search finds a path to a root.
fn chain(input: &[u8]) -> Option<()> {
    let fields = split(input);
    let (host, items) = fields.split_first().filter(|(_, items)| items.len() <= ITEMS_MAX)?;
    let mut by_role: [Vec<Vec<u8>>; 3] = Default::default();
    for item in items {
        let (&[role, key], body) = item.split_first_chunk::<2>()?;
        let der = KEYS.get(usize::from(key)).map_or_else(|| body.to_vec(), |key| sign(body, key, ED25519_ALGORITHM));
        by_role.get_mut(usize::from(role))?.push(der);
    }
    let [roots, sent, crls] = &by_role;
    let host = Some(text(host)?).filter(|host| !host.is_empty());
    Presented { sent, roots, crls }.verify(host, NOW_SECONDS.into()).ok()?;

    let parsed_crls = || crls.iter().filter_map(|der| Some(x509_parser::parse_x509_crl(der).ok()?.1)).collect();
    let graph = Graph { roots: parse_all(roots), sent: parse_all(sent), crls: (!crls.is_empty()).then(parsed_crls) };
    assert!(graph.reaches_root(&[&parse_all(&sent[..1])[0]]));
    Some(())
}

fn parse_all(all: &[Vec<u8>]) -> Vec<X509Certificate<'_>> {
    all.iter().filter_map(|der| Some(x509_parser::parse_x509_certificate(der).ok()?.1)).collect()
}

/// The conditions of RFC 5280 that every accepted chain must meet. It verifies signatures without webpki.
struct Graph<'a> {
    roots: Vec<X509Certificate<'a>>,
    sent: Vec<X509Certificate<'a>>,
    /// `None` if revocation is not checked.
    crls: Option<Vec<CertificateRevocationList<'a>>>,
}

impl Graph<'_> {
    /// `path` begins with the server's certificate.
    fn reaches_root(&self, path: &[&X509Certificate<'_>]) -> bool {
        let last = path[path.len() - 1];
        let validity = last.validity().not_before.timestamp()..=last.validity().not_after.timestamp();
        let is_understood = last
            .extensions()
            .iter()
            .all(|extension| !extension.critical || !extension.parsed_extension().unsupported());
        let is_for_servers =
            last.extended_key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.server_auth));
        if !(validity.contains(&i64::from(NOW_SECONDS)) && is_understood && is_for_servers) {
            return false;
        }
        self.is_root(last)
            || self.roots.iter().chain(&self.sent).any(|issuer| {
                path.iter().all(|used| used.as_raw() != issuer.as_raw())
                    && issuer.subject().as_raw() == last.issuer().as_raw()
                    && has_signed(issuer, last.tbs_certificate.as_ref(), &last.signature_value.data)
                    && self.may_issue(issuer, &path[1..])
                    && self.is_unrevoked(last, issuer)
                    && self.reaches_root(&[path, &[issuer]].concat())
            })
    }

    fn is_root(&self, certificate: &X509Certificate<'_>) -> bool {
        self.roots.iter().any(|root| root.as_raw() == certificate.as_raw())
    }

    fn may_issue(&self, issuer: &X509Certificate<'_>, intermediates: &[&X509Certificate<'_>]) -> bool {
        let depth = intermediates.iter().filter(|ca| ca.subject().as_raw() != ca.issuer().as_raw()).count();
        let is_ca = match issuer.basic_constraints() {
            Ok(Some(found)) => {
                found.value.ca && found.value.path_len_constraint.is_none_or(|max| depth <= max as usize)
            }
            Ok(None) => self.is_root(issuer),
            Err(_) => false,
        };
        is_ca && issuer.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()))
    }

    fn is_unrevoked(&self, certificate: &X509Certificate<'_>, issuer: &X509Certificate<'_>) -> bool {
        let Some(crls) = &self.crls else { return true };
        let current = crls.iter().filter(|crl| {
            let end = crl.next_update().map_or(i64::MAX, |next| next.timestamp());
            (crl.last_update().timestamp()..=end).contains(&i64::from(NOW_SECONDS))
                && crl.issuer().as_raw() == issuer.subject().as_raw()
                && crl.extensions().iter().all(|extension| !extension.critical)
                && has_signed(issuer, crl.tbs_cert_list.as_ref(), &crl.signature_value.data)
        });
        let revocations: Vec<bool> = current
            .map(|crl| crl.iter_revoked_certificates().any(|entry| *entry.serial() == certificate.serial))
            .collect();
        !revocations.is_empty() && !revocations.contains(&true)
    }
}

fn has_signed(signer: &X509Certificate<'_>, message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, &*signer.public_key().subject_public_key.data).verify(message, signature).is_ok()
}

/// The content of a certificate, and the number of its key.
struct Subject {
    params: CertificateParams,
    key: u8,
}

impl Subject {
    fn new(common_name: &str, key: u8, change: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, common_name);
        params.serial_number = Some(u64::from(key + 1).into());
        change(&mut params);
        Self { params, key }
    }

    fn issuer(&self) -> Issuer<'_, &'static KeyPair> {
        Issuer::from_params(&self.params, &KEYS[usize::from(self.key)])
    }

    fn issue(&self, subject: &Self) -> Vec<u8> {
        subject.params.signed_by(&KEYS[usize::from(subject.key)], &self.issuer()).unwrap().der().to_vec()
    }

    /// Returns a list that revokes a serial number next to those of the seeds.
    fn revocation_list(&self) -> Vec<u8> {
        let revoked = RevokedCertParams {
            serial_number: 5_u64.into(),
            revocation_time: date_time_ymd(2026, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = CertificateRevocationListParams {
            this_update: date_time_ymd(2026, 1, 1),
            next_update: date_time_ymd(2028, 1, 1),
            crl_number: 1_u64.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer()).unwrap().der().to_vec()
    }
}

fn ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    (params.not_before, params.not_after) = (date_time_ymd(2026, 1, 1), date_time_ymd(2028, 1, 1));
}

fn constrained_ca(params: &mut CertificateParams) {
    ca(params);
    let permitted_subtrees = vec![GeneralSubtree::DnsName(DOMAIN.to_owned())];
    params.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
}

fn chain_seeds() -> Seeds {
    let host = format!("db.{DOMAIN}");
    let [root, middle] = [("root", 0), ("middle", 1)].map(|(name, key)| Subject::new(name, key, ca));
    let renewed_root = Subject::new("root", 3, ca);
    let constrained = Subject::new("constrained", 1, constrained_ca);
    let server = Subject::new("server", 2, |params| {
        params.subject_alt_names = CertificateParams::new([host.clone(), "::1".to_owned()]).unwrap().subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    let [bare_root, bare_server] = [("bare", 0), (host.as_str(), 2)].map(|(name, key)| Subject::new(name, key, |_| ()));

    let item = |role: u8, signer: &Subject, der: Vec<u8>| [&[role, signer.key], content(content(&der))].concat();
    let issued = |role, issuer: &Subject, subject: &Subject| item(role, issuer, issuer.issue(subject));
    let crl = |issuer: &Subject| item(CRL, issuer, issuer.revocation_list());
    let version_1 = |role, subject| {
        let mut item = issued(role, &bare_root, subject);
        assert!(item.drain(2..2 + VERSION_3.len()).eq(VERSION_3.iter().copied()));
        item
    };
    let signed = |role: u8, subject| [&[role, SIGNED], &root.issue(subject)[..]].concat();
    let trusted = || issued(ROOT, &root, &root);
    let through = |ca| vec![trusted(), issued(SENT, ca, &server), issued(SENT, &root, ca)];
    let chains = [
        through(&middle),
        through(&constrained),
        through(&renewed_root),
        [through(&middle), vec![crl(&root), crl(&middle)]].concat(),
        [vec![issued(ROOT, &renewed_root, &renewed_root)], through(&middle), vec![issued(SENT, &middle, &root)]]
            .concat(),
        vec![issued(ROOT, &root, &middle), issued(SENT, &middle, &server), crl(&middle)],
        vec![issued(ROOT, &server, &server), issued(SENT, &server, &server)],
        vec![version_1(ROOT, &bare_root), version_1(SENT, &bare_server)],
        vec![signed(ROOT, &root), signed(SENT, &server)],
    ];
    chains.map(|items| join(&[host.as_bytes(), &items.join(SEPARATOR)])).into()
}

/// The fields are a host, and the common name and the alternative names of a certificate. Exactly the hosts that
/// libpq's rules match are accepted, and a CA with name constraints vouches for no name outside its domain.
fn host_name(input: &[u8]) -> Option<()> {
    static AUTHORITIES: LazyLock<[(Subject, Vec<u8>); 2]> = LazyLock::new(|| {
        [Subject::new("root", 0, ca), Subject::new("root", 0, constrained_ca)].map(|root| {
            let certificate = root.issue(&root);
            (root, certificate)
        })
    });
    let fields: Vec<&str> = split(input).into_iter().map(text).collect::<Option<_>>()?;
    let (&[host, common_name], alternatives) = fields.split_first_chunk::<2>()?;
    let named = CertificateParams::new(alternatives.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).ok()?;
    let server = Subject::new(common_name, 2, |params| params.subject_alt_names = named.subject_alt_names);
    let sent = &[AUTHORITIES[0].0.issue(&server)];
    let [is_accepted, is_accepted_with_constraints] = AUTHORITIES.each_ref().map(|(_, root)| {
        Presented { sent, roots: std::slice::from_ref(root), crls: &[] }.verify(Some(host), NOW_SECONDS.into()).is_ok()
    });

    let address = |name: &str| name.parse::<IpAddr>().ok();
    let counts_common_name = alternatives.iter().all(|name| address(name).is_some() != address(host).is_some());
    let is_named = alternatives.iter().any(|name| match address(name) {
        Some(named) => address(host) == Some(named),
        None => matches(name, host),
    });
    assert_eq!(is_accepted, is_named || (counts_common_name && matches(common_name, host)));
    let is_permitted = address(host).is_some() || labels(host).ends_with(&labels(DOMAIN));
    assert!(!is_accepted_with_constraints || (is_accepted && is_permitted));
    is_accepted.then_some(())
}

fn labels(name: &str) -> Vec<String> {
    name.strip_suffix('.').unwrap_or(name).split('.').map(str::to_ascii_lowercase).collect()
}

fn matches(pattern: &str, host: &str) -> bool {
    let (pattern, host) = (labels(pattern), labels(host));
    if pattern.len() > 1 && pattern[0] == "*" {
        !host[0].is_empty() && pattern[1..] != [""] && pattern[1..] == host[1..]
    } else {
        pattern == host
    }
}

fn host_name_seeds() -> Seeds {
    texts(&[
        "db.example.com.¦x¦*.EXAMPLE.com¦10.0.0.1",
        "db.example.org¦*.example.org¦10.0.0.1",
        "0::1¦x¦a.example.com¦::1",
        "10.0.0.1¦10.0.0.1¦a.example.com",
        "db¦DB",
    ])
}

/// The input is the signature algorithm of a certificate. The hash covers the whole certificate, and is never MD5 or
/// SHA-1.
fn channel_binding(input: &[u8]) -> Option<()> {
    static CERTIFICATE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let root = Subject::new("root", 0, ca);
        root.issue(&root)
    });
    let certificate = sign(content(content(&CERTIFICATE)), &KEYS[0], input);
    let hash = end_point_hash(&certificate)?;
    assert!(
        [&SHA224, &SHA256, &SHA384, &SHA512].iter().any(|function| digest(function, &certificate).as_ref() == hash)
    );
    Some(())
}

/// RSA with SHA-256, ECDSA with SHA-384, and RSA-PSS with SHA-512.
fn channel_binding_seeds() -> Seeds {
    let algorithms = [
        "06092a864886f70d01010b0500",
        "06082a8648ce3d040303",
        "06092a864886f70d01010a300fa00d300b0609608648016503040203",
    ];
    algorithms.map(|algorithm| hex::decode(algorithm).unwrap()).into()
}
