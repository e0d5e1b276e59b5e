//! Selects the fields of each administrative request that the audit log records. Secrets are never among them.
//!
//! Invariants: every field of a request is either recorded or named as omitted, so a new field does not compile until it
//! is listed here.

mod values;

use kv_node_planner::edits::webhook;
use kv_node_state::security::audit::chain::Event;
use kv_proto::pb::access::v1::{
    CreateKeyRequest, DeleteKeyRequest, DeleteRoleRequest, DeleteTenantRequest, DeleteUserRequest, EraseTenantRequest,
    RotateTenantKeyRequest, SaveRoleRequest, SaveTenantRequest, SaveUserRequest, SetSecurityRequest, UpdateKeyRequest,
};
use kv_proto::pb::admin::v1::{
    AddLearnerRequest, CancelActionRequest, ChangeVotersRequest, CompactRequest, CreateBackupScheduleRequest,
    CreateKeyspaceRequest, DeleteAlertWebhookRequest, DeleteBackupScheduleRequest, DeleteKeyspaceRequest,
    DrainNodeRequest, FinishUpgradeRequest, MergeShardsRequest, MoveReplicaRequest, PromoteLearnerRequest,
    RemoveNodeRequest, RemoveReplicaRequest, RotateStorageKeysRequest, RunBackupScheduleRequest,
    SetAlertWebhookRequest, SetBalanceRequest, SplitShardRequest, TransferLeaderRequest, UndrainNodeRequest,
    UpdateKeyspaceRequest, UpdateNodeRequest, UpdateSettingsRequest,
};

use self::values::{IfSet, pairs};

/// A request that changes the cluster.
pub(in crate::services) trait AuditSubject {
    /// The gRPC method name.
    const CALL: &'static str;
    /// Formats the audited fields as `name=value` pairs. `hides_keys` omits the fields that hold users' keys.
    fn about(&self, hides_keys: bool) -> String;
}

/// Returns whether an event records the creation, a change or the deletion of a keyspace.
pub(super) fn changes_keyspace(event: &Event, keyspace: &str) -> bool {
    let calls = [CreateKeyspaceRequest::CALL, UpdateKeyspaceRequest::CALL, DeleteKeyspaceRequest::CALL];
    calls.contains(&event.does.as_str()) && event.on.starts_with(&pairs(&[("name", &keyspace.to_owned())]))
}

impl AuditSubject for SplitShardRequest {
    const CALL: &'static str = "SplitShard";

    fn about(&self, hides_keys: bool) -> String {
        let Self { shard_id, at, epoch: _ } = self;
        pairs(&[("shard_id", shard_id), ("at", &(!hides_keys).then(|| at.clone()))])
    }
}

impl AuditSubject for SaveUserRequest {
    const CALL: &'static str = "SaveUser";

    fn about(&self, _hides_keys: bool) -> String {
        let Self {
            name,
            create,
            password,
            add_roles,
            remove_roles,
            password_hash,
            tenant,
            clear_password,
            operations_per_second,
            etcd_keyspace,
        } = self;
        pairs(&[
            ("name", name),
            ("create", create),
            ("add_roles", add_roles),
            ("remove_roles", remove_roles),
            ("operations_per_second", operations_per_second),
            ("etcd_keyspace", etcd_keyspace),
            ("tenant", tenant),
            ("set_password", &IfSet(&(password.is_some() || !password_hash.is_empty()))),
            ("clear_password", &IfSet(clear_password)),
        ])
    }
}

impl AuditSubject for SetAlertWebhookRequest {
    const CALL: &'static str = "SetAlertWebhook";

    fn about(&self, _hides_keys: bool) -> String {
        let Self { url, token, ca_certificates, hold_seconds } = self;
        pairs(&[
            ("hold_seconds", hold_seconds),
            // The rest of a URL may be a secret.
            ("origin", &webhook::origin(url)),
            ("has_token", &IfSet(&!token.is_empty())),
            ("has_ca_certificates", &IfSet(&!ca_certificates.is_empty())),
        ])
    }
}

/// Lists the fields of each request: those that are recorded, those that are recorded unless they have their default, and
/// those that are omitted. An enum field is written with its accessor, as in `mode()`. If a field is missing,
/// the compiler reports a pattern with "inaccessible fields".
macro_rules! subjects {
    ($($request:ident $call:literal: $($field:ident $(($($arguments:tt)*))?)*
        $([if set: $($if_set:ident)+])? $([omitted: $($omitted:ident)+])?;)+) => {
        $(impl AuditSubject for $request {
            const CALL: &'static str = $call;

            fn about(&self, _hides_keys: bool) -> String {
                let Self { $($field: _,)* $($($if_set: _,)+)? $($($omitted: _,)+)? } = self;
                pairs(&[
                    $((stringify!($field), &self.$field$(($($arguments)*))?),)*
                    $($((stringify!($if_set), &IfSet(&self.$if_set)),)+)?
                ])
            }
        })+
    };
}

subjects! {
    DeleteUserRequest "DeleteUser": name;
    SaveRoleRequest "SaveRole": name create add remove;
    DeleteRoleRequest "DeleteRole": name;
    CreateKeyRequest "CreateKey": user key_id note valid_seconds operations_per_second [omitted: hash];
    UpdateKeyRequest "UpdateKey": key_id operations_per_second;
    DeleteKeyRequest "DeleteKey": key_id;
    SaveTenantRequest "SaveTenant": name create operations_per_second bytes connections sealed;
    RotateTenantKeyRequest "RotateTenantKey": name key_id only_opens;
    EraseTenantRequest "EraseTenant": name;
    DeleteTenantRequest "DeleteTenant": name;
    SetSecurityRequest "SetSecurity": mode() force;
    DrainNodeRequest "DrainNode": node_id force;
    UndrainNodeRequest "UndrainNode": node_id;
    RemoveNodeRequest "RemoveNode": node_id force;
    CreateKeyspaceRequest "CreateKeyspace": name replicas retention_seconds shards tenant audit() max_age_seconds etcd
        fast_failover kind() [if set: is_restoring is_redis_copy replaces_keyspace_id is_first_use] [omitted: split_keys];
    UpdateKeyspaceRequest "UpdateKeyspace": name audit() max_age_seconds split() split_bytes leader_zones
        retention_seconds is_restoring pause_for_keyspace_id replace_with_keyspace_id detach_tenant fast_failover link
        is_redis_copy replicas tenant [if set: restored_from_cluster_id is_for_consumers]
        [omitted: keyspace_id generation etcd_generation];
    DeleteKeyspaceRequest "DeleteKeyspace": name [omitted: keyspace_id generation];
    AddLearnerRequest "AddLearner": shard_id node_id [omitted: epoch];
    PromoteLearnerRequest "PromoteLearner": shard_id node_id [omitted: epoch];
    ChangeVotersRequest "ChangeVoters": shard_id node_ids force [omitted: epoch];
    RemoveReplicaRequest "RemoveReplica": shard_id node_id force [omitted: epoch];
    MoveReplicaRequest "MoveReplica": shard_id from_node_id to_node_id [omitted: epoch];
    TransferLeaderRequest "TransferLeader": shard_id to_node_id [omitted: epoch];
    MergeShardsRequest "MergeShards": shard_id [omitted: epoch];
    CancelActionRequest "CancelAction": action_id;
    UpdateNodeRequest "UpdateNode": node_id zone weight;
    CompactRequest "Compact": node_ids [if set: only_own];
    SetBalanceRequest "SetBalance": paused;
    CreateBackupScheduleRequest "CreateBackupSchedule": schedule [if set: replace];
    DeleteBackupScheduleRequest "DeleteBackupSchedule": name;
    RunBackupScheduleRequest "RunBackupSchedule": name;
    UpdateSettingsRequest "UpdateSettings": set reset;
    RotateStorageKeysRequest "RotateStorageKeys": ;
    DeleteAlertWebhookRequest "DeleteAlertWebhook": ;
    FinishUpgradeRequest "FinishUpgrade": ;
}
