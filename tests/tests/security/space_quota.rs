//! A tenant gets the space of removed keys back, however they were removed, and doctor reports a tenant that is full.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::latest::access::{ListTenantsRequest, SaveTenantRequest};
use kv_client::{Client, Keyspace};
use kv_proto::bookmark::{KEY, MAGIC, UNDO_PREFIX};
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_proto::pb::v1::{KeyChange, KeyValue};
use kv_tests::clients::kvctl::{self, expect, kvctl};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::http;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use prost::Message as _;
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
    let refusal = deleted
        .put("small", "x")
        .timeout(Duration::from_secs(5))
        .await
        .err()
        .context("a write above the quota succeeded")?;
    ensure!(refusal.to_string().contains("space of tenant"), "{refusal}");

    // RocksDB compacts a table automatically if it consists mostly of deletions. These other keys prevent that.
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

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_the_console_name_a_full_tenant_until_its_quota_is_raised() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let mut random = SmallRng::seed_from_u64(kv_tier::seed());
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| random.random()).collect();
    for (name, bytes) in [("tight", QUOTA_BYTES), ("roomy", QUOTA_BYTES * 100), ("unlimited", 0)] {
        let tenant = SaveTenantRequest { name: name.into(), create: true, bytes: Some(bytes), ..Default::default() };
        client.admin().latest().save_tenant(tenant).await?;
        expect(&endpoints, &["keyspace", "create", name, "--tenant", name], 0).await?;
        KEYS.iter().fold(client.keyspace(name).batch(), |batch, key| batch.put(*key, value.clone())).await?;
    }
    // Stopping flushes, and only flushed data counts.
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let doctor = || async { anyhow::Ok(kvctl(&endpoints, &["-o", "json", "doctor", "--quick"]).await?.stdout) };
    wait::until("doctor to name the full tenant", HANG_TIMEOUT, || async {
        let report = doctor().await?;
        ensure!(report.contains("kvctl tenant update tight --bytes"), "{report}");
        ensure!(report.matches("tenant-full").count() == 1, "{report}");
        Ok(())
    })
    .await?;
    let address = cluster.node_mut(1).http_address();
    for path in ["/v1/doctor", "/console/alerts"] {
        let (_, body) = http::get(&address, path).await?;
        ensure!(body.contains("tenant tight uses") && body.contains("snapshot"), "{path}: {body}");
    }
    let tight = client.keyspace("tight");
    let refusal = tight
        .put("small", "x")
        .timeout(Duration::from_secs(5))
        .await
        .err()
        .context("a write above the quota succeeded")?;
    ensure!(refusal.to_string().contains("a snapshot, such as that of a backup, holds them"), "{refusal}");

    expect(&endpoints, &["tenant", "update", "tight", "--bytes", "1GiB"], 0).await?;
    tight.put("small", "x").await?;
    let report = doctor().await?;
    ensure!(report.contains("findings") && !report.contains("tenant-full"), "{report}");
    cluster.finish().await
}

/// Protobuf fields that mark a standby's state as catching up, with a complete undo log of one segment.
const CATCHING_UP: &[u8] = b"\x28\x01\x42\x04\x08\x01\x18\x01";

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_log_is_exempt_from_the_quota_and_a_full_standby_rolls_back() -> Result<()> {
    let settings = || Settings::default().nodes(1).shards(1).line("flush_interval = \"200ms\"");
    let (primary, mut standby) = tokio::try_join!(Cluster::start(settings()), Cluster::start(settings()))?;
    let (client, endpoints) = (standby.client().await?, standby.endpoints());
    expect(&primary.endpoints(), &["keyspace", "create", "data"], 0).await?;
    expect(&endpoints, &["tenant", "create", "acme", "--bytes", &QUOTA_BYTES.to_string()], 0).await?;
    expect(&endpoints, &["keyspace", "create", "data", "--tenant", "acme"], 0).await?;
    let from = primary.endpoints().join(",");
    let replicator = kvctl::start(&endpoints, &["replicate", "run", "--from", &from, "--only", "data"])?;
    let link = wait::until("the standby to follow", HANG_TIMEOUT, || async {
        let found = kv_mirror::standby::standbys(&client, &[]).await?.pop();
        Ok(found.filter(kv_mirror::standby::Standby::is_whole).context("the standby has no complete copy")?.link.number)
    })
    .await?;
    kvctl::stop(replicator).await?;

    // Builds the state that a replicator leaves if the primary fails while it replaces large values with smaller ones.
    let mut random = SmallRng::seed_from_u64(kv_tier::seed());
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| random.random()).collect();
    let previous = |key: &'static str| {
        let entry = KeyValue { key: key.into(), value: value.clone().into(), ..KeyValue::default() };
        KeyChange { entry: Some(entry), ..KeyChange::default() }.encode_length_delimited_to_vec()
    };
    let segment = KEYS.map(previous).concat();
    let data = client.keyspace("data").following(link);
    let state = data.get(KEY).await?.context("the standby has no state")?.value;
    let mut batch = data.batch().put(KEY, [&state[..], CATCHING_UP].concat());
    for (row, chunk) in segment.chunks(segment.len() / 3 + 1).enumerate() {
        batch = batch.put([UNDO_PREFIX, format!("0000000000.{row}").as_bytes()].concat(), [MAGIC, chunk].concat());
    }
    KEYS.iter().fold(batch, |batch, key| batch.put(*key, value[..VALUE_BYTES / 10].to_vec())).await?;
    // A node measures its tenants when it starts.
    standby.node_mut(1).stop().await?;
    standby.restart(1).await?;
    let used = wait::until("the keys to be counted", HANG_TIMEOUT, || async {
        let tenants = client.admin().latest().list_tenants(ListTenantsRequest {}).await?.tenants;
        tenants
            .iter()
            .map(|tenant| tenant.used_bytes)
            .find(|used| *used > 50_000)
            .context("the tenant's usage is too low")
    })
    .await?;
    ensure!(used < QUOTA_BYTES, "the tenant uses {used} bytes");

    expect(&endpoints, &["tenant", "update", "acme", "--bytes", "1"], 0).await?;
    let refusal = data
        .put("small", "x")
        .timeout(Duration::from_secs(5))
        .await
        .err()
        .context("a write above the quota succeeded")?;
    ensure!(refusal.to_string().contains("space of tenant"), "{refusal}");
    expect(&endpoints, &["replicate", "promote", "--yes", "--rollback"], 0).await?;
    for key in KEYS {
        ensure!(client.keyspace("data").get(key).await?.is_some_and(|entry| entry.value == value), "{key} is wrong");
    }
    primary.finish().await?;
    standby.finish().await
}
