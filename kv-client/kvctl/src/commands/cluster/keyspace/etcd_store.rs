//! Reads the figures that `kvctl keyspace describe` adds for an etcd keyspace.

use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_view::etcd_store::StoreView;

use crate::context::Context;
use crate::io::exit::{Explain as _, Failure};

impl Context {
    /// A user who may only observe gets a note, and the watchers alone.
    pub(super) async fn etcd_store(&self, name: &str) -> Result<StoreView, Failure> {
        let reply = match self.client.keyspace(name).etcd_read(CallKind::Status(true).into()).await {
            Ok(reply) => Some(reply),
            // A standby and an unfinished restore have no revisions.
            Err(error) if matches!(error.service(), Some(kv_client::ServiceError::Refused { .. })) => None,
            Err(error) => {
                let failure = error.read("read the revisions");
                if !failure.is_access_denied() {
                    return Err(failure);
                }
                self.output.note(&failure.to_string());
                None
            }
        };
        Ok(StoreView::of(name, reply.as_ref(), &self.nodes().await?))
    }
}
