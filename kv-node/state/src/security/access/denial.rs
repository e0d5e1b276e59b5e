//! The errors of authentication and authorization, in the form that the audit log and the request records need.
//!
//! An [`AccessError`] never leaves the node: it becomes a `ServiceError` before the response is sent.

use std::time::Duration;

use kv_node_base::refusals::not_ready;
use kv_proto::errors::ServiceError;

/// Why a request was not admitted.
#[derive(Clone, Debug)]
pub enum AccessError {
    /// The node does not know the credentials, and cannot reach the catalog to check them.
    Unchecked,
    /// The user lacks a permission on one key.
    KeyDenied(Box<KeyDenial>),
    /// Any other reason.
    Other(ServiceError),
}

/// The denial of one key. It keeps the key apart from the message, so that the audit log can omit it.
#[derive(Clone, Debug)]
pub struct KeyDenial {
    /// The key that was denied.
    pub key: Vec<u8>,
    pub(super) who: String,
    /// `read` or `write`.
    pub(super) action: &'static str,
    /// The rest of the message: the keyspace, and a remedy if there is one.
    pub(super) keyspace_and_remedy: String,
}

impl KeyDenial {
    /// Returns the error with a message that does not name the key.
    #[must_use]
    pub fn without_key(&self) -> ServiceError {
        let what = format!("{} a key of {}", self.action, self.keyspace_and_remedy);
        ServiceError::PermissionDenied { who: self.who.clone(), what }
    }
}

impl From<ServiceError> for AccessError {
    fn from(error: ServiceError) -> Self {
        Self::Other(error)
    }
}

impl From<AccessError> for ServiceError {
    fn from(error: AccessError) -> Self {
        match error {
            // Clients treat `UNAUTHENTICATED` as final, but another node may know the credentials.
            AccessError::Unchecked => not_ready(
                "it does not know these credentials, and cannot reach the catalog to check them",
                Duration::ZERO,
            ),
            AccessError::KeyDenied(denial) => {
                let KeyDenial { key, who, action, keyspace_and_remedy } = *denial;
                let what = format!("{action} key {} of {keyspace_and_remedy}", quoted_key(&key));
                Self::PermissionDenied { who, what }
            }
            AccessError::Other(error) => error,
        }
    }
}

/// Formats a key as a denial names it.
#[must_use]
pub fn quoted_key(key: &[u8]) -> String {
    format!("{:?}", key.escape_ascii().to_string())
}
