//! Rechecks a user's permission atomically with an administrative change to the catalog, so that a concurrent
//! revocation cannot be bypassed (a time-of-check to time-of-use race).

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use kv_node_catalog::access::Access;
use kv_node_catalog::{Change, RecordKey, Records};
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::{SecurityMode, Verb};

use super::caller::{CallerPermissions, unknown};

/// The permission under which a request was admitted. The catalog leader checks it again when it commits the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PermissionGuard {
    /// The user that sent the request.
    pub user_id: u64,
    /// The required cluster-wide permission.
    pub verb: Verb,
}

/// Formats the value of the `kv-warrant` header of a forwarded request.
impl fmt::Display for PermissionGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.user_id, i32::from(self.verb))
    }
}

impl FromStr for PermissionGuard {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (user, verb) = text.split_once('/').ok_or(())?;
        let verb: i32 = verb.parse().map_err(|_| ())?;
        Ok(Self { user_id: user.parse().map_err(|_| ())?, verb: Verb::try_from(verb).map_err(|_| ())? })
    }
}

impl PermissionGuard {
    /// Fails if the permission was revoked. Otherwise makes `change` conditional on the user and its roles staying
    /// unchanged.
    pub fn bind(&self, records: &Records, change: &mut Change) -> Result<(), ServiceError> {
        let gone = || unknown("the user was deleted");
        let user = records.users.get(&self.user_id).ok_or_else(gone)?;
        let roles: Vec<_> = records.roles.values().filter(|role| user.roles.contains(&role.name)).cloned().collect();
        let access = Access::new(SecurityMode::Required, std::slice::from_ref(user), &roles);
        let principal = access.user(self.user_id).ok_or_else(gone)?;
        CallerPermissions::Bound(Arc::clone(principal))
            .may(self.verb, "make this change: the permission was revoked")?;
        change.watch(RecordKey::User(self.user_id));
        roles.iter().for_each(|role| _ = change.watch(RecordKey::Role(role.role_id)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::access::v1::{Grant, Role, User};

    use super::*;

    #[test]
    fn a_change_commits_only_if_its_permission_still_holds() {
        let guard = PermissionGuard { user_id: 7, verb: Verb::Manage };
        assert_eq!(guard.to_string().parse(), Ok(guard));
        let grant = |verb: Verb| Grant { verbs: vec![verb.into()], ..Grant::default() };
        let role = |verb| Role { name: "chief".into(), role_id: 2, grants: vec![grant(verb)] };
        let user = User { user_id: 7, roles: vec!["chief".into()], ..User::default() };
        let mut records = Records::default();
        records.users.insert(7, user);
        records.roles.insert(2, role(Verb::Manage));
        let mut change = Change::default();
        guard.bind(&records, &mut change).unwrap();
        assert_ne!(change, Change::default(), "whoever changes user or role meanwhile makes it fail");
        let refusal = |records: &Records| guard.bind(records, &mut Change::default()).unwrap_err();
        records.roles.insert(2, role(Verb::Operate));
        assert!(matches!(refusal(&records), ServiceError::PermissionDenied { .. }));
        records.users.clear();
        assert!(matches!(refusal(&records), ServiceError::Unauthenticated { .. }));
    }
}
