//! The condition with which an administrative request names the keyspace that its caller has seen (ADR 0121).

use kv_node_base::refusals::refused;
use kv_node_catalog::records::Records;
use kv_proto::errors::ServiceError;

/// Fails if the keyspace of this name has another id or generation than the request expects. The edit itself reports a
/// missing keyspace.
pub fn check_identity(
    records: &Records,
    name: &str,
    id: Option<u32>,
    generation: Option<u64>,
) -> Result<(), ServiceError> {
    let Some(keyspace) = records.keyspaces.values().find(|keyspace| keyspace.name == name) else { return Ok(()) };
    let current = keyspace.identity();
    if id.is_none_or(|id| id == current.id) && generation.is_none_or(|generation| generation == current.generation) {
        return Ok(());
    }
    Err(refused(format!(
        "keyspace {name:?} was created, restored or recovered after the request was prepared: check that it is the one \
         you mean, and repeat the request"
    )))
}
