//! The erasure of a tenant reaches a node that was down, and stops no other tenant's backups.

use std::fs;

use anyhow::{Result, ensure};
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use crate::combinations::site::Site;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_the_erasure_and_the_deletion_of_a_tenant_destroys_its_keys_at_once() -> Result<()> {
    let mut site = Site::start(Settings::default().secure().shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    let key_file = site.cluster.node(3).data_dir().join("tenant-keys");
    let before = fs::metadata(&key_file)?.len();
    site.cluster.node_mut(3).kill().await?;
    wait::until("the erasure", HANG_TIMEOUT, async || {
        let request = kv_client::latest::access::EraseTenantRequest { name: "acme".into() };
        Ok(site.client.admin().latest().erase_tenant(request).await?)
    })
    .await?;
    site.run("tenant delete acme").await?;
    site.cluster.restart(3).await?;
    wait::until("node 3 to destroy the keys", HANG_TIMEOUT, async || {
        ensure!(fs::metadata(&key_file)?.len() < before);
        Ok(())
    })
    .await?;
    site.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_names_an_erased_tenants_keyspace_backs_up_the_others() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let settings = Settings::default().secure().nodes(1).shards(1).expect("a backup failed");
    let site = Site::start(settings.line(format!("backup_folder = {:?}", directory.path()))).await?;
    site.run("tenant create acme --encrypted").await?;
    site.keyspace("orders", "--tenant acme").await?.put("a", "1").await?;
    site.run("tenant erase acme --confirm acme").await?;
    site.run("put b 2").await?;
    for (name, keyspaces) in [("both", "orders,default"), ("erased", "orders")] {
        let target = directory.path().join(name);
        site.run(&format!("backup schedule create {name} {} --every 1d --only {keyspaces}", target.display())).await?;
    }
    site.run("backup schedule run both").await?;
    site.run(&format!("backup restore {} --rename default=copy", directory.path().join("both").display())).await?;
    ensure!(site.client.keyspace("copy").get("b").await?.is_some());
    site.refuses(None, "backup schedule run erased", "was erased").await?;
    site.cluster.finish().await
}
