//! The cluster secret: its generation, its file format, and key derivation from it (HKDF).
//!
//! Invariants: nodes with the same secret derive the same keys; a secret never appears in an error or a log.
//!
//! Not here: the CA that is derived from the secret (authority).

use std::fmt;

use aws_lc_rs::hkdf;
use aws_lc_rs::rand::SecureRandom as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The prefix that makes a secret recognizable wherever it appears.
pub const PREFIX: &str = "kvsecret-";

const BYTES: usize = 32;

/// 32 random bytes that only the nodes and operators of a cluster know.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret([u8; BYTES]);

/// A failure to parse or generate a cluster secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// The file contains only whitespace and comments.
    #[error("it contains no cluster secret; generate one with `kvctl cluster-secret`")]
    Empty,
    /// A line is not a valid secret.
    #[error(
        "line {line} is not a cluster secret (kvsecret- followed by 43 characters); generate one with `kvctl \
         cluster-secret`"
    )]
    Malformed {
        /// The line number, starting at 1.
        line: usize,
    },
    /// The system's random number generator failed.
    #[error("the system's random number generator failed")]
    NoRandomness,
}

impl ClusterSecret {
    /// Generates a random secret.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<Self, SecretError> {
        let mut bytes = [0; BYTES];
        aws_lc_rs::rand::SystemRandom::new().fill(&mut bytes).map_err(|_| SecretError::NoRandomness)?;
        Ok(Self(bytes))
    }

    /// Parses a file with one secret per line. The first is the current secret; the others remain trusted during a
    /// rotation.
    ///
    /// # Errors
    /// Fails if a line is malformed or the file contains no secret.
    pub fn parse_all(text: &str) -> Result<Vec<Self>, SecretError> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).enumerate();
        let lines = lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let secrets = lines.map(|(at, line)| Self::parse(line).ok_or(SecretError::Malformed { line: at + 1 }));
        let secrets = secrets.collect::<Result<Vec<_>, _>>()?;
        if secrets.is_empty() { Err(SecretError::Empty) } else { Ok(secrets) }
    }

    fn parse(line: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(line.strip_prefix(PREFIX)?).ok()?;
        Some(Self(bytes.try_into().ok()?))
    }

    /// Returns the secret in its file format.
    #[must_use]
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }

    /// Derives a key for `purpose`. The key reveals nothing about the secret or about keys for other purposes.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> [u8; BYTES] {
        let mut key = [0; BYTES];
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, b"kv cluster secret").extract(&self.0);
        let filled =
            extracted.expand(&[purpose.as_bytes()], hkdf::HKDF_SHA256).and_then(|expanded| expanded.fill(&mut key));
        assert!(filled.is_ok(), "a key of {BYTES} bytes can be derived");
        key
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_file_holds_the_current_secret_and_other_accepted_ones() {
        let (new, old) = (ClusterSecret::generate().unwrap(), ClusterSecret::generate().unwrap());
        let text = format!("\u{feff}# of the cluster in Basel\r\n{}\r\n\r\n  {} \r\n", new.reveal(), old.reveal());
        assert_eq!(ClusterSecret::parse_all(&text), Ok(vec![new.clone(), old]));
        assert_eq!(ClusterSecret::parse_all("# later\n"), Err(SecretError::Empty));
        let cut = &new.reveal()[..30];
        assert_eq!(ClusterSecret::parse_all(&format!("#\n{cut}")), Err(SecretError::Malformed { line: 2 }));
        assert_eq!(format!("{new:?}"), "ClusterSecret");
    }

    #[test]
    fn derived_keys_differ_by_purpose_and_are_stable_across_builds() {
        let secret = ClusterSecret([7; BYTES]);
        assert_ne!(secret.derive("a"), secret.derive("b"));
        // Nodes of different builds must derive the same.
        assert_eq!(secret.derive("a")[..4], [209, 14, 238, 18]);
    }
}
