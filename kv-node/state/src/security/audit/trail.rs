//! The trails into which a node divides its audit log. Each has its own hash chain, files, queue and size limit, so
//! events displace only older events of the same trail.

use kv_node_catalog::CatalogView;
use kv_proto::levels::AUDIT_TRAILS;

/// The size limit of the trails of the cluster and of its users, and the largest limit of a tenant's.
const LARGE_TRAIL_BYTES: u64 = 256 << 20;

/// The size limit of the trails of anonymous callers and of checkpoints.
const SMALL_TRAIL_BYTES: u64 = 32 << 20;

/// The space that is divided equally among the tenants, whether they use it or not.
const ALL_TENANTS_BYTES: u64 = 1 << 30;

/// The smallest limit of a tenant's trail.
const TENANT_BYTES_MIN: u64 = 16 << 20;

const SUFFIX: &str = ".jsonl";

/// One hash chain of a node's audit log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trail {
    /// The latest hashes of this node's other trails and of its peers' logs. It sorts first, so a reader that goes
    /// through the trails in order finds every line that a checkpoint names.
    Checkpoints,
    /// Administrative changes, the logins of administrators, and the node's own actions.
    Cluster,
    /// Other events that belong to no tenant.
    Users,
    /// Refusals of callers without valid credentials, including failed logins.
    Anonymous,
    /// The events of a tenant's users, and the requests of other users in its keyspaces.
    Tenant(u64),
}

impl Trail {
    /// Returns the trail that stores this trail's events. While a node may still be rolled back, that is the only trail
    /// that older builds read.
    #[must_use]
    pub fn at_level_of(self, view: &CatalogView) -> Self {
        if view.feature_levels().0 >= AUDIT_TRAILS { self } else { Self::Cluster }
    }

    /// Returns the name in files and checkpoints. It is empty for the cluster's trail, which predates the others.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Self::Checkpoints => "checkpoints".to_owned(),
            Self::Cluster => String::new(),
            Self::Users => "users".to_owned(),
            Self::Anonymous => "anonymous".to_owned(),
            Self::Tenant(id) => format!("tenant-{id}"),
        }
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let tenant = name.strip_prefix("tenant-").and_then(|id| id.parse().ok()).map(Self::Tenant);
        let mut trails = [Self::Checkpoints, Self::Cluster, Self::Users, Self::Anonymous].into_iter().chain(tenant);
        trails.find(|trail| trail.name() == name)
    }

    /// Returns the name of the file whose first line has this number.
    pub(super) fn file_name(self, first_line: u64) -> String {
        let separator = if self == Self::Cluster { "" } else { "-" };
        format!("{}{separator}{first_line:020}{SUFFIX}", self.name())
    }

    /// The inverse of [`Self::file_name`]. A name that it accepts has no path separator.
    pub(super) fn of_file(name: &str) -> Option<(Self, u64)> {
        let stem = name.strip_suffix(SUFFIX)?;
        let (trail, first_line) = stem.rsplit_once('-').unwrap_or(("", stem));
        Some((Self::named(trail)?, first_line.parse().ok()?))
    }

    /// Returns the size limit on disk in a cluster with this many tenants.
    pub(super) fn bytes_max(self, tenants: u64) -> u64 {
        match self {
            Self::Cluster | Self::Users => LARGE_TRAIL_BYTES,
            Self::Checkpoints | Self::Anonymous => SMALL_TRAIL_BYTES,
            Self::Tenant(_) => (ALL_TENANTS_BYTES / tenants.max(1)).clamp(TENANT_BYTES_MIN, LARGE_TRAIL_BYTES),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_and_the_cluster_keeps_the_names_of_older_builds() {
        for trail in [Trail::Checkpoints, Trail::Cluster, Trail::Users, Trail::Anonymous, Trail::Tenant(12)] {
            assert_eq!(Trail::of_file(&trail.file_name(7)), Some((trail, 7)));
        }
        assert_eq!(Trail::Cluster.file_name(1), "00000000000000000001.jsonl");
        for name in ["../1.jsonl", "/users-1.jsonl", "tenant-1.jsonl", "1.jsonl.gz", ""] {
            assert_eq!(Trail::of_file(name), None, "{name}");
        }
    }

    #[test]
    fn tenants_have_equal_limits_within_bounds() {
        assert_eq!([0, 4, 16, 1000].map(|tenants| Trail::Tenant(1).bytes_max(tenants) >> 20), [256, 256, 64, 16]);
    }
}
