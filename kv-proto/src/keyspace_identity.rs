//! The identity of a keyspace, which a request carries once its name has been resolved (ADR 0121).

use crate::pb::admin::v1::{Keyspace, UpdateKeyspaceRequest};
use crate::pb::v1::KeyspaceIdentity;

impl Keyspace {
    /// Returns what distinguishes this keyspace from the others that have had its name.
    #[must_use]
    #[inline]
    pub fn identity(&self) -> KeyspaceIdentity {
        let generation = self.lineage.as_ref().map_or(0, |lineage| lineage.generation);
        KeyspaceIdentity { id: self.keyspace_id, generation }
    }

    /// Like [`Self::identity`], but a forced recovery does not change it. Nodes compare it for reads and writes, so they
    /// need not learn of a recovery at the same time.
    #[must_use]
    #[inline]
    pub fn lasting_identity(&self) -> KeyspaceIdentity {
        let generation = self.lineage.as_ref().map_or(0, |one| one.first_generation.unwrap_or(one.generation));
        KeyspaceIdentity { id: self.keyspace_id, generation }
    }
}

impl KeyspaceIdentity {
    /// Stands for a name that no keyspace had when it was resolved.
    pub const ABSENT: Self = Self { id: 0, generation: 0 };
}

impl UpdateKeyspaceRequest {
    /// Restricts the update to the keyspace that its sender has seen, if any. A request that is delayed then cannot
    /// reach a later keyspace of the same name.
    #[must_use]
    pub fn bound_to(self, seen: Option<KeyspaceIdentity>) -> Self {
        let (keyspace_id, generation) = seen.map(|seen| (seen.id, seen.generation)).unzip();
        Self { keyspace_id, generation, ..self }
    }
}
