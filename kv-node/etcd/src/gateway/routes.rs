//! The gateway's paths.

use tonic::Code;

use crate::error::Error;
use crate::method::Method;

/// The routes of served methods, without the version.
pub(super) const SERVED: [(&str, Method); 28] = [
    ("kv/range", Method::Range),
    ("kv/put", Method::Put),
    ("kv/deleterange", Method::DeleteRange),
    ("kv/txn", Method::Txn),
    ("kv/compaction", Method::Compact),
    ("watch", Method::Watch),
    ("lease/grant", Method::LeaseGrant),
    ("lease/keepalive", Method::LeaseKeepAlive),
    ("lease/revoke", Method::LeaseRevoke),
    ("lease/timetolive", Method::LeaseTimeToLive),
    ("lease/leases", Method::LeaseLeases),
    ("kv/lease/revoke", Method::LeaseRevoke),
    ("kv/lease/timetolive", Method::LeaseTimeToLive),
    ("kv/lease/leases", Method::LeaseLeases),
    ("cluster/member/list", Method::MemberList),
    ("maintenance/alarm", Method::Alarm),
    ("maintenance/status", Method::Status),
    ("maintenance/defragment", Method::Defragment),
    ("maintenance/snapshot", Method::Snapshot),
    ("auth/authenticate", Method::Authenticate),
    ("auth/status", Method::AuthStatus),
    ("lock/lock", Method::Lock),
    ("lock/unlock", Method::Unlock),
    ("election/campaign", Method::Campaign),
    ("election/proclaim", Method::Proclaim),
    ("election/leader", Method::Leader),
    ("election/observe", Method::Observe),
    ("election/resign", Method::Resign),
];

/// etcd's other routes, each with its method in the package `etcdserverpb`.
pub(super) const NOT_SERVED: [(&str, &str); 23] = [
    ("cluster/member/add", "Cluster/MemberAdd"),
    ("cluster/member/remove", "Cluster/MemberRemove"),
    ("cluster/member/update", "Cluster/MemberUpdate"),
    ("cluster/member/promote", "Cluster/MemberPromote"),
    ("maintenance/hash", "Maintenance/Hash"),
    ("maintenance/hashkv", "Maintenance/HashKV"),
    ("maintenance/transfer-leadership", "Maintenance/MoveLeader"),
    ("maintenance/downgrade", "Maintenance/Downgrade"),
    ("auth/enable", "Auth/AuthEnable"),
    ("auth/disable", "Auth/AuthDisable"),
    ("auth/user/add", "Auth/UserAdd"),
    ("auth/user/get", "Auth/UserGet"),
    ("auth/user/list", "Auth/UserList"),
    ("auth/user/delete", "Auth/UserDelete"),
    ("auth/user/changepw", "Auth/UserChangePassword"),
    ("auth/user/grant", "Auth/UserGrantRole"),
    ("auth/user/revoke", "Auth/UserRevokeRole"),
    ("auth/role/add", "Auth/RoleAdd"),
    ("auth/role/get", "Auth/RoleGet"),
    ("auth/role/list", "Auth/RoleList"),
    ("auth/role/delete", "Auth/RoleDelete"),
    ("auth/role/grant", "Auth/RoleGrantPermission"),
    ("auth/role/revoke", "Auth/RoleRevokePermission"),
];

fn without_version(path: &str) -> Option<&str> {
    path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))
}

/// Returns whether the gateway answers requests for this path.
#[must_use]
pub fn is_gateway_path(path: &str) -> bool {
    without_version(path).is_some()
}

/// Returns the method that an HTTP request calls.
pub fn route(http_method: &str, path: &str) -> Result<Method, Error> {
    let name = without_version(path).unwrap_or_default();
    let method = if let Some((_, method)) = SERVED.iter().find(|(route, _)| *route == name) {
        Ok(*method)
    } else if let Some((_, method)) = NOT_SERVED.iter().find(|(route, _)| *route == name) {
        Method::of_path(&format!("/etcdserverpb.{method}"))
    } else {
        return Err(Error::Other(Code::NotFound, "Not Found".to_owned()));
    };
    if http_method == "POST" { method } else { Err(Error::Other(Code::Unimplemented, "Method Not Allowed".to_owned())) }
}
