//! The server's cache of TLS sessions. A resumed handshake verifies no certificate, so no session may outlast the client
//! certificate with which it began. The client then makes a full handshake, in which it can present a renewed one.
//!
//! rustls does not reveal which certificate a stored session has, so the earliest expiry empties the whole cache.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::pki_types::UnixTime;
use rustls::server::{ServerSessionMemoryCache, StoresServerSessions};

use super::validity::Validity;

/// The default of rustls.
const SESSIONS_MAX: usize = 256;

/// The sessions that clients may resume.
#[derive(Debug, Default)]
pub(super) struct SessionCache(Mutex<Sessions>);

#[derive(Debug)]
struct Sessions {
    stored: Arc<ServerSessionMemoryCache>,
    /// The earliest expiry of a certificate in `stored`.
    expires_ms: u64,
}

impl Default for Sessions {
    fn default() -> Self {
        Self { stored: ServerSessionMemoryCache::new(SESSIONS_MAX), expires_ms: Validity::NEVER }
    }
}

impl SessionCache {
    /// Ends the sessions of a completed handshake at this time, or earlier.
    pub(super) fn expire_at(&self, expires_ms: u64) {
        let mut sessions = self.unexpired();
        sessions.expires_ms = sessions.expires_ms.min(expires_ms);
    }

    fn unexpired(&self) -> MutexGuard<'_, Sessions> {
        let mut sessions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if sessions.expires_ms <= UnixTime::now().as_secs().saturating_mul(1000) {
            *sessions = Sessions::default();
        }
        sessions
    }
}

impl StoresServerSessions for SessionCache {
    fn put(&self, key: Vec<u8>, value: Vec<u8>) -> bool {
        self.unexpired().stored.put(key, value)
    }

    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.unexpired().stored.get(key)
    }

    fn take(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.unexpired().stored.take(key)
    }

    fn can_cache(&self) -> bool {
        true
    }
}
