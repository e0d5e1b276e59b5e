//! Uses the calls that release 0.1.2 added to the Rust client, and prints OK.

use std::env::var;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use kv_client::connection::Credentials;
use kv_client::tls::connector::{Connector, Trust};
use kv_client::{Client, Entry, Error, KeyPart, Keyspace, ScanPage, TimeToLive, Transaction, key, key_prefix, split_key};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[tokio::main]
async fn main() -> Result<()> {
    let tls = Connector::new(Trust::roots(&std::fs::read(var("CA_FILE")?)?)?, None)?;
    let builder = Client::builder().endpoints(var("KV_ENDPOINTS")?.split(',')).tls(tls).timeout(MINUTE);
    let client = builder.credentials(Credentials::token_file(var("TOKEN_FILE")?)).build().await?;
    let keyspace = client.keyspace("calls");
    ordered_keys()?;
    pages(&keyspace).await?;
    user_keys(&keyspace).await?;
    transactions(&keyspace).await?;
    refusals(&keyspace).await?;
    redelivery(&keyspace).await?;
    client.finish_releases().await;
    println!("OK");
    Ok(())
}

fn reason(error: &Error) -> Option<&'static str> {
    error.service().map(|error| error.reason())
}

fn keys(entries: &[Entry]) -> Vec<String> {
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
}

fn ordered_keys() -> Result<()> {
    let time = UNIX_EPOCH + Duration::from_secs(1_893_778_685);
    let joined = key!("a/b", time, 42, -1)?;
    assert_eq!(joined, "a%2Fb/20300104T173805.000000Z/00000000000000000042/-99999999999999999999");
    assert_eq!(split_key(&joined)?[..2], ["a/b", "20300104T173805.000000Z"]);
    assert_eq!(key_prefix!("a/b")?, "a%2Fb/");
    let parts = [KeyPart::String("a/b"), KeyPart::Time(time), KeyPart::Integer(42), KeyPart::Integer(-1)];
    assert_eq!(key(&parts)?, joined);
    assert_eq!(key_prefix(&parts)?, joined + "/");
    Ok(())
}

async fn pages(keyspace: &Keyspace) -> Result<()> {
    for item in ["item/1", "item/2", "item/3"] {
        keyspace.put(item, "1").await?;
    }
    let items = keyspace.scan().prefix("item/").limit(2);
    let ScanPage { entries, cursor, .. } = items.clone().scan_page(None).await?;
    assert_eq!(keys(&entries), ["item/1", "item/2"]);
    let last = items.scan_page(cursor.as_deref()).await?;
    assert_eq!(keys(&last.entries), ["item/3"]);
    assert_eq!(last.cursor, None);
    let foreign = keyspace.scan().prefix("i").scan_page(cursor.as_deref()).await;
    assert_eq!(reason(&foreign.err().context("the cursor of another scan was accepted")?), Some("CURSOR_MISMATCH"));
    Ok(())
}

async fn user_keys(keyspace: &Keyspace) -> Result<()> {
    let lease = keyspace.lease(MINUTE).await?;
    assert_eq!(keyspace.scan().count().await?, 4);
    assert_eq!(keyspace.scan().user_keys_only().count().await?, 3);
    let entries: Vec<Entry> = keyspace.scan().user_keys_only().stream().try_collect().await?;
    assert_eq!(keys(&entries), ["item/1", "item/2", "item/3"]);
    lease.revoke().await?;
    Ok(())
}

async fn transactions(keyspace: &Keyspace) -> Result<()> {
    keyspace.put("session", "empty").ttl(HOUR).await?;
    let version = keyspace.get("item/1").await?.context("the item")?.version;
    let (lease, lock) = (keyspace.lease(MINUTE).await?, keyspace.lock("checkout").ttl(MINUTE).await?);
    let guards = (&lease, &lock);
    let checkout = keyspace.transaction(|tx: Transaction| async move {
        guards.0.guard_transaction(&tx);
        guards.1.guard_transaction(&tx);
        tx.require_exists("item/2");
        tx.require_absent("item/4");
        tx.require_value("item/3", "1");
        tx.require_version("item/1", version);
        tx.add("stock", 2, 0..=5);
        tx.add_for("visits", 1, .., HOUR);
        tx.put_keeping_ttl("session", "full").await?;
        anyhow::Ok(tx.scan().prefix("item/").reverse().limit(2).await?)
    });
    let (newest, _) = checkout.versioned().await?;
    assert_eq!(keys(&newest), ["item/3", "item/2"]);
    assert_eq!(&keyspace.get("stock").await?.context("the stock")?.value[..], b"2");
    for expiring in ["session", "visits"] {
        assert!(matches!(keyspace.ttl(expiring).await?, Some(TimeToLive::Left(_))));
    }
    lock.release().await?;
    lease.revoke().await?;
    Ok(())
}

async fn refusals(keyspace: &Keyspace) -> Result<()> {
    let oversold = keyspace.transaction(|tx: Transaction| async move {
        tx.add("stock", -3, 0..);
        Ok::<(), Error>(())
    });
    let violation = oversold.checked().await?.err().context("a bound was ignored")?;
    assert_eq!((&violation.key[..], violation.operation, violation.current), (&b"stock"[..], 0, 2));

    let unguarded = keyspace.transaction(|tx: Transaction| async move {
        tx.require_absent("stock");
        tx.put("sold", "1");
        Ok::<(), Error>(())
    });
    assert_eq!(reason(&unguarded.versioned().await.err().context("a condition was ignored")?), Some("REFUSED"));
    Ok(())
}

async fn redelivery(keyspace: &Keyspace) -> Result<()> {
    let mails = keyspace.consumer("mails").prefix("order/").parts(1).await?;
    keyspace.put("order/1", "paid").await?;
    let first = mails.next().await?;
    assert_eq!(first.attempt(), 1);
    drop(first);
    let second = mails.next().await?;
    assert_eq!(second.attempt(), 2);
    second.acknowledge().await?;
    mails.leave().await;
    Ok(())
}
