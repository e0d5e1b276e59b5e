//! The planner of `kvctl apply`: a pure function from a file and the cluster's state to an ordered list of changes.
//!
//! Invariants:
//! - fields and sections that the file omits are left as they are;
//! - an object is created before the objects that refer to it, and deleted after them;
//! - after every change, the caller still has the permissions to apply the file again.

use std::collections::BTreeMap;

use kv_client::latest::access::Verb;
use kv_proto::levels::EXPLICIT_RETENTIONS;

use super::change::{Action, Change};
use super::effects::{self, location};
use super::manifest::Manifest;
use super::problem::Problem;
use super::schema::{Kind, Mutability, ObjectId};
use super::state::ClusterState;
use super::value::Fields;

/// The cluster's limit. A dry run cannot check it for several new schedules together.
const SCHEDULES_MAX: usize = 16;

/// Resetting this setting decrypts the cluster, which a file must not cause by omission.
const UNPRUNED_SETTING: &str = "encrypt_at_rest";

/// Returns the changes in execution order. They must not be executed if any problem was added.
pub(super) fn plan(manifest: &Manifest, state: &ClusterState, prune: bool, problems: &mut Vec<Problem>) -> Vec<Change> {
    let mut planner = Planner { manifest, state, after: state.objects.clone(), problems };
    let mut changes: Vec<Change> =
        manifest.objects.iter().filter_map(|(id, object)| planner.declare(id, &object.fields)).collect();
    if prune {
        changes.extend(state.objects.keys().rev().filter_map(|id| planner.prune(id)));
    }
    planner.check_references();
    planner.check_schedules();
    planner.check_caller();
    for change in &mut changes {
        planner.check_tenant_keys(change);
        change.losses = effects::losses(change, state);
        change.notes = effects::notes(change, state);
    }
    changes.sort_by_key(|change| match (&change.id, change.action) {
        // A renamed schedule needs the target of the deleted one.
        ((Kind::Schedule, _), Action::Delete) => 0,
        // A new password ends the caller's login.
        ((Kind::User, name), _) if *name == state.caller.name => 2,
        _ => 1,
    });
    changes
}

struct Planner<'a> {
    manifest: &'a Manifest,
    state: &'a ClusterState,
    /// The cluster's objects after the changes planned so far.
    after: BTreeMap<ObjectId, Fields>,
    problems: &'a mut Vec<Problem>,
}

impl Planner<'_> {
    fn declare(&mut self, id: &ObjectId, declared: &Fields) -> Option<Change> {
        let change = match self.state.objects.get(id) {
            Some(before) => self.update(id, before, declared)?,
            None => Change::new(Action::Create, id, Fields::default(), declared.clone()),
        };
        if change.changed.flag("encrypted") && !self.state.has_cluster_secret {
            let why = "encryption needs a cluster secret: see `kvctl cluster-secret`";
            self.problems.push(self.manifest.problem(id, "encrypted", why));
        }
        if change.changed.flag("etcd") {
            self.check_new_etcd_keyspace(id, declared);
        }
        if id.0 == Kind::Keyspace && change.action == Action::Update && self.has_encrypted_tenant(&change.changed) {
            let why = "an existing keyspace cannot get an encrypted tenant: create another keyspace, and copy the keys";
            self.problems.push(self.manifest.problem(id, "tenant", why));
        }
        if let Some(name) = change.changed.text("etcd_keyspace").filter(|name| !name.is_empty()) {
            self.check_users_etcd_keyspace(id, name);
        }
        self.after.insert(id.clone(), change.after());
        Some(change)
    }

    /// Tenants are planned before keyspaces, so this includes a tenant that the file creates.
    fn has_encrypted_tenant(&self, keyspace: &Fields) -> bool {
        let tenant = (Kind::Tenant, keyspace.text("tenant").unwrap_or_default().to_owned());
        self.after.get(&tenant).is_some_and(|tenant| tenant.flag("encrypted"))
    }

    /// Checks the fields that the dry run of the creation does not see.
    fn check_new_etcd_keyspace(&mut self, id: &ObjectId, declared: &Fields) {
        let is_encrypted = self.has_encrypted_tenant(declared);
        let one_shard = "an etcd keyspace has one shard: remove this field";
        let rules = [
            (declared.number("retention") == Some(0), "retention", "an etcd keyspace needs history: set at least 1s"),
            (declared.text("split") == Some("auto"), "split", one_shard),
            (declared.number("split_size").unwrap_or(0) > 0, "split_size", one_shard),
            (is_encrypted, "tenant", "an etcd keyspace cannot have an encrypted tenant: use encryption at rest"),
        ];
        for (_, field, why) in rules.into_iter().filter(|(is_broken, ..)| *is_broken) {
            self.problems.push(self.manifest.problem(id, field, why));
        }
    }

    /// Keyspaces are planned before users, and an etcd keyspace is never pruned.
    fn check_users_etcd_keyspace(&mut self, user: &ObjectId, name: &str) {
        let why = match self.after.get(&(Kind::Keyspace, name.to_owned())) {
            Some(keyspace) if keyspace.flag("etcd") => return,
            Some(_) => "is not an etcd keyspace: name one that is created with `etcd: true`",
            None => "is neither in the file nor in the cluster",
        };
        self.problems.push(self.manifest.problem(user, "etcd_keyspace", format!("keyspace {name:?} {why}")));
    }

    fn update(&mut self, id: &ObjectId, before: &Fields, declared: &Fields) -> Option<Change> {
        let mut changed = Fields::default();
        for (&field, value) in &declared.0 {
            // An explicit 0 differs from the default, because consumer groups leave it as it is.
            let is_default = field == "retention"
                && self.state.feature_level >= EXPLICIT_RETENTIONS
                && self.state.default_retentions.contains(id);
            match (id.0.mutability(field), before.0.get(field)) {
                (_, Some(current)) if current == value && !is_default => {}
                (Mutability::Initial, _) => {}
                (Mutability::FixedOnceSet, Some(_)) if before.text(field) == Some("") => {
                    changed.0.insert(field, value.clone());
                }
                (Mutability::Fixed | Mutability::FixedOnceSet, Some(current)) => {
                    let why = format!("is {current} and cannot change to {value}: create another {}", id.0.noun());
                    self.problems.push(self.manifest.problem(id, field, why));
                }
                (Mutability::Fixed | Mutability::FixedOnceSet | Mutability::Mutable, _) => {
                    drop(changed.0.insert(field, value.clone()))
                }
            }
        }
        (!changed.0.is_empty()).then(|| Change::new(Action::Update, id, before.clone(), changed))
    }

    fn prune(&mut self, id: &ObjectId) -> Option<Change> {
        let is_unlisted = self.manifest.sections.contains_key(&id.0) && !self.manifest.objects.contains_key(id);
        let is_protected = self.state.protected.contains(id) || (id.0 == Kind::Setting && id.1 == UNPRUNED_SETTING);
        if !is_unlisted || is_protected {
            return None;
        }
        let before = self.after.remove(id)?;
        Some(Change::new(Action::Delete, id, before, Fields::default()))
    }

    /// Nodes of earlier releases destroy the keys of a tenant that is deleted.
    fn check_tenant_keys(&mut self, change: &Change) {
        if effects::deletes_tenant_with_keys(change, self.state) && !self.state.keeps_tenant_keys {
            let why = "--prune would delete it, and at its feature level the cluster would destroy its encryption keys, \
                       which its backups need: keep it in the file until `kvctl upgrade finish` has raised the level, or \
                       destroy the keys first with `kvctl tenant erase`";
            self.problems.push(self.manifest.problem(&change.id, "", why));
        }
    }

    fn check_references(&mut self) {
        for (id, fields) in &self.after {
            for (field, target) in references(fields).filter(|(_, target)| !self.after.contains_key(target)) {
                if self.state.objects.contains_key(&target) {
                    let why = format!("--prune would delete it, but {} {:?} refers to it", id.0.noun(), id.1);
                    self.problems.push(self.manifest.problem(&target, "", why));
                } else if self.manifest.objects.contains_key(id) {
                    let why = format!("{} {:?} is neither in the file nor in the cluster", target.0.noun(), target.1);
                    self.problems.push(self.manifest.problem(id, field, why));
                }
            }
        }
    }

    /// Schedules are replaced one at a time, so a target must be free both before and after the changes.
    fn check_schedules(&mut self) {
        let schedules: Vec<_> = self.after.iter().filter(|(id, _)| id.0 == Kind::Schedule).collect();
        for &(id, fields) in schedules.iter().filter(|(id, _)| self.manifest.objects.contains_key(*id)) {
            if schedules.len() > SCHEDULES_MAX {
                let why = format!("a cluster has at most {SCHEDULES_MAX} schedules");
                self.problems.push(self.manifest.problem(id, "", why));
                return;
            }
            for &(other, after) in schedules.iter().filter(|(other, _)| *other != id) {
                let before = self.state.objects.get(other).unwrap_or(after);
                if [location(before), location(after)].contains(&location(fields)) {
                    let why = format!("schedule {:?} has the same target: choose another directory or prefix", other.1);
                    self.problems.push(self.manifest.problem(id, "target", why));
                }
            }
        }
    }

    /// For each permission that `apply` needs, one of the caller's roles must grant it throughout.
    fn check_caller(&mut self) {
        let caller = &self.state.caller;
        let user = (Kind::User, caller.name.clone());
        let roles_in = |objects: &BTreeMap<ObjectId, Fields>| objects.get(&user).map(|fields| fields.names("roles"));
        let removed = &roles_in(&self.state.objects).unwrap_or_default() - &roles_in(&self.after).unwrap_or_default();
        for (verb, word) in [(Verb::Manage, "manage"), (Verb::Observe, "observe")] {
            let grants = |fields: &Fields| fields.grants().iter().any(|grant| grant.verb == i32::from(verb));
            let roles = caller.roles.iter().map(|role| (Kind::Role, role.clone()));
            let granting: Vec<_> = roles.filter(|role| self.state.objects.get(role).is_some_and(grants)).collect();
            let remains = |role: &ObjectId| !removed.contains(&role.1) && self.after.get(role).is_some_and(grants);
            if let Some(role) = granting.first().filter(|_| !granting.iter().any(remains)) {
                let (id, field) = if removed.contains(&role.1) { (&user, "roles") } else { (role, "grants") };
                let why = format!(
                    "you would lose the {word} permission of role {:?}: keep it in the file, or apply the file as \
                     another user",
                    role.1
                );
                self.problems.push(self.manifest.problem(id, field, why));
                return;
            }
        }
    }
}

/// Returns the objects that these fields name, each with the field that names it.
fn references(fields: &Fields) -> impl Iterator<Item = (&'static str, ObjectId)> {
    let tenant = fields.text("tenant").filter(|name| !name.is_empty());
    let granted = fields.grants().into_iter().map(|grant| grant.keyspace).filter(|name| !name.is_empty());
    granted
        .map(|name| ("grants", (Kind::Keyspace, name)))
        .chain(tenant.map(|name| ("tenant", (Kind::Tenant, name.to_owned()))))
        .chain(fields.names("roles").into_iter().map(|name| ("roles", (Kind::Role, name))))
        .chain(fields.names("keyspaces").into_iter().map(|name| ("keyspaces", (Kind::Keyspace, name))))
}
