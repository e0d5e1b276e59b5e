//! A tenant gets the space of removed keys back, however they were removed.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::latest::access::{ListTenantsRequest, SaveTenantRequest};
use kv_client::{Client, Keyspace};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_tests::cluster::Cluster;
use kv_tests::kvctl::expect;
use kv_tests::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

const TENANTS: [&str; 4] = ["deleted", "expired", "revoked", "dropped"];
const KEYS: [&str; 4] = ["a", "b", "c", "d"];
const VALUE_BYTES: usize = 300_000;
/// Sizes are estimated by blocks, and may miss one value.
const QUOTA_BYTES: u64 = 600_000;

async fn await_usage(client: &Client, what: &str, is_expected: fn(u64) -> bool) -> Result<()> {
    wait::until(what, HANG_TIMEOUT, || async {
        let tenants = client.admin().latest().list_tenants(ListTenantsRequest {}).await?.tenants;
        let used: Vec<u64> = tenants.iter().map(|tenant| tenant.used_bytes).collect();
        ensure!(used.len() == TENANTS.len() && used.iter().copied().all(is_expected), "{tenants:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_expiring_revoking_and_dropping_a_keyspace_free_the_quota() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, mut admin) = (cluster.client().await?, cluster.admin().await?);
    for name in TENANTS {
        let tenant =
            SaveTenantRequest { name: name.into(), create: true, bytes: Some(QUOTA_BYTES), ..Default::default() };
        client.admin().latest().save_tenant(tenant).await?;
        admin
            .create_keyspace(CreateKeyspaceRequest { name: name.into(), tenant: name.into(), ..Default::default() })
            .await?;
    }
    let [deleted, expired, revoked, dropped]: [Keyspace; 4] = TENANTS.map(|name| client.keyspace(name));
    // Random, so that it does not compress.
    let mut random = SmallRng::seed_from_u64(kv_tier::seed());
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| random.random()).collect();
    let lease = revoked.lease(Duration::from_secs(600)).await?;
    // One batch for each tenant, because a second write might exceed the quota.
    KEYS.iter().fold(revoked.batch(), |batch, key| batch.put_leased(*key, value.clone(), &lease)).await?;
    for keyspace in [&deleted, &expired, &dropped] {
        KEYS.iter().fold(keyspace.batch(), |batch, key| batch.put(*key, value.clone())).await?;
    }
    // Stopping flushes, and only flushed data counts.
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    await_usage(&client, "all tenants to be at their quota", |used| used >= QUOTA_BYTES).await?;
    let refusal = deleted.put("small", "x").timeout(Duration::from_secs(5)).await.err().context("a write passed")?;
    ensure!(refusal.to_string().contains("space of tenant"), "{refusal}");

    // RocksDB compacts by itself if a table consists mostly of deletions, which these other keys prevent.
    (0..100).fold(client.batch(), |batch, number| batch.put(format!("other/{number}"), "x")).await?;
    for key in KEYS {
        deleted.delete(key).await?;
        expired.expire(key, Duration::from_millis(1)).await?;
    }
    lease.revoke().await?;
    expect(&cluster.endpoints(), &["keyspace", "delete", "dropped", "--yes"], 0).await?;
    await_usage(&client, "all tenants to have their space back", |used| used < QUOTA_BYTES).await?;
    for keyspace in [&deleted, &expired, &revoked] {
        keyspace.put("small", "x").await?;
    }
    cluster.finish().await
}
