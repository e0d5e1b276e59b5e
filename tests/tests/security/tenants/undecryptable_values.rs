//! Doctor and backups name the keys under which an earlier release stored plaintext in an encrypted keyspace, and
//! doctor's remedies repair them.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_client::tls::authority::{Authority, Holder};
use kv_client::tls::connector::{Connector, Trust};
use kv_client::tls::secret::ClusterSecret;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{PutRequest, RequestHeader};
use kv_proto::redis_rows::{Sort, ValueId};
use kv_proto::slot::Slot;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::settings::Settings;

use crate::combinations::site::{HOUR, Site};

/// Forwards a put without encrypting it, as a node of release 0.1.1 did with an outdated catalog.
async fn forward_plaintext(site: &Site, keyspace: &str, key: Bytes) -> Result<()> {
    let secured = site.cluster.secured().context("the cluster has no secret")?;
    let secrets = ClusterSecret::parse_all(&fs::read_to_string(&secured.file)?)?;
    let certificate = Authority::of(secrets.first().context("a secret")?)?.issue(Holder::Node, &[], HOUR)?;
    let tls = Connector::new(Trust::Cluster(vec![secured.fingerprint]), Some(certificate))?;
    let mut node =
        KvServiceClient::new(raw::tls_channel(site.cluster.endpoints().first().context("a node")?, &tls).await?);
    let header = raw::header().map(|header| RequestHeader { keyspace: keyspace.into(), hops: 1, ..header });
    node.put(PutRequest { header, key, value: "plaintext".into(), ..Default::default() }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_backups_name_the_keys_that_cannot_be_decrypted() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    let orders = site.keyspace("orders", "--tenant acme --range").await?;
    (0..200).fold(orders.batch(), |batch, number| batch.put(format!("order/{number:03}"), "paid")).await?;
    for key in ["order/007", "order/150"] {
        forward_plaintext(&site, "orders", key.into()).await?;
    }
    let endpoints = site.cluster.endpoints();
    let doctor = ["-o", "json", "doctor", "--quick", "--all-values"];
    let found = kvctl::expect(&endpoints, &doctor, 5).await?.stdout;
    ensure!(found.contains("values-undecryptable") && found.contains(": order/007, order/150\""), "{found}");
    let backup = format!("backup create {}", site.path("backups"));
    site.refuses(None, &backup, "key \"order/007\" in keyspace orders cannot be decrypted").await?;

    site.run("-k orders put order/007 paid").await?;
    site.run("-k orders del order/150").await?;
    let found = kvctl::kvctl(&endpoints, &doctor).await?.stdout;
    ensure!(found.contains("findings") && !found.contains("decrypt"), "{found}");
    site.run(&backup).await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn internal_rows_of_a_redis_value_can_be_deleted_only_if_they_cannot_be_decrypted() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    let database = site.keyspace("redis0", "--tenant acme --shards 1").await?;
    let id = ValueId { slot: Slot::of(b"list"), number: 7 };
    let rows = [id.key(Sort::Owner, None), id.key(Sort::Page, Some(1)), id.key(Sort::Page, Some(2))];
    let [owner, page, readable] = rows.clone();
    for key in ["list".into(), owner, page] {
        forward_plaintext(&site, "redis0", key).await?;
    }
    database.put(readable, "elements").await?;
    let shown = |row: Bytes| row.iter().fold(String::new(), |text, byte| format!("{text}{byte:02x}"));
    let [owner, page, readable] = rows.map(shown);
    let repair = format!("-k redis0 --key-encoding hex del {owner} {page}");
    let doctor = ["-o", "json", "doctor", "--quick", "--all-values"];
    let found = kvctl::expect(&site.cluster.endpoints(), &doctor, 5).await?.stdout;
    ensure!(found.contains(&format!("kvctl {repair}\"")), "{found}");

    site.refuses(None, &format!("{repair} {readable}"), &format!("{readable} is an internal row")).await?;
    site.run(&repair).await?;
    site.run("-k redis0 del list").await?;
    site.run(&format!("backup create {}", site.path("backups"))).await?;
    // A sweep may have met the rows.
    site.cluster.finish_storm().await
}
