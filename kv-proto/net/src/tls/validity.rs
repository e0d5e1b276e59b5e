//! How long a verified credential stays valid: until it expires, or until the key that signed it is withdrawn.
//!
//! A signature is verified once, but a connection or stream may last for months. It keeps a [`Validity`], which it can
//! check at every use, and wait for while it is idle.
//!
//! Invariants: a withdrawal is final. If the key is trusted again, credentials must be verified again.
//!
//! Not here: revocations in the catalog, such as a deleted user (kv-node, access).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// How often a wait for an expiry reads the clock, which may have jumped.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Records whether a signing key is still trusted. The key is a CA, a cluster secret or an identity provider's key.
#[derive(Clone, Debug, Default)]
pub struct Signer(Arc<Withdrawal>);

#[derive(Debug, Default)]
struct Withdrawal {
    /// The state of `token`, which requests can read without its lock.
    has_happened: AtomicBool,
    token: CancellationToken,
}

impl PartialEq for Signer {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Signer {}

/// The keys that are trusted to sign one kind of credential.
#[derive(Clone, Debug)]
pub struct TrustedKeys<K> {
    keys: Vec<K>,
    /// In the order of `keys`.
    signers: Vec<Signer>,
}

impl<K> Default for TrustedKeys<K> {
    fn default() -> Self {
        Self { keys: Vec::new(), signers: Vec::new() }
    }
}

impl<K: PartialEq> TrustedKeys<K> {
    /// Trusts these keys.
    #[must_use]
    pub fn new(keys: Vec<K>) -> Self {
        Self { signers: keys.iter().map(|_| Signer::default()).collect(), keys }
    }

    /// Takes the place of `previous`. Credentials stay valid if their key is in both sets, and end otherwise.
    pub fn take_over(&mut self, previous: &Self) {
        for (key, signer) in self.keys.iter().zip(&mut self.signers) {
            if let Some(kept) = previous.signer_of(key) {
                signer.clone_from(kept);
            }
        }
        for (_, Signer(withdrawal)) in previous.iter().filter(|(key, _)| !self.keys.contains(key)) {
            withdrawal.has_happened.store(true, Ordering::Release);
            withdrawal.token.cancel();
        }
    }

    /// Returns the keys.
    #[must_use]
    pub fn keys(&self) -> &[K] {
        &self.keys
    }

    /// Returns each key with its signer. If a key is listed twice, a credential must get the first signer.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &Signer)> {
        self.keys.iter().zip(&self.signers)
    }

    /// Returns the signer of a key, if the key is trusted.
    #[must_use]
    pub fn signer_of(&self, key: &K) -> Option<&Signer> {
        self.iter().find(|(trusted, _)| *trusted == key).map(|(_, signer)| signer)
    }
}

/// The conditions under which a verified credential stays valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The first Unix millisecond in which the credential is invalid, or [`Validity::NEVER`].
    pub expires_ms: u64,
    /// The key that signed the credential, if the credential depends on one.
    pub signer: Option<Signer>,
}

/// Why a credential is no longer valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lapse {
    /// Its expiry time has come.
    Expired,
    /// The key that signed it is no longer trusted.
    SignerWithdrawn,
}

impl Validity {
    /// The expiry time of a credential that does not expire.
    pub const NEVER: u64 = u64::MAX;

    /// The validity of a credential that neither expires nor depends on a key.
    pub const UNLIMITED: Self = Self { expires_ms: Self::NEVER, signer: None };

    /// Returns why the credential has ended, or `None` while it is valid.
    #[must_use]
    #[inline]
    pub fn lapse(&self, now_ms: fn() -> u64) -> Option<Lapse> {
        if self.signer.as_ref().is_some_and(|signer| signer.0.has_happened.load(Ordering::Acquire)) {
            return Some(Lapse::SignerWithdrawn);
        }
        (self.expires_ms != Self::NEVER && self.expires_ms <= now_ms()).then_some(Lapse::Expired)
    }

    /// Waits until the credential has ended.
    pub async fn ended(self, now_ms: fn() -> u64) {
        // A token of its own, because every poll locks the token.
        let withdrawn = self.signer.as_ref().map_or_else(CancellationToken::new, |signer| signer.0.token.child_token());
        if self.expires_ms == Self::NEVER {
            return withdrawn.cancelled().await;
        }
        while self.lapse(now_ms).is_none() {
            let remaining = Duration::from_millis(self.expires_ms.saturating_sub(now_ms()));
            let _ = tokio::time::timeout(remaining.min(CLOCK_CHECK_INTERVAL), withdrawn.cancelled()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicU64;

    use futures::poll;

    use super::*;

    fn signed_by(trusted: &TrustedKeys<char>, key: char) -> Validity {
        Validity { expires_ms: 10, signer: trusted.signer_of(&key).cloned() }
    }

    #[tokio::test]
    async fn a_credential_outlasts_reloads_until_its_key_is_removed() {
        let mut trusted = TrustedKeys::new(vec!['a', 'b', 'a']);
        let credentials = ['a', 'b'].map(|key| signed_by(&trusted, key));
        let mut ended = pin!(credentials[0].clone().ended(|| 0));
        let mut reload = |keys: &str| {
            let mut next = TrustedKeys::new(keys.chars().collect());
            next.take_over(&trusted);
            trusted = next;
            credentials.each_ref().map(|credential| credential.lapse(|| 0))
        };
        assert_eq!(reload("cbaa"), [None, None]);
        assert!(poll!(&mut ended).is_pending());
        assert_eq!(reload("b"), [Some(Lapse::SignerWithdrawn), None]);
        assert!(poll!(&mut ended).is_ready());
        assert_eq!(reload("ab"), [Some(Lapse::SignerWithdrawn), None]);
        assert_eq!(signed_by(&trusted, 'a').lapse(|| 9), None);
        assert_eq!(signed_by(&trusted, 'a').lapse(|| 10), Some(Lapse::Expired));
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_an_expiry_notices_that_the_clock_has_jumped() {
        static NOW_MS: AtomicU64 = AtomicU64::new(0);
        let validity = Validity { expires_ms: 86_400_000, signer: None };
        let mut ended = pin!(validity.ended(|| NOW_MS.load(Ordering::Relaxed)));
        assert!(tokio::time::timeout(2 * CLOCK_CHECK_INTERVAL, &mut ended).await.is_err());
        NOW_MS.store(86_400_000, Ordering::Relaxed);
        assert!(tokio::time::timeout(2 * CLOCK_CHECK_INTERVAL, ended).await.is_ok());
    }
}
