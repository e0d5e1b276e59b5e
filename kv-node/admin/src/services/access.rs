//! `kv.access.v1.AccessService`: login, and the management of users, roles, API keys and tenants.
//!
//! Invariants: only the node that the client contacted sees a password or an API key. It forwards and stores only a
//! hash.
//!
//! Not here: the catalog changes (kv-node-planner); access rules for methods (`security::access::methods`).

mod tenants;
mod keys;
mod backup_keys;
mod key_use;
mod passwords;

use std::collections::BTreeSet;
use std::time::Duration;

use kv_net::tls::authority::Authority;
use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::access::admin_role;
use kv_node_catalog::{CatalogView, Records};
use kv_node_planner::edits::access;
use kv_node_state::connections::limits::Peer;
use kv_node_state::security::access::caller::{Caller, CallerPermissions, unknown};
use kv_node_state::security::access::credentials::{
    self, Claims, JoinToken, NewApiKey, PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN, UserCredential, hash_password,
    is_password_hash,
};
use kv_node_state::security::access::denial::AccessError;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::KeyspaceId;
use kv_proto::limits::USER_NAME_BYTES_MAX;
use kv_proto::pb::access::v1::access_service_server::AccessService;
use kv_proto::pb::access::v1::{
    CreateDataKeyRequest, CreateDataKeyResponse, CreateKeyRequest, CreateKeyResponse, CreateNodeTokenRequest,
    CreateNodeTokenResponse, DeleteKeyRequest, DeleteKeyResponse, DeleteRoleRequest, DeleteRoleResponse,
    DeleteTenantRequest, DeleteTenantResponse, DeleteUserRequest, DeleteUserResponse, EraseTenantRequest,
    EraseTenantResponse, ExportTenantKeysRequest, ExportTenantKeysResponse, ExportUsersRequest, ExportUsersResponse,
    GetCallerRequest, GetCallerResponse, Grant, ImportTenantKeysRequest, ImportTenantKeysResponse, KeyspaceName,
    ListRolesRequest, ListRolesResponse, ListTenantsRequest, ListTenantsResponse, ListUsersRequest, ListUsersResponse,
    LoginRequest, LoginResponse, OpenDataKeyRequest, OpenDataKeyResponse, QueryAuditRequest, QueryAuditResponse,
    RecordTenantKeyUseRequest, RecordTenantKeyUseResponse, RotateTenantKeyRequest, RotateTenantKeyResponse,
    SaveRoleRequest, SaveRoleResponse, SaveTenantRequest, SaveTenantResponse, SaveUserRequest, SaveUserResponse,
    SecurityMode, SetSecurityRequest, SetSecurityResponse, UpdateKeyRequest, UpdateKeyResponse, User,
    VerifyAuditRequest, VerifyAuditResponse,
};
use kv_proto::rpc::Rpc;
use tonic::{Request, Response, Status};

use self::passwords::PasswordQueue;
use super::admin::{AdminApi, AuditSubject, Decide, version_of};

/// Lifetime of a login token.
const LOGIN_TOKEN_TTL: Duration = Duration::from_secs(3600);

/// One message for both cases, to prevent user enumeration.
const LOGIN_FAILED: &str = "user or password is wrong";

/// Default and maximum lifetime of a join token.
const JOIN_TOKEN_TTL: Duration = Duration::from_secs(3600);
const JOIN_TOKEN_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The implementation of `AccessService`.
pub struct AccessApi {
    admin: AdminApi,
    passwords: PasswordQueue,
}

impl AccessApi {
    /// Creates the service, which changes the catalog through `admin`.
    #[must_use]
    pub fn new(admin: AdminApi) -> Self {
        Self { admin, passwords: PasswordQueue::new() }
    }

    /// Commits a catalog change and waits for it to reach every node. The response lists the nodes that it did not
    /// reach.
    async fn propagate<M: Rpc<Response: PropagatedResponse> + AuditSubject>(
        &self,
        request: Request<M>,
        decide: impl Decide<M>,
    ) -> Result<Response<M::Response>, Status> {
        let mut response = self.admin.commit_change(request, decide).await?;
        let version = version_of(&response);
        *response.get_mut().unreached() = self.admin.propagate(version).await;
        Ok(response)
    }

    /// Checks the feature level for a rate limit here too, because a catalog leader of an earlier release would ignore
    /// the limit.
    async fn check_rate_limit<M: AuditSubject + Sync>(
        &self,
        request: &Request<M>,
        limit: u64,
    ) -> Result<(), ServiceError> {
        let (level, _) = self.admin.shared().view.load().feature_levels();
        self.admin.audit_refusal(request, access::check_rate_limit(level, limit)).await
    }

    /// Audits a call that discloses a secret without changing the catalog.
    async fn record<M: Sync>(&self, request: &Request<M>, does: &str, on: String) {
        self.admin.shared().audit.record_durably(self.admin.call_event(request.extensions(), does, on)).await;
    }

    async fn log_in(&self, user: &str, password: String, peer: Option<&Peer>) -> Result<LoginResponse, ServiceError> {
        if Peer::is_remote_plaintext(peer) {
            return Err(unknown("the password was sent without TLS: connect with TLS and change the password"));
        }
        if user.len() > USER_NAME_BYTES_MAX {
            return Err(unknown(LOGIN_FAILED));
        }
        let shared = self.admin.shared();
        let secrets = shared.keyring.secrets();
        let none = "this cluster has no cluster secret, so it cannot issue tokens: see `kvctl cluster-secret`";
        let secret = secrets.first().ok_or_else(|| unknown(none))?;
        let principal = shared.view.load().access().user_by_name(user).cloned();
        let kept = principal.as_ref().map(|principal| principal.user.password_hash.clone()).unwrap_or_default();
        let fits = self.passwords.verify(password, kept).await?;
        let Some(principal) = principal.filter(|_| fits) else {
            // The user or the password may be newer than this node's catalog. The error does not reveal which.
            let is_partitioned = shared.editor.lacks_quorum(&shared.view.load());
            return Err(if is_partitioned { AccessError::Unchecked.into() } else { unknown(LOGIN_FAILED) });
        };
        let User { user_id, password_version, .. } = &principal.user;
        let expires_ms = now_ms().saturating_add(u64::try_from(LOGIN_TOKEN_TTL.as_millis()).unwrap_or(u64::MAX));
        let cluster_id = shared.cluster_id().to_owned();
        let claims = Claims { user_id: *user_id, password_version: *password_version, expires_ms, cluster_id };
        shared.audit_login(&principal, Peer::ip(peer));
        Ok(LoginResponse { token: credentials::token(secret, &claims), expires_ms })
    }

    /// Replaces the request's password with its hash.
    async fn hashed(&self, mut request: SaveUserRequest) -> Result<SaveUserRequest, ServiceError> {
        if !request.password_hash.is_empty() && !is_password_hash(&request.password_hash) {
            let why = "is not an Argon2 hash in PHC format with at most 2 GiB, 64 passes and 64 lanes";
            return Err(ServiceError::invalid("password_hash", why));
        }
        let Some(password) = request.password.take() else { return Ok(request) };
        if password.chars().count() < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
            let why =
                format!("must have at least {PASSWORD_CHARS_MIN} characters, and at most {PASSWORD_BYTES_MAX} bytes");
            return Err(ServiceError::invalid("password", why));
        }
        request.password_hash =
            self.passwords.run(move || hash_password(&password)).await?.ok_or_else(no_randomness)?;
        Ok(request)
    }
}

/// A response that lists the nodes which its change has not reached yet.
trait PropagatedResponse {
    fn unreached(&mut self) -> &mut Vec<u64>;
}

macro_rules! propagated_responses {
    ($($response:ident),+) => {
        $(impl PropagatedResponse for $response {
            fn unreached(&mut self) -> &mut Vec<u64> {
                &mut self.unreached_node_ids
            }
        })+
    };
}

propagated_responses!(
    SaveUserResponse,
    DeleteUserResponse,
    SaveRoleResponse,
    DeleteRoleResponse,
    CreateKeyResponse,
    UpdateKeyResponse,
    DeleteKeyResponse,
    SaveTenantResponse,
    RotateTenantKeyResponse,
    EraseTenantResponse,
    DeleteTenantResponse,
    SetSecurityResponse
);

fn no_randomness() -> ServiceError {
    ServiceError::Internal {
        why: "the system's random number generator failed".to_owned(),
        outcome: Outcome::NotApplied,
    }
}

/// Replaces a request's message, keeping its metadata and extensions.
fn with<M, N>(request: Request<M>, message: N) -> Request<N> {
    let (metadata, extensions, _) = request.into_parts();
    Request::from_parts(metadata, extensions, message)
}

/// Redacts a user's password hash and API key hashes.
fn public(mut user: User) -> User {
    user.password_hash = if user.password_hash.is_empty() { String::new() } else { "set".to_owned() };
    user.keys.iter_mut().for_each(|key| key.hash = Default::default());
    user
}

#[tonic::async_trait]
impl AccessService for AccessApi {
    async fn login(&self, request: Request<LoginRequest>) -> Result<Response<LoginResponse>, Status> {
        let (_, extensions, LoginRequest { mut user, password }) = request.into_parts();
        // The queue of password checks accounts only for the password's buffer.
        user.shrink_to_fit();
        let peer = extensions.get::<Peer>();
        let given = self.log_in(&user, password, peer).await;
        if let Err(error) = &given {
            self.admin.shared().audit_failed_login(&user, Peer::ip(peer), error);
        }
        Ok(Response::new(given?))
    }

    async fn get_caller(&self, request: Request<GetCallerRequest>) -> Result<Response<GetCallerResponse>, Status> {
        let caller = request.extensions().get::<Caller>().cloned().unwrap_or_default();
        let view = self.admin.shared().view.load_full();
        let mode = view.access().mode;
        let kind = match &caller {
            Caller::Anonymous | Caller::Rejected(_) => "anyone",
            Caller::Node => "node",
            Caller::Operator => "operator",
            Caller::User(_) => "user",
        };
        let mut response = GetCallerResponse { kind: kind.to_owned(), mode: mode.into(), ..Default::default() };
        if let Caller::User(UserCredential::Token(login)) = &caller {
            response.expires_ms = login.validity.expires_ms;
        }
        match caller.permissions(view.access(), now_ms)? {
            CallerPermissions::Free => response.grants = admin_role().grants,
            CallerPermissions::Bound(principal) => {
                response.name.clone_from(&principal.user.name);
                response.roles.clone_from(&principal.user.roles);
                let roles = &view.catalog().roles;
                let admin = admin_role();
                let has = |role: &&kv_proto::pb::access::v1::Role| principal.user.roles.contains(&role.name);
                response.grants =
                    roles.iter().chain([&admin]).filter(has).flat_map(|role| role.grants.clone()).collect();
            }
        }
        response.keyspaces = keyspace_names(&view, &response.grants);
        Ok(Response::new(response))
    }

    async fn list_users(&self, _: Request<ListUsersRequest>) -> Result<Response<ListUsersResponse>, Status> {
        let users = self.admin.shared().view.load().catalog().users.iter().cloned().map(public).collect();
        Ok(Response::new(ListUsersResponse { users }))
    }

    async fn save_user(&self, request: Request<SaveUserRequest>) -> Result<Response<SaveUserResponse>, Status> {
        self.check_rate_limit(&request, request.get_ref().operations_per_second()).await?;
        // A catalog leader of an earlier release would ignore the etcd keyspace.
        let (level, _) = self.admin.shared().view.load().feature_levels();
        let checked = access::check_etcd_keyspace_level(level, request.get_ref().etcd_keyspace());
        self.admin.audit_refusal(&request, checked).await?;
        let hashed = self.admin.audit_refusal(&request, self.hashed(request.get_ref().clone()).await).await?;
        let decide = |records: &Records, message: &SaveUserRequest| {
            let (change, user) = access::save_user(records, message)?;
            Ok((change, SaveUserResponse { user: Some(public(user)), ..Default::default() }))
        };
        self.propagate(with(request, hashed), decide).await
    }

    async fn delete_user(&self, request: Request<DeleteUserRequest>) -> Result<Response<DeleteUserResponse>, Status> {
        let decide = |records: &Records, message: &DeleteUserRequest| {
            Ok((access::delete_user(records, &message.name)?, DeleteUserResponse::default()))
        };
        self.propagate(request, decide).await
    }

    async fn list_roles(&self, _: Request<ListRolesRequest>) -> Result<Response<ListRolesResponse>, Status> {
        let roles = self.admin.shared().view.load().catalog().roles.iter().cloned().chain([admin_role()]).collect();
        Ok(Response::new(ListRolesResponse { roles }))
    }

    async fn save_role(&self, request: Request<SaveRoleRequest>) -> Result<Response<SaveRoleResponse>, Status> {
        let decide = |records: &Records, message: &SaveRoleRequest| {
            let (change, role) = access::save_role(records, message)?;
            Ok((change, SaveRoleResponse { role: Some(role), ..Default::default() }))
        };
        self.propagate(request, decide).await
    }

    async fn delete_role(&self, request: Request<DeleteRoleRequest>) -> Result<Response<DeleteRoleResponse>, Status> {
        let decide = |records: &Records, message: &DeleteRoleRequest| {
            Ok((access::delete_role(records, &message.name)?, DeleteRoleResponse::default()))
        };
        self.propagate(request, decide).await
    }

    async fn create_key(&self, request: Request<CreateKeyRequest>) -> Result<Response<CreateKeyResponse>, Status> {
        self.check_rate_limit(&request, request.get_ref().operations_per_second).await?;
        let mut message = request.get_ref().clone();
        let mut text = String::new();
        if message.key_id.is_empty() {
            let key = NewApiKey::draw().ok_or_else(no_randomness)?;
            message.key_id = key.id;
            message.hash = key.hash.into();
            text = key.text;
        }
        let decide = |records: &Records, message: &CreateKeyRequest| {
            let (change, key) = access::create_key(records, message, now_ms())?;
            Ok((change, CreateKeyResponse { key_id: key.key_id, expires_ms: key.expires_ms, ..Default::default() }))
        };
        let mut response = self.propagate(with(request, message), decide).await?;
        response.get_mut().key = text;
        Ok(response)
    }

    async fn update_key(&self, request: Request<UpdateKeyRequest>) -> Result<Response<UpdateKeyResponse>, Status> {
        let decide = |records: &Records, message: &UpdateKeyRequest| {
            let (change, user) = access::update_key(records, message)?;
            Ok((change, UpdateKeyResponse { user: Some(public(user)), ..Default::default() }))
        };
        self.propagate(request, decide).await
    }

    async fn delete_key(&self, request: Request<DeleteKeyRequest>) -> Result<Response<DeleteKeyResponse>, Status> {
        let decide = |records: &Records, message: &DeleteKeyRequest| {
            Ok((access::delete_key(records, &message.key_id)?, DeleteKeyResponse::default()))
        };
        self.propagate(request, decide).await
    }

    async fn list_tenants(&self, _: Request<ListTenantsRequest>) -> Result<Response<ListTenantsResponse>, Status> {
        Ok(Response::new(self.tenants()))
    }

    async fn save_tenant(&self, request: Request<SaveTenantRequest>) -> Result<Response<SaveTenantResponse>, Status> {
        self.upsert_tenant(request).await
    }

    async fn rotate_tenant_key(
        &self,
        request: Request<RotateTenantKeyRequest>,
    ) -> Result<Response<RotateTenantKeyResponse>, Status> {
        self.rotated(request).await
    }

    async fn erase_tenant(
        &self,
        request: Request<EraseTenantRequest>,
    ) -> Result<Response<EraseTenantResponse>, Status> {
        self.erased(request).await
    }

    async fn delete_tenant(
        &self,
        request: Request<DeleteTenantRequest>,
    ) -> Result<Response<DeleteTenantResponse>, Status> {
        self.deleted(request).await
    }

    async fn create_data_key(
        &self,
        request: Request<CreateDataKeyRequest>,
    ) -> Result<Response<CreateDataKeyResponse>, Status> {
        Ok(Response::new(self.new_data_key(&request).await?))
    }

    async fn open_data_key(
        &self,
        request: Request<OpenDataKeyRequest>,
    ) -> Result<Response<OpenDataKeyResponse>, Status> {
        Ok(Response::new(self.opened_data_key(&request).await?))
    }

    async fn export_tenant_keys(
        &self,
        request: Request<ExportTenantKeysRequest>,
    ) -> Result<Response<ExportTenantKeysResponse>, Status> {
        Ok(Response::new(self.exported_keys(&request).await?))
    }

    async fn import_tenant_keys(
        &self,
        request: Request<ImportTenantKeysRequest>,
    ) -> Result<Response<ImportTenantKeysResponse>, Status> {
        self.imported_keys(request).await
    }

    async fn record_tenant_key_use(
        &self,
        request: Request<RecordTenantKeyUseRequest>,
    ) -> Result<Response<RecordTenantKeyUseResponse>, Status> {
        self.commit_key_use(request).await
    }

    async fn export_users(
        &self,
        request: Request<ExportUsersRequest>,
    ) -> Result<Response<ExportUsersResponse>, Status> {
        keys::require_tls(&request)?;
        self.record(&request, "ExportUsers", String::new()).await;
        let users = self.admin.shared().view.load().catalog().users.clone();
        Ok(Response::new(ExportUsersResponse { users }))
    }

    async fn create_node_token(
        &self,
        request: Request<CreateNodeTokenRequest>,
    ) -> Result<Response<CreateNodeTokenResponse>, Status> {
        let secrets = self.admin.shared().keyring.secrets();
        let none = || refused("this cluster has no cluster secret, so new nodes need no join token");
        let secret = secrets.first().ok_or_else(none)?;
        let valid = match request.get_ref().valid_seconds {
            0 => JOIN_TOKEN_TTL,
            seconds if seconds <= JOIN_TOKEN_TTL_MAX.as_secs() => Duration::from_secs(seconds),
            _ => return Err(ServiceError::invalid("valid_seconds", "must be at most a week").into()),
        };
        let authority = Authority::of(secret).map_err(|_| no_randomness())?.fingerprint().to_string();
        let expires_ms = now_ms().saturating_add(u64::try_from(valid.as_millis()).unwrap_or(u64::MAX));
        let cluster_id = self.admin.shared().cluster_id().to_owned();
        let join_token = JoinToken::draw(cluster_id, authority, expires_ms).ok_or_else(no_randomness)?;
        self.record(&request, "CreateNodeToken", String::new()).await;
        Ok(Response::new(CreateNodeTokenResponse { token: join_token.text(secret), expires_ms }))
    }

    async fn query_audit(&self, request: Request<QueryAuditRequest>) -> Result<Response<QueryAuditResponse>, Status> {
        Ok(Response::new(self.admin.query_audit(request.into_inner()).await?))
    }

    async fn verify_audit(
        &self,
        request: Request<VerifyAuditRequest>,
    ) -> Result<Response<VerifyAuditResponse>, Status> {
        Ok(Response::new(self.admin.verify_audit(request.into_inner()).await?))
    }

    async fn set_security(
        &self,
        request: Request<SetSecurityRequest>,
    ) -> Result<Response<SetSecurityResponse>, Status> {
        let mode = request.get_ref().mode();
        if mode == SecurityMode::Unspecified {
            return Err(ServiceError::invalid("mode", "must be OPEN, STARTED or REQUIRED").into());
        }
        self.admin.audit_refusal(&request, self.admin.check_security(&request).await).await?;
        let decide = |records: &Records, message: &SetSecurityRequest| {
            Ok((
                access::set_security(records, message.mode())?,
                SetSecurityResponse { mode: message.mode, ..Default::default() },
            ))
        };
        self.propagate(request, decide).await
    }
}

/// The names of the existing keyspaces that these grants refer to.
fn keyspace_names(view: &CatalogView, grants: &[Grant]) -> Vec<KeyspaceName> {
    let ids: BTreeSet<u32> = grants.iter().map(|grant| grant.keyspace_id).collect();
    let granted = ids.into_iter().filter_map(|id| view.keyspace_by_id(KeyspaceId(id)));
    granted.map(|keyspace| KeyspaceName { keyspace_id: keyspace.keyspace_id, name: keyspace.name.clone() }).collect()
}
