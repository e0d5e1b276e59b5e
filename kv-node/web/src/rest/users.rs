//! REST routes for authentication and role-based access control: login, users, roles and API keys.

use std::sync::Arc;

use kv_proto::pb::access::v1 as pb;
use kv_view::access::{ApiKeyView, CallerView, Names, RoleView, UserView, granted_names, mode_name, parse_grant};

use super::keyspaces::known;
use super::route::{Named, NoInput, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::invalid;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("POST /v1/login", login, "Login", "Log in with a password and get a token"),
        route("GET /v1/whoami", whoami, "GetCaller", "Show the caller's identity and permissions"),
        route("GET /v1/users", list_users, "ListUsers", "List users"),
        route("POST /v1/users", create_user, "SaveUser", "Create a user"),
        route("PATCH /v1/users/{name}", update_user, "SaveUser", "Change a user"),
        route("DELETE /v1/users/{name}", delete_user, "DeleteUser", "Delete a user and its API keys"),
        route("GET /v1/roles", list_roles, "ListRoles", "List roles"),
        route("POST /v1/roles", create_role, "SaveRole", "Create a role"),
        route("PATCH /v1/roles/{name}", update_role, "SaveRole", "Grant or revoke permissions"),
        route("DELETE /v1/roles/{name}", delete_role, "DeleteRole", "Delete a role"),
        route("GET /v1/api-keys", list_api_keys, "ListUsers", "List API keys"),
        route("POST /v1/api-keys", create_api_key, "CreateKey", "Create an API key, which is shown only once"),
        route("PATCH /v1/api-keys/{id}", update_api_key, "UpdateKey", "Change an API key's rate limit"),
        route("DELETE /v1/api-keys/{id}", delete_api_key, "DeleteKey", "Revoke an API key"),
        route("PUT /v1/security", set_security, "SetSecurity", "Set whether authentication is required"),
    ]
}

inputs! {
    struct Login { user: String, password: String }
    struct NewUser {
        name: String,
        password: Option<String>,
        #[serde(default)]
        roles: Vec<String>,
        tenant: Option<String>,
        /// The rate limit over all nodes. 0 means no limit.
        operations_per_second: Option<u64>,
        /// The keyspace that serves the user on an etcd port without its own keyspace. Empty means the default.
        etcd_keyspace: Option<String>,
    }
    struct UserChange {
        name: String,
        password: Option<String>,
        #[serde(default)]
        clear_password: bool,
        #[serde(default)]
        add_roles: Vec<String>,
        #[serde(default)]
        remove_roles: Vec<String>,
        tenant: Option<String>,
        /// The rate limit over all nodes. 0 means no limit.
        operations_per_second: Option<u64>,
        /// The keyspace that serves the user on an etcd port without its own keyspace. Empty means the default.
        etcd_keyspace: Option<String>,
    }
    struct NewRole {
        name: String,
        /// Permissions as VERBS:KEYSPACE:PREFIX, such as read,write:orders:app/.
        #[serde(default)]
        grants: Vec<String>,
    }
    struct RoleChange {
        name: String,
        #[serde(default)]
        grant: Vec<String>,
        #[serde(default)]
        revoke: Vec<String>,
    }
    struct NewKey {
        user: String,
        #[serde(default)]
        note: String,
        /// How long the API key is valid. 0 means until it is deleted.
        #[serde(default)]
        valid_seconds: u64,
        /// The rate limit over all nodes, in addition to the user's. 0 means no limit.
        #[serde(default)]
        operations_per_second: u64,
    }
    struct KeyChange {
        id: String,
        /// The rate limit over all nodes, in addition to the user's. 0 means no limit.
        operations_per_second: Option<u64>,
    }
    struct ApiKeyPath { id: String }
    struct Security {
        security: Mode,
        #[serde(default)]
        force: Vec<String>,
    }
    enum Mode { Open, Started, Required }
}

outputs! {
    struct Token { token: String, expires_ms: u64 }
    struct Users { users: Vec<UserView> }
    struct OneUser {
        user: UserView,
        /// Nodes that did not confirm the change, and may still apply the old permissions.
        unreached_nodes: Vec<u64>,
    }
    struct DeletedUser { user: String, unreached_nodes: Vec<u64> }
    struct Roles { roles: Vec<RoleView> }
    struct OneRole { role: RoleView, unreached_nodes: Vec<u64> }
    struct DeletedRole { role: String, unreached_nodes: Vec<u64> }
    struct ApiKeys { keys: Vec<ApiKeyView> }
    struct MadeApiKey { key: String, id: String, user: String, expires_ms: u64 }
    struct OneApiKey { key: ApiKeyView, unreached_nodes: Vec<u64> }
    struct DeletedApiKey { key: String, unreached_nodes: Vec<u64> }
    struct SecurityMode { security: &'static str, unreached_nodes: Vec<u64> }
}

async fn names(call: &Call) -> Names {
    known(call)
        .await
        .into_iter()
        .filter_map(|listing| listing.keyspace)
        .map(|keyspace| (keyspace.keyspace_id, keyspace.name))
        .collect()
}

async fn login(call: Arc<Call>, Login { user, password }: Login) -> RestResult<Token> {
    let pb::LoginResponse { token, expires_ms } = call.ask(pb::LoginRequest { user, password }).await?;
    Ok(Token { token, expires_ms })
}

async fn whoami(call: Arc<Call>, _: NoInput) -> RestResult<CallerView> {
    let caller = call.ask(pb::GetCallerRequest {}).await?;
    Ok(CallerView::of(&caller, &granted_names(&caller)))
}

async fn list_users(call: Arc<Call>, _: NoInput) -> RestResult<Users> {
    Ok(Users { users: call.ask(pb::ListUsersRequest {}).await?.users.iter().map(UserView::of).collect() })
}

async fn save_user(call: &Call, request: pb::SaveUserRequest) -> RestResult<OneUser> {
    let saved = call.change(request).await?;
    Ok(OneUser { user: UserView::of(&saved.user.unwrap_or_default()), unreached_nodes: saved.unreached_node_ids })
}

async fn create_user(call: Arc<Call>, input: NewUser) -> RestResult<OneUser> {
    let NewUser { name, password, roles, tenant, operations_per_second, etcd_keyspace } = input;
    save_user(
        &call,
        pb::SaveUserRequest {
            name,
            create: true,
            password,
            add_roles: roles,
            tenant,
            operations_per_second,
            etcd_keyspace,
            ..Default::default()
        },
    )
    .await
}

async fn update_user(call: Arc<Call>, input: UserChange) -> RestResult<OneUser> {
    let UserChange {
        name,
        password,
        clear_password,
        add_roles,
        remove_roles,
        tenant,
        operations_per_second,
        etcd_keyspace,
    } = input;
    save_user(
        &call,
        pb::SaveUserRequest {
            name,
            password,
            clear_password,
            add_roles,
            remove_roles,
            tenant,
            operations_per_second,
            etcd_keyspace,
            ..Default::default()
        },
    )
    .await
}

async fn delete_user(call: Arc<Call>, Named { name }: Named) -> RestResult<DeletedUser> {
    let gone = call.change(pb::DeleteUserRequest { name: name.clone() }).await?;
    Ok(DeletedUser { user: name, unreached_nodes: gone.unreached_node_ids })
}

async fn list_roles(call: Arc<Call>, _: NoInput) -> RestResult<Roles> {
    let roles = call.ask(pb::ListRolesRequest {}).await?.roles;
    let names = names(&call).await;
    Ok(Roles { roles: roles.iter().map(|role| RoleView::of(role, &names)).collect() })
}

fn grants(field: &str, given: &[String]) -> RestResult<Vec<pb::NamedGrant>> {
    given.iter().map(|text| parse_grant(text).map_err(|why| invalid(field, why))).collect()
}

async fn save_role(call: &Call, request: pb::SaveRoleRequest) -> RestResult<OneRole> {
    let saved = call.change(request).await?;
    Ok(OneRole {
        role: RoleView::of(&saved.role.unwrap_or_default(), &names(call).await),
        unreached_nodes: saved.unreached_node_ids,
    })
}

async fn create_role(call: Arc<Call>, input: NewRole) -> RestResult<OneRole> {
    let add = grants("grants", &input.grants)?;
    save_role(&call, pb::SaveRoleRequest { name: input.name, create: true, add, remove: Vec::new() }).await
}

async fn update_role(call: Arc<Call>, input: RoleChange) -> RestResult<OneRole> {
    let add = grants("grant", &input.grant)?;
    let remove = grants("revoke", &input.revoke)?;
    save_role(&call, pb::SaveRoleRequest { name: input.name, create: false, add, remove }).await
}

async fn delete_role(call: Arc<Call>, Named { name }: Named) -> RestResult<DeletedRole> {
    let gone = call.change(pb::DeleteRoleRequest { name: name.clone() }).await?;
    Ok(DeletedRole { role: name, unreached_nodes: gone.unreached_node_ids })
}

async fn list_api_keys(call: Arc<Call>, _: NoInput) -> RestResult<ApiKeys> {
    let users = call.ask(pb::ListUsersRequest {}).await?.users;
    Ok(ApiKeys { keys: users.iter().flat_map(|user| user.keys.iter().map(|key| ApiKeyView::of(user, key))).collect() })
}

async fn create_api_key(call: Arc<Call>, input: NewKey) -> RestResult<MadeApiKey> {
    let NewKey { user, note, valid_seconds, operations_per_second } = input;
    let request =
        pb::CreateKeyRequest { user: user.clone(), note, valid_seconds, operations_per_second, ..Default::default() };
    let made = call.change(request).await?;
    Ok(MadeApiKey { key: made.key, id: made.key_id, user, expires_ms: made.expires_ms })
}

async fn update_api_key(call: Arc<Call>, KeyChange { id, operations_per_second }: KeyChange) -> RestResult<OneApiKey> {
    let updated = call.change(pb::UpdateKeyRequest { key_id: id.clone(), operations_per_second }).await?;
    let user = updated.user.unwrap_or_default();
    let key = user.keys.iter().find(|key| key.key_id == id).cloned().unwrap_or_default();
    Ok(OneApiKey { key: ApiKeyView::of(&user, &key), unreached_nodes: updated.unreached_node_ids })
}

async fn delete_api_key(call: Arc<Call>, ApiKeyPath { id }: ApiKeyPath) -> RestResult<DeletedApiKey> {
    let gone = call.change(pb::DeleteKeyRequest { key_id: id.clone() }).await?;
    Ok(DeletedApiKey { key: id, unreached_nodes: gone.unreached_node_ids })
}

async fn set_security(call: Arc<Call>, Security { security, force }: Security) -> RestResult<SecurityMode> {
    let mode = match security {
        Mode::Open => pb::SecurityMode::Open,
        Mode::Started => pb::SecurityMode::Started,
        Mode::Required => pb::SecurityMode::Required,
    };
    let set = call.change(pb::SetSecurityRequest { mode: mode.into(), force }).await?;
    Ok(SecurityMode { security: mode_name(set.mode()), unreached_nodes: set.unreached_node_ids })
}
