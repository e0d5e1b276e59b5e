//! A Redis database that is restored under another name still has Redis keys, and not pages, in every tool.

use anyhow::{Result, ensure};
use kv_client::Reply;
use kv_tests::clients::kvctl;
use kv_tests::servers::postgres::Postgres;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

use super::Fixture;

/// Returns a cluster whose keyspace `before` is a copy of a database with three keys and a script.
async fn with_copy() -> Result<Fixture> {
    let fixture = Fixture::start().await?;
    fixture.fill_database().await?;
    fixture.run("redis SCRIPT LOAD return(1)").await?;
    fixture.run("backup create @/backups --only redis0").await?;
    fixture.run("backup restore @/backups --rename redis0=before").await?;
    Ok(fixture)
}

async fn prints(fixture: &Fixture, line: &str, start: &str) -> Result<()> {
    let ran = fixture.run(line).await?;
    ensure!(ran.stdout.starts_with(start), "{line}: {ran:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_count_list_and_delete_only_the_keys_of_a_renamed_database() -> Result<()> {
    let fixture = with_copy().await?;
    prints(&fixture, "-k before scan --count", "3\n").await?;
    prints(&fixture, "-k before export @/all.jsonl", "3 entries").await?;
    ensure!(fixture.run("-k before scan").await?.stderr.contains("3 keys"));
    let refused = fixture.expect("-k before --key-encoding hex del ff707b61627d31", 2).await?;
    ensure!(refused.stderr.contains("internal row"), "{refused:?}");
    let address = fixture.cluster.node(1).http_address();
    for (path, expected) in [
        ("/v1/keyspaces/before/count", "\"count\":3"),
        ("/v1/keyspaces/before/keys", "plain"),
        ("/v1/keyspaces/before/keys/list", "is a Redis list"),
        ("/console/keys?keyspace=before&prefix=", "3 keys"),
        ("/console/keys?keyspace=before&key=list", "copy of a Redis database"),
    ] {
        let (_, body) = http::get(&address, path).await?;
        ensure!(body.contains(expected) && !body.contains("_base64\":"), "{path}: {body}");
    }

    // This range contains the pages of the list, but not its head.
    prints(&fixture, "-k before del --start m --yes", "1 key deleted").await?;
    fixture.run("-k before import @/all.jsonl --prefix new:").await?;
    prints(&fixture, "-k before export @/rest.jsonl", "5 entries").await?;
    fixture.run("redis DEL list").await?;
    fixture.run("-k redis0 import @/rest.jsonl").await?;
    let redis = fixture.client.redis(0).timeout(HANG_TIMEOUT);
    for key in ["list", "new:list"] {
        ensure!(redis.execute(format!("LPOS {key} {:0100}", 99).split(' ')).await? == Reply::Integer(99), "{key}");
    }
    prints(&fixture, "-k before del --all --yes", "5 keys deleted").await?;
    ensure!(fixture.client.keyspace("before").scan().count().await? == 0, "pages are left");
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_warns_that_a_copy_among_other_keys_has_no_sweep() -> Result<()> {
    let fixture = with_copy().await?;
    fixture.run("put other value").await?;
    for (name, warns) in
        [("default --overwrite", true), ("before --overwrite", false), ("other", false), ("redis1", false)]
    {
        for dry_run in [" --dry-run", ""] {
            let ran = fixture.run(&format!("backup restore @/backups --rename redis0={name}{dry_run}")).await?;
            ensure!(ran.stderr.contains("keep their space") == warns, "{ran:?}");
        }
    }
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_into_an_empty_keyspace_sets_or_clears_the_mark_of_a_redis_copy() -> Result<()> {
    let fixture = with_copy().await?;
    fixture.run("--key-encoding hex put ff7300 binary").await?;
    fixture.run("backup create @/second --only before,default").await?;
    fixture.run("keyspace create empty").await?;
    fixture.run("backup restore @/second --only before --rename before=empty").await?;
    prints(&fixture, "-k empty scan --count", "3\n").await?;

    // In an ordinary keyspace, a key with the prefix of a script is a user's.
    fixture.run("-k empty del --all --yes").await?;
    fixture.run("backup restore @/second --only default --rename default=empty").await?;
    prints(&fixture, "-k empty scan --count", "1\n").await?;
    fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_standby_and_the_mirror_of_a_renamed_database_have_only_its_keys() -> Result<()> {
    let (primary, standby) = (with_copy().await?, Fixture::start().await?);
    standby.run("keyspace create before").await?;
    let from = primary.cluster.endpoints().join(",");
    let run = ["replicate", "run", "--from", &from, "--only", "before"];
    let replicating = kvctl::start(&standby.cluster.endpoints(), &run)?;
    let rows = primary.client.keyspace("before").scan().count().await?;
    wait::until("the standby to have all rows and its bookmark", HANG_TIMEOUT, || async {
        ensure!(standby.client.keyspace("before").scan().count().await? > rows);
        Ok(())
    })
    .await?;
    kvctl::stop(replicating).await?;
    prints(&standby, "-k before scan --count --start s", "1\n").await?;

    if let Some(postgres) = Postgres::start().await? {
        let url = postgres.url();
        let mirroring = kvctl::start(&primary.cluster.endpoints(), &["-k", "before", "mirror", &url])?;
        wait::until("the table to hold only the string", HANG_TIMEOUT, || async {
            let keys = postgres.value("SELECT string_agg(key, ' ') FROM before").await?;
            ensure!(keys.as_deref() == Some("text"), "the table has {keys:?}");
            Ok(())
        })
        .await?;
        kvctl::stop(mirroring).await?;
    }
    primary.cluster.finish().await?;
    standby.cluster.finish().await
}
