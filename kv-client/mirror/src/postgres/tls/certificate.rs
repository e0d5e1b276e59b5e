//! Reads a single X.509 certificate: its names, its key and its hash for channel binding.
//!
//! Certificates are parsed with x509-parser, because webpki refuses those of version 1, which PostgreSQL's manual
//! produces.
//!
//! Not here: whether the certificate is trusted (chain).

use std::net::IpAddr;

use aws_lc_rs::digest;
use rustls::pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use webpki::RawPublicKeyEntity;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::signature_algorithm::RsaSsaPssParams;

/// Signature algorithms that are accepted.
pub(super) type Algorithms<'a> = &'a [&'a dyn SignatureVerificationAlgorithm];

/// Why a server's certificate is refused.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Invalid(pub(super) String);

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Invalid> {
    match x509_parser::parse_x509_certificate(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(error) => Err(Invalid(format!("a certificate cannot be parsed: {error}"))),
    }
}

/// Whether the signer's key made this signature with one of the algorithms.
pub(super) fn has_signed(
    signer: &X509Certificate<'_>,
    message: &[u8],
    signature: &[u8],
    algorithms: Algorithms<'_>,
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    let Ok(key) = RawPublicKeyEntity::try_from(&key) else { return false };
    algorithms.iter().any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
}

/// Checks that the certificate names the host. As in libpq, the first common name counts if the certificate has no
/// alternative name of the host's kind, DNS name or IP address.
pub(super) fn verify_host(certificate: &X509Certificate<'_>, host: &str) -> Result<(), Invalid> {
    let extension = certificate.subject_alternative_name();
    let extension =
        extension.map_err(|error| Invalid(format!("the server's alternative names are invalid: {error}")))?;
    let mut names = Vec::new();
    let mut addresses = Vec::new();
    let mut has_name_of_kind = false;
    let address = host.parse::<IpAddr>().ok();
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        if let GeneralName::DNSName(name) = name {
            has_name_of_kind |= address.is_none();
            names.push(*name);
        } else if let GeneralName::IPAddress(bytes) = name {
            has_name_of_kind |= address.is_some();
            addresses.extend(<[u8; 4]>::try_from(*bytes).map(IpAddr::from));
            addresses.extend(<[u8; 16]>::try_from(*bytes).map(IpAddr::from));
        } else if let GeneralName::Invalid(..) = name {
            has_name_of_kind = true;
        }
    }
    if !has_name_of_kind {
        names.extend(certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok()));
    }
    if names.iter().any(|name| matches_host(name, host)) || address.is_some_and(|address| addresses.contains(&address))
    {
        return Ok(());
    }
    let mut shown: Vec<_> = names.iter().map(|name| name.escape_debug().to_string()).collect();
    shown.extend(addresses.iter().map(IpAddr::to_string));
    Err(Invalid(format!("the server's certificate for \"{}\" does not match the host name {host}", shown.join(", "))))
}

/// A leading `*.` matches exactly one label. The dot that ends an absolute name is ignored.
fn matches_host(pattern: &str, host: &str) -> bool {
    let [pattern, host] = [pattern, host].map(|name| name.strip_suffix('.').unwrap_or(name));
    match (pattern.strip_prefix("*."), host.split_once('.')) {
        (Some(domain), Some((label, rest))) => {
            !label.is_empty() && !domain.is_empty() && domain.eq_ignore_ascii_case(rest)
        }
        _ => pattern.eq_ignore_ascii_case(host),
    }
}

/// The data of the channel binding `tls-server-end-point` (RFC 5929): the certificate's hash by the function of its
/// signature, with SHA-256 in place of MD5 and SHA-1. None for signatures without such a function, as Ed25519.
pub(super) fn end_point_hash(der: &[u8]) -> Option<Vec<u8>> {
    const RSA_PSS: &str = "1.2.840.113549.1.1.10";
    let certificate = parse(der).ok()?;
    let signature = &certificate.signature_algorithm;
    let mut oid = signature.algorithm.to_id_string();
    if oid == RSA_PSS {
        oid = RsaSsaPssParams::try_from(signature.parameters.as_ref()?).ok()?.hash_algorithm_oid().to_id_string();
    }
    // Each line has the identifiers for RSA, for ECDSA and of the bare function.
    let function = match oid.as_str() {
        "1.2.840.113549.1.1.4" => &digest::SHA256, // MD5
        "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" | "1.3.14.3.2.26" => &digest::SHA256, // SHA-1
        "1.2.840.113549.1.1.14" | "1.2.840.10045.4.3.1" | "2.16.840.1.101.3.4.2.4" => &digest::SHA224,
        "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" | "2.16.840.1.101.3.4.2.1" => &digest::SHA256,
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" | "2.16.840.1.101.3.4.2.2" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" | "2.16.840.1.101.3.4.2.3" => &digest::SHA512,
        _ => return None,
    };
    Some(digest::digest(function, der).as_ref().to_vec())
}
