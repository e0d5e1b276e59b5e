//! A shop in a range keyspace: JSON values, a unique index, a paged index by time, a stock, and a worker for receipts.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};
use kv_client::admin::pb::{CreateKeyspaceRequest, DeleteKeyspaceRequest, KeyspaceKind};
use kv_client::{Client, Consumer, Error, Keyspace, ServiceError, Transaction, key, key_prefix, split_key};
use serde_json::{Value, json};

use crate::number;

const KEYSPACE: &str = "cookbook-orders";

/// 2030-01-04T17:38:00Z. Order N is placed N seconds later.
const OPENING_SECONDS: u64 = 1_893_778_680;

/// Returns false if the email address is taken.
async fn register(shop: &Keyspace, name: &str, email: &str) -> Result<bool> {
    let registration = shop.transaction(|tx: Transaction| async move {
        let index = key!("by-email", email)?;
        if tx.get(&index).await?.is_some() {
            return anyhow::Ok(false);
        }
        tx.put(index, name);
        tx.put(key!("user", name)?, json!({"email": email}).to_string());
        Ok(true)
    });
    Ok(registration.versioned().await?.0)
}

/// Returns false if the lamps are sold out.
async fn place(shop: &Keyspace, id: u64, user: &str) -> Result<bool> {
    let placed = UNIX_EPOCH + Duration::from_secs(OPENING_SECONDS + id);
    let order = shop.transaction(|tx: Transaction| async move {
        let account = tx.get(key!("user", user)?).await?.context("the user is not registered")?;
        let account: Value = serde_json::from_slice(&account.value)?;
        let order = json!({"id": id, "user": user, "email": account.get("email"), "item": "lamp"});
        tx.put(key!("order", id)?, order.to_string());
        tx.put(key!("by-user", user, placed, id)?, "");
        // Unlike a read and a put, an add does not conflict with other orders.
        tx.add(key!("stock", "lamp")?, -1, 0..);
        anyhow::Ok(())
    });
    Ok(order.checked().await?.is_ok())
}

/// Writes exactly one receipt for each order, until there are this many.
async fn write_receipts(shop: &Keyspace, worker: &Consumer, orders: u64) -> Result<()> {
    let counter = key!("count", "receipts")?;
    while number(shop.get(&counter).await?)? < orders {
        let mut delivery = worker.next().await?;
        let mut batch = shop.batch().add(&counter, delivery.events().len().try_into()?, ..);
        for event in delivery.events() {
            let order: Value = serde_json::from_slice(event.value().context("an order was deleted")?)?;
            let id = order.get("id").and_then(Value::as_u64).context("an order has no id")?;
            batch = batch.put(key!("receipt", id)?, json!({"order": id, "to": order.get("email")}).to_string());
        }
        match delivery.acknowledge_with(batch).await {
            // After a refusal, the orders are delivered again.
            Ok(_) | Err(Error::Service { error: ServiceError::Refused { .. }, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Prints a user's orders, newest first. A web service would return each page with its cursor.
async fn list(shop: &Keyspace, user: &str) -> Result<()> {
    let newest = shop.scan().prefix(key_prefix!("by-user", user)?).reverse().limit(2);
    let mut cursor = None;
    loop {
        let page = newest.clone().scan_page(cursor.as_deref()).await?;
        let mut ids = Vec::new();
        for entry in &page.entries {
            ids.push(split_key(&entry.key)?.pop().unwrap_or_default().parse::<u64>()?.to_string());
        }
        if !ids.is_empty() {
            println!("{user}'s orders: {}", ids.join(", "));
        }
        cursor = page.cursor;
        if cursor.is_none() {
            return Ok(());
        }
    }
}

async fn trade(shop: &Keyspace, count: u64) -> Result<()> {
    let stock = key!("stock", "lamp")?;
    shop.put(&stock, count.saturating_sub(1).to_string()).await?;
    let worker = shop.consumer("receipts").prefix(key_prefix!("order")?).await?;
    for (name, email) in [("ann", "ann@example.com"), ("bob", "bob@example.com"), ("eve", "ann@example.com")] {
        if !register(shop, name, email).await? {
            println!("{email} is taken");
        }
    }
    let mut orders = 0;
    for id in 1..=count {
        if place(shop, id, if id % 2 == 1 { "ann" } else { "bob" }).await? {
            orders += 1;
        } else {
            println!("order {id}: sold out");
        }
    }
    write_receipts(shop, &worker, orders).await?;
    worker.leave().await;
    let receipts = number(shop.get(key!("count", "receipts")?).await?)?;
    println!("{receipts} receipts, {} lamps left", number(shop.get(&stock).await?)?);
    list(shop, "ann").await
}

/// Places `count` orders in an empty range keyspace, or by default six in a temporary one.
pub(crate) async fn run(endpoints: &str, keyspace: Option<String>, count: Option<String>) -> Result<()> {
    // With this timeout, the client's retries outlast the loss of a node.
    let client = Client::builder().endpoints(endpoints.split(',')).timeout(Duration::from_secs(60)).build().await?;
    match (keyspace, count) {
        (Some(keyspace), Some(count)) => {
            return trade(&client.keyspace(&keyspace), count.parse().context("COUNT must be a number")?).await;
        }
        (None, None) => {}
        _ => bail!("usage: cookbook orders [KEYSPACE COUNT]"),
    }
    let kind = KeyspaceKind::Range.into();
    let request = CreateKeyspaceRequest { name: KEYSPACE.to_owned(), kind, ..Default::default() };
    match client.admin().create_keyspace(request).await {
        Ok(_) | Err(Error::Service { error: ServiceError::AlreadyExists { .. }, .. }) => {}
        Err(error) => return Err(error.into()),
    }
    let traded = trade(&client.keyspace(KEYSPACE), 6).await;
    client.admin().delete_keyspace(DeleteKeyspaceRequest { name: KEYSPACE.to_owned() }).await?;
    traded
}
