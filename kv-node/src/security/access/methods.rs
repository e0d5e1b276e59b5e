//! What each call takes. A call that is not here is refused to all but nodes and operators; a test wants every call of the schema
//! here.

use kv_proto::pb::access::v1::Verb;

/// What a call takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Nothing: it tells who the node is, or finds out who the caller is.
    Nothing,
    /// To be known; what may be done is decided by the keys that are named, or what is told by who asks.
    Known,
    /// Nothing yet: each call that comes over the stream is looked at by itself, and refused by itself.
    Each,
    /// To be a node.
    Node,
    /// This, for the cluster as a whole.
    Cluster(Verb),
}

use Need::{Cluster, Each, Known, Node, Nothing};
use Verb::{Manage, Observe, Operate};

/// By service and name.
const METHODS: &[(&str, &[(&str, Need)])] = &[
    (
        "kv.v1.KvService",
        &[
            ("Get", Known),
            ("Put", Known),
            ("Delete", Known),
            ("CompareAndSet", Known),
            ("BatchGet", Known),
            ("BatchWrite", Known),
            ("Transact", Known),
            ("TakeSnapshot", Known),
            ("Scan", Known),
            ("ScanStream", Known),
            ("Pipeline", Each),
            ("ListRoutes", Known),
            ("Watch", Known),
        ],
    ),
    (
        "kv.access.v1.AccessService",
        &[
            ("Login", Nothing),
            ("GetCaller", Known),
            ("ListUsers", Cluster(Manage)),
            ("SaveUser", Cluster(Manage)),
            ("DeleteUser", Cluster(Manage)),
            ("ListRoles", Cluster(Manage)),
            ("SaveRole", Cluster(Manage)),
            ("DeleteRole", Cluster(Manage)),
            ("CreateKey", Cluster(Manage)),
            ("DeleteKey", Cluster(Manage)),
            ("ListTenants", Cluster(Manage)),
            ("SaveTenant", Cluster(Manage)),
            ("RotateTenantKey", Cluster(Manage)),
            ("EraseTenant", Cluster(Manage)),
            ("DeleteTenant", Cluster(Manage)),
            // The key is new: it opens nothing that is there.
            ("CreateDataKey", Cluster(Observe)),
            ("OpenDataKey", Cluster(Manage)),
            ("ExportTenantKeys", Cluster(Manage)),
            ("ImportTenantKeys", Cluster(Manage)),
            ("ExportUsers", Cluster(Manage)),
            // Whoever joins learns the cluster's secret, by which everything can be done.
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
            ("GetNodeStatus", Known),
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
            // They copy all keys to where the caller says.
            ("CreateBackupSchedule", Cluster(Manage)),
            ("DeleteBackupSchedule", Cluster(Manage)),
        ],
    ),
    ("kv.admin.v1.SettingsService", &[("ListSettings", Cluster(Observe)), ("UpdateSettings", Cluster(Manage))]),
    (
        "kv.admin.v1.ActivityService",
        &[
            ("ListRequests", Cluster(Observe)),
            ("Explain", Cluster(Observe)),
            ("ListEvents", Cluster(Observe)),
            ("GetActivity", Cluster(Observe)),
        ],
    ),
    (
        "kv.raft.v1.PeerService",
        &[
            ("Join", Each),
            ("Introduce", Node),
            ("FetchCatalog", Node),
            ("ReplicaStep", Node),
            ("KeepTenantKeys", Node),
            ("FetchTenantKeys", Node),
            ("DropTenantKeys", Node),
            ("FetchLoads", Node),
        ],
    ),
    ("kv.redis.v1.RedisService", &[("Execute", Known)]),
    ("kv.redis.v1.RedisPeerService", &[("Evaluate", Node), ("Relay", Node)]),
    ("kv.raft.v1.TransportService", &[("Exchange", Node), ("SendSnapshot", Node)]),
    ("grpc.health.v1.Health", &[("Check", Nothing), ("Watch", Nothing)]),
    ("grpc.reflection.v1.ServerReflection", &[("ServerReflectionInfo", Nothing)]),
    ("grpc.reflection.v1alpha.ServerReflection", &[("ServerReflectionInfo", Nothing)]),
];

/// By the path of a request, as in `/kv.v1.KvService/Get`.
#[must_use]
pub fn need(path: &str) -> Option<Need> {
    let (service, name) = path.strip_prefix('/')?.split_once('/')?;
    let (_, methods) = METHODS.iter().find(|(known, _)| *known == service)?;
    methods.iter().find(|(known, _)| *known == name).map(|(_, need)| *need)
}

/// A verb as roles are written.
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
    fn every_call_of_the_schema_says_what_it_takes() {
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
        let missing: Vec<&String> = paths.iter().filter(|path| need(path).is_none()).collect();
        assert!(missing.is_empty(), "{missing:?}");
        let listed = METHODS.iter().flat_map(|(service, methods)| {
            methods.iter().map(move |(name, _)| format!("/{service}/{name}")).filter(|path| path.starts_with("/kv."))
        });
        let gone: Vec<String> = listed.filter(|path| !paths.contains(path)).collect();
        assert!(gone.is_empty(), "{gone:?}");
    }
}
