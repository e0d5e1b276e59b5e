//! The arguments of the commands that a Redis connection serves itself, such as CLIENT, CLUSTER and SUBSCRIBE.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, StreamExt as _};
use kv_memory::Account;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::redis::v1::{Job, RelayRequest, RelayResponse, Rights};
use kv_proto::slot::Slot;
use kv_redis::node::{
    Caller, Identity, Node, NodeInfo, PendingJobs, QueueShard, Responses, ShardQueueId, ShardSlots, UserPermissions,
};
use kv_redis::{Frontend, Port};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::database::{Database, commands, is_error};
use crate::support::{Seeds, block_on, texts};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "redis-port",
    parsers: &[
        Parser { check: |input| converse(Port::Ordinary, input), seeds },
        Parser { check: |input| converse(Port::Cluster, input), seeds },
    ],
    words: "HELP OFF OPTOUT ADDR LADDR USER MODULE ACLCAT SHARDCHANNELS SHARDNUMSUB NO-EVICT NO-TOUCH BGSAVE",
};

const BUFFER_BYTES: usize = 1 << 20;
/// Ends the connection, in simulated time.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// Everything that the connection sends is well-formed RESP.
fn converse(port: Port, input: &[u8]) -> Option<()> {
    let mut requests = BytesMut::new();
    commands(input).iter().for_each(|words| kv_resp::encode_command(words, &mut requests));
    let mut received = Vec::new();
    block_on(async {
        let (mut client, server) = tokio::io::duplex(BUFFER_BYTES);
        client.write_all(&requests).await.unwrap();
        let address = ([127, 0, 0, 1], 1).into();
        let frontend = Frontend::new(Arc::new(Database::default()), Default::default(), Default::default());
        let serve = frontend.serve(Box::new(server), (port, (address, address)), Arc::new(Administrator));
        let _ =
            tokio::time::timeout(READ_TIMEOUT, futures::future::join(serve, client.read_to_end(&mut received))).await;
    });
    let mut rest = received.as_slice();
    let mut has_succeeded = false;
    while !rest.is_empty() {
        let (reply, length) = kv_resp::decode(rest).unwrap().expect("the reply is complete");
        has_succeeded |= !is_error(&reply);
        rest = &rest[length..];
    }
    has_succeeded.then_some(())
}

fn seeds() -> Seeds {
    texts(&[
        "HELLO 3 AUTH u p SETNAME n\nAUTH u p\nSELECT 1\nRESET\nQUIT",
        "WATCH a\nMULTI\nSET a 1\nPING\nEXEC\nDISCARD\nUNWATCH",
        "CLIENT SETNAME n\nCLIENT SETINFO LIB-NAME n\nCLIENT LIST ID 1\nCLIENT LIST TYPE normal\nCLIENT INFO",
        "CLIENT UNBLOCK 1 ERROR\nCLIENT REPLY SKIP\nCLIENT KILL ID 1 MAXAGE 1 SKIPME no",
        "CLIENT LIST NOT-ID 2 3 IP 127.0.0.1 NAME n LIB-VER 1 DB 0 FLAGS N CAPA r IDLE 1\nCLIENT KILL NOT-TYPE pubsub",
        "HELLO 3\nCLIENT TRACKING ON OPTIN NOLOOP\nCLIENT CACHING YES\nGET a\nCLIENT TRACKINGINFO",
        "CLIENT TRACKING ON REDIRECT 1 BCAST PREFIX a PREFIX b\nCLIENT GETREDIR",
        "PING\nCLUSTER KEYSLOT {a}b\nCLUSTER COUNTKEYSINSLOT 1\nCLUSTER GETKEYSINSLOT 1 1",
        "PING\nCLUSTER SLOTS\nCLUSTER SHARDS\nCLUSTER NODES\nCLUSTER INFO\nREADONLY\nASKING",
        "HELLO 3\nSUBSCRIBE a\nPSUBSCRIBE [a-c]*\nPUBLISH a 1\nPUBSUB CHANNELS *\nPUBSUB NUMSUB a\nPUNSUBSCRIBE",
        "SSUBSCRIBE a\nPING 1\nSUNSUBSCRIBE a\nUNSUBSCRIBE",
        "COMMAND INFO get\nCOMMAND DOCS set\nCOMMAND LIST FILTERBY PATTERN x*",
        "COMMAND GETKEYS ZUNIONSTORE a 2 b c\nCOMMAND GETKEYS XREAD STREAMS a 1\nCOMMAND GETKEYS SORT a STORE b",
        "CONFIG GET max*\nCONFIG SET notify-keyspace-events KEA\nCONFIG RESETSTAT",
        "INFO clients\nMEMORY STATS\nROLE\nWAIT 1 1\nWAITAOF 1 1 1",
        "SLOWLOG GET 1\nLATENCY HISTORY command\nLATENCY HISTOGRAM get\nMONITOR\nECHO 1",
        "ACL WHOAMI\nACL CAT hash\nACL LIST\nSENTINEL MASTER m\nSENTINEL GET-MASTER-ADDR-BY-NAME m",
        "SENTINEL MASTERS\nSENTINEL REPLICAS m\nSENTINEL SENTINELS m\nSENTINEL CKQUORUM m\nSUBSCRIBE +switch-master",
        "BLPOP a 1",
        "XREAD BLOCK 1 STREAMS a $",
        "MSET a 1 b 2\nDEL a b\nFLUSHALL ASYNC\nFUNCTION LIST",
    ])
}

/// A cluster of one node and one shard.
#[tonic::async_trait]
impl Node for Database {
    fn queue_id(&self, database: u32, _: Slot) -> ShardQueueId {
        ShardQueueId::new(database, QueueShard::Shard(ShardId(1)))
    }

    fn cross_shard_queue(&self, _: u32) -> Option<ShardQueueId> {
        None
    }

    fn submit(&self, _: ShardQueueId, jobs: Vec<Job>) -> PendingJobs {
        let (sender, pending) = tokio::sync::oneshot::channel();
        let first = jobs.into_iter().map(|job| self.execute(job)).collect();
        sender.send(Ok(Responses { first, rest: None })).unwrap();
        pending
    }

    fn changes(&self, _: u32, _: &Bytes) -> BoxStream<'static, ()> {
        stream::iter([()]).chain(stream::pending()).boxed()
    }

    fn changed_keys(&self, _: u32, _: bool) -> BoxStream<'static, Vec<Bytes>> {
        stream::iter([Vec::new()]).chain(stream::pending()).boxed()
    }

    fn reachable_nodes(&self) -> Vec<u64> {
        Vec::new()
    }

    fn recently_reachable(&self) -> Vec<u64> {
        Vec::new()
    }

    async fn relay(&self, _: u64, _: RelayRequest) -> Option<RelayResponse> {
        None
    }

    async fn slots(&self) -> Result<Vec<ShardSlots>, ServiceError> {
        Ok(vec![ShardSlots { slots: 0..=16383, nodes: vec![1] }])
    }

    fn leader(&self, _: Slot) -> Option<u64> {
        Some(1)
    }

    fn databases(&self) -> Vec<u32> {
        vec![0]
    }

    fn node_info(&self) -> NodeInfo {
        NodeInfo {
            node: 1,
            cluster_address: "127.0.0.1:1".into(),
            sentinel_names: vec!["m".into()],
            is_ready: true,
            replicas: 3,
            ..NodeInfo::default()
        }
    }

    fn memory(&self) -> &Account {
        static MEMORY: OnceLock<Account> = OnceLock::new();
        MEMORY.get_or_init(|| Account::new(192 << 20))
    }
}

struct Administrator;

#[tonic::async_trait]
impl Caller for Administrator {
    async fn log_in(&self, _: &str, _: &str) -> Result<Arc<dyn Caller>, ServiceError> {
        Ok(Arc::new(Self))
    }

    fn identity(&self) -> Result<Identity, ServiceError> {
        Ok(Identity { may_observe: true, may_operate: true, ..Identity::default() })
    }

    fn permissions(&self, _: u32) -> Result<Option<Rights>, ServiceError> {
        Ok(None)
    }

    fn admit(&self, _: u32, _: &mut Job) -> Result<(), ServiceError> {
        Ok(())
    }

    fn users(&self, _: u32) -> Result<Vec<UserPermissions>, ServiceError> {
        Ok(vec![UserPermissions::default()])
    }

    async fn set_notifications(&self, _: &str) -> Result<(), ServiceError> {
        Ok(())
    }
}
