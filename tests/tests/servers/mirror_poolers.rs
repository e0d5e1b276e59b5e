//! Mirrors work through a connection pooler, and leave no lock and no setting on its server connections.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::servers::postgres::{Postgres, rows_at};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::process::{Child, Command};

const LOCK_HOLDERS: &str = "FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE locktype = 'advisory'";

async fn await_value(postgres: &Postgres, query: &str, expected: &str) -> Result<()> {
    wait::until(&format!("{query} to return {expected}"), HANG_TIMEOUT, || async {
        let found = postgres.value(query).await?;
        ensure!(found.as_deref() == Some(expected), "the query returns {found:?}");
        Ok(())
    })
    .await
}

/// Runs one mirror, makes a second one wait and take over, and then kills that too. `url` connects to `postgres`,
/// directly or through a pooler.
async fn mirrors_take_turns(cluster: &Cluster, postgres: &Postgres, url: &str, table: &str) -> Result<()> {
    let client = cluster.client().await?;
    let messages = postgres.path(table);
    let start = || -> Result<Child> {
        let arguments = ["mirror", url, "--interval", "100ms", "--table", table];
        let mut command = kvctl::command(&cluster.endpoints(), &arguments)?;
        Ok(command.args(arguments).stdout(Stdio::null()).stderr(std::fs::File::create(&messages)?).spawn()?)
    };
    let is_mirrored = async |value: &str| {
        client.put("key", value.to_owned()).await?;
        await_value(postgres, &format!("SELECT value FROM {table}"), value).await
    };
    let mut first = start()?;
    is_mirrored("first").await?;
    // Between two writes the lock's transaction holds back no vacuum.
    let idle = "state = 'idle in transaction' AND backend_xid IS NULL AND backend_xmin IS NULL";
    await_value(postgres, &format!("SELECT count(*) {LOCK_HOLDERS} AND {idle}"), "1").await?;

    let mut second = start()?;
    wait::until("the second mirror to wait", HANG_TIMEOUT, || async {
        ensure!(std::fs::read_to_string(&messages)?.contains("another process is writing"));
        Ok(())
    })
    .await?;
    is_mirrored("both").await?;
    first.kill().await?;
    is_mirrored("second").await?;
    second.kill().await?;
    await_value(postgres, &format!("SELECT count(*) {LOCK_HOLDERS}"), "0").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_may_be_behind_a_pooler_holds_its_lock_in_a_transaction() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    postgres.rows("ALTER DATABASE postgres SET default_transaction_isolation = 'repeatable read'").await?;
    // The server truncates this name, so the mirror does not recognise the connection as its own.
    let url = format!("{}?application_name={}", postgres.url(), "n".repeat(100));
    mirrors_take_turns(&cluster, &postgres, &url, "pooled").await?;
    // A user without access to pg_settings cannot recognise it either.
    let harden = "CREATE USER limited PASSWORD 'limited'; GRANT CREATE ON SCHEMA public TO limited; \
        GRANT ALL ON kv_mirrors TO limited; REVOKE SELECT ON pg_settings FROM public";
    postgres.rows(harden).await?;
    let url = format!("{}?user=limited&password=limited", postgres.url());
    mirrors_take_turns(&cluster, &postgres, &url, "hardened").await?;
    cluster.finish().await
}

/// Starts PgBouncer with a database for each pool mode, named after the mode.
fn start_pgbouncer(program: &Path, postgres: &Postgres, port: u16) -> Result<Child> {
    let users = postgres.write("users", b"\"kv\" \"p:\\w\"\n")?;
    let databases = ["session", "transaction", "statement"]
        .map(|mode| format!("{mode} = host=127.0.0.1 port={} dbname=postgres pool_mode={mode}\n", postgres.port()));
    let settings = format!(
        "[databases]\n{}[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
         auth_type = scram-sha-256\nauth_file = {users}\ndefault_pool_size = 2\nserver_round_robin = 1\n",
        databases.concat()
    );
    let mut command = Command::new(program);
    if rustix::process::geteuid().is_root() {
        command.args(["--user", "nobody"]);
    }
    // An unpacked Debian package has its libraries beside it.
    let libraries = format!("../lib/{}-linux-gnu", std::env::consts::ARCH);
    command.env("LD_LIBRARY_PATH", program.parent().context("a directory")?.join(libraries));
    command.arg(postgres.write("pgbouncer.ini", settings.as_bytes())?).stderr(Stdio::null());
    Ok(command.kill_on_drop(true).spawn()?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs PgBouncer"]
async fn pgbouncer_works_in_session_and_transaction_mode_and_is_refused_in_statement_mode() -> Result<()> {
    let Some(program) = std::env::var_os("PGBOUNCER").map(PathBuf::from).filter(|program| program.is_file()) else {
        return Ok(kv_tier::skip("PgBouncer: name it in PGBOUNCER")?);
    };
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let endpoints = cluster.endpoints();
    postgres.rows("ALTER USER kv SET statement_timeout = '7min'").await?;
    let port = free_port()?;
    let _pgbouncer = start_pgbouncer(&program, &postgres, port)?;
    let url =
        |mode: &str| postgres.url().replace(&format!(":{}/postgres", postgres.port()), &format!(":{port}/{mode}"));
    let session = url("session");
    wait::until("PgBouncer to respond", HANG_TIMEOUT, || rows_at(&session, "SELECT 1")).await?;

    for mode in ["session", "transaction"] {
        let (url, table) = (url(mode), format!("by_{mode}"));
        mirrors_take_turns(&cluster, &postgres, &url, &table).await?;
        kvctl::expect(&endpoints, &["keyspace", "create", mode], 0).await?;
        kvctl::expect(&endpoints, &["-k", mode, "import", &url, "--table", &table], 0).await?;
        for _ in 0..2 {
            let state = "SELECT current_setting('statement_timeout'), count(*) FROM pg_prepared_statements";
            let state = rows_at(&url, state).await?;
            ensure!(state == [[Some("7min".to_owned()), Some("0".to_owned())]], "{mode}: {state:?}");
        }
    }
    for (url, cause) in [
        (url("statement"), "statement pooling mode"),
        (url("unknown"), "no such database"),
        (session.replace("kv:", "kv:not"), "authentication failed"),
    ] {
        let arguments = ["mirror", url.as_str()];
        let refused =
            tokio::time::timeout(HANG_TIMEOUT, kvctl::expect(&endpoints, &arguments, 1)).await.context(cause)??;
        ensure!(refused.stderr.contains(cause), "{refused:?}");
    }
    await_value(&postgres, &format!("SELECT count(*) {LOCK_HOLDERS}"), "0").await?;
    cluster.finish().await
}
