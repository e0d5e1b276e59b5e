//! `kvctl import` copies Redis dumps, etcd snapshots and PostgreSQL tables faithfully. It names and skips entries that
//! cannot be stored, and never prints a password.
//!
//! The files that `kvctl export` writes are tested in `transfer`, and the formats of dumps in kv-dumps.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::TryStreamExt as _;
use kv_client::{Client, TimeToLive};
use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_tests::clients::kvctl::{self, expect};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::ports::free_port;
use kv_tests::servers::postgres::Postgres;
use kv_tests::source_tree::workspace;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;
use tokio::process::Command;

/// An expiry time in the year 2100 that is not a whole second.
const EXPIRES_MS: u64 = 4_102_444_800_123;

type Entries = BTreeMap<Vec<u8>, Vec<u8>>;

async fn entries(client: &Client, keyspace: &str, prefix: &str) -> Result<Entries> {
    let entries: Vec<_> = client.keyspace(keyspace).scan().stream().try_collect().await?;
    let entries = entries.iter().filter_map(|entry| Some((entry.key.strip_prefix(prefix.as_bytes())?, &entry.value)));
    Ok(entries.map(|(key, value)| (key.to_vec(), value.to_vec())).collect())
}

fn entries_of(pairs: &[(&[u8], &[u8])]) -> Entries {
    pairs.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect()
}

/// The expiry time that `kvctl export` writes for the only key with this prefix.
async fn expires_ms(endpoints: &[String], keyspace: &str, prefix: &str) -> Result<Option<u64>> {
    let exported =
        expect(endpoints, &["-k", keyspace, "export", "-", "--format", "jsonl", "--prefix", prefix], 0).await?;
    Ok(serde_json::from_str::<Value>(&exported.stdout)?.get("expires_ms").and_then(Value::as_u64))
}

/// An RDB file of strings, each with an optional expiry time, without a checksum.
fn rdb(strings: &[(&[u8], &[u8], Option<u64>)]) -> Result<Vec<u8>> {
    let mut file = b"REDIS0009\xfe\x00".to_vec();
    for (key, value, expires_ms) in strings {
        if let Some(expires_ms) = expires_ms {
            file.push(0xfc);
            file.extend(expires_ms.to_le_bytes());
        }
        file.push(0);
        for string in [key, value] {
            file.push(0x80);
            file.extend(u32::try_from(string.len())?.to_be_bytes());
            file.extend(*string);
        }
    }
    file.push(0xff);
    file.extend([0; 8]);
    Ok(file)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_value_too_large_for_an_encrypted_keyspace_is_reported_and_skipped() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).secure()).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    expect(&endpoints, &["tenant", "create", "acme", "--sealed"], 0).await?;
    expect(&endpoints, &["keyspace", "create", "sealed", "--tenant", "acme"], 0).await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("dump.rdb").display().to_string();
    let (large, fitting) = (vec![b'x'; VALUE_BYTES_MAX], vec![b'x'; VALUE_BYTES_MAX - 20]);
    let strings: [(&[u8], &[u8], _); 4] =
        [(b"first", b"1", None), (b"large", &large, None), (b"fitting", &fitting, None), (b"last", b"2", None)];
    fs::write(&file, rdb(&strings)?)?;

    for (prefix, options) in [("a/", &[][..]), ("b/", &["--if-absent"])] {
        let ran =
            expect(&endpoints, &[&["-k", "sealed", "import", &file, "--prefix", prefix], options].concat(), 5).await?;
        ensure!(ran.stdout.contains("3 entries written; 1 entry skipped"), "{ran:?}");
        ensure!(ran.stderr.contains(&format!("entry 2: key {prefix}large: ")), "{ran:?}");
        let expected = entries_of(&[(b"first", b"1"), (b"fitting", &fitting), (b"last", b"2")]);
        ensure!(entries(&client, "sealed", prefix).await? == expected);
    }
    expect(&endpoints, &["import", &file], 0).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_import_waits_for_disk_space() -> Result<()> {
    let settings = Settings::default().nodes(1).line("disk_check_interval = \"100ms\"");
    let cluster = Cluster::start(settings.expect("the disk is full").expect("this node refuses to lead")).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let directory = tempfile::tempdir()?;
    let [dump, messages] = ["dump.rdb", "stderr"].map(|name| directory.path().join(name).display().to_string());
    fs::write(&dump, rdb(&[(b"imported", b"1", None)])?)?;
    let redis = client.redis(0);
    redis.execute(["SET", "old", "1"]).await?;
    expect(&endpoints, &["settings", "set", "disk_free_min=1000TiB"], 0).await?;
    wait::until("the node to refuse writes", HANG_TIMEOUT, || async {
        let reply = redis.execute(["APPEND", "old", "1"]).await;
        ensure!(format!("{reply:?}").contains("READONLY"), "{reply:?}");
        Ok(())
    })
    .await?;

    let arguments = ["import", &dump, "--typed", "--add"];
    let mut command = kvctl::command(&endpoints, &arguments)?;
    let mut import = command.args(arguments).stdout(Stdio::null()).stderr(fs::File::create(&messages)?).spawn()?;
    wait::until("the import to report that it waits", HANG_TIMEOUT, || async {
        let messages = fs::read_to_string(&messages)?;
        ensure!(messages.contains("waiting for disk space"), "{messages}");
        Ok(())
    })
    .await?;
    expect(&endpoints, &["settings", "reset", "disk_free_min"], 0).await?;
    let status = tokio::time::timeout(HANG_TIMEOUT, import.wait()).await??;
    ensure!(status.success(), "{}", fs::read_to_string(&messages)?);
    ensure!(redis.execute(["GET", "imported"]).await? == kv_client::Reply::Bulk("1".into()));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_warns_when_it_may_not_read_the_existing_data() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).secure()).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let directory = tempfile::tempdir()?;
    let [dump, lines, key] =
        ["dump.rdb", "a.jsonl", "key"].map(|name| directory.path().join(name).display().to_string());
    fs::write(&dump, rdb(&[(b"new", b"1", None)])?)?;
    fs::write(&lines, r#"{"key":"consumer:{mails}:part:0","value":"1"}"#)?;
    client.redis(0).execute(["SET", "old", "1"]).await?;

    let ran = expect(&endpoints, &["-k", "default", "import", &dump, "--typed", "--overwrite"], 2).await?;
    ensure!(ran.stderr.contains("--keyspace has no effect"), "{ran:?}");
    ensure!(entries(&client, "redis0", "old").await?.len() == 1);

    expect(&endpoints, &["role", "create", "writing", "--grant", "write"], 0).await?;
    expect(&endpoints, &["user", "create", "writer", "--no-password", "--role", "writing"], 0).await?;
    expect(&endpoints, &["key", "create", "writer", "--out", &key], 0).await?;
    let ca = cluster.secured().context("the cluster has no secret")?.fingerprint.to_string();
    for (arguments, warning) in [
        (&["import", &dump, "--typed"][..], "may not read all of database 0"),
        (&["import", &lines], "may not read consumers"),
    ] {
        let mut command = kvctl::command(&endpoints, arguments)?;
        let ran = CommandOutput::of(command.env("KV_TLS_CA", &ca).env("KV_TOKEN_FILE", &key).args(arguments)).await?;
        ensure!(ran.code == Some(0) && ran.stderr.contains(warning), "{ran:?}");
    }
    ensure!(entries(&client, "default", "consumer:").await?.len() == 1);
    let ran = expect(&endpoints, &["import", &dump, "--typed", "--overwrite"], 0).await?;
    ensure!(!ran.stderr.contains("may not read"), "{ran:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_of_a_dump_that_cannot_be_stored_are_named_and_skipped() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("dump.rdb").display().to_string();
    let large = vec![b'x'; VALUE_BYTES_MAX + 1];
    let longest_key = vec![b'k'; KEY_BYTES_MAX];
    let strings: [(&[u8], &[u8], _); 6] = [
        (b"first", b"1", None),
        (b"large", &large, None),
        (b"", b"2", None),
        (&longest_key, b"3", None),
        (b"far", b"4", Some(1 << 62)),
        (b"last", b"5", None),
    ];
    fs::write(&file, rdb(&strings)?)?;

    let dry_run = expect(&endpoints, &["import", &file, "--dry-run"], 2).await?;
    ensure!(dry_run.stdout.contains("entry 2: key large: the value is 1048577 bytes"), "{dry_run:?}");
    ensure!(entries(&client, "default", "").await?.is_empty());

    let ran = expect(&endpoints, &["import", &file], 5).await?;
    ensure!(ran.stdout.contains("4 entries written; 2 entries skipped"), "{ran:?}");
    ensure!(ran.stderr.contains("entry 2: key large: ") && ran.stderr.contains("entry 3: the key is empty"), "{ran:?}");
    let expected = entries_of(&[(b"first", b"1"), (&longest_key, b"3"), (b"far", b"4"), (b"last", b"5")]);
    ensure!(entries(&client, "default", "").await? == expected);

    // The prefix makes the empty key valid and the longest key too long.
    let ran = expect(&endpoints, &["-o", "json", "import", &file, "--prefix", "p/", "--if-absent"], 5).await?;
    let result: Value = serde_json::from_str(&ran.stdout)?;
    ensure!(result.get("skipped") == Some(&2.into()), "{result}");
    let second = result.pointer("/first_skipped/1").and_then(Value::as_str).unwrap_or_default();
    ensure!(second.contains("entry 4: key kkk") && second.contains("the key is 4098 bytes"), "{result}");
    let expected = entries_of(&[(b"first", b"1"), (b"", b"2"), (b"far", b"4"), (b"last", b"5")]);
    ensure!(entries(&client, "default", "p/").await? == expected);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs etcd and etcdctl on the PATH"]
async fn an_import_of_a_real_etcd_equals_the_output_of_etcdctl() -> Result<()> {
    let Ok(version) = CommandOutput::of(Command::new("etcd").arg("--version")).await else {
        return Ok(kv_tier::skip("etcd: put etcd and etcdctl on the PATH")?);
    };
    eprintln!("{}", version.stdout.lines().next().unwrap_or_default());
    let directory = tempfile::tempdir()?;
    let script = workspace().join("kv-client/dumps/tests/files/etcd-history.sh");
    let ports = [free_port()?.to_string(), free_port()?.to_string()];
    let filled = CommandOutput::of(Command::new(script).arg(directory.path()).args(ports).arg("large")).await?;
    ensure!(filled.code == Some(0), "{}", filled.stderr);

    let listing: Value = serde_json::from_slice(&fs::read(directory.path().join("get.json"))?)?;
    let mut expected = Entries::new();
    for entry in listing.get("kvs").and_then(Value::as_array).context("a list of keys")? {
        let bytes = |name: &str| STANDARD.decode(entry.get(name).and_then(Value::as_str).unwrap_or_default());
        expected.insert(bytes("key")?, bytes("value")?);
    }
    expected.retain(|key, value| key.len() <= KEY_BYTES_MAX && value.len() <= VALUE_BYTES_MAX);

    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    for name in ["snapshot", "member"] {
        let file = directory.path().join(format!("{name}.db")).display().to_string();
        expect(&endpoints, &["keyspace", "create", name], 0).await?;
        let ran = expect(&endpoints, &["-k", name, "import", &file], 5).await?;
        ensure!(ran.stdout.contains("2 entries skipped"), "{ran:?}");
        ensure!(ran.stderr.contains("key large/above-the-limit") && ran.stderr.contains("users of etcd"), "{ran:?}");
        ensure!(ran.stderr.contains("no checksum") == (name == "member"), "{ran:?}");
        ensure!(entries(&client, name, "").await? == expected, "{name} differs from etcdctl get");
        for (key, has_lease) in [("leased/hour", true), ("leased/moved", true), ("leased/detached", false)] {
            ensure!(expires_ms(&endpoints, name, key).await?.is_some() == has_lease, "{key}");
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_values_of_an_etcd_keyspace_are_mirrored_and_imported_again() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    let endpoints = cluster.endpoints();
    for name in ["store", "copy"] {
        expect(&endpoints, &["keyspace", "create", name, "--etcd"], 0).await?;
    }
    let value = vec![0xfe; kv_proto::etcd::VALUE_BYTES_MAX];
    let await_rows = |count: &'static str| {
        let postgres = &postgres;
        wait::until("the table's rows", HANG_TIMEOUT, move || async move {
            ensure!(postgres.value("SELECT count(*) FROM store").await?.as_deref() == Some(count));
            Ok(())
        })
    };
    let url = postgres.url();
    client.keyspace("store").put("copied", value.clone()).await?;
    let mirror = kvctl::start(&endpoints, &["-k", "store", "mirror", &url, "--as", "bytea", "--interval", "100ms"])?;
    await_rows("1").await?;
    client.keyspace("store").put("followed", value.clone()).await?;
    await_rows("2").await?;
    kvctl::stop(mirror).await?;
    expect(&endpoints, &["-k", "copy", "import", &url, "--table", "store"], 0).await?;
    ensure!(entries(&client, "copy", "").await? == entries_of(&[(b"copied", &value), (b"followed", &value)]));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_of_postgresql_are_imported() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    expect(&endpoints, &["keyspace", "create", "copy"], 0).await?;
    mirrors_round_trip(&client, &endpoints, &postgres).await.context("mirrors")?;
    ordinary_tables_are_read_by_their_columns(&client, &endpoints, &postgres).await.context("ordinary tables")?;
    a_table_that_is_being_refilled_is_read_whole(&client, &endpoints, &postgres).await.context("TRUNCATE")?;
    errors_are_clear_and_show_no_password(&endpoints, &postgres).await.context("errors")?;
    cluster.finish().await
}

async fn mirrors_round_trip(client: &Client, endpoints: &[String], postgres: &Postgres) -> Result<()> {
    let url = postgres.url();
    let written = entries_of(&[
        (b"text", "it's \"\\x\"\t\u{1f980}".as_bytes()),
        (b"nul", b"a\0b"),
        (b"\xff\0", b"\xff\0"),
        (b"\\xff00", b"looks like the key before"),
        (b"empty", b""),
        (b"null", b"null"),
        (b"json", br#"{"n":[1,0.10],"name":"a, b"}"#),
        (b"expiring", b"1"),
    ]);
    for (key, value) in &written {
        client.put(key.clone(), value.clone()).await?;
    }
    client.expire_at("expiring", UNIX_EPOCH + Duration::from_millis(EXPIRES_MS)).await?;
    expect(endpoints, &["lease", "grant", "1h"], 0).await?;

    for values in ["text", "json", "bytea"] {
        let mirror =
            kvctl::start(endpoints, &["mirror", &url, "--as", values, "--table", values, "--interval", "100ms"])?;
        wait::until("the mirror's rows", HANG_TIMEOUT, || async {
            ensure!(!postgres.rows(&format!("SELECT 1 FROM \"{values}\"")).await?.is_empty(), "the table has no rows");
            Ok(())
        })
        .await?;
        let prefix = format!("{values}/");
        let ran = expect(endpoints, &["-k", "copy", "import", &url, "--table", values, "--prefix", &prefix], 0).await?;
        drop(mirror);
        ensure!(entries(client, "copy", &prefix).await? == written, "{values}: {ran:?}");
        ensure!(ran.stderr.contains("jsonb") == (values == "json"), "{ran:?}");
        ensure!(expires_ms(endpoints, "copy", &format!("{prefix}expiring")).await? == Some(EXPIRES_MS), "{values}");
        ensure!(client.keyspace("copy").ttl(format!("{prefix}text")).await? == Some(TimeToLive::Forever));
    }
    Ok(())
}

async fn ordinary_tables_are_read_by_their_columns(
    client: &Client,
    endpoints: &[String],
    postgres: &Postgres,
) -> Result<()> {
    let create = r#"CREATE SCHEMA shop;
        CREATE TABLE shop."Users" (id int, "Full ""name""" text, photo bytea, source bool, seen timestamptz);
        INSERT INTO shop."Users" VALUES
            (1, 'Ann', '\xff00', true, '2024-03-01 13:00+01'), (2, NULL, '', NULL, NULL), (NULL, 'no key', '', NULL, NULL),
            (4, repeat('x', 4000000), '', NULL, NULL);
        ALTER ROLE kv SET TimeZone = 'Asia/Tokyo';
        CREATE VIEW copy AS SELECT n AS "Key", n * n AS value, NULL::int8 AS expires_ms FROM generate_series(1, 3000) AS n"#;
    postgres.rows(create).await?;
    let url = postgres.url();
    let import = async |options: &[&str], code: i32| {
        expect(endpoints, &[&["-k", "copy", "import", &url], options].concat(), code).await
    };
    let users = async |options: &[&str], code: i32| {
        import(&[&["--table", "shop.Users", "--key-column", "id"], options].concat(), code).await
    };

    users(&["--prefix", "dry/", "--dry-run"], 2).await?;
    ensure!(entries(client, "copy", "dry/").await?.is_empty());

    let ran = users(&["--prefix", "name/", "--value-column", "full name"], 5).await?;
    ensure!(entries(client, "copy", "name/").await? == entries_of(&[(b"1", b"Ann")]), "{ran:?}");
    for part in
        ["key 2: there is no full name", "row 3: there is no id", "key 4: column Full \"name\" is 4000000 bytes"]
    {
        ensure!(ran.stderr.contains(part), "{part}: {ran:?}");
    }

    users(&["--prefix", "name/", "--value-column", "photo", "--if-absent"], 5).await?;
    ensure!(entries(client, "copy", "name/").await? == entries_of(&[(b"1", b"Ann"), (b"2", b""), (b"4", b"")]));
    users(&["--prefix", "name/", "--value-column", "photo"], 5).await?;
    ensure!(entries(client, "copy", "name/1").await? == entries_of(&[(b"", b"\xff\0")]));

    users(&["--prefix", "row/"], 5).await?;
    let row = br#"{"id":1,"Full \"name\"":"Ann","photo":"\\xff00","source":true,"seen":"2024-03-01T12:00:00+00:00"}"#;
    ensure!(entries(client, "copy", "row/1").await? == entries_of(&[(b"", row)]));

    // The default table has the name of the keyspace. It has more rows than one group of writes.
    import(&["--prefix", "square/"], 0).await?;
    let squares = (1..=3000_u32).map(|n| (n.to_string().into_bytes(), (n * n).to_string().into_bytes()));
    ensure!(entries(client, "copy", "square/").await? == squares.collect::<Entries>());

    let expiring = "CREATE VIEW expiring AS SELECT 1 AS key, 2 AS value, 'x' AS note,
        '2100-01-01 09:00:00.123+09'::timestamptz AS expires_at;
        CREATE VIEW lasting AS SELECT 1 AS key, 2 AS value, interval '1 day 1 hour' AS ttl";
    postgres.rows(expiring).await?;
    let ran = import(&["--table", "expiring", "--prefix", "expiring/"], 0).await?;
    ensure!(ran.stderr.contains("ignored column: note"), "{ran:?}");
    ensure!(expires_ms(endpoints, "copy", "expiring/").await? == Some(EXPIRES_MS));
    let rows = ["--table", "expiring", "--prefix", "expiring/", "--key-column", "key"];
    let ran = import(&rows, 0).await?;
    ensure!(ran.stderr.contains("expires_at stays in the value"), "{ran:?}");
    ensure!(expires_ms(endpoints, "copy", "expiring/").await?.is_none());
    import(&[&rows[..], &["--expiry-column", "expires_at"]].concat(), 0).await?;
    ensure!(expires_ms(endpoints, "copy", "expiring/").await? == Some(EXPIRES_MS));
    import(&["--table", "lasting", "--prefix", "lasting/"], 0).await?;
    let left = client.keyspace("copy").ttl("lasting/1").await?;
    ensure!(matches!(left, Some(TimeToLive::Left(left)) if (86_400..=90_000).contains(&left.as_secs())), "{left:?}");

    // A failure after the first writes must not suggest --from-line, because the order of rows may change.
    postgres
        .rows("CREATE VIEW failing AS SELECT n AS key, 1 / (4000 - n) AS value FROM generate_series(1, 4000) AS n")
        .await?;
    let ran = import(&["--table", "failing", "--prefix", "failing/"], 1).await?;
    ensure!(ran.stderr.contains("division by zero") && ran.stderr.contains("run the import again"), "{ran:?}");
    Ok(())
}

async fn a_table_that_is_being_refilled_is_read_whole(
    client: &Client,
    endpoints: &[String],
    postgres: &Postgres,
) -> Result<()> {
    postgres.rows("CREATE TABLE refilled AS SELECT 'a' AS key, 'old' AS value").await?;
    // The transaction commits once the import waits for its lock.
    let refill = postgres.rows(
        "BEGIN; TRUNCATE refilled; INSERT INTO refilled VALUES ('a', 'new');
        DO $$ BEGIN
            WHILE NOT EXISTS (SELECT FROM pg_locks WHERE relation = 'refilled'::regclass AND NOT granted) LOOP
                PERFORM pg_sleep(0.01);
            END LOOP;
        END $$; COMMIT",
    );
    let import = async {
        wait::until("the table to be locked", HANG_TIMEOUT, || async {
            let locks = "SELECT 1 FROM pg_locks WHERE relation = 'refilled'::regclass AND mode = 'AccessExclusiveLock'";
            ensure!(!postgres.rows(locks).await?.is_empty(), "the table is not locked");
            Ok(())
        })
        .await?;
        let url = postgres.url();
        expect(endpoints, &["-k", "copy", "import", &url, "--table", "refilled", "--prefix", "refilled/"], 0).await
    };
    let (_, ran) = tokio::try_join!(refill, import)?;
    ensure!(entries(client, "copy", "refilled/").await? == entries_of(&[(b"a", b"new")]), "{ran:?}");
    Ok(())
}

async fn errors_are_clear_and_show_no_password(endpoints: &[String], postgres: &Postgres) -> Result<()> {
    postgres.rows("CREATE ROLE guest LOGIN PASSWORD 'sesame'").await?;
    let admin = postgres.url();
    let (_, address) = admin.split_once('@').context("a URL with a user")?;
    let url = format!("postgres://guest:sesame@{address}");
    let closed = format!("postgres://guest:sesame@127.0.0.1:{}/postgres", free_port()?);
    let cases: [(&str, &[&str], i32, &str); 13] = [
        (&url, &["--table", "missing"], 1, "table \"missing\" does not exist"),
        (&url, &["--table", "copy"], 1, "permission denied"),
        (&url, &["--table", "copy", "--key-column", "id"], 2, "no column is called id; the columns are: Key, value"),
        (&url, &["--from-line", "7"], 2, "--from-line does not apply to PostgreSQL"),
        (&url, &["--typed"], 2, "--typed does not apply to an import from PostgreSQL"),
        (&url.replace("sesame", "sesame2"), &[], 1, "password authentication failed"),
        (&url.replace(":sesame", ""), &[], 1, "set PGPASSWORD"),
        (&url.replace(":sesame", ":p@sesame"), &[], 1, "as %40"),
        ("users", &[&url], 2, "unexpected argument 'postgres://...'"),
        ("users", &[&url, "-o", "JSON"], 2, "unexpected argument 'postgres://...'"),
        (&closed, &[], 3, "PostgreSQL"),
        (&url.replace("postgres:", "postgresql+psycopg2:"), &[], 2, "neither a file nor a URL"),
        ("host=127.0.0.1 password=sesame", &[], 2, "neither a file nor a URL"),
    ];
    for (url, options, code, part) in cases {
        let ran = expect(endpoints, &[&["import", url], options].concat(), code).await?;
        let printed = ran.stdout + &ran.stderr;
        ensure!(printed.contains(part) && !printed.contains("sesame"), "{part}: {printed}");
    }
    Ok(())
}
