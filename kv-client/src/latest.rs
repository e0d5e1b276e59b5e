//! The evolving part of the API: the current messages and errors with all their fields, and building blocks for tools.
//!
//! The crate's other enums and structs are frozen as released, because programs match them exhaustively and build them
//! from literals. In this module any version may add fields, variants and calls, so complete messages with
//! `..Default::default()` and give each match a wildcard arm.
//!
//! ```no_run
//! # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
//! use kv_client::latest::admin::ListShardsRequest;
//!
//! let request = ListShardsRequest { keyspace: "default".to_owned(), ..Default::default() };
//! println!("{:?}", client.admin().latest().list_shards(request).await?.shards);
//! # Ok(()) }
//! ```
//!
//! Not here: the meaning of the fields (kv-proto).

pub use kv_proto::errors::{Explained, ServiceError};
/// The messages of `kv.access.v1`.
pub use kv_proto::pb::access::v1 as access;
/// The messages of `kv.admin.v1`.
pub use kv_proto::pb::admin::v1 as admin;
/// The messages of `kv.v1`.
pub use kv_proto::pb::v1 as data;

pub use crate::admin::Latest;
pub use crate::connection::CallFailure;
pub use crate::etcd::{EtcdRevisions, etcd_revisions};
pub use crate::local_retry::{LocalRetry, RetryPolicy};
pub use crate::maintenance::{as_maintenance, pause_for_disk_space, waiting_for_disk_space};
pub use crate::repeat::{is_refused_repeat, repeat_after_unknown_outcome};
pub use crate::session::{Write, WriteSequencer};

// Released names of renamed items.
#[doc(hidden)]
pub use crate::session::WriteSequencer as Lane;

/// A stream of changes with resolved timestamps, for backups, mirrors and other change data capture.
pub mod changefeed {
    pub use crate::changefeed::*;
}

/// Writes many keys in parallel batches, without atomicity.
pub mod bulk {
    pub use crate::bulk::*;
}

/// Decodes locks, leases and consumer groups from scanned keys, for tools that list them.
pub mod stored {
    pub use crate::consumer::stored::{StoredConsumer, StoredPart, consumers};
    pub use crate::lease::stored::lease;
    pub use crate::lock::stored::locks;
}
