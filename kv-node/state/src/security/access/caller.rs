//! The identity behind a request, and its current permissions.
//!
//! Invariants: [`Caller::permissions`] is the one check that a credential is still valid: against the newest catalog, the
//! clock and the keys that the node trusts. Every call repeats it, and so does every stream when the catalog changes or
//! [`Caller::lapsed`] completes.
//!
//! Not here: parsing and verifying credentials (kv-node-listeners, `credentials`).

use std::sync::Arc;

use futures::future::BoxFuture;
use kv_net::tls::validity::{Lapse, Validity};
use kv_node_catalog::access::{Access, Principal};
use kv_node_catalog::rights::Permissions;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{CONSUMER_PREFIX, LOCK_PREFIX};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::access::v1::{Key, User, Verb};

use crate::security::access::credentials::{ExternalProof, UserCredential, is_same};
use crate::security::access::denial::{AccessError, KeyDenial};

/// The identity of a request's sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Caller {
    /// A client without credentials.
    #[default]
    Anonymous,
    /// A client whose credentials were rejected for this reason.
    Rejected(String),
    /// Another node of the cluster.
    Node,
    /// An administrator who holds the cluster secret.
    Operator,
    /// A user.
    User(UserCredential),
}

/// A caller's permissions under one version of the catalog.
#[derive(Clone, Debug)]
pub enum CallerPermissions {
    /// Every operation is allowed.
    Free,
    /// Only operations that the user's roles grant are allowed.
    Bound(Arc<Principal>),
}

/// The keyspace of a permission check.
#[derive(Clone, Copy, Debug)]
pub struct NamedKeyspace<'a> {
    /// The id, to which grants refer.
    pub id: u32,
    /// The name, for the message of a denial.
    pub name: &'a str,
}

/// The keys that an operation accesses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyScope<'a> {
    /// One key.
    Key(&'a [u8]),
    /// All keys of a range.
    Range(KeyRange),
    /// No particular key: a grant on any part of the keyspace suffices.
    Some,
    /// An internal operation that only nodes may request.
    NodesOnly,
}

impl KeyScope<'_> {
    /// Whether `rights` allow `verb` on these keys. A grant on a prefix includes the locks and consumer groups whose
    /// names begin with it.
    #[must_use]
    pub fn is_granted(&self, rights: &Permissions, verb: Verb, keyspace: u32) -> bool {
        let allows = |reach: &KeyScope<'_>| match reach {
            KeyScope::Key(key) => rights.allow_key(verb, keyspace, key),
            KeyScope::Range(range) => rights.allow_range(verb, keyspace, range),
            KeyScope::Some => rights.allow_some(verb, keyspace),
            KeyScope::NodesOnly => false,
        };
        allows(self) || self.by_name().is_some_and(|by_name| allows(&by_name))
    }

    /// Strips the reserved prefix from the keys of locks and consumer groups, because grants apply to their names.
    fn by_name(&self) -> Option<KeyScope<'_>> {
        [LOCK_PREFIX, CONSUMER_PREFIX].into_iter().map(str::as_bytes).find_map(|prefix| match self {
            Self::Key(key) => key.strip_prefix(prefix).map(KeyScope::Key),
            Self::Range(range) => {
                let start = range.start().slice_ref(range.start().strip_prefix(prefix)?);
                let end = range.end().slice_ref(range.end().strip_prefix(prefix)?);
                KeyRange::new(start, end).map(KeyScope::Range)
            }
            Self::Some | Self::NodesOnly => None,
        })
    }
}

const AUTHENTICATION_REQUIRED: &str = "this cluster requires authentication: configure the client with TLS and an API key or password; for kvctl, \
 run `kvctl login` or put an API key in KV_TOKEN_FILE";

impl Caller {
    /// Returns the caller's name for the audit log.
    #[must_use]
    pub fn name(&self, access: &Access) -> String {
        let user = match self {
            Self::Anonymous | Self::Rejected(_) => return "anyone".to_owned(),
            Self::Node => return "node".to_owned(),
            Self::Operator => return "operator".to_owned(),
            Self::User(UserCredential::Token(login)) => access.user(login.user_id),
            Self::User(UserCredential::Key { id, .. }) => access.key(id).map(|(user, _)| user),
            Self::User(UserCredential::Named { name, roles, .. }) => return access.audit_name(name, !roles.is_empty()),
        };
        user.map_or_else(|| "a user that is gone".to_owned(), |principal| format!("user {}", principal.user.name))
    }

    /// Returns the caller's permissions under this version of the catalog. Fails if its credentials are missing or no
    /// longer valid.
    #[inline]
    pub fn permissions(&self, access: &Access, now_ms: fn() -> u64) -> Result<CallerPermissions, ServiceError> {
        match self {
            Self::Node | Self::Operator => Ok(CallerPermissions::Free),
            Self::Rejected(why) => Err(unknown(why)),
            Self::Anonymous if access.is_required() => Err(unknown(AUTHENTICATION_REQUIRED)),
            Self::Anonymous => Ok(CallerPermissions::Free),
            Self::User(credential) => user(credential, access, now_ms).map(CallerPermissions::Bound),
        }
    }

    /// Waits until the credentials end without a change of the catalog: they expire, or their signing key is withdrawn.
    pub fn lapsed(&self, access: &Access, now_ms: fn() -> u64) -> BoxFuture<'static, ()> {
        let validity = match self {
            Self::Anonymous | Self::Rejected(_) | Self::Node | Self::Operator => None,
            Self::User(UserCredential::Token(login)) => Some(login.validity.clone()),
            Self::User(UserCredential::Named { validity, .. }) => Some(validity.clone()),
            Self::User(UserCredential::Key { id, .. }) => access.key(id).map(|(_, key)| key_validity(key)),
        };
        match validity.filter(|validity| *validity != Validity::UNLIMITED) {
            Some(validity) => Box::pin(validity.ended(now_ms)),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Returns the catalog's records of the caller's user and API key, without checking its credentials. A caller whose
    /// roles come from an identity provider has none.
    #[must_use]
    pub fn records<'a>(&self, access: &'a Access) -> Option<(&'a User, Option<&'a Key>)> {
        let Self::User(credential) = self else { return None };
        let principal = match credential {
            UserCredential::Key { id, .. } => return access.key(id).map(|(owner, key)| (&owner.user, Some(key))),
            UserCredential::Token(login) => access.user(login.user_id),
            UserCredential::Named { name, roles, .. } => access.user_by_name(name).filter(|_| roles.is_empty()),
        };
        principal.map(|principal| (&principal.user, None))
    }

    /// Whether the credentials name a user, password or key that only a later version of the catalog could have.
    #[must_use]
    pub fn may_be_newer_than(&self, access: &Access) -> bool {
        match self {
            Self::Anonymous | Self::Rejected(_) | Self::Node | Self::Operator => false,
            Self::User(UserCredential::Token(login)) => {
                access.user(login.user_id).is_none_or(|known| known.user.password_version < login.password_version)
            }
            Self::User(UserCredential::Named { name, roles, .. }) => {
                roles.is_empty() && access.user_by_name(name).is_none()
            }
            Self::User(UserCredential::Key { id, .. }) => access.key(id).is_none(),
        }
    }
}

fn key_validity(key: &Key) -> Validity {
    Validity { expires_ms: if key.expires_ms == 0 { Validity::NEVER } else { key.expires_ms }, signer: None }
}

fn external_lapse(proof: ExternalProof, lapse: Lapse) -> ServiceError {
    unknown(match (proof, lapse) {
        (ExternalProof::Jwt, Lapse::Expired) => "the token has expired: get a new one",
        (ExternalProof::Jwt, Lapse::SignerWithdrawn) => "the token's key was removed from jwks_file: get a new token",
        (ExternalProof::Certificate, Lapse::Expired) => "the client certificate has expired: connect with a new one",
        (ExternalProof::Certificate, Lapse::SignerWithdrawn) => {
            "the client certificate's CA was removed from tls_client_ca: connect with a new certificate"
        }
    })
}

fn user(credential: &UserCredential, access: &Access, now_ms: fn() -> u64) -> Result<Arc<Principal>, ServiceError> {
    match credential {
        UserCredential::Token(login) => {
            let principal = access.user(login.user_id).ok_or_else(|| unknown("the user of this token was deleted"))?;
            if principal.user.password_version != login.password_version {
                return Err(unknown("the password has changed since this token was issued: log in again"));
            }
            match login.validity.lapse(now_ms) {
                Some(Lapse::Expired) => Err(unknown("the token has expired: log in again")),
                Some(Lapse::SignerWithdrawn) => {
                    Err(unknown("the cluster secret was rotated since this token was issued: log in again"))
                }
                None => Ok(Arc::clone(principal)),
            }
        }
        // An external issuer has authenticated the user, but this cluster's roles define its permissions.
        UserCredential::Named { name, roles, proof, validity } => {
            if let Some(lapse) = validity.lapse(now_ms) {
                return Err(external_lapse(*proof, lapse));
            }
            match access.user_by_name(name) {
                Some(known) if roles.is_empty() => Ok(Arc::clone(known)),
                None if roles.is_empty() => {
                    let or_roles = match proof {
                        ExternalProof::Certificate => "",
                        ExternalProof::Jwt => ", or set jwt_roles to the token's claim with roles",
                    };
                    Err(unknown(&format!("there is no user {name:?}: create it with `kvctl user create`{or_roles}")))
                }
                Some(_) | None => Ok(Arc::new(Principal::named(name, roles, access))),
            }
        }
        UserCredential::Key { id, hash } => {
            let found = access.key(id).filter(|(_, key)| is_same(&key.hash, hash));
            let (principal, key) = found.ok_or_else(|| unknown("the API key does not exist or was deleted"))?;
            if key_validity(key).lapse(now_ms).is_some() {
                return Err(unknown(&format!("API key {id} has expired: create a new one")));
            }
            Ok(Arc::clone(principal))
        }
    }
}

impl CallerPermissions {
    /// Returns the caller's name for error messages.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Free => "the caller".to_owned(),
            Self::Bound(principal) => format!("user {:?}", principal.user.name),
        }
    }

    /// Checks a cluster-wide permission. `what` describes the operation in the error.
    pub fn may(&self, verb: Verb, what: &str) -> Result<(), ServiceError> {
        match self {
            Self::Free => Ok(()),
            Self::Bound(principal) if principal.rights.allow_all(verb) => Ok(()),
            Self::Bound(_) => Err(ServiceError::PermissionDenied { who: self.name(), what: what.to_owned() }),
        }
    }

    /// Checks a permission on keys of a keyspace.
    pub fn may_touch(&self, verb: Verb, keyspace: NamedKeyspace<'_>, reach: &KeyScope<'_>) -> Result<(), AccessError> {
        let Self::Bound(principal) = self else { return Ok(()) };
        if reach.is_granted(&principal.rights, verb, keyspace.id) {
            return Ok(());
        }
        let (who, action) = (self.name(), if verb == Verb::Write { "write" } else { "read" });
        let mut keyspace_and_remedy = format!("keyspace {:?}", keyspace.name);
        if reach.by_name().is_some() {
            keyspace_and_remedy +=
                &format!(": begin the name of the lock or consumer with a prefix that the user may {action}");
        }
        let what = match reach {
            KeyScope::Key(key) => {
                let denial = KeyDenial { key: key.to_vec(), who, action, keyspace_and_remedy };
                return Err(AccessError::KeyDenied(Box::new(denial)));
            }
            KeyScope::Range(_) => format!("{action} all keys of this range of {keyspace_and_remedy}"),
            KeyScope::Some => format!("{action} {keyspace_and_remedy}"),
            KeyScope::NodesOnly => "act as a node".to_owned(),
        };
        Err(ServiceError::PermissionDenied { who, what }.into())
    }
}

/// Returns an `UNAUTHENTICATED` error.
#[must_use]
pub fn unknown(why: &str) -> ServiceError {
    ServiceError::Unauthenticated { why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::access::v1::{Grant, Role, SecurityMode};

    use super::super::credentials::{Login, NewApiKey};
    use super::*;

    const KEYSPACE: NamedKeyspace<'static> = NamedKeyspace { id: 3, name: "x" };
    const UNTIL_10: Validity = Validity { expires_ms: 10, signer: None };

    fn access(mode: SecurityMode, user: User) -> Access {
        let reads = Grant { verbs: vec![Verb::Read.into()], keyspace_id: 3, prefix: "a:".into() };
        let role = Role { name: "reads".into(), grants: vec![reads], role_id: 1 };
        Access::new(mode, &[user], &[role])
    }

    fn ann() -> User {
        User { name: "ann".into(), user_id: 7, password_version: 2, roles: vec!["reads".into()], ..User::default() }
    }

    #[test]
    fn an_anonymous_caller_has_full_access_until_authentication_is_required() {
        for mode in [SecurityMode::Unspecified, SecurityMode::Open, SecurityMode::Started] {
            assert!(matches!(Caller::Anonymous.permissions(&access(mode, ann()), || 0), Ok(CallerPermissions::Free)));
        }
        let closed = access(SecurityMode::Required, ann());
        assert!(matches!(Caller::Anonymous.permissions(&closed, || 0), Err(ServiceError::Unauthenticated { .. })));
        assert!(matches!(Caller::Node.permissions(&closed, || 0), Ok(CallerPermissions::Free)));
    }

    #[test]
    fn a_token_is_invalidated_by_a_password_change_or_user_deletion() {
        let credential = |password_version| {
            Caller::User(UserCredential::Token(Login { user_id: 7, password_version, validity: UNTIL_10 }))
        };
        let closed = access(SecurityMode::Required, ann());
        let permissions = credential(2).permissions(&closed, || 5).unwrap();
        assert!(permissions.may_touch(Verb::Read, KEYSPACE, &KeyScope::Key(b"a:1")).is_ok());
        let refused = permissions.may_touch(Verb::Write, KEYSPACE, &KeyScope::Key(b"a:1")).unwrap_err();
        let AccessError::KeyDenied(denial) = &refused else { panic!("{refused:?}") };
        assert_eq!(denial.without_key().to_string(), "user \"ann\" may not write a key of keyspace \"x\"");
        let message = ServiceError::from(refused).to_string();
        assert_eq!(message, "user \"ann\" may not write key \"a:1\" of keyspace \"x\"");
        assert!(permissions.may(Verb::Manage, "make users").is_err());
        assert!(
            credential(1).permissions(&closed, || 5).is_err() && credential(2).permissions(&closed, || 10).is_err()
        );
        assert!(
            credential(2).permissions(&access(SecurityMode::Required, User { user_id: 8, ..ann() }), || 5).is_err()
        );
    }

    #[test]
    fn a_prefix_includes_the_locks_and_consumers_named_under_it() {
        let access = access(SecurityMode::Required, ann());
        let permissions = CallerPermissions::Bound(Arc::clone(access.user(7).unwrap()));
        let may = |verb, reach: KeyScope<'_>| permissions.may_touch(verb, KEYSPACE, &reach);
        let range = |start: &'static str, end: &'static str| KeyScope::Range(KeyRange::new(start, end).unwrap());
        for key in ["lock:{a:job}", "lock:{a:job}:7", "consumer:{a:mails}:part:0"] {
            assert!(may(Verb::Read, KeyScope::Key(key.as_bytes())).is_ok(), "{key}");
            assert!(may(Verb::Write, KeyScope::Key(key.as_bytes())).is_err(), "{key}");
        }
        for key in ["lock:{a}:7", "lock:{b:a:}", "lock:a:job", "consumer:{", "lock:{lock:{a:"] {
            assert!(may(Verb::Read, KeyScope::Key(key.as_bytes())).is_err(), "{key}");
        }
        assert!(may(Verb::Read, range("lock:{a:job}:", "lock:{a:job};")).is_ok());
        for end in ["lock:{b", "lock:|", ""] {
            assert!(may(Verb::Read, range("lock:{a:", end)).is_err(), "{end}");
        }
        assert!(may(Verb::Read, range("consumer:{a:", "lock:{a;")).is_err());
        let refusal = ServiceError::from(may(Verb::Read, KeyScope::Key(b"lock:{job}")).unwrap_err()).to_string();
        assert!(refusal.ends_with("with a prefix that the user may read"), "{refusal}");
    }

    #[test]
    fn a_token_with_roles_is_not_the_local_user_of_the_same_name() {
        let access = access(SecurityMode::Required, User { tenant_id: 4, ..ann() });
        let caller = |name: &str, roles: &[&str]| {
            let roles = roles.iter().map(|role| (*role).to_owned()).collect();
            Caller::User(UserCredential::Named {
                name: name.to_owned(),
                roles,
                proof: ExternalProof::Jwt,
                validity: UNTIL_10,
            })
        };
        let external = caller("ann", &["unknown-here"]);
        let Ok(CallerPermissions::Bound(principal)) = external.permissions(&access, || 5) else {
            panic!("it is not bound")
        };
        assert!(principal.is_external() && principal.user.roles.is_empty() && principal.user.tenant_id == 0);
        assert_eq!(external.name(&access), "external user ann");
        assert_eq!(caller("ann", &[]).name(&access), "user ann");
        assert_eq!(caller("operator", &["reads"]).name(&access), "user operator");
        for name in ["Ann", "ann ", "7", "node", "operator", "kv:operator", "default"] {
            assert!(caller(name, &[]).permissions(&access, || 5).is_err(), "{name}");
        }
    }

    #[test]
    fn an_api_key_is_invalid_once_it_expires_or_is_deleted() {
        let NewApiKey { id, hash, .. } = NewApiKey::draw().unwrap();
        let key = Key { key_id: id.clone(), hash: hash.clone().into(), expires_ms: 10, ..Key::default() };
        let closed = access(SecurityMode::Required, User { keys: vec![key], ..ann() });
        let caller = Caller::User(UserCredential::Key { id: id.clone(), hash });
        assert!(caller.permissions(&closed, || 9).is_ok());
        assert!(caller.permissions(&closed, || 10).unwrap_err().to_string().contains("has expired"));
        assert!(caller.permissions(&access(SecurityMode::Required, ann()), || 9).is_err());
        let other = Caller::User(UserCredential::Key { id, hash: vec![0; 32] });
        assert!(other.permissions(&closed, || 9).is_err(), "its id is no secret");
    }
}
