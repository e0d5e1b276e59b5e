//! Feature levels: the cluster version that gates new formats, so that different builds can coexist in a rolling
//! upgrade.
//!
//! The catalog records the cluster's level. A build supports all levels up to its own, and uses no feature above the
//! cluster's level in the log, in the catalog, on disk or on the wire. A node can therefore be downgraded until the
//! level is raised.
//!
//! Invariants: the level only increases, and only after every member has recorded the new level durably; a joining node
//! must support the cluster's level; the meaning of a level never changes.
//!
//! Not here: raising the level (kv-node, controller); storing it (kv-raft, data engine).

/// The level of a catalog that records none, and of builds that predate levels: 0.1.0 as of commit 583d185.
pub const FIRST: u32 = 1;

/// The highest level that this build supports.
pub const NEWEST: u32 = 33;

/// A cluster upgrades to this level automatically. Builds that predate levels cannot open a data directory that this
/// build has used, so no downgrade is lost.
pub const BY_ITSELF: u32 = 2;

/// Raft snapshots have an extensible summary, and include the log positions of changes.
pub const SNAPSHOT_FIELDS: u32 = 2;

/// Keys may have a TTL.
pub const EXPIRY: u32 = 3;

/// Transactions may span shards.
pub const TRANSACTIONS: u32 = 4;

/// The catalog holds users, roles, and whether authentication is required.
pub const ACCESS: u32 = 5;

/// Shards may be split.
pub const SPLITS: u32 = 6;

/// Keys may be attached to leases.
pub const LEASES: u32 = 7;

/// The catalog holds backup schedules and replication links, and pinned snapshots can be extended.
pub const SCHEDULES: u32 = 8;

/// The catalog holds settings for all nodes.
pub const SETTINGS: u32 = 9;

/// Nodes execute Redis commands for each other.
pub const REDIS: u32 = 10;

/// A lease records the user that owns it, and commands may require that owner.
pub const LEASE_OWNERS: u32 = 11;

/// The catalog holds the lineage of keyspaces, and watch positions name it.
pub const LINEAGE: u32 = 11;

/// A merge carries the recent changes of the keys into the journal of the shard that takes them over.
pub const MERGED_JOURNALS: u32 = 12;

/// A transaction may be staged: prepared in several log entries of each shard.
pub const STAGED_TRANSACTIONS: u32 = 13;

/// Redis strings and elements may be larger than a row, and hash fields may expire.
pub const LARGE_REDIS: u32 = 13;

/// Commands may update counters, and sessions store the results.
pub const COUNTERS: u32 = 14;

/// All nodes delete ranges, count keys, scan in reverse, and start watches at a timestamp.
pub const RANGE_CALLS: u32 = 14;

/// Builds that support this level serve activity histories, also before the cluster has upgraded to it.
pub const HISTORY: u32 = 14;

/// The files of nodes and all backups may be encrypted.
pub const ENCRYPTION_AT_REST: u32 = 15;

/// Builds that support only lower levels keep no query statistics.
pub const QUERY_STATS: u32 = 15;

/// The catalog holds deleted tenants for their encryption keys, and records whether keys were exported. Exports name
/// their key derivation parameters.
pub const KEPT_TENANT_KEYS: u32 = 16;

/// Users and API keys may have rate limits.
pub const CALLER_RATE_LIMITS: u32 = 17;

/// The catalog may hold a webhook for alerts.
pub const ALERT_WEBHOOK: u32 = 17;

/// All nodes follow the cluster settings `disk_free_min`, `connections_max` and `redis_version`.
pub const LIVE_LIMITS: u32 = 17;

/// Log entries may be bounded batches, which end early once they have rewritten or returned many large values.
pub const BOUNDED_ENTRIES: u32 = 17;

/// No leader responds with `OVERLOADED` to a Redis job that can never fit into its memory budget, so a refused job may
/// be repeated without limit.
pub const TRANSIENT_REDIS_REFUSALS: u32 = 17;

/// Nodes store large values in blob files, and Raft snapshots carry the index of their headers.
pub const BLOB_FILES: u32 = 18;

/// One command may delete many keys of a range.
pub const RANGE_TOMBSTONES: u32 = 18;

/// Commands may ask replicas to ingest their keys as sorted files.
pub const INGESTION: u32 = 18;

/// Commands may carry the difference from a stored value instead of the new value.
pub const PATCHES: u32 = 19;

/// Keyspaces may count revisions and serve the etcd API.
pub const ETCD: u32 = 20;

/// Users may name the etcd keyspace that serves them.
pub const USER_ETCD_KEYSPACES: u32 = 21;

/// A node divides its audit log into trails, and keeps copies of the logs of removed nodes.
pub const AUDIT_TRAILS: u32 = 22;

/// The catalog records which keyspaces hold Redis rows, whatever their names are.
pub const REDIS_KEYSPACES: u32 = 22;

/// Builds that know this level report their disk usage, and compact on request. The level need not be active.
pub const DISK_USAGE: u32 = 22;

/// A pinned snapshot may be released before it expires.
pub const SNAPSHOT_RELEASE: u32 = 22;

/// The state of a backup schedule lists the restorable time range of each keyspace.
pub const RESTORABLE_RANGES: u32 = 22;

/// The copy of an etcd keyspace keeps lease ids, versions and the order of creation.
pub const ETCD_COPIES: u32 = 23;

/// A restored keyspace may replace another one in one catalog edit.
pub const KEYSPACE_SWAP: u32 = 23;

/// The quota of an etcd keyspace counts its live keys and its uncompacted history.
pub const ETCD_QUOTA: u32 = 23;

/// A user with permission for all keys of an etcd lease may use it if it has no owner.
pub const ETCD_LEASE_PERMISSIONS: u32 = 23;

/// A keyspace may have fast failover: its leaders waive their lease, and confirm lease reads with a quorum.
pub const FAST_FAILOVER: u32 = 24;

/// A batch may add to numbers within bounds, and sessions store the results.
pub const BOUNDED_ADD: u32 = 24;

/// The key index of an etcd keyspace is kept across restarts, and Raft snapshots carry it.
pub const ETCD_KEY_INDEX: u32 = 25;

/// One etcd request may delete any number of keys.
pub const ETCD_LARGE_DELETIONS: u32 = 25;

/// A merge carries the buffered changes of its keys over, so that watches resume without retention.
pub const MERGED_CHANGE_BUFFERS: u32 = 26;

/// Every step of a cross-shard transaction names the attempt that it means.
pub const NAMED_ATTEMPTS: u32 = 27;

/// The renewal of a lease passes the read lock of a write that the lease guards, and a write with a lease that has ended
/// replaces no other key.
pub const LEASE_GUARDS: u32 = 28;

/// A renewal pins every snapshot that is still readable, even if only the retention has kept it.
pub const RETAINED_SNAPSHOT_PINS: u32 = 29;

/// A Redis round may commit on the conditions that an absent key was not written, that the database has no other keys,
/// and that its job batches have not expired.
pub const REDIS_FENCES: u32 = 29;

/// Leaders apply a tenant's space quota to each command of a Redis script, so a full tenant's scripts are admitted.
pub const SCRIPT_QUOTAS: u32 = 30;

/// The cursors of scans and range deletions name the cluster and the keyspace generation that issued them.
pub const CURSOR_ORIGINS: u32 = 30;

/// All nodes name the cluster in the join tokens that they issue.
pub const NAMED_JOIN_TOKENS: u32 = 30;

/// A keyspace remembers its first generation, so that a forced recovery does not change its identity for requests.
pub const FIRST_GENERATIONS: u32 = 30;

/// An etcd write may have a session, which stores its reply for retries.
pub const ETCD_SESSIONS: u32 = 31;

/// An existing keyspace can be added to a tenant. An earlier build would report such an update as applied.
pub const ADDED_TENANTS: u32 = 31;

/// Relayed watches have credit, and nodes forward batches of Redis commands on one stream per peer.
/// The read index for a follower covers every row that its leader has returned.
pub const PEER_STREAMS: u32 = 32;

/// One command may delete many keys of a Redis database, and keep its other rows.
pub const REDIS_FLUSH: u32 = 33;

/// Every node records a retention that an operator has set to 0, also if it was 0 by default.
pub const EXPLICIT_RETENTIONS: u32 = 33;

/// Returns the active and the pending level from a catalog's raw fields. They are equal unless an upgrade is in
/// progress.
#[must_use]
pub fn of_catalog(level: u32, next: u32) -> (u32, u32) {
    let level = level.max(FIRST);
    (level, next.max(level))
}

const _: () = assert!(FIRST <= BY_ITSELF && BY_ITSELF <= NEWEST);
const _: () = assert!(LEASE_OWNERS <= NEWEST && DISK_USAGE <= NEWEST);
const _: () = assert!(SNAPSHOT_FIELDS <= NEWEST && EXPIRY <= NEWEST && TRANSACTIONS <= NEWEST && ACCESS <= NEWEST);
const _: () = assert!(SPLITS <= NEWEST && LEASES <= NEWEST && SCHEDULES <= NEWEST && SETTINGS <= NEWEST);
const _: () = assert!(REDIS <= NEWEST && ETCD <= USER_ETCD_KEYSPACES && USER_ETCD_KEYSPACES <= NEWEST);
const _: () = assert!(LINEAGE <= NEWEST && MERGED_JOURNALS <= NEWEST && EXPLICIT_RETENTIONS <= NEWEST);
const _: () = assert!(STAGED_TRANSACTIONS <= LARGE_REDIS && LARGE_REDIS <= NEWEST);
const _: () = assert!(COUNTERS <= NEWEST && RANGE_CALLS <= NEWEST && ENCRYPTION_AT_REST <= NEWEST);
const _: () = assert!(KEPT_TENANT_KEYS <= NEWEST && LIVE_LIMITS <= NEWEST);
const _: () = assert!(CALLER_RATE_LIMITS <= NEWEST && ALERT_WEBHOOK <= NEWEST && BOUNDED_ENTRIES <= NEWEST);
const _: () = assert!(AUDIT_TRAILS <= NEWEST && NAMED_ATTEMPTS <= NEWEST && LEASE_GUARDS <= NEWEST);
const _: () = assert!(
    RETAINED_SNAPSHOT_PINS <= NEWEST && REDIS_FENCES <= NEWEST && CURSOR_ORIGINS <= NEWEST && SCRIPT_QUOTAS <= NEWEST
);
const _: () = assert!(NAMED_JOIN_TOKENS <= NEWEST && FIRST_GENERATIONS <= NEWEST && ETCD_SESSIONS <= NEWEST);
const _: () = assert!(ADDED_TENANTS <= NEWEST && PEER_STREAMS <= NEWEST && REDIS_FLUSH <= NEWEST);
const _: () = assert!(HISTORY <= NEWEST && QUERY_STATS <= NEWEST && TRANSIENT_REDIS_REFUSALS <= NEWEST);
const _: () = assert!(BLOB_FILES <= NEWEST && RANGE_TOMBSTONES <= NEWEST && INGESTION <= NEWEST && PATCHES <= NEWEST);
const _: () = assert!(REDIS_KEYSPACES <= NEWEST && SNAPSHOT_RELEASE <= NEWEST && MERGED_CHANGE_BUFFERS <= NEWEST);

impl crate::pb::access::v1::ListTenantsResponse {
    /// Returns whether the cluster keeps the encryption keys of a tenant that is deleted. A node of an earlier release
    /// sends no feature level, and destroys the keys without a warning.
    #[must_use]
    pub fn keeps_deleted_keys(&self) -> bool {
        self.feature_level >= KEPT_TENANT_KEYS
    }

    /// Returns whether users and API keys may have rate limits. A node of an earlier release silently ignores a
    /// request's limit.
    #[must_use]
    pub fn has_caller_rate_limits(&self) -> bool {
        self.feature_level >= CALLER_RATE_LIMITS
    }
}
