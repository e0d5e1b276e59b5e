//! A consumer group whose members come and go, and sometimes drop a delivery.
//!
//! A member acknowledges a delivery together with a receipt, a new key that lists the changes. In commit order, the
//! receipts must hold each change once and in order: they are judged as the feed of one watcher.
//!
//! Not here: the rules (`kv_checkers::feed_complete`).

use std::time::Duration;

use anyhow::Result;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_checkers::feed_complete;
use kv_checkers::history::{Change, Feed, WatchEvent, WatchTarget};
use kv_client::{Consumer, Entry};
use kv_proto::levels::MERGED_JOURNALS;
use rand::RngExt as _;
use tokio::time::sleep;

use crate::calls::change;
use crate::client::RecordingClient;
use crate::context::{Context, Judgement, tolerate};

const INPUT: &str = "consumers/input/";
const RECEIPTS: &str = "consumers/receipts/";
const KEYS: u32 = 8;
const PARTS: u16 = 2;
const MEMBERS: u64 = 2;
const PRODUCER: u64 = MEMBERS;
/// Shorter than many partitions.
const LEASE: Duration = Duration::from_secs(2);
/// A member leaves after so many deliveries.
const DELIVERIES: std::ops::Range<u32> = 1..60;
const RECEIPT_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let client = RecordingClient::new(&context, context.range_keyspace()?);
    // Below this level, a merge makes readers that are behind start over.
    context.await_level(MERGED_JOURNALS).await;
    // The first member creates the group.
    drop(join(&client).await?);
    let began = context.now();
    let produce = async {
        let mut rng = context.rng(PRODUCER);
        while context.pace(&mut rng).await {
            client.put(PRODUCER, format!("{INPUT}{}", rng.random_range(0..KEYS))).await;
        }
        context.healed().await;
        read_receipts(&client, began).await?;
        // The checker reports the missing changes.
        context.eventually(await_receipts(&client, began)).await.unwrap_or(Ok(()))
    };
    tokio::select! {
        produced = produce => produced?,
        failed = try_join_all((0..MEMBERS).map(|member| consume(&client, member))) => drop(failed?),
    }
    Ok(client.judge().await)
}

async fn join(client: &RecordingClient) -> Result<Consumer> {
    client.context.retry(|| client.keyspace.consumer("group").prefix(INPUT).parts(PARTS).lease(LEASE)).await
}

/// Returns only with an error that no fault explains.
async fn consume(client: &RecordingClient, member: u64) -> Result<()> {
    let mut rng = client.context.rng(member);
    loop {
        let consumer = join(client).await?;
        for _ in 0..rng.random_range(DELIVERIES) {
            match consumer.next().await {
                Ok(_) if rng.random_bool(0.05) => {}
                Ok(mut delivery) => {
                    let changes: Vec<Change> = delivery.events().iter().cloned().map(change).collect();
                    let key = format!("{RECEIPTS}{}", client.value());
                    let receipt = client.keyspace.batch().put(key, serde_json::to_string(&changes)?);
                    delivery.acknowledge_with(receipt).await.map(drop).or_else(tolerate)?;
                }
                Err(error) => tolerate(error)?,
            }
        }
        consumer.leave().await;
    }
}

async fn await_receipts(client: &RecordingClient, began: u64) -> Result<()> {
    while !client.recorder.with(|history| feed_complete::check(history).1.is_empty()) {
        sleep(RECEIPT_POLL_INTERVAL).await;
        read_receipts(client, began).await?;
    }
    Ok(())
}

/// Replaces the history's feed with the receipts so far.
async fn read_receipts(client: &RecordingClient, began: u64) -> Result<()> {
    let scan = || client.keyspace.scan().prefix(RECEIPTS).stream().try_collect::<Vec<Entry>>();
    let mut receipts = client.context.retry(scan).await?;
    receipts.sort_by_key(|receipt| receipt.version);
    let mut news = vec![WatchEvent::Began { at: began }];
    for receipt in receipts {
        news.push(WatchEvent::Commit { changes: serde_json::from_slice(&receipt.value)? });
    }
    let feed = Feed { process: 0, of: WatchTarget::Prefix(INPUT.to_owned()), news };
    client.recorder.with(|history| history.feeds = vec![feed]);
    Ok(())
}
