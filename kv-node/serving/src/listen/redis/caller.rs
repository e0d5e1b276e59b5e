//! Authenticates a Redis connection by its client certificate or by AUTH.
//!
//! Invariants: a login with a password lasts as long as its connection, but every command rechecks the credential and
//! the user's permissions.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use kv_memory::Owner;
use kv_net::tls::validity::Validity;
use kv_node_base::time::now_ms;
use kv_node_catalog::access::admin_role;
use kv_node_listeners::gate;
use kv_node_state::connections::limits::Peer;
use kv_node_state::node::shared::TenantConnection;
use kv_node_state::security::access::caller::{Caller, CallerPermissions, unknown};
use kv_node_state::security::access::credentials::UserCredential;
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use kv_proto::pb::access::v1::{LoginRequest, User, Verb};
use kv_proto::pb::admin::v1::{Setting, UpdateSettingsRequest};
use kv_proto::pb::redis::v1::{Job, Rights};
use kv_redis::node;
use kv_values::rows::keyspace;
use tonic::Request;

use crate::redis::{NOTIFICATIONS, Redis};

pub(super) struct ConnectionCaller {
    redis: Arc<Redis>,
    /// The node's gRPC services, which rate-limit password checks and audit logins.
    routes: Router,
    peer: Peer,
    caller: Caller,
    /// The connection's place in its tenant's limit. Without one, every command that needs a user gets this error.
    counted: Result<Option<TenantConnection>, ServiceError>,
}

impl ConnectionCaller {
    pub(super) fn new(redis: Arc<Redis>, routes: Router, peer: Peer) -> Self {
        let caller = gate::proven(&peer).unwrap_or_default();
        let counted = redis.shared().count_connection(&caller);
        Self { redis, routes, peer, caller, counted }
    }

    /// Returns the caller, unless its tenant had no room for the connection.
    fn admitted(&self) -> Result<&Caller, ServiceError> {
        self.counted.as_ref().map(|_| &self.caller).map_err(Clone::clone)
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.peer.clone());
        request.extensions_mut().insert(self.caller.clone());
        request
    }

    fn by_token(&self, token: &str) -> Result<Caller, ServiceError> {
        let header =
            format!("Bearer {token}").parse().map_err(|_| unknown("the credential is not a valid token or API key"))?;
        gate::shown(
            self.redis.shared(),
            &HeaderMap::from_iter([(AUTHORIZATION, header)]),
            Peer::is_remote_plaintext(Some(&self.peer)),
        )
    }

    async fn by_password(&self, user: &str, password: &str) -> Result<Caller, ServiceError> {
        let request = self.request(LoginRequest { user: user.to_owned(), password: password.to_owned() });
        let given = AccessServiceClient::new(self.routes.clone()).login(request).await;
        let mut caller =
            self.by_token(&given.map_err(|status| ServiceError::from_status(&status))?.into_inner().token)?;
        if let Caller::User(UserCredential::Token(login)) = &mut caller {
            // Redis clients never reauthenticate a connection. The credential is the password, and the token, which has
            // not left this node, limits it neither by its expiry nor by its secret.
            login.validity = Validity::UNLIMITED;
        }
        Ok(caller)
    }

    fn current_permissions(&self) -> Result<CallerPermissions, ServiceError> {
        let shared = self.redis.shared();
        Ok(shared.authenticate(self.admitted()?, &shared.view.load())?)
    }
}

#[tonic::async_trait]
impl node::Caller for ConnectionCaller {
    async fn log_in(&self, user: &str, secret: &str) -> Result<Arc<dyn node::Caller>, ServiceError> {
        let is_named = |caller: &Caller| {
            let permissions = caller.permissions(self.redis.shared().view.load().access(), now_ms);
            matches!(permissions, Ok(CallerPermissions::Bound(principal)) if principal.user.name == user)
        };
        let (shared, address) = (self.redis.shared(), self.peer.address.ip());
        let (caller, is_key) = match self.by_token(secret.trim()) {
            Ok(caller @ Caller::User(_)) if user == "default" || is_named(&caller) => (caller, true),
            Ok(_) | Err(_) => (self.by_password(user, secret).await?, false),
        };
        let audit_failure =
            |error: &ServiceError| shared.audit_denial(&caller, Some(address), "Login", error.to_string());
        let counted = Ok(shared.count_connection(&caller).inspect_err(audit_failure)?);
        let permissions = shared.authenticate(&caller, &shared.view.load()).map_err(ServiceError::from);
        if let CallerPermissions::Bound(principal) = permissions.inspect_err(audit_failure)?
            && is_key
        {
            shared.audit_key_login(&principal, address);
        }
        let redis = Arc::clone(&self.redis);
        Ok(Arc::new(Self { redis, routes: self.routes.clone(), peer: self.peer.clone(), caller, counted }))
    }

    fn owner(&self, database: u32) -> Owner {
        self.redis.owner(database, self.peer.client())
    }

    fn audit_denial(&self, database: u32, command: &str, error: &str) {
        self.redis.audit_denial(&self.caller, Some(self.peer.address.ip()), database, command, error);
    }

    fn audit_read(&self, database: u32, command: &str) -> bool {
        self.redis.audit_read(&self.caller, Some(self.peer.address.ip()), database, command)
    }

    fn identity(&self) -> Result<node::Identity, ServiceError> {
        let permissions = self.current_permissions()?;
        let (user, user_id, roles) = match &permissions {
            CallerPermissions::Free => ("default".to_owned(), 0, Vec::new()),
            CallerPermissions::Bound(principal) => {
                (principal.user.name.clone(), principal.user.user_id, principal.user.roles.clone())
            }
        };
        let [may_observe, may_operate] = [Verb::Observe, Verb::Operate].map(|verb| permissions.may(verb, "").is_ok());
        Ok(node::Identity { user, user_id, roles, may_observe, may_operate })
    }

    fn permissions(&self, database: u32) -> Result<Option<Rights>, ServiceError> {
        self.redis.permissions(self.admitted()?, database)
    }

    fn keyspace_id(&self, database: u32) -> Option<u32> {
        let view = self.redis.shared().view.load();
        let found = view.keyspace(&keyspace(database))?;
        let is_erased = view.policies().tenant(found.tenant_id).is_some_and(|tenant| tenant.is_erased);
        (!is_erased).then_some(found.keyspace_id)
    }

    fn authorize(&self, database: u32, job: &mut Job) -> Result<(), ServiceError> {
        self.redis.authorize(self.admitted()?, database, job)
    }

    fn admit(&self, database: u32, job: &mut Job) -> Result<(), ServiceError> {
        self.redis.admit(self.admitted()?, Some(self.peer.address.ip()), database, job)
    }

    fn users(&self, database: u32) -> Result<Vec<node::UserPermissions>, ServiceError> {
        self.current_permissions()?.may(Verb::Manage, "list users: the manage permission is required")?;
        let view = self.redis.shared().view.load();
        let id = view.keyspace(&keyspace(database)).map_or(0, |keyspace| keyspace.keyspace_id);
        let admin = admin_role();
        let roles: BTreeMap<_, _> =
            view.catalog().roles.iter().chain([&admin]).map(|role| (&role.name, role)).collect();
        let describe = |user: &User| {
            let grants = user.roles.iter().filter_map(|name| roles.get(name)).flat_map(|role| &role.grants);
            let grants: Vec<_> = grants.filter(|grant| [0, id].contains(&grant.keyspace_id)).collect();
            let granting = |verb: Verb| grants.iter().filter(move |grant| grant.verbs.contains(&verb.into()));
            node::UserPermissions {
                name: user.name.clone(),
                read: granting(Verb::Read).map(|grant| grant.prefix.clone()).collect(),
                write: granting(Verb::Write).map(|grant| grant.prefix.clone()).collect(),
                is_admin: [Verb::Observe, Verb::Operate, Verb::Manage]
                    .into_iter()
                    .all(|verb| granting(verb).any(|grant| grant.keyspace_id == 0)),
            }
        };
        Ok(view.catalog().users.iter().map(describe).collect())
    }

    async fn set_notifications(&self, flags: &str) -> Result<(), ServiceError> {
        self.current_permissions()?.may(Verb::Manage, "change settings: the manage permission is required")?;
        let set = vec![Setting { name: NOTIFICATIONS.to_owned(), value: flags.to_owned() }];
        let request = self.request(UpdateSettingsRequest { set, reset: Vec::new() });
        let shared = self.redis.shared();
        let changed = shared.administration.update_settings(Arc::clone(shared), request).await;
        changed.map_err(|status| ServiceError::from_status(&status))
    }
}
