//! Selects the fields of each administrative request that the audit log records. Secrets are never among them.

mod values;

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
    SetAlertWebhookRequest, SetBalanceRequest, SplitShardRequest, UndrainNodeRequest, UpdateKeyspaceRequest,
    UpdateNodeRequest, UpdateSettingsRequest,
};

use self::values::pairs;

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
        pairs(&[("shard_id", &self.shard_id), ("at", &(!hides_keys).then(|| self.at.clone()))])
    }
}

/// Lists the recorded fields of each request. An enum field is written with its accessor, as in `mode()`.
macro_rules! subjects {
    ($($request:ident $call:literal: $($field:ident $(($($arguments:tt)*))?)*;)+) => {
        $(impl AuditSubject for $request {
            const CALL: &'static str = $call;

            fn about(&self, _hides_keys: bool) -> String {
                pairs(&[$((stringify!($field), &self.$field$(($($arguments)*))?)),*])
            }
        })+
    };
}

subjects! {
    SaveUserRequest "SaveUser": name create add_roles remove_roles operations_per_second etcd_keyspace;
    DeleteUserRequest "DeleteUser": name;
    SaveRoleRequest "SaveRole": name create add remove;
    DeleteRoleRequest "DeleteRole": name;
    CreateKeyRequest "CreateKey": user key_id note valid_seconds operations_per_second;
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
        fast_failover;
    UpdateKeyspaceRequest "UpdateKeyspace": name audit() max_age_seconds split() split_bytes leader_zones
        retention_seconds is_restoring pause_for_keyspace_id replace_with_keyspace_id detach_tenant fast_failover;
    DeleteKeyspaceRequest "DeleteKeyspace": name;
    AddLearnerRequest "AddLearner": shard_id node_id;
    PromoteLearnerRequest "PromoteLearner": shard_id node_id;
    ChangeVotersRequest "ChangeVoters": shard_id node_ids force;
    RemoveReplicaRequest "RemoveReplica": shard_id node_id force;
    MoveReplicaRequest "MoveReplica": shard_id from_node_id to_node_id;
    MergeShardsRequest "MergeShards": shard_id;
    CancelActionRequest "CancelAction": action_id;
    UpdateNodeRequest "UpdateNode": node_id zone weight;
    CompactRequest "Compact": node_ids;
    SetBalanceRequest "SetBalance": paused;
    CreateBackupScheduleRequest "CreateBackupSchedule": schedule;
    DeleteBackupScheduleRequest "DeleteBackupSchedule": name;
    RunBackupScheduleRequest "RunBackupSchedule": name;
    UpdateSettingsRequest "UpdateSettings": set reset;
    RotateStorageKeysRequest "RotateStorageKeys": ;
    SetAlertWebhookRequest "SetAlertWebhook": hold_seconds;
    DeleteAlertWebhookRequest "DeleteAlertWebhook": ;
    FinishUpgradeRequest "FinishUpgrade": ;
}
