//! Certificate path validation (RFC 5280) with the rules that OpenSSL applies for libpq.
//!
//! webpki cannot do this job: it refuses server certificates of version 1 and those marked as a CA, and PostgreSQL's
//! manual produces both. It still verifies each signature, and the whole chain if a CA has name constraints.
//!
//! Invariants: a chain ends at a certificate of the root file. Unlike in OpenSSL, that certificate need not be
//! self-signed.
//!
//! Not here: host names (certificate).

use std::cell::Cell;

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::x509::X509Version;

use super::certificate::{Algorithms, Invalid, has_signed, parse};

/// Bounds the length of a chain, and the work for a server that sends many certificates with the same name.
const ISSUERS_TRIED_MAX: u32 = 64;

/// The certificates that are trusted, and the revocation lists (CRLs).
#[derive(Debug)]
pub(super) struct Trust {
    pub(super) roots: Vec<CertificateDer<'static>>,
    /// If there are any, every certificate of a chain needs a current list of its issuer.
    pub(super) crls: Vec<CertificateRevocationListDer<'static>>,
}

/// A valid chain.
#[derive(Debug)]
pub(super) struct Chain {
    pub(super) has_name_constraints: bool,
}

/// A depth-first search for a valid chain.
struct Search<'a> {
    roots: Vec<X509Certificate<'a>>,
    intermediates: Vec<X509Certificate<'a>>,
    crls: &'a [CertificateRevocationListDer<'static>],
    now: UnixTime,
    algorithms: Algorithms<'a>,
    issuers_tried: Cell<u32>,
}

impl Trust {
    /// Finds a valid chain from the server's certificate to a trusted one.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: Algorithms<'_>,
    ) -> Result<Chain, Invalid> {
        let search = Search {
            roots: self.roots.iter().filter_map(|der| parse(der).ok()).collect(),
            intermediates: intermediates.iter().filter_map(|der| parse(der).ok()).collect(),
            crls: &self.crls,
            now,
            algorithms,
            issuers_tried: Cell::new(0),
        };
        search.extend(&[], &parse(leaf)?)
    }
}

impl Search<'_> {
    /// Continues a path, which begins with the server's certificate, with `last` and its issuers.
    fn extend(&self, below: &[&X509Certificate<'_>], last: &X509Certificate<'_>) -> Result<Chain, Invalid> {
        let mut path = below.to_vec();
        path.push(last);
        let is_trusted = self.roots.iter().any(|root| root.as_raw() == last.as_raw());
        if is_trusted && is_self_issued(last) {
            return self.check(&path);
        }
        let untrusted = self.intermediates.iter().filter(|_| !is_trusted);
        let mut failure = None;
        for issuer in self.roots.iter().chain(untrusted) {
            if issuer.subject().as_raw() != last.issuer().as_raw()
                || path.iter().any(|used| used.as_raw() == issuer.as_raw())
                || self.issuers_tried.get() == ISSUERS_TRIED_MAX
            {
                continue;
            }
            self.issuers_tried.set(self.issuers_tried.get() + 1);
            if has_signed(issuer, last.tbs_certificate.as_ref(), &last.signature_value.data, self.algorithms) {
                match self.extend(&path, issuer) {
                    Ok(chain) => return Ok(chain),
                    Err(error) => failure = failure.or(Some(error)),
                }
            }
        }
        match failure {
            Some(failure) => Err(failure),
            None if is_trusted => self.check(&path),
            None => {
                let issuer = last.issuer().to_string();
                Err(invalid(last, &format!("has no valid signature of a CA in sslrootcert; its issuer is {issuer:?}")))
            }
        }
    }

    /// Checks everything but the signatures of a path that ends with a trusted certificate.
    fn check(&self, path: &[&X509Certificate<'_>]) -> Result<Chain, Invalid> {
        let now = i64::try_from(self.now.as_secs()).unwrap_or(i64::MAX);
        let mut intermediates_below = 0;
        for (depth, certificate) in path.iter().enumerate() {
            let issuer = path.get(depth + 1);
            check_usable(certificate, now, depth == 0)?;
            if depth > 0 {
                check_ca(certificate, intermediates_below, issuer.is_none())?;
                intermediates_below += u32::from(!is_self_issued(certificate));
            }
            // A list for a trusted intermediate CA could not be verified, because the chain lacks its issuer.
            let is_trusted_intermediate = depth > 0 && issuer.is_none() && !is_self_issued(certificate);
            if !self.crls.is_empty() && !is_trusted_intermediate {
                self.check_not_revoked(certificate, issuer.map_or(*certificate, |issuer| *issuer), now)?;
            }
        }
        let has_name_constraints = path.iter().skip(1).any(|ca| !matches!(ca.name_constraints(), Ok(None)));
        if has_name_constraints {
            self.verify_with_webpki(path).map_err(|error| {
                Invalid(format!("the server's certificate fails the check of its CA's name constraints: {error}"))
            })?;
        }
        Ok(Chain { has_name_constraints })
    }

    fn check_not_revoked(
        &self,
        certificate: &X509Certificate<'_>,
        issuer: &X509Certificate<'_>,
        now: i64,
    ) -> Result<(), Invalid> {
        let applies = |crl: &CertificateRevocationList<'_>| {
            crl.issuer().as_raw() == certificate.issuer().as_raw()
                && crl.last_update().timestamp() <= now
                && crl.next_update().is_none_or(|next| now <= next.timestamp())
                // A critical extension marks a list that covers only a part of the issuer's certificates.
                && !crl.extensions().iter().any(|extension| extension.critical)
                && has_signed(issuer, crl.tbs_cert_list.as_ref(), &crl.signature_value.data, self.algorithms)
        };
        let parsed = self.crls.iter().filter_map(|der| x509_parser::parse_x509_crl(der).ok());
        let crls: Vec<_> = parsed.map(|(_, crl)| crl).filter(|crl| applies(crl)).collect();
        if crls.is_empty() {
            return Err(invalid(certificate, "has no current and complete revocation list of its issuer in sslcrl"));
        }
        let mut revoked = crls.iter().flat_map(|crl| crl.iter_revoked_certificates());
        if revoked.any(|entry| *entry.serial() == certificate.serial) {
            return Err(invalid(certificate, "is revoked"));
        }
        Ok(())
    }

    fn verify_with_webpki(&self, path: &[&X509Certificate<'_>]) -> Result<(), webpki::Error> {
        let path: Vec<_> = path.iter().map(|certificate| CertificateDer::from(certificate.as_raw())).collect();
        let [leaf, intermediates @ .., root] = path.as_slice() else { return Err(webpki::Error::UnknownIssuer) };
        let anchors = [webpki::anchor_from_trusted_cert(root)?];
        let leaf = EndEntityCert::try_from(leaf)?;
        leaf.verify_for_usage(self.algorithms, &anchors, intermediates, self.now, KeyUsage::server_auth(), None, None)?;
        Ok(())
    }
}

/// Checks that a certificate is current, fully understood, and meant for TLS servers.
fn check_usable(certificate: &X509Certificate<'_>, now: i64, is_leaf: bool) -> Result<(), Invalid> {
    let validity = certificate.validity();
    if now < validity.not_before.timestamp() {
        return Err(invalid(certificate, &format!("is not valid before {}", validity.not_before)));
    }
    if now > validity.not_after.timestamp() {
        return Err(invalid(certificate, &format!("expired on {}", validity.not_after)));
    }
    if let Some(unknown) = certificate.extensions().iter().find(|extension| extension.critical && !is_known(extension))
    {
        return Err(invalid(certificate, &format!("has the unknown critical extension {}", unknown.oid)));
    }
    let (Ok(usage), Ok(purposes)) = (certificate.key_usage(), certificate.extended_key_usage()) else {
        return Err(invalid(certificate, "has an invalid key usage"));
    };
    let is_key_allowed = usage.map(|usage| usage.value).is_none_or(|usage| {
        if is_leaf {
            usage.digital_signature() || usage.key_encipherment() || usage.key_agreement()
        } else {
            usage.key_cert_sign()
        }
    });
    if !is_key_allowed || purposes.is_some_and(|purposes| !purposes.value.server_auth) {
        return Err(invalid(certificate, "has a key usage that does not allow it in the chain of a TLS server"));
    }
    Ok(())
}

/// Checks that a certificate may issue others. Only a trusted one may lack basic constraints.
fn check_ca(certificate: &X509Certificate<'_>, intermediates_below: u32, is_trusted: bool) -> Result<(), Invalid> {
    match certificate.basic_constraints().map(|found| found.map(|extension| extension.value)) {
        Ok(Some(constraints)) if constraints.ca => {
            if constraints.path_len_constraint.is_some_and(|max| intermediates_below > max) {
                return Err(invalid(certificate, "allows fewer intermediate CAs than the chain has"));
            }
            Ok(())
        }
        Ok(None)
            if is_trusted
                && ((certificate.version() == X509Version::V1 && is_self_issued(certificate))
                    || matches!(certificate.key_usage(), Ok(Some(_)))) =>
        {
            Ok(())
        }
        Ok(_) | Err(_) => Err(invalid(certificate, "signed another certificate but is not a CA")),
    }
}

/// The extensions that may be critical. As in libpq, policies are not evaluated.
fn is_known(extension: &X509Extension<'_>) -> bool {
    matches!(
        extension.parsed_extension(),
        ParsedExtension::BasicConstraints(_)
            | ParsedExtension::KeyUsage(_)
            | ParsedExtension::ExtendedKeyUsage(_)
            | ParsedExtension::SubjectAlternativeName(_)
            | ParsedExtension::NameConstraints(_)
            | ParsedExtension::CRLDistributionPoints(_)
            | ParsedExtension::CertificatePolicies(_)
            | ParsedExtension::PolicyMappings(_)
            | ParsedExtension::PolicyConstraints(_)
            | ParsedExtension::InhibitAnyPolicy(_)
    )
}

fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

fn invalid(certificate: &X509Certificate<'_>, fault: &str) -> Invalid {
    Invalid(format!("the certificate {:?} {fault}", certificate.subject().to_string()))
}
