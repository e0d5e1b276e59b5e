//! The secret of a cluster, and the file that holds it.
//!
//! Invariants: two nodes with the same secret derive the same keys; no message and no log shows a secret.
//!
//! Not here: what the keys are for (authority).

use std::fmt;

use aws_lc_rs::hkdf;
use aws_lc_rs::rand::SecureRandom as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// What a secret begins with, so that one is known wherever it turns up.
const PREFIX: &str = "kvsecret-";

const BYTES: usize = 32;

/// 32 random bytes that only the nodes and operators of a cluster know.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterSecret([u8; BYTES]);

/// Why a text is no secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretError {
    /// Nothing but blanks and comments.
    #[error("it holds no secret; `kvctl cluster-secret` makes one")]
    Empty,
    /// A line that is none.
    #[error(
        "line {line} is no secret of a cluster, which is kvsecret- and 43 letters and digits; `kvctl cluster-secret` makes one"
    )]
    Malformed {
        /// From 1.
        line: usize,
    },
    /// The system has no random bytes.
    #[error("the system gives no random bytes")]
    NoRandomness,
}

impl ClusterSecret {
    /// A new one.
    ///
    /// # Errors
    /// If the system gives no random bytes.
    pub fn generate() -> Result<Self, SecretError> {
        let mut bytes = [0; BYTES];
        aws_lc_rs::rand::SystemRandom::new().fill(&mut bytes).map_err(|_| SecretError::NoRandomness)?;
        Ok(Self(bytes))
    }

    /// The secrets of a file, one on a line: the first is the cluster's, the others are still believed while it is replaced.
    ///
    /// # Errors
    /// Which line is none, or that there is none.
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

    /// As files hold it.
    #[must_use]
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0))
    }

    /// A key for one purpose, which tells nothing of the secret or of keys for others.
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
    fn a_file_holds_the_secret_in_use_and_others_that_are_still_believed() {
        let (new, old) = (ClusterSecret::generate().unwrap(), ClusterSecret::generate().unwrap());
        let text = format!("\u{feff}# of the cluster in Basel\r\n{}\r\n\r\n  {} \r\n", new.reveal(), old.reveal());
        assert_eq!(ClusterSecret::parse_all(&text), Ok(vec![new.clone(), old]));
        assert_eq!(ClusterSecret::parse_all("# later\n"), Err(SecretError::Empty));
        let cut = &new.reveal()[..30];
        assert_eq!(ClusterSecret::parse_all(&format!("#\n{cut}")), Err(SecretError::Malformed { line: 2 }));
        assert_eq!(format!("{new:?}"), "ClusterSecret");
    }

    #[test]
    fn keys_for_two_purposes_differ_and_stay_what_they_are() {
        let secret = ClusterSecret([7; BYTES]);
        assert_ne!(secret.derive("a"), secret.derive("b"));
        // Nodes of different builds must derive the same.
        assert_eq!(secret.derive("a")[..4], [209, 14, 238, 18]);
    }
}
