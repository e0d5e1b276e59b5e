//! No file holds a plaintext value of an encrypted tenant, and erasing the tenant destroys its keys on every node. A
//! tenant's rate limit applies across all nodes, and the audit level of a keyspace controls which requests are
//! recorded.

mod erasure;
mod rate_limits;
mod references;
mod undecryptable_values;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use futures::future::join_all;
use kv_client::latest::ServiceError as LatestError;
use kv_client::latest::access::{
    AuditLevel, EraseTenantRequest, ListTenantsRequest, RotateTenantKeyRequest, SaveTenantRequest,
};
use kv_client::latest::admin::CreateKeyspaceRequest;
use kv_client::{CasResult, Keyspace, TimeToLive};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{GetRequest, RequestHeader};
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::{gate, wait};
use kv_tier::{HANG_TIMEOUT, choose, is_long, limit};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Part of every value that no file may contain.
const MARKER: &str = "plaintext-that-must-not-be-found";

async fn tenant(cluster: &Cluster, request: SaveTenantRequest, keyspace: &str, audit: AuditLevel) -> Result<Keyspace> {
    let client = cluster.client().await?;
    let admin = client.admin().latest();
    let name = request.name.clone();
    admin.save_tenant(SaveTenantRequest { create: true, ..request }).await?;
    let request =
        CreateKeyspaceRequest { name: keyspace.into(), tenant: name, audit: audit.into(), ..Default::default() };
    admin.create_keyspace(request).await?;
    let keyspace = client.keyspace(keyspace);
    wait::until("the keyspace to serve", limit(TIMEOUT), async || Ok(keyspace.get("x").await?)).await?;
    Ok(keyspace)
}

/// Returns the files of all nodes that contain `text`.
fn files_containing(cluster: &Cluster, text: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for node in cluster.nodes() {
        for file in files_below(&node.data_dir())? {
            // A running node may delete a file after it was listed.
            let Ok(bytes) = fs::read(&file) else { continue };
            if bytes.windows(text.len()).any(|window| window == text.as_bytes()) {
                found.push(file.display().to_string());
            }
        }
    }
    Ok(found)
}

#[tokio::test]
async fn no_file_holds_plaintext_of_an_encrypted_tenant_after_kills_and_rotations() -> Result<()> {
    let settings = Settings::default().secure().line("flush_interval = \"200ms\"");
    let mut cluster = Cluster::start(settings.expect("is not reachable").expect("catalog fetch failed")).await?;
    let request = SaveTenantRequest { name: "acme".into(), sealed: true, ..Default::default() };
    let keys = tenant(&cluster, request, "secrets", AuditLevel::Off).await?;
    let admin = cluster.client().await?.admin().latest();
    let value = |number: usize| format!("{MARKER}-{number}");
    for round in 0..3 {
        for number in 0..50 {
            keys.put(format!("{round}/{number}"), value(number)).await?;
        }
        keys.batch().put(format!("{round}/a"), value(1)).put(format!("{round}/b"), value(2)).await?;
        cluster.node_mut(round + 1).kill().await?;
        cluster.restart(round + 1).await?;
        let rotated = wait::until("every node to accept a new key", limit(TIMEOUT), async || {
            let request = RotateTenantKeyRequest { name: "acme".into(), ..Default::default() };
            Ok(admin.rotate_tenant_key(request).await?)
        });
        ensure!(rotated.await?.tenant.is_some_and(|tenant| tenant.key_ids.len() >= round + 2));
    }
    // Values that were encrypted with earlier keys can still be read, scanned and compared.
    for round in 0..3 {
        ensure!(keys.get(format!("{round}/7")).await?.is_some_and(|entry| entry.value == value(7)));
    }
    let found: Vec<_> = keys.scan().prefix("0/").stream().try_collect().await?;
    ensure!(found.len() == 52 && found.iter().all(|entry| entry.value.starts_with(MARKER.as_bytes())));
    let changed = keys.compare_and_set("0/7").expect_value(value(7)).set(value(8)).await?;
    ensure!(matches!(changed, CasResult::Applied { .. }), "{changed:?}");
    let refused = keys.compare_and_set("0/7").expect_value(value(7)).set(value(9)).await?;
    ensure!(
        matches!(&refused, CasResult::Refused { current: Some(current) } if current.value == value(8)),
        "{refused:?}"
    );

    // A positive control: the search finds a value of an unencrypted keyspace.
    let client = cluster.client().await?;
    client.put("plain", "plaintext-of-nobody").await?;
    wait::until("the other value to be on disk", limit(TIMEOUT), async || {
        ensure!(!files_containing(&cluster, "plaintext-of-nobody")?.is_empty());
        Ok(())
    })
    .await?;
    let found = files_containing(&cluster, MARKER)?;
    ensure!(found.is_empty(), "{found:?}");

    gate::eventually("every node to confirm the erasure and to refuse reads", || async {
        let erased = admin.erase_tenant(EraseTenantRequest { name: "acme".into() }).await?;
        ensure!(erased.confirmed_node_ids == [1, 2, 3] && erased.unreached_node_ids.is_empty(), "{erased:?}");
        let read = keys.get("0/7").await;
        ensure!(read.as_ref().is_err_and(|error| error.to_string().contains("was erased")), "{read:?}");
        Ok(())
    })
    .await?;
    cluster.finish_storm().await
}

#[tokio::test]
async fn a_node_that_was_down_destroys_an_erased_tenants_keys_on_restart() -> Result<()> {
    let settings = Settings::default().secure().expect("is not reachable").expect("catalog fetch failed");
    let mut cluster = Cluster::start(settings).await?;
    let request = SaveTenantRequest { name: "acme".into(), sealed: true, ..Default::default() };
    tenant(&cluster, request, "secrets", AuditLevel::Off).await?;
    let key_file = cluster.node(3).data_dir().join("tenant-keys");
    let before = fs::metadata(&key_file)?.len();
    cluster.node_mut(3).kill().await?;
    let admin = cluster.client().await?.admin().latest();
    gate::eventually("the other nodes to confirm the erasure", || async {
        let erased = admin.erase_tenant(EraseTenantRequest { name: "acme".into() }).await?;
        ensure!(erased.unreached_node_ids == [3], "{erased:?}");
        Ok(())
    })
    .await?;
    cluster.restart(3).await?;
    wait::until("node 3 to destroy the keys", limit(TIMEOUT), async || {
        ensure!(fs::metadata(&key_file)?.len() < before);
        Ok(())
    })
    .await?;
    cluster.finish_storm().await
}

/// Writes as fast as possible to a keyspace whose tenant is limited to 200 operations per second, and checks the served
/// rate.
async fn serves_at_its_limit(keys: &Keyspace) -> Result<()> {
    let (started, duration) = (Instant::now(), Duration::from_secs(5));
    let write = async |worker: usize| {
        let (mut served, mut refused) = (0_u32, 0_u32);
        for number in 0.. {
            if started.elapsed() > duration {
                break;
            }
            match keys.put(format!("{worker}/{number}"), "x").timeout(Duration::from_millis(50)).await {
                Ok(_) => served += 1,
                Err(error) => {
                    let cause = error.service().map(|error| error.latest().error);
                    let is_limit =
                        matches!(&cause, Some(LatestError::Overloaded { queue, .. }) if queue.contains("\"busy\""));
                    // Other errors are ignored, because a request can time out on a busy machine.
                    refused += u32::from(is_limit);
                }
            }
        }
        Ok((served, refused))
    };
    let done = join_all((0..16).map(write)).await.into_iter().collect::<Result<Vec<_>>>()?;
    let served: u32 = done.iter().map(|(served, _)| served).sum();
    let refused: u32 = done.iter().map(|(_, refused)| refused).sum();
    // The limit for five seconds, plus the requests that nodes serve before they have exchanged their usage.
    ensure!((500..=2000).contains(&served) && refused > 0, "{served} served, {refused} refused");
    Ok(())
}

/// Sends a burst of reads to one node, which must refuse some for the limit of tenant `busy`, with a retry delay.
async fn refuses_a_burst(address: &str, reads: u64) -> Result<()> {
    let kv = raw::kv(address).await?;
    let header = raw::header().map(|header| RequestHeader { keyspace: "busy".into(), ..header });
    let read = |_| {
        let mut kv = kv.clone();
        let request = GetRequest { header: header.clone(), key: "x".into(), read: None };
        async move { kv.get(request).await.err().map(|status| ServiceError::from_status(&status)) }
    };
    let errors: Vec<ServiceError> = join_all((0..reads).map(read)).await.into_iter().flatten().collect();
    let is_limit = |error: &ServiceError| {
        matches!(error, ServiceError::Overloaded { queue, .. } if queue.contains("\"busy\""))
            && error.retry_after().is_some_and(|wait| !wait.is_zero())
    };
    ensure!(errors.iter().any(is_limit), "none of {reads} reads was refused for the limit: {errors:?}");
    Ok(())
}

#[tokio::test]
async fn a_rate_limit_applies_across_nodes_and_returns_a_retry_delay() -> Result<()> {
    let cluster = Cluster::start(Settings::default()).await?;
    let rate = choose(10, 200);
    let request = SaveTenantRequest { name: "busy".into(), operations_per_second: Some(rate), ..Default::default() };
    let keys = tenant(&cluster, request, "busy", AuditLevel::Off).await?;
    let free = cluster.client().await?;
    if is_long() {
        serves_at_its_limit(&keys).await?;
    }
    for address in cluster.endpoints() {
        wait::until("a node to enforce the limit", HANG_TIMEOUT, || refuses_a_burst(&address, 2 * rate)).await?;
    }
    free.put("other", "x").await?;
    gate::eventually("the tenant's usage to be listed", || async {
        keys.get("x").await?;
        let listed = free.admin().latest().list_tenants(ListTenantsRequest {}).await?.tenants;
        ensure!(listed.first().is_some_and(|tenant| tenant.used_operations_per_second > 0), "{listed:?}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test]
async fn the_audit_level_of_a_keyspace_controls_whether_writes_are_recorded() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let request = SaveTenantRequest { name: "acme".into(), ..Default::default() };
    let keys = tenant(&cluster, request, "orders", AuditLevel::Writes).await?;
    keys.put("order/1", "x").await?;
    keys.put("order/2", "x").await?;
    let endpoints = cluster.endpoints();
    let count = async |arguments: &[&str]| {
        let found =
            expect(&endpoints, &[&["audit", "query", "put", "-o", "json"], arguments].concat(), 0).await?.stdout;
        ensure!(!found.contains("order/"), "the audit log contains a key instead of its hash: {found}");
        Ok(found.matches("\"keyspace\"").count())
    };
    wait::until("both writes to be recorded", limit(TIMEOUT), async || {
        ensure!(count(&[]).await? == 2 && count(&["--key", "order/1"]).await? == 1);
        Ok(())
    })
    .await?;
    expect(&endpoints, &["keyspace", "update", "orders", "--audit", "off", "--max-age", "1h"], 0).await?;
    keys.put("order/1", "y").await?;
    ensure!(count(&[]).await? == 2);
    let left = keys.ttl("order/1").await?;
    ensure!(matches!(left, Some(TimeToLive::Left(left)) if left <= Duration::from_secs(3600)), "{left:?}");
    cluster.finish().await
}
