//! A seeded property test: two edits that are planned from one version of the catalog, and both committed, leave no
//! reference without its target. Also the repairs of the references that earlier releases left.

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records, runs};
use kv_node_catalog::references::{ReferenceError, enforce};
use kv_proto::errors::ServiceError;
use kv_proto::levels::{ADDED_TENANTS, NEWEST};
use kv_proto::pb::access::v1::{NamedGrant, SaveRoleRequest, SaveTenantRequest, SaveUserRequest, Verb};
use kv_proto::pb::admin::v1::{
    AddLearnerRequest, CreateKeyspaceRequest, KeyspaceState, MergeShardsRequest, Shard, UpdateKeyspaceRequest,
};
use kv_proto::timestamp::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::super::{access, actions, keyspaces, merges, tenants};
use super::{join, one_node};

const NOW_MS: u64 = 1000;
const PAIRS_PER_HISTORY: usize = 400;

/// Few names, so that edits meet and names are used again. A new `default` also has the id of the previous one.
const NAMES: [&str; 2] = ["default", "other"];

type Plan = Result<Change, ServiceError>;

/// Turns a planned change into the one that is proposed.
type Completion = fn(&Records, &Change) -> Result<Change, ReferenceError>;

fn cluster() -> Records {
    let (mut records, _) = join(&one_node(), 2, "a:2");
    records.cluster.as_mut().unwrap().feature_level = NEWEST;
    records
}

fn tenant(records: &Records, name: &str, sealed: bool) -> Plan {
    let request = SaveTenantRequest { name: name.into(), create: true, sealed, ..Default::default() };
    Ok(tenants::save(records, &request)?.0)
}

fn keyspace(records: &Records, request: &CreateKeyspaceRequest) -> Plan {
    Ok(keyspaces::create(records, request, |_| true, NOW_MS)?.0)
}

fn keyspace_of(records: &Records, name: &str, tenant: &str) -> Plan {
    keyspace(records, &CreateKeyspaceRequest { name: name.into(), tenant: tenant.into(), ..Default::default() })
}

fn read(keyspace: &str) -> Vec<NamedGrant> {
    vec![NamedGrant { verbs: vec![Verb::Read.into()], keyspace: keyspace.into(), ..Default::default() }]
}

/// Creates the role if it is missing.
fn role(records: &Records, name: &str, add: Vec<NamedGrant>, remove: Vec<NamedGrant>) -> Plan {
    let create = records.roles.values().all(|role| role.name != name);
    Ok(access::save_role(records, &SaveRoleRequest { name: name.into(), create, add, remove })?.0)
}

/// Creates the user if it is missing.
fn user(records: &Records, name: &str, request: SaveUserRequest) -> Plan {
    let create = records.users.values().all(|user| user.name != name);
    Ok(access::save_user(records, &SaveUserRequest { name: name.into(), create, ..request })?.0)
}

fn with_role(name: &str) -> SaveUserRequest {
    SaveUserRequest { add_roles: vec![name.into()], ..Default::default() }
}

fn update(records: &Records, name: &str, request: UpdateKeyspaceRequest) -> Plan {
    Ok(keyspaces::update(records, &UpdateKeyspaceRequest { name: name.into(), ..request }, NOW_MS)?.0)
}

fn add_tenant(records: &Records, name: &str, tenant: &str) -> Plan {
    update(records, name, UpdateKeyspaceRequest { tenant: Some(tenant.into()), ..Default::default() })
}

fn pick<T>(random: &mut StdRng, mut among: impl ExactSizeIterator<Item = T>) -> Option<T> {
    let index = random.random_range(0..among.len().max(1));
    among.nth(index)
}

/// Plans a random request or step of the controller. Returns `None` if it is refused.
fn random_edit(records: &Records, random: &mut StdRng) -> Option<Change> {
    let name = pick(random, NAMES.into_iter())?;
    let other = pick(random, NAMES.into_iter())?;
    let tenant_id = pick(random, records.tenants.keys().copied()).unwrap_or(0);
    let keyspace_id = pick(random, records.keyspaces.keys().copied())?;
    let shard_id = pick(random, records.shards.keys().copied())?;
    let etcd = |name: String| CreateKeyspaceRequest { name, etcd: true, ..Default::default() };
    let planned = match random.random_range(0..23) {
        0 => tenant(records, name, random.random()),
        1 => tenants::add_key(records, tenant_id, random.random(), false).map(|(change, _)| change),
        2 => tenants::erase(records, name).map(|(change, _)| change),
        3 | 4 => tenants::delete(records, name).map(|(change, _)| change),
        5 | 6 => keyspace_of(records, name, other).or_else(|_| add_tenant(records, name, other)),
        7 => keyspace(records, &etcd(name.into())),
        8 => {
            let staging = etcd(format!("{other}-staging"));
            keyspace(records, &CreateKeyspaceRequest { replaces_keyspace_id: keyspace_id, ..staging })
        }
        9 => {
            let pause = UpdateKeyspaceRequest { pause_for_keyspace_id: Some(keyspace_id), ..Default::default() };
            let swap = UpdateKeyspaceRequest { replace_with_keyspace_id: Some(keyspace_id), ..Default::default() };
            update(records, name, swap).or_else(|_| update(records, name, pause))
        }
        10 => keyspaces::delete(records, name).map(|(change, _)| change),
        11 | 12 => {
            let deleted = records.keyspaces.values().find(|keyspace| keyspace.state() == KeyspaceState::Deleting)?;
            Ok(keyspaces::erase(records, deleted.keyspace_id))
        }
        13 => role(records, name, read(other), Vec::new()),
        14 => role(records, name, Vec::new(), Vec::new()),
        15 => access::delete_role(records, name),
        16 => user(records, name, with_role(other)),
        17 => user(records, name, SaveUserRequest { tenant: Some(other.into()), ..Default::default() }),
        18 => access::delete_user(records, name),
        19 => Ok(elect_leaders(records)),
        20 => merges::merge(records, &MergeShardsRequest { shard_id, epoch: 0 }, "", NOW_MS).map(|(change, _)| change),
        21 => {
            let request = AddLearnerRequest { shard_id, node_id: random.random_range(1..=2), epoch: 0 };
            actions::add_learner(records, &request, NOW_MS).map(|(change, _)| change)
        }
        _ => {
            let action = records.actions.values().find(|action| runs(action) && action.shard_id == shard_id)?;
            actions::cancel(records, action.action_id, NOW_MS).map(|(change, _)| change)
        }
    };
    planned.ok().filter(|change| !change.is_empty())
}

fn elect_leaders(records: &Records) -> Change {
    let mut change = Change::default();
    for shard in records.shards.values().filter(|shard| shard.creating) {
        change.put(Record::Shard(Shard { creating: false, ..shard.clone() }));
    }
    change
}

/// Returns the kinds of references that lack their target. It shares no code with the catalog's own check.
fn dangling(records: &Records) -> BTreeSet<&'static str> {
    let lacks_keyspace = |id: u32| id != 0 && !records.keyspaces.contains_key(&id);
    let lacks_shard = |id: u64| id != 0 && !records.shards.contains_key(&id);
    let lacks_role = |name: &String| records.roles.values().all(|role| role.name != *name);
    let is_deleted = |id: u64| id != 0 && records.tenants.get(&id).is_none_or(|tenant| tenant.is_deleted);
    let mut stagings = records.keyspaces.values().filter(|one| one.state() != KeyspaceState::Deleting);
    let mut running = records.actions.values().filter(|action| runs(action));
    let mut grants = records.roles.values().flat_map(|role| &role.grants);
    let mut members = records.users.values().filter(|user| user.tenant_id != 0);
    let checks = [
        ("a keyspace's tenant", records.keyspaces.values().any(|keyspace| is_deleted(keyspace.tenant_id))),
        ("a shard's keyspace", records.shards.values().any(|shard| lacks_keyspace(shard.keyspace_id))),
        ("a replaced keyspace", stagings.any(|one| lacks_keyspace(one.etcd.unwrap_or_default().replaces_keyspace_id))),
        (
            "an action's shard",
            running.any(|action| lacks_shard(action.shard_id) || lacks_shard(action.merged_shard_id)),
        ),
        ("a grant's keyspace", grants.any(|grant| lacks_keyspace(grant.keyspace_id))),
        ("a user's role", records.users.values().flat_map(|user| &user.roles).any(lacks_role)),
        ("a user's tenant", members.any(|user| !records.tenants.contains_key(&user.tenant_id))),
    ];
    checks.into_iter().filter_map(|(kind, is_dangling)| is_dangling.then_some(kind)).collect()
}

/// Applies a change that was planned from `base` as the state machine does: only if its conditions hold.
fn commit(records: &mut Records, base: &Records, change: &Change) -> bool {
    let holds = change.conditions(base) == change.conditions(records);
    if holds {
        *records = change.applied_to(records, Timestamp(records.version + 1));
    }
    holds
}

/// Commits pairs of edits. Returns the kinds of references that lost their target, and how often both edits applied.
fn run_history(seed: u64, complete: Completion) -> (BTreeSet<&'static str>, usize) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut records = cluster();
    let mut found = BTreeSet::new();
    let mut applied_pairs = 0;
    for _ in 0..PAIRS_PER_HISTORY {
        let base = records.clone();
        let mut applied = 0;
        for _ in 0..2 {
            let planned = std::iter::repeat_with(|| random_edit(&base, &mut random)).flatten().next().unwrap();
            // The planners refuse with a remedy of their own, so a refusal here could block the controller forever.
            let change = complete(&base, &planned).unwrap_or_else(|error| panic!("TEST_SEED={seed}: {error}"));
            applied += usize::from(commit(&mut records, &base, &change));
            found.extend(dangling(&records));
        }
        assert!(applied > 0, "TEST_SEED={seed}: the first edit has no rival");
        applied_pairs += applied / 2;
    }
    (found, applied_pairs)
}

#[test]
fn no_pair_of_edits_leaves_a_reference_without_its_target() {
    for number in 0..kv_tier::choose(25, 2000) {
        let seed = kv_tier::seed().wrapping_add(number);
        let (found, applied_pairs) = run_history(seed, enforce);
        assert!(found.is_empty(), "TEST_SEED={seed} loses {found:?}");
        assert!(applied_pairs > PAIRS_PER_HISTORY / 10, "TEST_SEED={seed}: only {applied_pairs} pairs applied");
    }
}

#[test]
fn the_histories_break_references_if_the_catalog_does_not_enforce_them() {
    let mut missing = BTreeSet::from([
        "a keyspace's tenant",
        "a replaced keyspace",
        "an action's shard",
        "a grant's keyspace",
        "a user's role",
        "a user's tenant",
    ]);
    let finds_all = (0..1000).any(|seed| {
        missing = &missing - &run_history(seed, |_, change| Ok(change.clone())).0;
        missing.is_empty()
    });
    assert!(finds_all, "no history loses {missing:?}");
}

/// Plans and commits one edit.
fn apply(records: &mut Records, plan: impl FnOnce(&Records) -> Plan) {
    let change = enforce(records, &plan(records).unwrap()).unwrap();
    *records = change.applied_to(records, Timestamp(records.version + 1));
}

/// Returns a catalog with the encrypted tenant `acme`, its keyspace `default`, and a user whose role may read that.
fn with_references() -> Records {
    let mut records = cluster();
    apply(&mut records, |records| tenant(records, "acme", true));
    apply(&mut records, |records| Ok(tenants::add_key(records, 1, 7, false)?.0));
    apply(&mut records, |records| keyspace_of(records, "default", "acme"));
    apply(&mut records, |records| role(records, "reader", read("default"), Vec::new()));
    apply(&mut records, |records| user(records, "ann", with_role("reader")));
    records
}

#[test]
fn a_change_that_no_planner_has_checked_is_refused() {
    let records = with_references();
    let refusal = |change: &Change| enforce(&records, change).unwrap_err().to_string();
    let without = |key| Change::default().delete(key).clone();
    assert_eq!(
        refusal(&without(RecordKey::Tenant(1))),
        "the change would leave keyspace \"default\" without its tenant"
    );
    assert_eq!(refusal(&without(RecordKey::Keyspace(2))), "the change would leave shard 2 without its keyspace");
    let stray = Record::Shard(Shard { shard_id: 9, keyspace_id: 9, ..Shard::default() });
    assert_eq!(refusal(Change::default().put(stray)), "the change would leave shard 9 without its keyspace");
}

#[test]
fn a_new_role_or_default_keyspace_inherits_nothing_from_a_deleted_one() {
    let mut records = with_references();
    records.remove(RecordKey::Role(2));
    apply(&mut records, |records| role(records, "reader", read("default"), Vec::new()));
    assert!(records.users[&3].roles.is_empty());

    records = keyspaces::erase(&records, 2).applied_to(&records, Timestamp(records.version + 1));
    apply(&mut records, |records| keyspace_of(records, "default", ""));
    assert!(records.keyspaces.contains_key(&2) && records.roles[&4].grants.is_empty());
}

#[test]
fn a_grant_on_a_deleted_keyspace_is_revoked_by_its_id() {
    let mut records = with_references();
    for refused in ["#0", "#2"] {
        assert!(role(&records, "reader", Vec::new(), read(refused)).is_err(), "{refused}");
    }
    records = keyspaces::erase(&records, 2).applied_to(&records, Timestamp(records.version + 1));
    apply(&mut records, |records| role(records, "reader", Vec::new(), read("#2")));
    assert!(dangling(&records).is_empty());
}

#[test]
fn a_deleted_tenant_returns_only_after_its_keyspace_was_detached() {
    let mut records = with_references();
    let detach = |records: &Records| {
        update(records, "default", UpdateKeyspaceRequest { detach_tenant: Some(true), ..Default::default() })
    };
    assert!(detach(&records).unwrap_err().to_string().contains("belongs to tenant \"acme\""));
    records.tenants.get_mut(&1).unwrap().is_deleted = true;
    // Its keys would make the plaintext values of the keyspace unreadable.
    let refused = enforce(&records, &tenant(&records, "acme", true).unwrap());
    assert!(matches!(refused, Err(ReferenceError::Inherited { .. })), "{refused:?}");
    apply(&mut records, detach);
    assert!(dangling(&records).is_empty());
    apply(&mut records, |records| tenant(records, "acme", true));
    assert_eq!((records.keyspaces[&2].tenant_id, records.tenants[&1].is_deleted), (0, false));
}

#[test]
fn only_a_keyspace_without_a_tenant_gets_one_and_never_an_encrypted_one() {
    let mut records = with_references();
    apply(&mut records, |records| keyspace_of(records, "other", ""));
    apply(&mut records, |records| tenant(records, "shop", false));
    let refusal =
        |records: &Records, name: &str, tenant: &str| add_tenant(records, name, tenant).unwrap_err().to_string();
    assert!(refusal(&records, "other", "acme").contains("is encrypted"));
    assert!(refusal(&records, "other", "").contains("must name a tenant"));
    assert!(refusal(&records, "default", "shop").contains("already belongs to tenant \"acme\""));
    assert!(matches!(add_tenant(&records, "other", "missing"), Err(ServiceError::NotFound { .. })));
    let mut old = records.clone();
    old.cluster.as_mut().unwrap().feature_level = ADDED_TENANTS - 1;
    assert!(refusal(&old, "other", "shop").contains("kvctl upgrade finish"));

    apply(&mut records, |records| add_tenant(records, "other", "shop"));
    assert!(add_tenant(&records, "other", "shop").unwrap().is_empty(), "a repetition changes nothing");
    assert!(tenants::delete(&records, "shop").unwrap_err().to_string().contains("still has keyspaces: other"));
}

#[test]
fn a_staging_keyspace_gets_no_tenant_of_its_own() {
    let mut records = cluster();
    let etcd = |name: &str| CreateKeyspaceRequest { name: name.into(), etcd: true, ..Default::default() };
    apply(&mut records, |records| tenant(records, "shop", false));
    apply(&mut records, |records| keyspace(records, &etcd("store")));
    let store = records.keyspaces.values().find(|keyspace| keyspace.name == "store").unwrap();
    let staging = CreateKeyspaceRequest { replaces_keyspace_id: store.keyspace_id, ..etcd("store-staging") };
    apply(&mut records, |records| keyspace(records, &staging));

    let refusal = add_tenant(&records, "store-staging", "shop").unwrap_err().to_string();
    assert!(refusal.contains("will replace another keyspace"), "{refusal}");
    assert!(!add_tenant(&records, "store", "shop").unwrap().is_empty());
}
