//! Uses the calls that release 07e7b54f added to the Rust client, and prints OK.

use std::env::var;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use kv_client::connection::Credentials;
use kv_client::latest::bulk::{self, WriteGroup};
use kv_client::latest::changefeed::{self, ChangeFeed};
use kv_client::latest::{self, LocalRetry, RetryPolicy, admin, stored};
use kv_client::tls::connector::{Connector, Trust};
use kv_client::{
    Client, DeleteRangeError, Election, Entry, Incremented, Keyspace, Leader, Outcome, RangeDeleted, TimeToLive,
    Transaction, Validity,
};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main]
async fn main() -> Result<()> {
    let client = connect(Credentials::token_file(var("TOKEN_FILE")?)).await?;
    let keyspace = client.keyspace("calls");
    credentials().await?;
    counters(&client).await?;
    ranges(&client, &keyspace).await?;
    list_then_watch(&keyspace).await?;
    election(&client).await?;
    validity(&keyspace).await?;
    tools(&client, &keyspace).await?;
    client.finish_releases().await;
    assert!(!kv_client::VERSION.is_empty());
    println!("OK");
    Ok(())
}

async fn connect(credentials: Credentials) -> Result<Client> {
    let tls = Connector::new(Trust::roots(&std::fs::read(var("CA_FILE")?)?)?, None)?;
    let builder = Client::builder().endpoints(var("KV_ENDPOINTS")?.split(',')).tls(tls).keyspace("calls");
    Ok(builder.timeout(MINUTE).compression(true).credentials(credentials).build().await?)
}

async fn credentials() -> Result<()> {
    let token = std::fs::read_to_string(var("TOKEN_FILE")?)?.trim().to_owned();
    connect(Credentials::token(token.clone())).await?.get("nothing").await?;
    let provider = move || std::future::ready(Ok::<String, std::io::Error>(token.clone()));
    connect(Credentials::token_provider(provider)).await?.get("nothing").await?;
    let refused = async { anyhow::Ok(connect(Credentials::token("wrong")).await?.get("nothing").await?) }.await;
    let error: kv_client::Error = refused.err().context("a wrong token was accepted")?.downcast()?;
    assert!(error.is_unauthenticated());
    Ok(())
}

async fn counters(client: &Client) -> Result<()> {
    assert_eq!(client.increment("hits", 5).ttl(HOUR).await?.value, 5);
    let Incremented { value, version, .. } = client.keyspace("calls").increment("hits", -7).await?;
    assert_eq!(value, -2);
    assert_eq!(client.get("hits").await?.context("the counter")?.version, version);
    assert!(matches!(client.ttl("hits").await?, Some(TimeToLive::Left(_))));
    assert!(client.delete("hits").await?.deleted());

    let later = SystemTime::now() + HOUR;
    let write = client.transaction(move |transaction: Transaction| async move {
        transaction.put_expiring("expiring", "1", later);
        anyhow::Ok(())
    });
    write.await?;
    assert!(matches!(client.ttl("expiring").await?, Some(TimeToLive::Left(_))));
    client.delete("expiring").await?;
    Ok(())
}

async fn ranges(client: &Client, keyspace: &Keyspace) -> Result<()> {
    for key in ["a:1", "a:2", "b:1", "b:2", "c:1", "c:2"] {
        keyspace.put(key, "1").await?;
    }
    assert_eq!(keyspace.scan().prefix("a:").count().await?, 2);
    let last: Vec<Entry> = keyspace.scan().reverse().limit(1).stream().try_collect().await?;
    assert_eq!(&last[0].key[..], b"c:2");
    assert_eq!(client.delete_prefix("a:").dry_run().await?.deleted, 2);
    assert_eq!(client.delete_range("a:", "c:").dry_run().await?.deleted, 4);
    assert_eq!(client.delete_all().dry_run().await?.deleted, 6);
    let RangeDeleted { deleted, atomic, version, .. } = keyspace.delete_prefix("a:").timeout(MINUTE).await?;
    assert_eq!((deleted, atomic), (2, true));
    assert!(version > last[0].version);
    assert_eq!(keyspace.delete_range("b:", "c:").with_progress(|_deleted: u64| {}).await?.deleted, 2);
    assert_eq!(keyspace.delete_all().await?.deleted, 2);

    let failed: DeleteRangeError = client.keyspace("nowhere").delete_all().await.err().context("a failure")?;
    assert_eq!((failed.deleted, failed.outcome()), (0, Outcome::NotApplied));
    assert_eq!(DeleteRangeError::new(1, failed.error).outcome(), Outcome::Unknown);
    Ok(())
}

async fn list_then_watch(keyspace: &Keyspace) -> Result<()> {
    keyspace.put("flag:old", "on").await?;
    let snapshot = keyspace.snapshot().await?;
    snapshot.renew(MINUTE).await?;
    keyspace.put("flag:new", "on").await?;
    for watch in [snapshot.watch(), keyspace.watch().after_version(snapshot.timestamp())] {
        let mut changes = watch.prefix("flag:").await?;
        let commit = changes.try_next().await?.context("a commit")?;
        assert_eq!(&commit.events[0].key()[..], b"flag:new");
    }
    assert!(keyspace.cached().prefix("flag:").await?.error().is_none());
    Ok(())
}

async fn election(client: &Client) -> Result<()> {
    let election: Election = client.election("scheduler").ttl(MINUTE);
    assert!(election.leader().await?.is_none());
    let term = election.campaign("first").await?;
    let mut leaders = client.keyspace("calls").election("scheduler").observe();
    let Leader { value, token, .. } = leaders.try_next().await?.flatten().context("a leader")?;
    assert_eq!((value.as_str(), token), ("first", term.token()));
    term.release().await?;
    assert!(matches!(leaders.try_next().await?, Some(None)));
    Ok(())
}

async fn validity(keyspace: &Keyspace) -> Result<()> {
    let lease = keyspace.lease(MINUTE).await?;
    let lock = keyspace.lock("report").ttl(MINUTE).await?;
    assert!(lease.renewal_error().is_none() && lock.renewal_error().is_none());
    let consumer = keyspace.consumer("mails").prefix("order:").parts(1).await?;
    keyspace.put("order:1", "paid").await?;
    let delivery = consumer.next().await?;
    assert!(delivery.validity().until().is_some());
    delivery.acknowledge().await?;

    let (entries, _) = keyspace.scan().page(None).in_full().await?;
    assert_eq!(stored::consumers(&entries)[0].name, "mails");
    assert!(!stored::locks(&entries).is_empty());
    assert!(entries.iter().any(|entry| stored::lease(entry).is_some()));
    consumer.leave().await;

    let mut validity: Validity = lock.validity();
    assert!(validity.until() > Some(Instant::now()));
    lock.release().await?;
    while validity.until().is_some() {
        validity.changed().await;
    }
    Ok(())
}

/// The building blocks of `kv_client::latest`.
async fn tools(client: &Client, keyspace: &Keyspace) -> Result<()> {
    let position = keyspace.watch().await?.position();
    let mut feed = ChangeFeed::open(keyspace.clone(), position.clone()).await?;
    let mut group = WriteGroup::split(vec!["bulk:1"], 1000, |key| key.len()).remove(0);
    group.push("bulk:2", 6);
    assert_eq!((group.writes().len(), group.bytes(), group.is_full()), (2, 12, false));
    let batch = group.into_writes().into_iter().fold(keyspace.batch(), |batch, key| batch.put(key, "1"));
    let report = latest::as_maintenance(bulk::send(batch.spread())).await;
    assert_eq!((report.applied, report.deleted), (2, 0));
    assert!(report.failure.map(|failure| (failure.index, failure.error)).is_none());

    let written = changefeed::barrier_timestamp(keyspace).await?;
    feed.set_barrier().await?;
    let mut changes = Vec::new();
    while feed.resolved().is_none() {
        feed.poll(Duration::from_millis(100), |commit| changes.extend(commit)).await?;
    }
    assert!(changes.len() >= 2);
    let resolved = feed.resolved().context("a resolved timestamp")?;
    assert!(resolved.timestamp >= written && feed.position().has_reached(written));
    feed.clear_barrier();
    assert!(!feed.has_barrier());
    feed.request_barrier(changefeed::BARRIER_LIFETIME_MIN);
    assert!(feed.has_barrier());
    assert!(ChangeFeed::keys_until_now(keyspace.clone(), resolved.position).await?.has_barrier());

    client.admin().latest().list_cluster_events(admin::ListClusterEventsRequest::default()).await?;
    client.admin().latest().get_query_stats(admin::GetQueryStatsRequest::default()).await?;
    Ok(())
}

/// Only compiled: these calls need a failing node, or encryption at rest.
async fn compiled(client: &Client, policy: RetryPolicy, error: &latest::ServiceError) -> Result<()> {
    let mut retry = LocalRetry::new(policy, true);
    let _: Option<Duration> = retry.after_failure(error, MINUTE, || true);
    let _: (u64, Outcome) = (retry.began(), retry.outcome());
    let _: Option<latest::WriteSequencer> = None;
    client.admin().latest().rotate_storage_keys(admin::RotateStorageKeysRequest::default()).await?;
    Ok(())
}
