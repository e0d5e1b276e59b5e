//! No single key or value stops a mirror, even if PostgreSQL or a user's constraint on the table rejects its row. A
//! table that rejects all rows stops the mirror and keeps its content.

use std::process::Stdio;

use anyhow::{Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::postgres::Postgres;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// Waits until the table has exactly these keys besides `good...`, with `!` after those whose value is in `raw`.
async fn has_rows(postgres: &Postgres, table: &str, expected: &str) -> Result<()> {
    let keys = format!(
        "SELECT count(*) FILTER (WHERE key LIKE 'good%' AND raw IS NULL) || ' good' || coalesce(string_agg(
            ', ' || key || CASE WHEN value IS NULL AND raw IS NOT NULL THEN '!' ELSE '' END, '' ORDER BY key
         ) FILTER (WHERE key NOT LIKE 'good%'), '') FROM {table}"
    );
    wait::until(&format!("{table} to have {expected}"), HANG_TIMEOUT, || async {
        let found = postgres.value(&keys).await?.unwrap_or_default();
        ensure!(found == expected, "the table has {found}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_row_is_stored_as_raw_or_skipped_and_is_reported() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    let url = postgres.url();
    let start = |values: &str| -> Result<_> {
        let arguments = ["mirror", &url, "--interval", "100ms", "--as", values, "--table", values];
        let messages = std::fs::File::create(postgres.path(values))?;
        Ok(kvctl::command(&cluster.endpoints(), &arguments)?
            .args(arguments)
            .stdout(Stdio::null())
            .stderr(messages)
            .spawn()?)
    };
    client.put("forbidden", r#"{"age":1}"#).await?;
    let mirrors = [start("json")?, start("bytea")?];
    has_rows(&postgres, "json", "0 good, forbidden").await?;
    has_rows(&postgres, "bytea", "0 good, forbidden").await?;
    postgres
        .rows(
            "ALTER TABLE json ADD age int GENERATED ALWAYS AS ((value->>'age')::int) STORED;
             ALTER TABLE json ADD CHECK (key <> 'forbidden' OR age IS NOT DISTINCT FROM 1);
             ALTER TABLE json ADD UNIQUE (age) DEFERRABLE INITIALLY DEFERRED;
             CREATE INDEX ON bytea (value)",
        )
        .await?;

    // The constraint is deferred, so only the commit detects this violation.
    client.put("same age", r#"{"age":1}"#).await?;
    has_rows(&postgres, "json", "0 good, forbidden, same age!").await?;

    // Digits that PostgreSQL cannot compress into an index entry.
    let long: String = (1..2000_u64).map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_string()).collect();
    let deep = "[".repeat(100_000) + &"]".repeat(100_000);
    let batch =
        (10..50).fold(client.batch(), |batch, age| batch.put(format!("good{age}"), format!(r#"{{"age":{age}}}"#)));
    batch
        .put("cast", r#"{"age":"old"}"#)
        .put("deep", deep)
        .put("forbidden", r#"{"age":2}"#)
        .put("huge", r#"{"n":1e1000000,"n":1}"#)
        .put("long", format!("\"{long}\""))
        .put("nul", r#"{"name":"\u0000","name":"x"}"#)
        .put("surrogate", r#"{"name":"\ud800","name":"x"}"#)
        .await?;
    let json = "40 good, cast!, deep!, huge!, long, nul!, same age!, surrogate!";
    has_rows(&postgres, "json", json).await?;
    client.delete("deep").await?;
    has_rows(&postgres, "bytea", "40 good, cast, forbidden, huge, long!, nul, same age, surrogate").await?;
    let raw = postgres.value("SELECT convert_from(raw, 'UTF8') FROM json WHERE key = 'cast'").await?;
    ensure!(raw.as_deref() == Some(r#"{"age":"old"}"#), "{raw:?}");
    let messages = std::fs::read_to_string(postgres.path("json"))?;
    ensure!(messages.contains("key cast, so its value is in the column raw: invalid input syntax"), "{messages}");
    ensure!(messages.contains("key forbidden, so it has no row: new row"), "{messages}");

    // A full copy handles the same rejected rows.
    drop(mirrors);
    client.put("cast", r#"{"age":3}"#).await?;
    client.delete("same age").await?;
    wait::until("the mirrors to disconnect", HANG_TIMEOUT, || async {
        ensure!(postgres.rows("SELECT FROM pg_locks WHERE locktype = 'advisory'").await?.is_empty());
        Ok(())
    })
    .await?;
    postgres.rows("UPDATE kv_mirrors SET place = NULL").await?;
    let mirror = start("json")?;
    has_rows(&postgres, "json", "40 good, cast, huge!, long, nul!, surrogate!").await?;
    drop(mirror);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_rejects_all_rows_keeps_them_and_warnings_appear_in_json() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    let url = format!("{}?client_encoding=LATIN1", postgres.url());
    let start = || -> Result<_> {
        let arguments = ["-o", "json", "mirror", &url, "--interval", "100ms", "--table", "guarded"];
        let warnings = std::fs::File::create(postgres.path("warnings"))?;
        let mut command = kvctl::command(&cluster.endpoints(), &arguments)?;
        Ok(command.args(arguments).stdout(warnings).stderr(Stdio::piped()).spawn()?)
    };
    let stops = async |mirror: tokio::process::Child| -> Result<()> {
        let ended = tokio::time::timeout(HANG_TIMEOUT, mirror.wait_with_output()).await??;
        let failure: serde_json::Value = serde_json::from_slice(&ended.stderr)?;
        ensure!(failure.to_string().contains("refuses all rows: maintenance"), "{failure}");
        has_rows(&postgres, "guarded", "2 good").await
    };
    client.batch().put("good1", "old").put("good2", "old").await?;
    let mirror = start()?;
    has_rows(&postgres, "guarded", "2 good").await?;
    let freeze = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''maintenance''; END';
        CREATE TRIGGER frozen BEFORE INSERT ON guarded FOR EACH ROW EXECUTE FUNCTION refuse()";
    postgres.rows(freeze).await?;
    client.put("good1", "new").await?;
    stops(mirror).await?;
    // A full copy does not empty the table either.
    postgres.rows("UPDATE kv_mirrors SET place = NULL").await?;
    stops(start()?).await?;

    postgres.rows("DROP TRIGGER frozen ON guarded; ALTER TABLE guarded ADD CHECK (key NOT LIKE 'bad%')").await?;
    client.put("good3", "new").await?;
    let mirror = start()?;
    has_rows(&postgres, "guarded", "3 good").await?;
    // More rejected keys than the limit for rows in `raw`, in a commit without any valid row.
    (0..110).fold(client.batch(), |batch, number| batch.put(format!("bad{number}"), "")).await?;
    wait::until("all keys without a row to be named", HANG_TIMEOUT, || async {
        let text = std::fs::read_to_string(postgres.path("warnings"))?;
        let warnings = text.lines().map(serde_json::from_str).collect::<Result<Vec<serde_json::Value>, _>>()?;
        ensure!(text.contains("are ignored: client_encoding") && text.contains(r#""key":"bad109""#), "{text}");
        ensure!(warnings.iter().filter(|warning| warning["has_row"] == false).count() == 110, "{text}");
        Ok(())
    })
    .await?;
    client.put("good4", "new").await?;
    has_rows(&postgres, "guarded", "4 good").await?;
    drop(mirror);
    cluster.finish().await
}
