//! If a node is killed at any write, sync or rename of its first start, the next start opens or reinitializes the data
//! directory. The gate tries a few crash points that the seed chooses; the long tier, or `FIRST_START_SHARE=1`, tries
//! all.
//!
//! Crashes of a node that is already a member are tested in `failpoints` and `power_cut`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::v1::{GetRequest, PutRequest};
use kv_tests::campaign::setting;
use kv_tests::clients::raw::{self, header};
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// The gate tries one crash point in this many.
const GATE_SHARE: u64 = 20;

fn put() -> PutRequest {
    PutRequest { header: header(), key: "key".into(), value: "value".into(), ..Default::default() }
}

/// Waits until the node accepts a write.
async fn await_write(node: &NodeProcess) -> Result<()> {
    wait::until("a write", HANG_TIMEOUT, || async {
        raw::kv(&node.address()).await?.put(put()).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_recovers_from_a_kill_at_any_step_of_its_first_start() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(&directory.path().join("disk"))?;
    let share = u32::try_from(setting("FIRST_START_SHARE", GATE_SHARE, 1))?.max(1);
    let mut crash_point = u32::try_from(kv_tier::seed() % u64::from(share))?;
    loop {
        let node_directory = directory.path().join(crash_point.to_string());
        let mut node =
            NodeProcess::new(1, &node_directory, &["bootstrap = true", "default_shards = 1"].map(str::to_owned))?;
        node.preload(Some(disk.library()));
        disk.arm(Rule { fault: Fault::Dies, part: "/data/", suffix: "", skip: crash_point, times: 1 })?;
        node.start_to_crash()?;
        tokio::select! {
            // A kill while the node serves the write counts as a crash point too.
            served = await_write(&node) => if served.is_ok() && disk.hits()? == 0 { break },
            () = killed(&disk) => {}
        }
        ensure!(node.end_within(HANG_TIMEOUT).await?.is_some(), "crash point {crash_point}: the node did not exit");
        disk.disarm()?;
        let recovery = async {
            node.start().await?;
            await_write(&node).await?;
            // The acknowledged write must survive another crash.
            node.kill().await?;
            node.start().await?;
            wait::until("the acknowledged key", HANG_TIMEOUT, || async {
                let get = GetRequest { header: header(), key: "key".into(), read: None };
                let found = raw::kv(&node.address()).await?.get(get).await?.into_inner().entry;
                ensure!(found.context("the key is lost")?.value == "value", "the key has a wrong value");
                Ok(())
            })
            .await?;
            node.kill().await
        };
        recovery.await.with_context(|| format!("killed at crash point {crash_point}"))?;
        std::fs::remove_dir_all(&node_directory)?;
        crash_point += share;
    }
    ensure!(crash_point > 50, "a first start has only {crash_point} crash points");
    println!("a first start has about {crash_point} crash points");
    Ok(())
}

async fn killed(disk: &BadDisk) {
    while disk.hits().is_ok_and(|hits| hits == 0) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
