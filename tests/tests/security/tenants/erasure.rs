//! The erasure of a tenant reaches a node that was down, and stops no other tenant's backups or archives. A key
//! rotation does not pass to the next tenant of its name.

use std::cell::{Cell, RefCell};
use std::fs;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kv_backup::archiving::{ArchiveEvent, archive};
use kv_backup::target::Target;
use kv_client::latest::access::{DeleteTenantRequest, EraseTenantRequest, RotateTenantKeyRequest, SaveTenantRequest};
use kv_proto::timestamp::now_ms;
use kv_tests::clients::admin::Admin;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use crate::combinations::site::{Site, refusal};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_missed_the_erasure_and_the_deletion_of_a_tenant_destroys_its_keys_at_once() -> Result<()> {
    let mut site = Site::start(Settings::default().secure().shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    let key_file = site.cluster.node(3).data_dir().join("tenant-keys");
    let before = fs::metadata(&key_file)?.len();
    site.cluster.node_mut(3).kill().await?;
    wait::until("the erasure", HANG_TIMEOUT, async || {
        let request = EraseTenantRequest { name: "acme".into() };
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

#[tokio::test(flavor = "multi_thread")]
async fn an_archiver_drops_the_keyspace_of_an_erased_tenant_and_continues_with_the_others() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    site.keyspace("orders", "--tenant acme --shards 1 --retention 1h").await?.put("a", "1").await?;
    site.run("keyspace update default --retention 1h").await?;
    let target = Target::open(&site.path("archive"), true)?;
    let only = ["orders", "default"].map(str::to_owned);
    let (reached_ms, gone) = (Cell::new(0), RefCell::new(Vec::new()));
    let report = |event: ArchiveEvent<'_>| match event {
        ArchiveEvent::Reached(at) => reached_ms.set(at.millis()),
        ArchiveEvent::Gone(name) => gone.borrow_mut().push(name.to_owned()),
        ArchiveEvent::Begins(..) | ArchiveEvent::Trouble(_) => {}
    };
    let await_archived = async |dropped: &[&str]| {
        let now = now_ms();
        wait::until("the archive to pass this time", HANG_TIMEOUT, || async {
            ensure!(reached_ms.get() > now && *gone.borrow() == dropped, "{gone:?} were dropped");
            Ok(())
        })
        .await
    };
    let erasure = async {
        await_archived(&[]).await?;
        site.run("tenant erase acme --confirm acme").await?;
        await_archived(&["orders"]).await
    };
    tokio::select! {
        ended = archive(&site.client, &target, &only, Duration::from_millis(200), &report) => bail!("{ended:?}"),
        erased = erasure => erased?,
    }
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_rotation_fails_if_its_tenant_is_erased_and_created_again_meanwhile() -> Result<()> {
    let mut site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("balance pause").await?;
    site.cluster.join_node().await?;
    site.run("tenant create acme --encrypted").await?;
    let address = site.cluster.node(1).address();
    let admin = site.client.admin().latest().only(&address);
    let name = || "acme".to_owned();
    let key_file = site.cluster.node(1).data_dir().join("tenant-keys");
    let before = fs::metadata(&key_file)?.len();
    // Whether the tenant is erased; `None` if it does not exist.
    let await_tenant = async |is_erased: Option<bool>| {
        wait::until("the tenant to change", HANG_TIMEOUT, || async {
            let tenants = Admin::to(&address).await?.catalog().await?.tenants;
            ensure!(tenants.first().map(|tenant| tenant.is_erased) == is_erased, "{tenants:?}");
            Ok(())
        })
        .await
    };

    // The rotation waits for node 2 to store its key. The other changes wait for node 2 only after their commit.
    site.cluster.node(2).pause()?;
    let recreation = async {
        wait::until("node 1 to store the new key", HANG_TIMEOUT, || async {
            ensure!(fs::metadata(&key_file)?.len() > before);
            Ok(())
        })
        .await?;
        tokio::select! {
            Err(error) = admin.erase_tenant(EraseTenantRequest { name: name() }) => bail!(error),
            erased = await_tenant(Some(true)) => erased?,
        }
        tokio::select! {
            Err(error) = admin.delete_tenant(DeleteTenantRequest { name: name() }) => bail!(error),
            deleted = await_tenant(None) => deleted?,
        }
        let creation = SaveTenantRequest { name: name(), create: true, sealed: true, ..Default::default() };
        tokio::select! {
            Err(error) = admin.save_tenant(creation) => bail!(error),
            created = await_tenant(Some(false)) => created?,
        }
        site.cluster.node(2).resume()
    };
    let rotation = admin.rotate_tenant_key(RotateTenantKeyRequest { name: name(), ..Default::default() });
    let (rotated, recreated) = tokio::join!(rotation, recreation);
    recreated?;
    // On a slow machine, the wait for node 2 times out first.
    let error = refusal(rotated)?;
    ensure!(error.contains("deleted and created again") || error.contains("did not store the new key"), "{error}");
    site.cluster.finish_storm().await
}
