//! Shards split and merge under load, and clients see at most a brief delay.
//!
//! Scans, transactions and snapshots stay correct while shard boundaries move, and the writes that a new shard
//! acknowledged survive a crash of all nodes. An invalid split is refused with the reason.

mod forced_recovery;
mod lagging_replicas;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_checkers::verdict;
use kv_client::Snapshot;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, SplitShardRequest};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::load::bank::{Bank, Placement};
use kv_tests::load::mixed::{self, MixedLoad, ORDERED};
use kv_tests::{gate, wait};
use kv_tier::{choose, is_long};
use kv_workloads::recorder::Recorder;
use tokio::task::JoinSet;

const LONGER_THAN_A_TEST: Duration = Duration::from_secs(600);

async fn values(snapshot: &Snapshot) -> Result<Vec<Bytes>> {
    Ok(snapshot.scan().stream().map_ok(|entry| entry.value).try_collect().await?)
}

async fn ordered(admin: &mut Admin) -> Result<()> {
    let kind = KeyspaceKind::Range.into();
    let request = CreateKeyspaceRequest { name: "ordered".into(), kind, ..CreateKeyspaceRequest::default() };
    admin.create_keyspace(request).await
}

/// The gate splits only up to four shards.
#[tokio::test(flavor = "multi_thread")]
async fn splitting_into_sixteen_shards_and_merging_back_under_load_fails_no_request() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    let (client, mut admin) = (cluster.client().await?, cluster.admin().await?);
    ordered(&mut admin).await?;
    let halvings: u32 = choose(2, 4);
    let shards = 2_usize.pow(halvings);
    let loads = ["default", "ordered"].map(|keyspace| {
        Load { keyspace: keyspace.to_owned(), writers: choose(2, 6), ..Load::default() }.start(&client)
    });
    for load in &loads {
        load.progress(choose(100, 300)).await?;
    }
    for keyspace in ["default", "ordered"] {
        for _ in 0..halvings {
            for shard in admin.shard_ids(keyspace).await? {
                admin.split_and_wait(shard, "").await?;
            }
        }
        ensure!(admin.shard_ids(keyspace).await?.len() == shards);
    }
    for load in &loads {
        load.progress(choose(100, 300)).await?;
    }
    for keyspace in ["default", "ordered"] {
        let first = *admin.shard_ids(keyspace).await?.first().context("the keyspace has no shard")?;
        for _ in 1..shards {
            admin.merge_and_wait(first).await?;
        }
        ensure!(admin.shard_ids(keyspace).await? == [first]);
    }
    for load in loads {
        load.progress(choose(100, 300)).await?;
        load.verify_unnoticed().await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs more than ten thousand requests"]
async fn snapshots_read_a_batch_atomically_after_a_split_between_its_keys() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let (client, mut admin) = (cluster.client().await?, cluster.admin().await?);
    mixed::prepare(admin.clone()).await?;
    let recorder = Arc::new(Recorder::new(kv_tier::seed()));
    let load = MixedLoad {
        client_groups: 1,
        pace: Duration::from_millis(15),
        seed: kv_tier::seed(),
        uses_kv_client: true,
        languages: Vec::new(),
    };
    let load = load.start(&client, cluster.endpoints(), recorder.clone()).await?;
    let first = *admin.shard_ids(ORDERED).await?.first().context("the keyspace has no shard")?;
    // Splits in the middle of the second batch group, which the workload uses up before it starts the third.
    admin.split_and_wait(first, "a/0/group/1/2").await?;
    let ordered = client.keyspace(ORDERED);
    wait::until("the third group to be written", Duration::from_secs(120), || async {
        ordered.get("a/0/group/2/0").await?.context("the key is absent").map(drop)
    })
    .await?;
    // The merge restores the original shards, so only their epochs show that there was a split.
    admin.merge_and_wait(first).await?;
    let verdict = verdict::judge(&load.stop(&client).await?);
    ensure!(verdict.violations.is_empty(), "{verdict}");
    cluster.finish().await
}

/// No flush has happened, so the new shard's writes exist only in its log.
#[tokio::test(flavor = "multi_thread")]
async fn writes_acknowledged_by_a_new_shard_survive_a_crash_of_all_nodes() -> Result<()> {
    let settings = Settings::default().shards(1).line("flush_interval = \"1h\"");
    let mut cluster = Cluster::start(settings).await?;
    let mut admin = cluster.admin().await?;
    ordered(&mut admin).await?;
    let client = cluster.client().await?.keyspace("ordered");
    let shard = *admin.shard_ids("ordered").await?.first().context("the keyspace has no shard")?;
    client.put("a", "before").await?;
    client.put("x", "before").await?;
    let child = admin.split_and_wait(shard, "m").await?.new_shard_id;
    for number in 0..50 {
        client.put(format!("x{number}"), "after").await?;
    }
    let grandchild = admin.split_and_wait(child, "x3").await?.new_shard_id;
    client.put("x9", "last").await?;
    for _ in 0..2 {
        cluster.kill_all().await?;
        cluster.start_all().await?;
        let found = client.scan().stream().try_collect::<Vec<_>>().await?;
        ensure!(found.len() == 52, "{} keys are left", found.len());
        let last = client.get("x9").await?.map(|entry| entry.value);
        ensure!(last.as_deref() == Some(b"last".as_slice()), "{last:?}");
    }
    let known: BTreeSet<u64> = cluster.admin().await?.shard_ids("ordered").await?.into_iter().collect();
    ensure!(known == BTreeSet::from([shard, child, grandchild]), "{known:?}");
    cluster.finish().await
}

/// Scans cross shard boundaries while they move, and transactions span shards that are being split and merged.
#[tokio::test(flavor = "multi_thread")]
async fn scans_and_transactions_stay_correct_during_splits_and_merges() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    let (client, mut admin) = (cluster.client().await?, cluster.admin().await?);
    ordered(&mut admin).await?;
    let (recorder, ended) = (Arc::new(Recorder::new(kv_tier::seed())), Arc::new(AtomicBool::new(false)));
    let bank = Bank::open(&client, &recorder, Placement::AllShards, 8).await?;
    let mut running = JoinSet::new();
    for _ in 0..4 {
        running.spawn(bank.clone().work(client.clone(), Arc::clone(&recorder), gate::pace(), Arc::clone(&ended)));
    }
    let keys = client.keyspace("ordered");
    (0..400).fold(keys.batch(), |batch, number| batch.put(format!("{number:03}"), "there")).await?;
    let (scanned, stop) = (keys.clone(), Arc::clone(&ended));
    // Two shards are not merged while only one of them has a pinned snapshot, so the scanner stops taking snapshots.
    let merging = Arc::new(AtomicBool::new(false));
    let is_merging = Arc::clone(&merging);
    let (hashed, accounts) = (client.clone(), bank.keys().len());
    let mut scans = JoinSet::new();
    scans.spawn(async move {
        let mut count = 0;
        while !stop.load(Ordering::Relaxed) {
            let found = scanned.scan().page_size(choose(23, 7)).stream().try_collect::<Vec<_>>().await?;
            ensure!(found.len() == 400 && found.is_sorted_by(|one, next| one.key < next.key), "{}", found.len());
            let found = hashed.scan().stream().try_collect::<Vec<_>>().await?.len();
            ensure!(found == accounts, "{found} of {accounts} accounts");
            if !is_merging.load(Ordering::Relaxed) {
                // Brief, because merges wait for it to expire. On a slow machine it may expire before it is read.
                let keep = Duration::from_secs(5);
                let requested_at = Instant::now();
                let snapshot = scanned.snapshot().keep(keep).await?;
                let kept = snapshot.scan().stream().try_collect::<Vec<_>>().await;
                if kept.is_ok() || is_long() || requested_at.elapsed() < keep {
                    let kept = kept?;
                    ensure!(kept.len() == 400, "a snapshot has {} keys", kept.len());
                }
            }
            count += 1;
            gate::throttle().await;
        }
        Ok(count)
    });
    for number in [200, 100, 300, 50, 150, 250, 350, 25, 75, 125].into_iter().take(choose(4, 10)) {
        let key = format!("{number:03}");
        let listings = admin.shards("ordered").await?.into_iter().filter_map(|listing| listing.shard);
        // Encoded keys start with the keyspace.
        let holds = |shard: &kv_proto::pb::admin::v1::Shard| shard.start.get(4..).unwrap_or_default() < key.as_bytes();
        let shard = listings.filter(holds).max_by_key(|shard| shard.start.clone()).context("no shard holds the key")?;
        admin.split_and_wait(shard.shard_id, &key).await?;
        // Splits one more shard of the default keyspace, unless each account already has its own.
        for shard in admin.shard_ids("default").await? {
            if admin.split_and_wait(shard, "").await.is_ok() {
                break;
            }
        }
    }
    merging.store(true, Ordering::Relaxed);
    for keyspace in ["ordered", "default"] {
        wait::until("all shards to be merged", Duration::from_secs(60), || async {
            let mut admin = cluster.admin().await?;
            let shards = admin.shard_ids(keyspace).await?;
            if shards.len() > 1 {
                admin.merge_and_wait(*shards.first().context("the keyspace has no shard")?).await?;
            }
            ensure!(shards.len() == 1, "{} shards are left", shards.len());
            Ok(())
        })
        .await?;
    }
    wait::until("transactions to commit", Duration::from_secs(60), || async {
        let committed =
            recorder.with(|history| history.transactions.iter().filter(|one| one.outcome.written().is_some()).count());
        ensure!(committed > choose(50, 200), "{committed} have committed");
        Ok(())
    })
    .await?;
    ended.store(true, Ordering::Relaxed);
    while let Some(one) = running.join_next().await {
        one?;
    }
    let rounds: u32 = scans.join_next().await.context("the scan task is missing")???;
    ensure!(rounds > choose(0, 10), "only {rounds} rounds of scans were made");
    let has_cross_shard_error = recorder.with(|history| format!("{:?}", history.transactions).contains("CROSS_SHARD"));
    ensure!(!has_cross_shard_error, "a transaction failed with CROSS_SHARD");
    let verdict = kv_checkers::verdict::judge(&recorder.take());
    ensure!(verdict.violations.is_empty(), "{verdict}");
    bank.check(&client.batch_get(bank.keys()).await?)?;
    cluster.finish().await
}

/// The snapshot is routed to the only shard, and enters its log after the split.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_a_split_overtakes_is_readable_in_both_shards() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_failpoints(Some("split.write=1*sleep(1000)".to_owned()));
    cluster.restart(1).await?;
    let mut admin = cluster.admin().await?;
    ordered(&mut admin).await?;
    let shard = *admin.shard_ids("ordered").await?.first().context("the keyspace has a shard")?;
    let keys = cluster.client().await?.keyspace("ordered");
    keys.batch().put("a", "old").put("z", "old").await?;

    let during_the_split = async {
        wait::until("the split to be in the log", Duration::from_secs(60), || async {
            ensure!(cluster.node(1).failpoints_seen()?.contains("split.write"));
            Ok(())
        })
        .await?;
        anyhow::Ok(keys.snapshot().keep(LONGER_THAN_A_TEST).await?)
    };
    let (_, snapshot) = tokio::try_join!(admin.split_and_wait(shard, "m"), during_the_split)?;
    keys.batch().put("a", "new").put("z", "new").await?;
    ensure!(values(&snapshot).await? == ["old", "old"]);
    cluster.finish().await
}

/// Both halves inherit the pin and the old versions, so the snapshot is no reason to refuse their merge.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_stays_readable_through_a_later_split_and_merge() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let mut admin = cluster.admin().await?;
    ordered(&mut admin).await?;
    let shard = *admin.shard_ids("ordered").await?.first().context("the keyspace has a shard")?;
    let keys = cluster.client().await?.keyspace("ordered");
    keys.batch().put("a", "old").put("z", "old").await?;
    let snapshot = keys.snapshot().keep(LONGER_THAN_A_TEST).await?;

    admin.split_and_wait(shard, "m").await?;
    keys.put("z", "new").await?;
    admin.merge_and_wait(shard).await?;
    keys.put("a", "new").await?;
    ensure!(values(&snapshot).await? == ["old", "old"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_split_is_refused_with_the_reason() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let mut admin = cluster.admin().await?;
    ordered(&mut admin).await?;
    let shard = *admin.shard_ids("ordered").await?.first().context("the keyspace has no shard")?;
    let refusal = async |admin: &mut Admin, shard_id, at: &str| {
        let request = SplitShardRequest { shard_id, at: at.to_owned().into(), epoch: 0 };
        let refused = admin.service().split_shard(with_change_timeout(request)).await;
        refused.err().map(|status| status.message().to_owned()).unwrap_or_default()
    };
    for (shard, at, why) in
        [(1, "a", "holds the catalog"), (99, "a", "does not exist"), (shard, "", "too few keys"), (2, "{b}", "")]
    {
        let message = refusal(&mut admin, shard, at).await;
        ensure!(message.contains(why), "shard {shard} at {at:?}: {message:?}");
    }
    admin.split_and_wait(shard, "m").await?;
    ensure!(refusal(&mut admin, shard, "m").await.contains("is a key of shard"));
    ensure!(refusal(&mut admin, shard, "x").await.contains("is a key of shard"));
    cluster.finish().await
}
