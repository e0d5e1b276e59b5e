//! The checks, ids and errors that the edits of users, roles, tenants and backup schedules share.

use kv_node_catalog::records::Records;
use kv_proto::errors::ServiceError;
use kv_proto::levels::ACCESS;
use kv_proto::limits::NAME_BYTES_MAX;
use kv_proto::pb::admin::v1::Cluster;

use super::require_level;

/// Requires the feature level of access control: earlier builds cannot read a catalog with these records.
pub(super) fn ready(records: &Records) -> Result<Cluster, ServiceError> {
    require_level(records, ACCESS, "users and roles")
}

pub(super) fn next_id(cluster: &mut Cluster) -> u64 {
    let id = cluster.next_access_id.max(1);
    cluster.next_access_id = id + 1;
    id
}

pub(super) fn check_name(name: &str) -> Result<(), ServiceError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@+".contains(&byte);
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
        let why = format!("must be 1 to {NAME_BYTES_MAX} characters from a-z, A-Z, 0-9 and -_.@+");
        return Err(ServiceError::invalid("name", why));
    }
    Ok(())
}

pub(super) fn exists(what: &str, name: &str) -> ServiceError {
    ServiceError::AlreadyExists { what: what.to_owned(), name: name.to_owned() }
}

pub(super) fn missing(what: &str, name: &str) -> ServiceError {
    ServiceError::NotFound { what: what.to_owned(), name: name.to_owned() }
}
