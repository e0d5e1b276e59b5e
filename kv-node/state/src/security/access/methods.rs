//! The access rule of every gRPC method. Only nodes and operators may call an unlisted method, and a test checks that
//! the table covers the whole schema.

use kv_proto::pb::access::v1::Verb;

/// The requirement that a method places on its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessRule {
    /// No authentication: the method describes the node or logs the caller in.
    Public,
    /// Any authenticated caller. The handler authorizes the keys or filters the response.
    Authenticated,
    /// The handler authenticates and authorizes each message itself.
    PerMessage,
    /// Only nodes of the cluster.
    Node,
    /// This cluster-wide permission.
    Cluster(Verb),
}

use AccessRule::{Authenticated, Cluster, Node, PerMessage, Public};
use Verb::{Manage, Observe, Operate};

/// Access rules by service and method name.
const METHODS: &[(&str, &[(&str, AccessRule)])] = &[
    (
        "kv.v1.KvService",
        &[
            ("Get", Authenticated),
            ("Put", Authenticated),
            ("Delete", Authenticated),
            ("DeleteRange", Authenticated),
            ("Increment", Authenticated),
            ("CompareAndSet", Authenticated),
            ("BatchGet", Authenticated),
            ("BatchWrite", Authenticated),
            ("Transact", Authenticated),
            ("TakeSnapshot", Authenticated),
            ("ReleaseSnapshot", Authenticated),
            ("Scan", Authenticated),
            ("ScanStream", Authenticated),
            ("Pipeline", PerMessage),
            ("ListRoutes", Authenticated),
            ("Watch", Authenticated),
        ],
    ),
    (
        "kv.access.v1.AccessService",
        &[
            ("Login", Public),
            ("GetCaller", Authenticated),
            ("ListUsers", Cluster(Manage)),
            ("SaveUser", Cluster(Manage)),
            ("DeleteUser", Cluster(Manage)),
            ("ListRoles", Cluster(Manage)),
            ("SaveRole", Cluster(Manage)),
            ("DeleteRole", Cluster(Manage)),
            ("CreateKey", Cluster(Manage)),
            ("UpdateKey", Cluster(Manage)),
            ("DeleteKey", Cluster(Manage)),
            ("ListTenants", Cluster(Manage)),
            ("SaveTenant", Cluster(Manage)),
            ("RotateTenantKey", Cluster(Manage)),
            ("EraseTenant", Cluster(Manage)),
            ("DeleteTenant", Cluster(Manage)),
            // A new data key decrypts no existing data.
            ("CreateDataKey", Cluster(Observe)),
            ("OpenDataKey", Cluster(Manage)),
            ("ExportTenantKeys", Cluster(Manage)),
            ("ImportTenantKeys", Cluster(Manage)),
            ("RecordTenantKeyUse", Node),
            ("ExportUsers", Cluster(Manage)),
            // A joining node learns the cluster secret, which grants full access.
            ("CreateNodeToken", Cluster(Manage)),
            ("QueryAudit", Cluster(Manage)),
            ("VerifyAudit", Cluster(Manage)),
            ("SetSecurity", Cluster(Manage)),
        ],
    ),
    (
        "kv.admin.v1.AdminService",
        &[
            ("GetCatalog", Cluster(Observe)),
            ("ListNodes", Cluster(Observe)),
            ("GetNodeStatus", Authenticated),
            ("ListKeyspaces", Cluster(Observe)),
            ("ListShards", Cluster(Observe)),
            ("ListActions", Cluster(Observe)),
            ("ListLoads", Cluster(Observe)),
            ("GetBalance", Cluster(Observe)),
            ("ListBackupSchedules", Cluster(Observe)),
            ("CheckShard", Cluster(Operate)),
            ("DrainNode", Cluster(Operate)),
            ("UndrainNode", Cluster(Operate)),
            ("RemoveNode", Cluster(Operate)),
            ("AddLearner", Cluster(Operate)),
            ("PromoteLearner", Cluster(Operate)),
            ("ChangeVoters", Cluster(Operate)),
            ("RemoveReplica", Cluster(Operate)),
            ("MoveReplica", Cluster(Operate)),
            ("TransferLeader", Cluster(Operate)),
            ("SplitShard", Cluster(Operate)),
            ("MergeShards", Cluster(Operate)),
            ("UpdateNode", Cluster(Operate)),
            ("SetBalance", Cluster(Operate)),
            ("CancelAction", Cluster(Operate)),
            ("FinishUpgrade", Cluster(Operate)),
            ("CreateKeyspace", Cluster(Manage)),
            ("UpdateKeyspace", Cluster(Manage)),
            ("DeleteKeyspace", Cluster(Manage)),
            // A schedule copies all keys to a target of the caller's choice.
            ("CreateBackupSchedule", Cluster(Manage)),
            ("DeleteBackupSchedule", Cluster(Manage)),
            ("RunBackupSchedule", Cluster(Manage)),
            ("GetBackupRun", Cluster(Manage)),
        ],
    ),
    (
        "kv.admin.v1.SettingsService",
        &[
            ("ListSettings", Cluster(Observe)),
            ("UpdateSettings", Cluster(Manage)),
            ("RotateStorageKeys", Cluster(Manage)),
        ],
    ),
    (
        "kv.admin.v1.AlertService",
        &[
            ("SetAlertWebhook", Cluster(Manage)),
            ("DeleteAlertWebhook", Cluster(Manage)),
            ("GetAlertWebhook", Cluster(Manage)),
            ("TestAlertWebhook", Cluster(Manage)),
            ("ExchangeAlerts", Node),
        ],
    ),
    (
        "kv.admin.v1.DiskService",
        &[("GetDiskUsage", Cluster(Observe)), ("Compact", Cluster(Operate)), ("GetCompaction", Cluster(Observe))],
    ),
    (
        "kv.admin.v1.ActivityService",
        &[
            ("ListRequests", Cluster(Observe)),
            ("Explain", Cluster(Observe)),
            ("ListEvents", Cluster(Observe)),
            ("GetActivity", Cluster(Observe)),
            ("ListClusterEvents", Cluster(Observe)),
            ("FetchHistory", Cluster(Observe)),
            ("GetQueryStats", Cluster(Observe)),
        ],
    ),
    (
        "kv.raft.v1.PeerService",
        &[
            ("Join", PerMessage),
            ("Introduce", Node),
            ("FetchCatalog", Node),
            ("ReplicaStep", Node),
            ("KeepTenantKeys", Node),
            ("FetchTenantKeys", Node),
            ("DropTenantKeys", Node),
            ("FetchLoads", Node),
            ("FetchStatus", Node),
            ("FetchAudit", Node),
            ("CopyAudit", Node),
        ],
    ),
    ("kv.redis.v1.RedisService", &[("Execute", Authenticated)]),
    ("kv.redis.v1.RedisPeerService", &[("Evaluate", Node), ("EvaluateStream", Node), ("Relay", Node)]),
    ("kv.raft.v1.TransportService", &[("Exchange", Node), ("SendSnapshot", Node)]),
    ("grpc.health.v1.Health", &[("Check", Public), ("Watch", Public)]),
    ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", Public)]),
    ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", Public)]),
];

/// Returns the access rule for a request path such as `/kv.v1.KvService/Get`.
#[must_use]
pub fn access_rule(path: &str) -> Option<AccessRule> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let (_, methods) = METHODS.iter().find(|(known, _)| *known == service)?;
    methods.iter().find(|(known, _)| *known == name).map(|(_, access_rule)| *access_rule)
}

/// Returns the name of a permission as it appears in roles.
#[must_use]
pub fn word(verb: Verb) -> &'static str {
    match verb {
        Verb::Read => "read",
        Verb::Write => "write",
        Verb::Observe => "observe",
        Verb::Operate => "operate",
        Verb::Manage => "manage",
        Verb::Unspecified => "nothing",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use prost::Message as _;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_rpc_declares_its_required_permission() {
        let files = FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET).unwrap().file;
        let paths = files.iter().flat_map(|file| {
            file.service.iter().flat_map(move |service| {
                service
                    .method
                    .iter()
                    .map(move |method| format!("/{}.{}/{}", file.package(), service.name(), method.name()))
            })
        });
        let paths: BTreeSet<String> = paths.collect();
        let missing: Vec<&String> = paths.iter().filter(|path| access_rule(path).is_none()).collect();
        assert!(missing.is_empty(), "{missing:?}");
        let listed = METHODS.iter().flat_map(|(service, methods)| {
            methods.iter().map(move |(name, _)| format!("/{service}/{name}")).filter(|path| path.starts_with("/kv."))
        });
        let gone: Vec<String> = listed.filter(|path| !paths.contains(path)).collect();
        assert!(gone.is_empty(), "{gone:?}");
    }
}
