//! One token or API key, in the form in which a request carries it.
//!
//! Invariants: a superseded token never becomes current again; no message shows its text.
//!
//! Not here: where it comes from (token_source, credentials).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_proto::errors::{Explained, ServiceError};
use kv_proto::ids::ShardId;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The response header of a `Pipeline` stream that identifies the user of its token.
const USER_ID: &str = "kv-user-id";

/// A token or an API key. The streams that were opened with it share it, and so learn when it is superseded.
pub(crate) struct Token {
    /// The value of the `authorization` header.
    pub(super) header: MetadataValue<Ascii>,
    /// When the client obtained it.
    pub(super) obtained: Instant,
    superseded: AtomicBool,
    /// Set once a node has reported it.
    user_id: OnceLock<MetadataValue<Ascii>>,
}

impl Token {
    /// Fails if a header cannot carry the text.
    pub(super) fn new(text: &str) -> Result<Arc<Self>, &'static str> {
        let header = format!("Bearer {text}").parse::<MetadataValue<Ascii>>();
        let mut header = header.map_err(|_| "a key or token must be one line without control characters")?;
        header.set_sensitive(true);
        Ok(Arc::new(Self {
            header,
            obtained: Instant::now(),
            superseded: AtomicBool::new(false),
            user_id: OnceLock::new(),
        }))
    }

    pub(super) fn add_to<T>(&self, request: &mut Request<T>) {
        request.metadata_mut().insert("authorization", self.header.clone());
    }

    /// Whether new requests must use another token.
    pub(super) fn is_superseded(&self) -> bool {
        self.superseded.load(Ordering::Acquire)
    }

    pub(super) fn supersede(&self) {
        self.superseded.store(true, Ordering::Release);
    }

    /// Takes the user from the response headers of a stream that was opened with this token.
    pub(super) fn learn_user(&self, headers: &MetadataMap) {
        if let Some(user_id) = headers.get(USER_ID) {
            self.user_id.get_or_init(|| user_id.clone());
        }
    }

    /// Whether a write that may have been applied with this token can be repeated with `next`. Nodes keep sessions per
    /// user, so they would apply the write again for another user.
    pub(crate) fn has_same_user(&self, next: &Self) -> bool {
        self.header == next.header || self.user_id.get().is_some_and(|user_id| next.user_id.get() == Some(user_id))
    }
}

/// The cause in the error of a write that is not repeated because the token changed.
pub const USER_CHANGED: &str =
    "the write may have been applied, and is not repeated because the new token may name another user";

/// The error of a write that is not repeated because [`Token::has_same_user`] is false.
pub(crate) fn user_changed(shard: ShardId) -> Explained {
    ServiceError::OutcomeUnknown { shard, retry_after: Duration::ZERO }.because(USER_CHANGED)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(text: &str, user_id: Option<&'static str>) -> Arc<Token> {
        let mut headers = MetadataMap::new();
        if let Some(user_id) = user_id {
            headers.insert(USER_ID, MetadataValue::from_static(user_id));
        }
        let token = Token::new(text).unwrap();
        token.learn_user(&headers);
        token
    }

    #[test]
    fn different_tokens_have_the_same_user_only_if_nodes_reported_it_for_both() {
        for (first, next, expected) in [
            (token("a", None), token("a", None), true),
            (token("a", Some("1")), token("b", Some("1")), true),
            (token("a", Some("1")), token("b", Some("2")), false),
            (token("a", Some("1")), token("b", None), false),
            (token("a", None), token("b", Some("1")), false),
            (token("a", None), token("b", None), false),
        ] {
            assert_eq!(first.has_same_user(&next), expected, "{:?} {:?}", first.user_id, next.user_id);
        }
    }
}
