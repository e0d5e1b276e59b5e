//! Binds a deletion or an update to the keyspace that kvctl has seen. A request that is delayed, as at a hung node,
//! then cannot reach a later keyspace of the same name.

use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{DeleteKeyspaceRequest, Keyspace, UpdateKeyspaceRequest};
use kv_proto::pb::v1::KeyspaceIdentity;

use crate::context::Context;
use crate::io::exit::{Exit, Failure};

/// Returns the request that deletes a keyspace, provided that it has this identity.
pub(crate) fn deletion(name: &str, seen: Option<KeyspaceIdentity>) -> DeleteKeyspaceRequest {
    let (keyspace_id, generation) = seen.map(|seen| (seen.id, seen.generation)).unzip();
    DeleteKeyspaceRequest { name: name.to_owned(), keyspace_id, generation }
}

impl Context {
    /// Returns what a name means now, which may be no keyspace. Returns `None` if the cluster does not say.
    pub(super) async fn keyspace_identity(&self, name: &str) -> Result<Option<KeyspaceIdentity>, Failure> {
        let listings = match self.keyspaces().await {
            Ok(listings) => listings,
            // A change needs only the permission `manage`, and the list needs `observe`.
            Err(failure) if failure.exit == Exit::No => return Ok(None),
            Err(failure) => return Err(failure),
        };
        let mut keyspaces = listings.into_iter().filter_map(|listing| listing.keyspace);
        if let Some(keyspace) = keyspaces.find(|keyspace| keyspace.name == name) {
            return Ok(Some(keyspace.identity()));
        }
        // The node's list may lag behind a creation, whereas the catalog's leader decides a dry run.
        let Ok(admin) = self.admin().dry_run().await else { return Ok(None) };
        Ok(match admin.update_keyspace(UpdateKeyspaceRequest { name: name.to_owned(), ..Default::default() }).await {
            Ok(response) => response.keyspace.as_ref().map(Keyspace::identity),
            Err(error) => {
                let error = error.service().map(|error| error.latest().error);
                matches!(error, Some(ServiceError::KeyspaceNotFound { .. })).then_some(KeyspaceIdentity::ABSENT)
            }
        })
    }
}
