//! A first start that is killed leaves a folder that opens, or begins again: at every write, sync and renaming on the way.
//! The gate kills it at a few places that the seed chooses; the long tier, or `FIRST_START_SHARE=1`, at all of them.
//!
//! Not here: crashes of a node that was a member before (failpoints, power_cut).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::v1::{GetRequest, PutRequest};
use kv_tests::campaign::setting;
use kv_tests::clients::raw::{self, header};
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// The gate tries one place in this many.
const GATE_SHARE: u64 = 20;

fn put() -> PutRequest {
    PutRequest { header: header(), key: "key".into(), value: "value".into(), ..Default::default() }
}

/// Until it serves writes.
async fn serves(node: &NodeProcess) -> Result<()> {
    wait::until("a write", HANG_TIMEOUT, || async {
        raw::kv(&node.address()).await?.put(put()).await?;
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_start_that_is_killed_anywhere_is_begun_again_by_the_next() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let disk = BadDisk::new(&folder.path().join("disk"))?;
    let share = u32::try_from(setting("FIRST_START_SHARE", GATE_SHARE, 1))?.max(1);
    let mut place = u32::try_from(kv_tier::seed() % u64::from(share))?;
    loop {
        let below = folder.path().join(place.to_string());
        let mut node = NodeProcess::new(1, &below, &["bootstrap = true", "default_shards = 1"].map(str::to_owned))?;
        node.preload(Some(disk.library()));
        disk.arm(Rule { fault: Fault::Dies, part: "/data/", suffix: "", skip: place, times: 1 })?;
        node.start_to_crash()?;
        tokio::select! {
            // That it is killed while it answers is as good.
            served = serves(&node) => if served.is_ok() && disk.hits()? == 0 { break },
            () = killed(&disk) => {}
        }
        ensure!(node.end_within(HANG_TIMEOUT).await?.is_some(), "place {place}: it goes on");
        disk.disarm()?;
        let begun = async {
            node.start().await?;
            serves(&node).await?;
            // Another crash: what is acknowledged stays.
            node.kill().await?;
            node.start().await?;
            wait::until("what was written", HANG_TIMEOUT, || async {
                let get = GetRequest { header: header(), key: "key".into(), read: None };
                let found = raw::kv(&node.address()).await?.get(get).await?.into_inner().entry;
                ensure!(found.context("it is lost")?.value == "value", "it is another");
                Ok(())
            })
            .await?;
            node.kill().await
        };
        begun.await.with_context(|| format!("killed at place {place}"))?;
        std::fs::remove_dir_all(&below)?;
        place += share;
    }
    ensure!(place > 50, "only {place} places on the way of a first start");
    println!("a first start has some {place} places");
    Ok(())
}

async fn killed(disk: &BadDisk) {
    while disk.hits().is_ok_and(|hits| hits == 0) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
