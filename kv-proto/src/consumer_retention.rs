//! The retention that a keyspace gets with its first consumer group (ADR 0142).

use crate::pb::admin::v1::Keyspace;

/// Outlasts a deployment or an outage of the group's application. A longer retention costs disk space.
pub const CONSUMER_RETENTION_SECONDS: u64 = 3600;

impl Keyspace {
    /// Returns whether the keyspace has had no retention since its creation, and no operator has set it to 0.
    #[must_use]
    pub fn has_never_had_retention(&self) -> bool {
        self.retention_seconds == 0 && self.first_retention_seconds.is_none()
    }
}
