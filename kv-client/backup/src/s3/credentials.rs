//! Caches credentials and renews them before they expire.
//!
//! Invariant: no lock is held during a fetch. A caller may stop polling one request while it awaits another.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use object_store::aws::AwsCredential;
use parking_lot::Mutex;

use super::failure::Failure;
use super::providers::Issued;
use super::retry::Reporter;

/// Credentials are renewed this long before they expire, or after half of their remaining time if that is later.
const RENEWAL_MARGIN: Duration = Duration::from_secs(300);

/// Credentials without an expiry time are read again this often, because other programs rotate the keys in a profile.
const REREAD_INTERVAL: Duration = Duration::from_secs(300);

/// The credentials of one store.
pub(super) struct CredentialCache {
    report: Reporter,
    /// With the time of their next renewal.
    cached: Mutex<Option<(Issued, SystemTime)>>,
}

impl CredentialCache {
    pub(super) fn new(report: Reporter) -> Self {
        Self { report, cached: Mutex::default() }
    }

    /// Returns credentials that are valid at `now`, and awaits `fetch` if they are due. A failed renewal is only
    /// reported as long as the cached credentials are valid.
    pub(super) async fn get(
        &self,
        now: SystemTime,
        fetch: impl Future<Output = Result<Issued, Failure>>,
    ) -> Result<Arc<AwsCredential>, Failure> {
        let still_valid = match &mut *self.cached.lock() {
            Some((issued, renew_at)) if now < *renew_at => return Ok(Arc::clone(&issued.keys)),
            Some((issued, renew_at)) if issued.expires_at.is_none_or(|expiry| now < expiry) => {
                // Other requests continue with these credentials meanwhile.
                *renew_at = renewal_time(issued, now);
                Some(Arc::clone(&issued.keys))
            }
            Some(_) | None => None,
        };
        match (fetch.await, still_valid) {
            (Ok(issued), _) => {
                let keys = Arc::clone(&issued.keys);
                let renew_at = renewal_time(&issued, now);
                *self.cached.lock() = Some((issued, renew_at));
                Ok(keys)
            }
            (Err(failure), Some(keys)) => {
                (self.report)(&format!("the credentials were not renewed, and are used until they expire: {failure}"));
                Ok(keys)
            }
            (Err(failure), None) => Err(failure),
        }
    }

    /// Discards credentials that the store refused.
    pub(super) fn discard(&self, refused: &Arc<AwsCredential>) {
        self.cached.lock().take_if(|(issued, _)| Arc::ptr_eq(&issued.keys, refused));
    }
}

fn renewal_time(issued: &Issued, now: SystemTime) -> SystemTime {
    let Some(expiry) = issued.expires_at else { return now + REREAD_INTERVAL };
    let remaining = expiry.duration_since(now).unwrap_or_default();
    now + remaining.saturating_sub(RENEWAL_MARGIN).max(remaining / 2)
}

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::time::UNIX_EPOCH;

    use futures::FutureExt as _;

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    /// Returns the ID of the key in use at `now`, when the source would issue `offer`, an ID and its expiry time, or
    /// would fail.
    fn key_id(cache: &CredentialCache, now: u64, offer: Option<(&str, Option<u64>)>) -> Option<String> {
        let issued = offer.map(|(id, expiry)| Issued {
            keys: Arc::new(AwsCredential { key_id: id.to_owned(), secret_key: String::new(), token: None }),
            expires_at: expiry.map(at),
        });
        let fetch = ready(issued.ok_or_else(|| Failure::permanent("the source is down")));
        cache.get(at(now), fetch).now_or_never().unwrap().ok().map(|keys| keys.key_id.clone())
    }

    #[test]
    fn credentials_are_renewed_before_they_expire_and_outlast_an_outage_of_their_source() {
        let cache = CredentialCache::new(Arc::new(|_: &str| {}));
        let steps = [
            (0, Some(("a", Some(3600))), Some("a")),
            (3299, Some(("b", Some(7200))), Some("a")),
            (3300, Some(("b", Some(7200))), Some("b")),
            (6900, None, Some("b")),
            (6901, Some(("c", None)), Some("b")),
            (7199, None, Some("b")),
            (7200, None, None),
            (7201, Some(("c", None)), Some("c")),
            (7500, Some(("d", None)), Some("c")),
            (7501, Some(("d", None)), Some("d")),
        ];
        for (now, offer, expected) in steps {
            assert_eq!(key_id(&cache, now, offer).as_deref(), expected, "at {now} s");
        }
    }
}
