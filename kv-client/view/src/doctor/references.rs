//! Doctor rules for references whose target was deleted. The catalog refuses to create them, but earlier releases did
//! (ADR 0123). Only kvctl reports those of users and roles, because listing them needs the permission `manage`.

use std::collections::BTreeSet;

use kv_proto::pb::access::v1::{Role, Tenant, User};
use kv_proto::pb::admin::v1::{Catalog, Keyspace, KeyspaceState};
use kv_proto::words::short_list;

use super::{Finding, Help, Severity, finding, help};
use crate::text::shell_word;

/// The most references that one finding names and repairs.
const REFERENCES_NAMED_MAX: usize = 10;

/// Returns the names of the keyspaces whose tenant was deleted. One catalog has both lists at the same version.
#[must_use]
pub fn orphaned_keyspaces(catalog: &Catalog) -> Vec<String> {
    let tenants: BTreeSet<u64> =
        catalog.tenants.iter().filter(|tenant| !tenant.is_deleted).map(|tenant| tenant.tenant_id).collect();
    let is_orphaned = |keyspace: &&Keyspace| {
        keyspace.tenant_id != 0 && keyspace.state() != KeyspaceState::Deleting && !tenants.contains(&keyspace.tenant_id)
    };
    catalog.keyspaces.iter().filter(is_orphaned).map(|keyspace| keyspace.name.clone()).collect()
}

pub(super) fn orphaned_keyspace(name: &str) -> Finding {
    let what = format!(
        "the tenant of keyspace {name} was deleted while the keyspace was created. Its values were stored without \
         encryption or quota. It accepts no new values, and backups that include it fail"
    );
    let copy = format!("kvctl -k {name} export - | kvctl -k NEW import - --format jsonl");
    finding(Severity::Critical, "keyspace-tenant-missing", format!("keyspace {name}"), what)
        .help("make it a keyspace without a tenant", format!("kvctl keyspace update {name} --detach-tenant"))
        .help(
            "then, if its keys need an encrypted tenant, create another keyspace",
            "kvctl keyspace create NEW --tenant TENANT",
        )
        .help("copy the keys there", copy)
        .help("and delete the keyspace", format!("kvctl keyspace delete {name}"))
}

/// A reference of a user or role whose target was deleted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DanglingReference {
    /// A user has a role that does not exist.
    Role {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// A user belongs to a tenant that has no record.
    Tenant {
        /// The user's name.
        user: String,
    },
    /// A role has grants on a keyspace that does not exist.
    Keyspace {
        /// The role's name.
        role: String,
        /// The id that the keyspace had.
        keyspace_id: u32,
    },
}

impl DanglingReference {
    /// Finds all such references. `roles` includes the built-in role, and `tenants` the deleted ones that have keys.
    #[must_use]
    pub fn find(users: &[User], roles: &[Role], keyspaces: &[Keyspace], tenants: &[Tenant]) -> BTreeSet<Self> {
        let role_names: BTreeSet<&String> = roles.iter().map(|role| &role.name).collect();
        let tenant_ids: BTreeSet<u64> = tenants.iter().map(|tenant| tenant.tenant_id).chain([0]).collect();
        let keyspace_ids: BTreeSet<u32> = keyspaces.iter().map(|keyspace| keyspace.keyspace_id).chain([0]).collect();
        let mut found = BTreeSet::new();
        for user in users {
            let missing = user.roles.iter().filter(|role| !role_names.contains(role));
            found.extend(missing.map(|role| Self::Role { user: user.name.clone(), role: role.clone() }));
            if !tenant_ids.contains(&user.tenant_id) {
                found.insert(Self::Tenant { user: user.name.clone() });
            }
        }
        for role in roles {
            let missing = role.grants.iter().map(|grant| grant.keyspace_id).filter(|id| !keyspace_ids.contains(id));
            found.extend(missing.map(|keyspace_id| Self::Keyspace { role: role.name.clone(), keyspace_id }));
        }
        found
    }

    fn describe(&self) -> String {
        match self {
            Self::Role { user, role } => format!("user {user} has the deleted role {role}"),
            Self::Tenant { user } => format!("user {user} belongs to a deleted tenant"),
            Self::Keyspace { role, keyspace_id } => {
                format!("role {role} has grants on the deleted keyspace #{keyspace_id}")
            }
        }
    }

    fn repair(&self) -> Help {
        match self {
            Self::Role { user, role } => {
                let command = format!("kvctl user update {} --remove-role {}", shell_word(user), shell_word(role));
                help("remove the role", command)
            }
            Self::Tenant { user } => {
                help("remove the tenant", format!("kvctl user update {} --tenant=", shell_word(user)))
            }
            Self::Keyspace { role, keyspace_id } => {
                help("remove the grants", format!("kvctl role revoke {} read,write:#{keyspace_id}", shell_word(role)))
            }
        }
    }
}

/// Returns a warning about missing roles, which only a race leaves, and a note about the other references, which every
/// deletion of a keyspace or tenant left.
#[must_use]
pub fn findings(references: &BTreeSet<DanglingReference>) -> Vec<Finding> {
    let (roles, others): (Vec<_>, Vec<_>) =
        references.iter().partition(|reference| matches!(reference, DanglingReference::Role { .. }));
    let kinds = [
        (
            roles,
            Severity::Warning,
            "user-role-missing",
            "A node of an earlier release would pass on the next such role",
        ),
        (others, Severity::Note, "references-unused", "These references have no effect"),
    ];
    let found = kinds.into_iter().filter(|(references, ..)| !references.is_empty());
    found
        .map(|(references, severity, problem, effect)| {
            let described: Vec<String> = references.iter().map(|reference| reference.describe()).collect();
            let what = format!("{}. {effect}", short_list(&described, REFERENCES_NAMED_MAX));
            let repairs = references.iter().take(REFERENCES_NAMED_MAX).map(|reference| reference.repair());
            finding(severity, problem, "cluster", what).help_all(repairs.collect())
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::access::v1::Grant;

    use super::super::tests::{healthy, names, text};
    use super::*;

    #[test]
    fn a_keyspace_of_a_deleted_tenant_is_critical_until_its_own_deletion_begins() {
        let keyspace = |name: &str, tenant_id, state: KeyspaceState| Keyspace {
            name: name.into(),
            tenant_id,
            state: state.into(),
            ..Keyspace::default()
        };
        let keyspaces = vec![
            keyspace("free", 0, KeyspaceState::Ready),
            keyspace("owned", 1, KeyspaceState::Ready),
            keyspace("orphan", 2, KeyspaceState::Ready),
            keyspace("leaving", 2, KeyspaceState::Deleting),
        ];
        let tenants = vec![Tenant { tenant_id: 1, ..Tenant::default() }];
        let mut facts = healthy();
        facts.orphaned_keyspaces = orphaned_keyspaces(&Catalog { keyspaces, tenants, ..Catalog::default() });
        assert_eq!(names(&facts), ["critical keyspace-tenant-missing keyspace orphan"]);
        assert_eq!(text(&facts, "keyspace-tenant-missing").1[0], "kvctl keyspace update orphan --detach-tenant");
    }

    #[test]
    fn each_dangling_reference_of_a_user_or_role_has_its_repair() {
        let grants = [0, 2, 9].map(|keyspace_id| Grant { keyspace_id, ..Grant::default() }).into();
        let roles = [Role { name: "app".into(), grants, role_id: 1 }];
        let user = |name: &str, role: &str, tenant_id| User {
            name: name.into(),
            roles: vec![role.into()],
            tenant_id,
            ..User::default()
        };
        let users = [user("ann", "app", 0), user("bob b", "gone", 3), user("eve", "app", 4)];
        let tenants = [Tenant { tenant_id: 3, is_deleted: true, ..Tenant::default() }];
        let found = findings(&DanglingReference::find(&users, &roles, &healthy().keyspaces, &tenants));
        let commands = |index: usize| found[index].help.iter().map(|help| &*help.command).collect::<Vec<_>>();
        assert_eq!((found[0].severity, found[1].severity), (Severity::Warning, Severity::Note));
        assert_eq!(commands(0), ["kvctl user update 'bob b' --remove-role gone"]);
        assert_eq!(commands(1), ["kvctl user update eve --tenant=", "kvctl role revoke app read,write:#9"]);
    }
}
