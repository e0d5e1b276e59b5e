//! Catalog edits that create, update and delete keyspaces (named sets of keys, each with its own shards and policy).

mod settings_check;
mod replacement;
mod restored;
mod etcd;
mod failover;
mod identity;
mod replicas;
mod tenant;

use bytes::Bytes;
use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::lineage::DEFAULT_KEYSPACE_ID;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_node_catalog::view::is_member;
use kv_node_catalog::{lineage, links};
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::ids::KeyspaceId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::levels::{LEASES, REDIS_KEYSPACES, SCHEDULES, SPLITS, of_catalog};
use kv_proto::limits::{KEY_BYTES_MAX, KEYSPACE_SHARDS_MAX, NAME_BYTES_MAX};
use kv_proto::pb::admin::v1::{
    Cluster, CreateKeyspaceRequest, Keyspace, KeyspaceKind, KeyspaceState, Replica, ReplicaRole, Shard, SplitMode,
    UpdateKeyspaceRequest,
};
use kv_proto::{placement, redis_rows};

pub use self::failover::check_fast_failover;
pub use self::identity::check_identity;
pub use self::restored::start_generations;
pub use self::settings_check::{check_create, check_request, check_update};
pub use self::tenant::check_added_tenant;
use super::backups::initial_retention_seconds;
use super::bootstrap::{DEFAULT_NAME, SYSTEM_NAME};
use super::named_records::ready;
use super::{REPLICAS_DEFAULT, REPLICAS_MAX, cluster, keyspace_name_error, require_level, tenants};
use crate::placement::{PlacementCounts, ShardPlacement};

/// Maximum MVCC history retention: ten years. Longer history belongs in backups.
const RETENTION_SECONDS_MAX: u64 = 10 * 366 * 24 * 3600;

/// Minimum split threshold. The overhead of smaller shards outweighs their benefit.
const SPLIT_BYTES_MIN: u64 = 1 << 20;

/// Maximum number of leader zones; well above the maximum replication factor.
const LEADER_ZONES_MAX: usize = 16;

/// The `what` of [`ServiceError::AlreadyExists`] if the existing keyspace matches the request.
const IDENTICAL: &str = "keyspace with these settings";

/// The `what` of [`ServiceError::AlreadyExists`] if the existing keyspace differs.
const OTHER: &str = "keyspace with other settings";

/// The `what` of [`ServiceError::AlreadyExists`] if the deletion of the existing keyspace is unfinished.
const DELETING: &str = "keyspace that is being deleted";

/// Creates a keyspace, spreading its replicas and preferred leaders evenly over the `usable` nodes. If those are too
/// few for all replicas but enough for a majority, the remaining replicas are assigned to unreachable nodes.
pub fn create(
    records: &Records,
    request: &CreateKeyspaceRequest,
    usable: impl Fn(u64) -> bool,
    now_ms: u64,
) -> Result<(Change, Keyspace), ServiceError> {
    let mut cluster = cluster(records)?;
    let request = &etcd::resolve(records, request)?;
    let replicas = replicas(records, request);
    let loads = PlacementCounts::of(records).enough_for(replicas as usize, usable);
    let violations = violations(request, loads.iter().count());
    if !violations.is_empty() {
        return Err(ServiceError::Invalid { violations });
    }
    if let Some(keyspace) = records.keyspaces.values().find(|keyspace| keyspace.name == request.name) {
        let what = if keyspace.state() == KeyspaceState::Deleting {
            DELETING
        } else if matches_request(records, keyspace, request) {
            IDENTICAL
        } else {
            OTHER
        };
        return Err(ServiceError::AlreadyExists { what: what.into(), name: request.name.clone() });
    }
    let id = if request.name == DEFAULT_NAME && !records.keyspaces.contains_key(&DEFAULT_KEYSPACE_ID) {
        DEFAULT_KEYSPACE_ID
    } else {
        cluster.next_keyspace_id += 1;
        cluster.next_keyspace_id - 1
    };
    // In a smaller cluster there is no choice, so `kvctl doctor` reports the keyspace once the cluster has grown.
    let is_few_by_choice = replicas < default_replicas(member_count(records));
    let plan = Plan { request, id, replicas, is_few_by_choice };
    let (mut change, mut keyspace) = plan.change(cluster.clone(), loads)?;
    keyspace.etcd = etcd::initial_state(&cluster, request, now_ms)?;
    keyspace.fast_failover = failover::resolve(records, request.fast_failover)?;
    if request.replaces_keyspace_id != 0 {
        replacement::stage(records, request.replaces_keyspace_id, &mut keyspace, &mut change)?;
    }
    keyspace.is_redis_copy = request.is_redis_copy && may_be_redis_copy(&cluster, &keyspace);
    keyspace.retention_seconds = initial_retention_seconds(records, &keyspace);
    let asks = !request.tenant.is_empty() || request.audit != 0 || request.max_age_seconds != 0;
    if asks {
        ready(records)?;
        if !request.tenant.is_empty() {
            let tenant = tenants::by_name(records, &request.tenant)?;
            if tenant.is_erased || (tenant.is_sealed && tenant.key_ids.is_empty()) {
                return Err(refused(format!("tenant {:?} has no encryption key", tenant.name)));
            }
            keyspace.tenant_id = tenant.tenant_id;
        }
        (keyspace.audit, keyspace.max_age_seconds) = (request.audit, request.max_age_seconds);
    }
    if lineage::is_enabled(records) {
        lineage::start_generation(&mut keyspace, now_ms);
    }
    change.put(Record::Keyspace(keyspace.clone()));
    Ok((change, keyspace))
}

/// Updates the mutable settings of a keyspace.
pub fn update(
    records: &Records,
    request: &UpdateKeyspaceRequest,
    now_ms: u64,
) -> Result<(Change, Keyspace), ServiceError> {
    ready(records)?;
    if request.name == SYSTEM_NAME {
        failover::check_system_update(request)?;
    }
    let found = records.keyspaces.values().find(|keyspace| keyspace.name == request.name);
    let known = found.ok_or_else(|| ServiceError::KeyspaceNotFound { name: request.name.clone() })?;
    if let Some(staging_id) = request.pause_for_keyspace_id.or(request.replace_with_keyspace_id) {
        return replacement::advance(records, known, staging_id, request, now_ms);
    }
    if request.is_for_consumers && !known.has_never_had_retention() {
        return Ok((Change::default(), known.clone()));
    }
    let mut keyspace = known.clone();
    let mut change = Change::default();
    if request.detach_tenant() {
        tenants::detach(records, &mut keyspace, &mut change)?;
    }
    if let Some(name) = &request.tenant {
        tenant::add(records, name, &mut keyspace)?;
    }
    if request.audit != 0 {
        keyspace.audit = request.audit;
    }
    keyspace.max_age_seconds = request.max_age_seconds.unwrap_or(keyspace.max_age_seconds);
    update_placement(records, request, &mut keyspace)?;
    if let Some(count) = request.replicas {
        replicas::update(records, count, &mut keyspace, &mut change)?;
    }
    keyspace.fast_failover = failover::resolve(records, request.fast_failover.or(Some(known.fast_failover)))?;
    if let Some(retention) = request.retention_seconds.filter(|retention| *retention != keyspace.retention_seconds) {
        require_level(records, LEASES, "retention changes")?;
        if let Some(why) = retention_error(retention) {
            return Err(ServiceError::invalid("retention_seconds", why));
        }
        keyspace.first_retention_seconds.get_or_insert(keyspace.retention_seconds);
        keyspace.retention_seconds = retention;
        keyspace.consumer_retention_set_ms = if request.is_for_consumers { now_ms } else { 0 };
    }
    // An explicit 0 keeps consumer groups from setting a retention. A new standby only copies its primary's settings.
    if request.retention_seconds == Some(0)
        && request.link.is_none()
        && of_catalog(cluster(records)?.feature_level, 0).0 >= LEASES
    {
        keyspace.first_retention_seconds.get_or_insert(0);
    }
    if let Some(link) = &request.link {
        require_level(records, SCHEDULES, "standby keyspaces")?;
        keyspace.link = links::update_link(&keyspace, link)?;
    }
    etcd::update(&mut keyspace, known, request, now_ms)?;
    if let Some(is_copy) = request.is_redis_copy {
        keyspace.is_redis_copy = is_copy && may_be_redis_copy(&cluster(records)?, &keyspace);
    }
    let restored_from = request.restored_from_cluster_id.as_str();
    if restored_from.len() > NAME_BYTES_MAX {
        let why = format!("must be at most {NAME_BYTES_MAX} bytes");
        return Err(ServiceError::invalid("restored_from_cluster_id", why));
    }
    if lineage::is_enabled(records) {
        lineage::follow_link(&mut keyspace, known.link.as_ref(), now_ms);
        if !restored_from.is_empty() && restored_from != cluster(records)?.cluster_id {
            lineage::succeed(&mut keyspace, restored_from, now_ms);
        }
    }
    if keyspace != *known {
        keyspace.epoch += 1;
        change.put(Record::Keyspace(keyspace.clone()));
    }
    Ok((change, keyspace))
}

/// Below the feature level, a copy is made without its mark, as an older node would make it.
fn may_be_redis_copy(cluster: &Cluster, keyspace: &Keyspace) -> bool {
    of_catalog(cluster.feature_level, 0).0 >= REDIS_KEYSPACES
        && keyspace.kind() == KeyspaceKind::Hash
        && redis_rows::database(&keyspace.name).is_none()
}

fn retention_error(seconds: u64) -> Option<String> {
    (seconds > RETENTION_SECONDS_MAX).then(|| format!("must be at most {RETENTION_SECONDS_MAX}"))
}

/// Updates the keyspace's split policy and leader zones.
fn update_placement(
    records: &Records,
    request: &UpdateKeyspaceRequest,
    keyspace: &mut Keyspace,
) -> Result<(), ServiceError> {
    if request.split == 0 && request.split_bytes.is_none() && request.leader_zones.is_none() {
        return Ok(());
    }
    require_level(records, SPLITS, "splits and zones")?;
    let mut violations = Vec::new();
    let mut add_violation = |field: &str, description| violations.push(Violation { field: field.into(), description });
    if SplitMode::try_from(request.split).is_err() {
        add_violation("split", "is not known".to_owned());
    }
    if request.split_bytes.is_some_and(|bytes| (1..SPLIT_BYTES_MIN).contains(&bytes)) {
        add_violation(
            "split_bytes",
            format!("must be at least {SPLIT_BYTES_MIN} (1 MiB), or 0 for the cluster's default"),
        );
    }
    let zones = request.leader_zones.as_ref().map(|leader| &leader.zones);
    if let Some(why) = zones.iter().flat_map(|zones| zones.iter()).find_map(|zone| zone_error(zone)) {
        add_violation("leader_zones", why);
    }
    if zones.is_some_and(|zones| zones.len() > LEADER_ZONES_MAX) {
        add_violation("leader_zones", format!("must be at most {LEADER_ZONES_MAX}"));
    }
    if !violations.is_empty() {
        return Err(ServiceError::Invalid { violations });
    }
    if request.split != 0 {
        keyspace.split = request.split;
    }
    keyspace.split_bytes = request.split_bytes.unwrap_or(keyspace.split_bytes);
    if let Some(zones) = zones {
        keyspace.leader_zones.clone_from(zones);
    }
    Ok(())
}

fn zone_error(zone: &str) -> Option<String> {
    if zone.is_empty() { Some("must not be empty: leave it out".to_owned()) } else { placement::zone_error(zone) }
}

/// Whether a keyspace matches every setting that the request specifies. If so, a client that retries after an unknown
/// outcome can treat the creation as done.
fn matches_request(records: &Records, keyspace: &Keyspace, request: &CreateKeyspaceRequest) -> bool {
    let plan = Plan { request, id: keyspace.keyspace_id, replicas: keyspace.replicas, is_few_by_choice: false };
    let mut shards: Vec<&Shard> =
        records.shards.values().filter(|shard| shard.keyspace_id == keyspace.keyspace_id).collect();
    shards.sort_by(|one, other| one.start.cmp(&other.start));
    let has_default_ranges = plan.kind() == KeyspaceKind::Hash && request.shards == 0;
    let ranges = plan.ranges(0);
    let has_same_ranges = shards.len() == ranges.len()
        && shards.iter().zip(&ranges).all(|(shard, range)| shard.start == *range.start() && shard.end == *range.end());
    let requested = Keyspace { retention_seconds: request.retention_seconds, ..keyspace.clone() };
    keyspace.kind() == plan.kind()
        && keyspace.etcd.is_some() == request.etcd
        && request.fast_failover.is_none_or(|is_on| is_on == keyspace.fast_failover)
        && [request.retention_seconds, initial_retention_seconds(records, &requested)]
            .contains(&keyspace.retention_seconds)
        && (request.replicas == 0 || keyspace.replicas == request.replicas)
        && (has_default_ranges || has_same_ranges)
}

struct Plan<'a> {
    request: &'a CreateKeyspaceRequest,
    id: u32,
    replicas: u32,
    /// Whether the request asks for fewer replicas than the cluster would give it by default.
    is_few_by_choice: bool,
}

impl Plan<'_> {
    fn change(&self, mut cluster: Cluster, mut loads: PlacementCounts) -> Result<(Change, Keyspace), ServiceError> {
        let mut change = Change::default();
        let ranges = self.ranges(self.default_shards(&cluster));
        let voters = usize::try_from(self.replicas).unwrap_or(usize::MAX);
        let remedy = "start, undrain or add nodes, or ask for fewer replicas";
        let too_few = || refused(format!("{voters} replicas need as many active, reachable nodes: {remedy}"));
        let placements = loads.place(self.id, ranges.len(), voters).ok_or_else(too_few)?;
        for (range, spread) in ranges.into_iter().zip(placements) {
            let mut shard = new_shard(cluster.next_shard_id, self.id, &range, &spread);
            if self.is_few_by_choice {
                (shard.fewer_voters, shard.voters) = (true, self.replicas);
            }
            change.put(Record::Shard(shard));
            cluster.next_shard_id += 1;
        }
        let keyspace = Keyspace {
            keyspace_id: self.id,
            name: self.request.name.clone(),
            kind: self.kind().into(),
            replicas: self.replicas,
            retention_seconds: self.request.retention_seconds,
            state: KeyspaceState::Creating.into(),
            epoch: 1,
            split: if self.request.etcd { SplitMode::Off } else { SplitMode::Unspecified }.into(),
            ..Keyspace::default()
        };
        change.put(Record::Cluster(cluster));
        Ok((change, keyspace))
    }

    fn kind(&self) -> KeyspaceKind {
        match self.request.kind() {
            KeyspaceKind::Unspecified | KeyspaceKind::Hash => KeyspaceKind::Hash,
            KeyspaceKind::Range => KeyspaceKind::Range,
        }
    }

    /// Returns the shard count of a hash keyspace that specifies none. Redis pipelines and multi-key commands are
    /// fastest on one shard (ADR 0134).
    fn default_shards(&self, cluster: &Cluster) -> u32 {
        let is_redis = self.request.is_redis_copy || redis_rows::database(&self.request.name).is_some();
        if is_redis { 1 } else { cluster.default_shards }
    }

    /// Returns the key ranges of the initial shards. `default` is the shard count of a hash keyspace that specifies
    /// none.
    fn ranges(&self, default: u32) -> Vec<KeyRange> {
        let id = KeyspaceId(self.id);
        if self.kind() == KeyspaceKind::Range {
            return keys::split_by_keys(id, &self.request.split_keys).unwrap_or_default();
        }
        let shards = if self.request.shards == 0 { default.max(1) } else { self.request.shards };
        keys::split_by_slots(id, u16::try_from(shards).unwrap_or(u16::MAX))
    }
}

/// Returns the replication factor of a keyspace that asks for none. All members count, so that an outage or a drain
/// cannot lower it.
#[must_use]
pub fn default_replicas(members: usize) -> u32 {
    if members >= REPLICAS_DEFAULT as usize { REPLICAS_DEFAULT } else { 1 }
}

fn member_count(records: &Records) -> usize {
    records.nodes.values().filter(|node| is_member(node)).count()
}

/// Returns the replication factor.
fn replicas(records: &Records, request: &CreateKeyspaceRequest) -> u32 {
    match request.replicas {
        0 => default_replicas(member_count(records)),
        asked => asked,
    }
}

fn new_shard(id: u64, keyspace: u32, range: &KeyRange, spread: &ShardPlacement) -> Shard {
    let replicas: Vec<Replica> = (1..)
        .zip(&spread.nodes)
        .map(|(replica_id, node_id)| Replica { replica_id, node_id: *node_id, role: ReplicaRole::Voter.into() })
        .collect();
    let preferred = replicas.iter().find(|replica| replica.node_id == spread.leader);
    Shard {
        shard_id: id,
        keyspace_id: keyspace,
        start: range.start().clone(),
        end: range.end().clone(),
        epoch: 1,
        next_replica_id: replicas.iter().map(|replica| replica.replica_id).max().unwrap_or(0) + 1,
        preferred_leader_replica_id: preferred.map_or(1, |replica| replica.replica_id),
        replicas,
        creating: true,
        ..Shard::default()
    }
}

fn violations(request: &CreateKeyspaceRequest, nodes: usize) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut add_violation =
        |field: &str, description: String| found.push(Violation { field: field.into(), description });
    let name = &request.name;
    if let Some(why) = keyspace_name_error(name) {
        add_violation("name", why);
    }
    if name == SYSTEM_NAME {
        add_violation("name", format!("{SYSTEM_NAME:?} is reserved for the catalog"));
    }
    if request.replicas != 0 && (request.replicas.is_multiple_of(2) || request.replicas > REPLICAS_MAX) {
        add_violation("replicas", format!("must be odd and at most {REPLICAS_MAX}, or 0 for the default"));
    } else if usize::try_from(request.replicas).is_ok_and(|replicas| replicas > nodes) {
        add_violation("replicas", format!("is {}, but only {nodes} active nodes are reachable", request.replicas));
    }
    if let Some(why) = retention_error(request.retention_seconds) {
        add_violation("retention_seconds", why);
    }
    if request.shards > KEYSPACE_SHARDS_MAX || request.split_keys.len() >= KEYSPACE_SHARDS_MAX as usize {
        add_violation("shards", format!("must be at most {KEYSPACE_SHARDS_MAX}"));
    }
    match KeyspaceKind::try_from(request.kind) {
        Err(_) => add_violation("kind", "is not known".to_owned()),
        Ok(KeyspaceKind::Hash | KeyspaceKind::Unspecified) if !request.split_keys.is_empty() => {
            add_violation("split_keys", "are for range keyspaces; a hash keyspace is split evenly".to_owned());
        }
        Ok(KeyspaceKind::Hash | KeyspaceKind::Unspecified) => {}
        Ok(KeyspaceKind::Range) => split_violations(request, &mut add_violation),
    }
    found
}

fn split_violations(request: &CreateKeyspaceRequest, add_violation: &mut impl FnMut(&str, String)) {
    let shards = request.split_keys.len() + 1;
    if request.shards != 0 && usize::try_from(request.shards).is_ok_and(|asked| asked != shards) {
        add_violation("shards", format!("is {}, but {shards} follow from split_keys", request.shards));
    }
    let too_long = |key: &Bytes| key.len() > KEY_BYTES_MAX;
    if request.split_keys.iter().any(too_long) || keys::split_by_keys(KeyspaceId(0), &request.split_keys).is_none() {
        add_violation(
            "split_keys",
            format!("must ascend, be distinct, not empty and at most {KEY_BYTES_MAX} bytes each"),
        );
    }
}

/// Marks a keyspace and its staging keyspace as being deleted. Requests for it are refused from then on.
pub fn delete(records: &Records, name: &str) -> Result<(Change, Keyspace), ServiceError> {
    if name == SYSTEM_NAME {
        return Err(refused("the system keyspace holds the catalog"));
    }
    let found = records.keyspaces.values().find(|keyspace| keyspace.name == name);
    let mut keyspace = found.ok_or_else(|| ServiceError::KeyspaceNotFound { name: name.to_owned() })?.clone();
    let mut change = Change::default();
    if keyspace.state() != KeyspaceState::Deleting {
        keyspace = replacement::deleting(&keyspace);
        change.put(Record::Keyspace(keyspace.clone()));
        for staging in replacement::staging_keyspaces(records, keyspace.keyspace_id) {
            change.put(Record::Keyspace(replacement::deleting(staging)));
        }
        etcd::remember_deletion(cluster(records)?, &keyspace, &mut change);
    }
    Ok((change, keyspace))
}

/// Completes a deletion by removing the keyspace's record, shards and actions. Nodes then destroy their replicas of it.
#[must_use]
pub fn erase(records: &Records, keyspace_id: u32) -> Change {
    let mut change = Change::default();
    let shards = records.shards.values().filter(|shard| shard.keyspace_id == keyspace_id);
    for shard in shards {
        change.delete(RecordKey::Shard(shard.shard_id));
        for action in records.actions.values().filter(|action| action.shard_id == shard.shard_id) {
            change.delete(RecordKey::Action(action.action_id));
        }
    }
    change.delete(RecordKey::Keyspace(keyspace_id));
    change
}

/// Creates the `default` keyspace, once all bootstrap nodes have joined.
pub fn create_default(records: &Records, usable: impl Fn(u64) -> bool, now_ms: u64) -> Result<Change, ServiceError> {
    let request = CreateKeyspaceRequest { name: DEFAULT_NAME.to_owned(), ..Default::default() };
    let (mut change, _) = create(records, &request, usable, now_ms)?;
    let after = change.applied_to(records, kv_proto::timestamp::Timestamp(0));
    change.put(Record::Cluster(Cluster { bootstrap_nodes: 0, ..cluster(&after)? }));
    Ok(change)
}
