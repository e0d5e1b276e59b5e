//! Creates the two tenants, their keyspaces, and the values that the loads read.

use std::sync::atomic::AtomicU64;

use anyhow::{Result, ensure};
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::{PutRequest, RequestHeader};
use kv_tests::clients::raw;
use kv_tests::clients::schema::Schema;
use kv_tests::cluster::Cluster;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use rand::SeedableRng as _;
use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::SmallRng;

use super::bystander;
use super::callers::Target;

/// The etcd keyspace under load.
pub(super) const STORE: &str = "store";
/// The number of large values with the prefix `big` in each keyspace.
pub(super) const LARGE_VALUES: usize = 16;
/// Each Redis collection has 2 MiB.
const ELEMENTS: usize = 128;
const ELEMENT_BYTES: usize = 16 << 10;
const RETENTION_SECONDS: u64 = 3600;

pub(super) async fn create_keyspaces(cluster: &Cluster) -> Result<()> {
    for tenant in ["noisy", "quiet"] {
        let body = format!(r#"{{"name":"{tenant}"}}"#);
        wait::until("the tenant to be created", HANG_TIMEOUT, || async {
            let response = http::send(&cluster.node(1).http_address(), "POST", "/v1/tenants", &body).await?;
            ensure!(response.status < 300, "{}", response.body);
            Ok(())
        })
        .await?;
    }
    let range = |tenant: &str, name: &str| CreateKeyspaceRequest {
        name: name.to_owned(),
        tenant: tenant.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: RETENTION_SECONDS,
        ..CreateKeyspaceRequest::default()
    };
    let hash = |name, shards| CreateKeyspaceRequest {
        kind: KeyspaceKind::Hash.into(),
        shards,
        retention_seconds: 0,
        ..range("noisy", name)
    };
    let etcd = |tenant, name| CreateKeyspaceRequest { etcd: true, ..range(tenant, name) };
    for request in [
        range("noisy", "files"),
        hash("spread", 4),
        hash("redis0", 2),
        etcd("noisy", STORE),
        range("quiet", bystander::KEYSPACE),
        etcd("quiet", bystander::STORE),
    ] {
        cluster.admin().await?.create_keyspace(request).await?;
    }
    Ok(())
}

/// Writes the values, and returns the ports of a node.
pub(super) async fn fill(cluster: &Cluster, node: usize, redis_address: &str) -> Result<Target> {
    let large_value = Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(0), VALUE_BYTES_MAX);
    let client = cluster.client().await?;
    let etcd = cluster.etcd_client(node, STORE).await?;
    let header = raw::header().map(|header| RequestHeader { keyspace: "files".to_owned(), ..header });
    let first = PutRequest { header, key: "live".into(), ..PutRequest::default() };
    let start_timestamp = raw::kv(&cluster.node(node).address()).await?.put(first).await?.into_inner().commit_timestamp;
    for number in 0..LARGE_VALUES {
        let key = format!("big{number}");
        client.keyspace("files").put(&key, large_value.clone()).await?;
        client.keyspace("spread").put(&key, large_value.clone()).await?;
        etcd.put(&key, large_value.clone()).await?;
    }
    client.close().await;
    etcd.put("rewritten", large_value.clone()).await?;
    fill_redis(redis_address, &large_value).await?;
    Ok(Target {
        grpc: cluster.node(node).address(),
        etcd: cluster.etcd_address(node, STORE),
        http: cluster.node(node).http_address(),
        redis: redis_address.to_owned(),
        schemas: [Schema::load()?, Schema::load_etcd()?],
        large_value,
        start_timestamp,
        next_number: AtomicU64::new(0),
    })
}

async fn fill_redis(address: &str, large_value: &str) -> Result<()> {
    let mut commands = redis::pipe();
    commands.cmd("MSET").arg(&["string", large_value, "rewritten", large_value]);
    commands.cmd("RPUSH").arg(&["ring", large_value]);
    for number in 0..ELEMENTS {
        let element = format!("{number}{}", &large_value[number..][..ELEMENT_BYTES]);
        commands.cmd("HSET").arg("hash").arg(number).arg(&element);
        commands.cmd("RPUSH").arg("list").arg(&element);
        commands.cmd("SADD").arg("set").arg(&element);
        commands.cmd("ZADD").arg("sorted").arg(number).arg(&element);
        commands.cmd("XADD").arg(&["stream", "*", "field", &element]);
        commands.cmd("GEOADD").arg(&["places", "0", "0", &element]);
    }
    let client = redis::Client::open(format!("redis://{address}"))?;
    Ok(tokio::task::spawn_blocking(move || commands.exec(&mut client.get_connection()?)).await??)
}
