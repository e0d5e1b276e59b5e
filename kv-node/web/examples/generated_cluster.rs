//! Serves the console for a simulated cluster, to view and measure it at sizes that one machine cannot run:
//! `generated_cluster ADDRESS NODES`. Each node holds 30 replicas; some nodes are down, and some are low on disk space.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use kv_proto::ids::KeyspaceId;
use kv_proto::keys::split_by_slots;
use kv_proto::pb::access::v1::{GetCallerRequest, GetCallerResponse, Grant};
use kv_proto::pb::admin::v1 as pb;
use kv_proto::rpc::Rpc;
use prost::Message as _;
use tonic::{Request, Status};

/// Canned responses by gRPC path. All other calls get an empty response.
struct Generated(BTreeMap<&'static str, Bytes>);

#[tonic::async_trait]
impl kv_web::Node for Generated {
    async fn call(&self, path: &'static str, _: Request<Bytes>) -> Result<Bytes, Status> {
        Ok(self.0.get(path).cloned().unwrap_or_default())
    }

    async fn stream(
        &self,
        _: &'static str,
        _: Request<Bytes>,
    ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        Err(Status::unimplemented("nothing changes here"))
    }

    fn answers_to(&self, _: &str) -> bool {
        false
    }
}

fn answer<M: Rpc>(response: M::Response) -> (&'static str, Bytes) {
    (M::PATH, response.encode_to_vec().into())
}

fn is_down(node: u64) -> bool {
    node.is_multiple_of(131)
}

fn shards(nodes: u16) -> Vec<pb::ShardListing> {
    let ranges = (2..).zip(split_by_slots(KeyspaceId(2), nodes * 10));
    ranges
        .map(|(shard_id, range): (u64, _)| {
            let replicas = [1, 2, 3].map(|replica_id| pb::Replica {
                replica_id,
                node_id: (shard_id + replica_id) % u64::from(nodes) + 1,
                role: pb::ReplicaRole::Voter.into(),
            });
            let leader =
                replicas.iter().find(|replica| !is_down(replica.node_id)).map_or(0, |replica| replica.replica_id);
            let status = |pb::Replica { replica_id, node_id, .. }| {
                let role = if is_down(node_id) {
                    "down"
                } else if replica_id == leader {
                    "leader"
                } else {
                    "follower"
                }
                .to_owned();
                let data_bytes = (600 + shard_id * 37 % 1300) << 20;
                pb::ReplicaStatus {
                    shard_id,
                    replica_id,
                    node_id,
                    role,
                    data_bytes,
                    term: 3,
                    voter_replica_ids: vec![1, 2, 3],
                    ..Default::default()
                }
            };
            let start = range.start().clone();
            let end = range.end().clone();
            let shard = pb::Shard {
                shard_id,
                keyspace_id: 2,
                start,
                end,
                epoch: 1,
                replicas: replicas.into(),
                ..Default::default()
            };
            pb::ShardListing {
                shard: Some(shard),
                keyspace: "default".to_owned(),
                replicas: replicas.map(status).into(),
            }
        })
        .collect()
}

fn node(node_id: u64, nodes: u64, shards: &[pb::ShardListing]) -> pb::NodeListing {
    let peer = |node_id| pb::PeerStatus {
        node_id,
        connected: !is_down(node_id),
        last_heard_ms: if is_down(node_id) { 600_000 } else { 50 },
        round_trip_us: 300,
        ..Default::default()
    };
    let status = pb::NodeStatus {
        node_id,
        may_lead: true,
        uptime_seconds: 900_000,
        resident_bytes: (400 + node_id % 90) << 20,
        cores: 8,
        cores_used: (node_id * 7 % 50) as f64 / 10.0,
        disk_total_bytes: 500 << 30,
        disk_free_min_bytes: 1 << 30,
        disk_free_bytes: if node_id.is_multiple_of(73) { 1500 << 20 } else { 400 << 30 },
        peers: (1..=nodes).filter(|other| *other != node_id).map(peer).collect(),
        replicas: shards
            .iter()
            .flat_map(|shard| &shard.replicas)
            .filter(|replica| replica.node_id == node_id)
            .cloned()
            .collect(),
        ..Default::default()
    };
    let address = format!("kv-{node_id}.example.org:7001");
    let zone = format!("zone-{}", node_id % 3 + 1);
    let node = pb::Node { node_id, address, zone, state: pb::NodeState::Active.into(), ..Default::default() };
    pb::NodeListing {
        node: Some(node),
        status: (!is_down(node_id)).then_some(status),
        unreachable_reason: "connection refused".to_owned(),
    }
}

fn activity(nodes: u64) -> pb::GetActivityResponse {
    let wave = |step: u64, mean: u64| mean + (mean as f64 * (step as f64 / 5.0).sin().abs() / 4.0) as u64;
    let point = |step, among: u64| pb::ActivityPoint {
        reads: wave(step, 9_000_000 / among),
        writes: wave(step + 4, 3_000_000 / among),
        failures: 0,
        p99_us: wave(step * 3, 4000),
        recorded: true,
        cpu_millicores: wave(step, 2400),
        resident_bytes: wave(step / 4, 6 << 30),
        disk_used_bytes: (400 << 30) + (step << 26),
        log_sync_us: wave(step * 2, 900),
        level0_files: step % 5,
        compaction_debt_bytes: (step % 5) << 27,
        memory_account_limit_bytes: 768 << 20,
        memory_classes: [("requests", wave(step, 90 << 20)), ("responses", wave(step * 2, 240 << 20))]
            .map(|(name, used_bytes)| pb::ClassMemory { name: name.to_owned(), used_bytes })
            .into(),
    };
    let node = |node_id: u64| pb::NodeActivity {
        node_id,
        points: (0..60).map(|step| point(step + node_id, nodes)).collect(),
        heat: Vec::new(),
    };
    let row = |row: u32| pb::HeatRow {
        first_slot: row * 512,
        last_slot: row * 512 + 511,
        shard_id: 0,
        requests: (0..60).map(|step| wave(step + u64::from(row), if row == 9 { 900_000 } else { 200_000 })).collect(),
    };
    pb::GetActivityResponse {
        step_seconds: 10,
        points: (0..60).map(|step| point(step, 1)).collect(),
        nodes: (1..=nodes).map(node).collect(),
        until_ms: kv_proto::timestamp::now_ms(),
        heat: (0..32).map(row).collect(),
        ..Default::default()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, address, count] = arguments.as_slice() else { return Err("usage: generated_cluster ADDRESS NODES".into()) };
    let count: u16 = count.parse()?;
    let shards = shards(count);
    let nodes: Vec<_> = (1..=count.into()).map(|id| node(id, count.into(), &shards)).collect();
    let kind = pb::KeyspaceKind::Hash.into();
    let state = pb::KeyspaceState::Ready.into();
    let catalog = pb::Catalog {
        cluster_id: "made-up".to_owned(),
        keyspaces: vec![pb::Keyspace {
            keyspace_id: 2,
            name: "default".to_owned(),
            replicas: 3,
            kind,
            state,
            ..Default::default()
        }],
        nodes: nodes.iter().filter_map(|listing| listing.node.clone()).collect(),
        shards: shards.iter().filter_map(|listing| listing.shard.clone()).collect(),
        ..Default::default()
    };
    let grants = vec![Grant { verbs: (1..=5).collect(), ..Default::default() }];
    let answers = [
        answer::<GetCallerRequest>(GetCallerResponse { grants, ..Default::default() }),
        answer::<pb::GetCatalogRequest>(pb::GetCatalogResponse { catalog: Some(catalog), ..Default::default() }),
        answer::<pb::ListNodesRequest>(pb::ListNodesResponse { nodes }),
        answer::<pb::ListShardsRequest>(pb::ListShardsResponse { shards }),
        answer::<pb::GetActivityRequest>(activity(count.into())),
    ];
    let web = Arc::new(kv_web::Web::new(Arc::new(Generated(answers.into())), kv_memory::Account::new(64 << 20)));
    let routes = axum::Router::new().fallback(move |request| async move { web.answer(request).await });
    Ok(axum::serve(tokio::net::TcpListener::bind(address).await?, routes).await?)
}
