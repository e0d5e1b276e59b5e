//! The storage format of the catalog: each metadata record is a key and value of the system keyspace.
//!
//! A key is the system keyspace's prefix followed by `cluster`, `node/<id>`, `keyspace/<id>`, `shard/<id>`,
//! `action/<id>`, `user/<id>`, `role/<id>`, `tenant/<id>` or `backup/<id>`, with big-endian ids. A value is a protobuf
//! message of kv.admin.v1 or kv.access.v1. `Cluster.format` versions all of them together.
//!
//! Invariants: encoding round-trips; an unknown key is an error and is never skipped.
//!
//! Not here: describing changes (`change`), reading and writing records (`store`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::access::v1::{Role, Tenant, User};
use kv_proto::pb::admin::v1::{Action, ActionState, BackupSchedule, Catalog, Cluster, Keyspace, Node, Shard};
use kv_proto::timestamp::Timestamp;
use prost::Message as _;

/// The format of records this version reads and writes.
pub const FORMAT: u32 = 1;

/// Identifies a catalog record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RecordKey {
    /// Counters and settings of the cluster.
    Cluster,
    /// By node id.
    Node(u64),
    /// By keyspace id.
    Keyspace(u32),
    /// By shard id.
    Shard(u64),
    /// By action id.
    Action(u64),
    /// By user id.
    User(u64),
    /// By role id.
    Role(u64),
    /// By tenant id.
    Tenant(u64),
    /// By schedule id.
    BackupSchedule(u64),
}

/// A decoded catalog record.
#[derive(Clone, Debug, PartialEq)]
pub enum Record {
    /// Under `cluster`.
    Cluster(Cluster),
    /// Under `node/`.
    Node(Node),
    /// Under `keyspace/`.
    Keyspace(Keyspace),
    /// Under `shard/`.
    Shard(Shard),
    /// Under `action/`.
    Action(Action),
    /// Under `user/`.
    User(User),
    /// Under `role/`.
    Role(Role),
    /// Under `tenant/`.
    Tenant(Tenant),
    /// Under `backup/`.
    BackupSchedule(BackupSchedule),
}

/// Why a stored record cannot be read: damage, or a newer version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("catalog record {key}: {why}")]
pub struct RecordError {
    key: String,
    why: String,
}

const CLUSTER: &[u8] = b"cluster";
const NODE: &[u8] = b"node/";
const KEYSPACE: &[u8] = b"keyspace/";
const SHARD: &[u8] = b"shard/";
const ACTION: &[u8] = b"action/";
const USER: &[u8] = b"user/";
const ROLE: &[u8] = b"role/";
const TENANT: &[u8] = b"tenant/";
const BACKUP_SCHEDULE: &[u8] = b"backup/";

impl RecordKey {
    /// The encoded key.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let join = |prefix: &[u8], id: &[u8]| [prefix, id].concat();
        let user = match self {
            Self::Cluster => CLUSTER.to_vec(),
            Self::Node(id) => join(NODE, &id.to_be_bytes()),
            Self::Keyspace(id) => join(KEYSPACE, &id.to_be_bytes()),
            Self::Shard(id) => join(SHARD, &id.to_be_bytes()),
            Self::Action(id) => join(ACTION, &id.to_be_bytes()),
            Self::User(id) => join(USER, &id.to_be_bytes()),
            Self::Role(id) => join(ROLE, &id.to_be_bytes()),
            Self::Tenant(id) => join(TENANT, &id.to_be_bytes()),
            Self::BackupSchedule(id) => join(BACKUP_SCHEDULE, &id.to_be_bytes()),
        };
        keys::encode(SYSTEM_KEYSPACE, Layout::Range, &user)
    }

    /// Parses an encoded key; `None` if it is not a record's key.
    #[must_use]
    pub fn decode(encoded: &Bytes) -> Option<Self> {
        let user = keys::decode(Layout::Range, encoded)?;
        let id = |prefix: &[u8]| Some(u64::from_be_bytes(user.strip_prefix(prefix)?.try_into().ok()?));
        if user == CLUSTER {
            return Some(Self::Cluster);
        }
        if let Some(rest) = user.strip_prefix(KEYSPACE) {
            return Some(Self::Keyspace(u32::from_be_bytes(rest.try_into().ok()?)));
        }
        let node = || id(NODE).map(Self::Node);
        let others = || {
            id(ACTION)
                .map(Self::Action)
                .or_else(|| id(USER).map(Self::User))
                .or_else(|| id(ROLE).map(Self::Role))
                .or_else(|| id(TENANT).map(Self::Tenant))
                .or_else(|| id(BACKUP_SCHEDULE).map(Self::BackupSchedule))
        };
        node().or_else(|| id(SHARD).map(Self::Shard)).or_else(others)
    }
}

impl Record {
    /// Returns the record's key.
    #[must_use]
    pub fn key(&self) -> RecordKey {
        match self {
            Self::Cluster(_) => RecordKey::Cluster,
            Self::Node(node) => RecordKey::Node(node.node_id),
            Self::Keyspace(keyspace) => RecordKey::Keyspace(keyspace.keyspace_id),
            Self::Shard(shard) => RecordKey::Shard(shard.shard_id),
            Self::Action(action) => RecordKey::Action(action.action_id),
            Self::User(user) => RecordKey::User(user.user_id),
            Self::Role(role) => RecordKey::Role(role.role_id),
            Self::Tenant(tenant) => RecordKey::Tenant(tenant.tenant_id),
            Self::BackupSchedule(schedule) => RecordKey::BackupSchedule(schedule.schedule_id),
        }
    }

    /// Returns the value to store.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Self::Cluster(record) => record.encode_to_vec(),
            Self::Node(record) => record.encode_to_vec(),
            Self::Keyspace(record) => record.encode_to_vec(),
            Self::Shard(record) => record.encode_to_vec(),
            Self::Action(record) => record.encode_to_vec(),
            Self::User(record) => record.encode_to_vec(),
            Self::Role(record) => record.encode_to_vec(),
            Self::Tenant(record) => record.encode_to_vec(),
            Self::BackupSchedule(record) => record.encode_to_vec(),
        }
    }

    /// Decodes a stored key and value. Fails if the value belongs to another key.
    pub fn decode(encoded: &Bytes, value: &Bytes) -> Result<Self, RecordError> {
        let fail = |why: &str| RecordError { key: encoded.escape_ascii().to_string(), why: why.to_owned() };
        let key = RecordKey::decode(encoded).ok_or_else(|| fail("this version does not know the key"))?;
        let bytes = value.as_ref();
        let record = match key {
            RecordKey::Cluster => Cluster::decode(bytes).map(Self::Cluster),
            RecordKey::Node(_) => Node::decode(bytes).map(Self::Node),
            RecordKey::Keyspace(_) => Keyspace::decode(bytes).map(Self::Keyspace),
            RecordKey::Shard(_) => Shard::decode(bytes).map(Self::Shard),
            RecordKey::Action(_) => Action::decode(bytes).map(Self::Action),
            RecordKey::User(_) => User::decode(bytes).map(Self::User),
            RecordKey::Role(_) => Role::decode(bytes).map(Self::Role),
            RecordKey::Tenant(_) => Tenant::decode(bytes).map(Self::Tenant),
            RecordKey::BackupSchedule(_) => BackupSchedule::decode(bytes).map(Self::BackupSchedule),
        };
        let record = record.map_err(|error| fail(&error.to_string()))?;
        if record.key() != key {
            return Err(fail("holds a record of another key"));
        }
        Ok(record)
    }
}

/// A snapshot of all records, each with the commit timestamp of its last write, on which changes are conditional.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Records {
    /// Commit timestamp of the newest change.
    pub version: u64,
    /// Absent only before the bootstrap.
    pub cluster: Option<Cluster>,
    /// Nodes by id.
    pub nodes: BTreeMap<u64, Node>,
    /// Keyspaces by id.
    pub keyspaces: BTreeMap<u32, Keyspace>,
    /// Shards by id.
    pub shards: BTreeMap<u64, Shard>,
    /// Running and recently ended actions by id.
    pub actions: BTreeMap<u64, Action>,
    /// Users by id.
    pub users: BTreeMap<u64, User>,
    /// Roles by id.
    pub roles: BTreeMap<u64, Role>,
    /// Tenants by id.
    pub tenants: BTreeMap<u64, Tenant>,
    /// Backup schedules by id.
    pub backup_schedules: BTreeMap<u64, BackupSchedule>,
    /// The commit timestamp of each record's last write.
    pub commits: BTreeMap<RecordKey, Timestamp>,
}

impl Records {
    /// Returns a copy of a record.
    #[must_use]
    pub fn get(&self, key: RecordKey) -> Option<Record> {
        match key {
            RecordKey::Cluster => self.cluster.clone().map(Record::Cluster),
            RecordKey::Node(id) => self.nodes.get(&id).cloned().map(Record::Node),
            RecordKey::Keyspace(id) => self.keyspaces.get(&id).cloned().map(Record::Keyspace),
            RecordKey::Shard(id) => self.shards.get(&id).cloned().map(Record::Shard),
            RecordKey::Action(id) => self.actions.get(&id).cloned().map(Record::Action),
            RecordKey::User(id) => self.users.get(&id).cloned().map(Record::User),
            RecordKey::Role(id) => self.roles.get(&id).cloned().map(Record::Role),
            RecordKey::Tenant(id) => self.tenants.get(&id).cloned().map(Record::Tenant),
            RecordKey::BackupSchedule(id) => self.backup_schedules.get(&id).cloned().map(Record::BackupSchedule),
        }
    }

    /// Whether a tenant was created and its record has since been removed. Ids are never reused, so an outdated
    /// snapshot cannot be wrong about that.
    #[must_use]
    pub fn is_tenant_removed(&self, tenant_id: u64) -> bool {
        let was_created = self.cluster.as_ref().is_some_and(|cluster| tenant_id < cluster.next_access_id);
        was_created && !self.tenants.contains_key(&tenant_id)
    }

    /// Inserts or replaces a record.
    pub fn insert(&mut self, record: Record, commit: Timestamp) {
        self.commits.insert(record.key(), commit);
        match record {
            Record::Cluster(record) => self.cluster = Some(record),
            Record::Node(record) => _ = self.nodes.insert(record.node_id, record),
            Record::Keyspace(record) => _ = self.keyspaces.insert(record.keyspace_id, record),
            Record::Shard(record) => _ = self.shards.insert(record.shard_id, record),
            Record::Action(record) => _ = self.actions.insert(record.action_id, record),
            Record::User(record) => _ = self.users.insert(record.user_id, record),
            Record::Role(record) => _ = self.roles.insert(record.role_id, record),
            Record::Tenant(record) => _ = self.tenants.insert(record.tenant_id, record),
            Record::BackupSchedule(record) => _ = self.backup_schedules.insert(record.schedule_id, record),
        }
    }

    /// Removes a record.
    pub fn remove(&mut self, key: RecordKey) {
        self.commits.remove(&key);
        match key {
            RecordKey::Cluster => self.cluster = None,
            RecordKey::Node(id) => _ = self.nodes.remove(&id),
            RecordKey::Keyspace(id) => _ = self.keyspaces.remove(&id),
            RecordKey::Shard(id) => _ = self.shards.remove(&id),
            RecordKey::Action(id) => _ = self.actions.remove(&id),
            RecordKey::User(id) => _ = self.users.remove(&id),
            RecordKey::Role(id) => _ = self.roles.remove(&id),
            RecordKey::Tenant(id) => _ = self.tenants.remove(&id),
            RecordKey::BackupSchedule(id) => _ = self.backup_schedules.remove(&id),
        }
    }

    /// Converts the records to their wire format.
    #[must_use]
    pub fn into_catalog(self) -> Catalog {
        let cluster = self.cluster.unwrap_or_default();
        Catalog {
            format: cluster.format,
            cluster_id: cluster.cluster_id,
            version: self.version,
            nodes: self.nodes.into_values().collect(),
            keyspaces: self.keyspaces.into_values().collect(),
            shards: self.shards.into_values().collect(),
            actions: self.actions.into_values().collect(),
            next_shard_id: cluster.next_shard_id,
            feature_level: cluster.feature_level,
            next_feature_level: cluster.next_feature_level,
            security: cluster.security,
            settings: cluster.settings,
            storage_key_generation: cluster.storage_key_generation,
            alert_webhook: cluster.alert_webhook,
            has_only_named_join_tokens: cluster.has_only_named_join_tokens,
            users: self.users.into_values().collect(),
            roles: self.roles.into_values().collect(),
            tenants: self.tenants.into_values().collect(),
            backup_schedules: self.backup_schedules.into_values().collect(),
        }
    }

    /// The action that runs on a shard; there is at most one.
    #[must_use]
    pub fn running_action(&self, shard: u64) -> Option<&Action> {
        let runs = |action: &&Action| [action.shard_id, action.merged_shard_id].contains(&shard) && runs(action);
        self.actions.values().find(runs)
    }
}

/// Whether an action has not ended.
#[must_use]
pub fn runs(action: &Action) -> bool {
    action.state() == ActionState::Running
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_record_round_trips() {
        let records = [
            Record::Cluster(Cluster { format: 1, next_node_id: 2, ..Default::default() }),
            Record::Node(Node { node_id: 3, address: "a:1".into(), ..Default::default() }),
            Record::Keyspace(Keyspace { keyspace_id: 9, name: "x".into(), ..Default::default() }),
            Record::Shard(Shard { shard_id: 1 << 40, ..Default::default() }),
            Record::Action(Action { action_id: 5, ..Default::default() }),
            Record::User(User { user_id: 6, name: "ann".into(), ..Default::default() }),
            Record::Role(Role { role_id: 7, name: "reads".into(), ..Default::default() }),
            Record::Tenant(Tenant { tenant_id: 8, name: "acme".into(), ..Default::default() }),
            Record::BackupSchedule(BackupSchedule { schedule_id: 9, name: "daily".into(), ..Default::default() }),
        ];
        for record in records {
            let value = Bytes::from(record.encode());
            assert_eq!(Record::decode(&record.key().encode(), &value), Ok(record));
        }
    }

    #[test]
    fn a_tenant_that_is_newer_than_the_records_is_not_removed() {
        let mut records = Records::default();
        assert!(!records.is_tenant_removed(1));
        records.cluster = Some(Cluster { next_access_id: 3, ..Default::default() });
        records.tenants.insert(2, Tenant { tenant_id: 2, is_deleted: true, ..Default::default() });
        assert_eq!([1, 2, 3].map(|id| records.is_tenant_removed(id)), [true, false, false]);
    }

    #[test]
    fn a_record_under_a_wrong_key_is_refused() {
        let value = Bytes::from(Record::Node(Node { node_id: 3, ..Default::default() }).encode());
        assert!(Record::decode(&RecordKey::Node(4).encode(), &value).is_err());
        assert!(Record::decode(&keys::encode(SYSTEM_KEYSPACE, Layout::Range, b"other/1"), &value).is_err());
    }
}
