//! Notices that the user of a stream or a waiting call has lost its access, also while the call is idle.
//!
//! Not here: watches, which are canceled one by one (`watch`).

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::StreamExt as _;
use kv_proto::etcd::Selection;
use kv_proto::pb::access::v1::Verb;

use crate::error::Error;
use crate::node::Caller;

/// The permission that a call needs for as long as it lasts.
pub(crate) struct Permission {
    verb: Verb,
    /// The key and the range end. Without them, a grant on any key suffices.
    keys: Option<[Bytes; 2]>,
    /// The call's name in the audit log.
    action: &'static str,
}

impl Permission {
    pub(crate) fn read(key: Bytes, range_end: Bytes) -> Self {
        Self { verb: Verb::Read, keys: Some([key, range_end]), action: "etcd_read" }
    }

    pub(crate) fn snapshot() -> Self {
        let all_keys = Bytes::from_static(&[0]);
        Self { action: "etcd_snapshot", ..Self::read(all_keys.clone(), all_keys) }
    }

    pub(crate) fn write(key: Bytes) -> Self {
        Self { verb: Verb::Write, keys: Some([key, Bytes::new()]), action: "etcd_write" }
    }

    /// The shard checks the keys of each lease when it is renewed.
    pub(crate) fn renew() -> Self {
        Self { verb: Verb::Write, keys: None, action: "etcd_lease_renew" }
    }

    /// Waits until the caller lacks the permission. Every poll checks it, so a stream sends no further message.
    pub(crate) async fn lost(self, caller: Arc<dyn Caller>) -> Error {
        let keys = self.keys.as_ref().map(|[key, range_end]| Selection::new(key, range_end));
        let mut changes = caller.access_changes().fuse();
        poll_fn(move |context| {
            while changes.poll_next_unpin(context) == Poll::Ready(Some(())) {}
            caller
                .check(self.verb, keys, Some(self.action))
                .err()
                .map_or(Poll::Pending, |error| Poll::Ready(error.into()))
        })
        .await
    }
}
