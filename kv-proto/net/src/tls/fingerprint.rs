//! CA fingerprints: the SHA-256 hash of a CA's public key, which clients can pin instead of using a CA file.

use std::fmt;
use std::str::FromStr;

use rustls::pki_types::CertificateDer;

/// The prefix of a fingerprint's text form.
pub(super) const PREFIX: &str = "sha256:";

/// The SHA-256 hash of a CA's public key. It is not secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Fingerprint([u8; 32]);

/// A failure to parse a fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a valid fingerprint: expected sha256: followed by 64 hexadecimal digits")]
pub struct NoFingerprint;

impl Fingerprint {
    /// Returns the first four bytes, whose hexadecimal form begins the fingerprint's text.
    #[must_use]
    pub fn short(self) -> u32 {
        let [first, second, third, fourth, ..] = self.0;
        u32::from_be_bytes([first, second, third, fourth])
    }

    /// Returns the fingerprint of a certificate's public key, or `None` if the certificate is malformed.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let anchor = webpki::anchor_from_trusted_cert(certificate).ok()?;
        let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &anchor.subject_public_key_info);
        Some(Self(digest.as_ref().try_into().ok()?))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PREFIX)?;
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Fingerprint {
    type Err = NoFingerprint;

    fn from_str(text: &str) -> Result<Self, NoFingerprint> {
        let digits = text.trim().strip_prefix(PREFIX).ok_or(NoFingerprint)?;
        if digits.len() != 64 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(NoFingerprint);
        }
        let mut bytes = [0; 32];
        for (byte, pair) in bytes.iter_mut().zip(digits.as_bytes().chunks(2)) {
            let pair = str::from_utf8(pair).map_err(|_| NoFingerprint)?;
            *byte = u8::from_str_radix(pair, 16).map_err(|_| NoFingerprint)?;
        }
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_displayed_fingerprint_is_parsed_back() {
        let shown = format!("sha256:{}", "0aF1".repeat(16));
        let read: Fingerprint = shown.parse().unwrap();
        assert_eq!(read.to_string(), shown.to_lowercase());
        for wrong in ["", "sha256:", "0af1", &format!("sha256:{}", "+a".repeat(32)), &shown[1..], &format!("{shown}00")]
        {
            assert_eq!(wrong.parse::<Fingerprint>(), Err(NoFingerprint), "{wrong}");
        }
    }
}
