//! A mirror's table may be the last copy of its keyspace. It survives an interrupted recovery, a reused name of the
//! table or the keyspace, and a second copy.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Keyspace;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::postgres::Postgres;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tokio::process::Child;
use tokio::time::timeout;

/// More keys than an import sends at once.
const KEYS: usize = 4000;

const ROWS: &str = "SELECT count(*) FROM users";

const CONTENT: &str = "SELECT string_agg(key || '=' || coalesce(value, 'raw'), ' ' ORDER BY key) FROM users";

const WAITS: &str = "is unfinished, so the mirror leaves the table alone";

/// A cluster with the keyspace `users`, and a database for its mirror.
struct Site {
    cluster: Cluster,
    postgres: Postgres,
    users: Keyspace,
}

impl Site {
    async fn start() -> Result<Option<Self>> {
        let Some(postgres) = Postgres::start().await? else { return Ok(None) };
        let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
        kvctl::expect(&cluster.endpoints(), &["keyspace", "create", "users", "--shards", "2"], 0).await?;
        let users = cluster.client().await?.keyspace("users");
        Ok(Some(Self { cluster, postgres, users }))
    }

    /// Starts a mirror, whose messages replace those of the previous one.
    fn mirror(&self, keyspace: &str, table: &str) -> Result<Child> {
        let url = self.postgres.url();
        let arguments = ["-k", keyspace, "mirror", &url, "--table", table, "--interval", "100ms"];
        let messages = fs::File::create(self.postgres.path("messages"))?;
        let mut command = kvctl::command(&self.cluster.endpoints(), &arguments)?;
        Ok(command.args(arguments).stdout(Stdio::null()).stderr(messages).spawn()?)
    }

    /// Waits until the mirror has printed a text, and returns the rest of that line.
    async fn await_message(&self, text: &str) -> Result<String> {
        wait::until(&format!("the message {text:?}"), HANG_TIMEOUT, || async {
            let messages = fs::read_to_string(self.postgres.path("messages"))?;
            let rest = messages.split_once(text).and_then(|(_, rest)| rest.split_once('\n'));
            Ok(rest.with_context(|| messages.clone())?.0.to_owned())
        })
        .await
    }

    async fn await_exit(&self, mut mirror: Child, message: &str) -> Result<()> {
        let status = timeout(HANG_TIMEOUT, mirror.wait()).await.context("the mirror did not exit")??;
        ensure!(status.code() == Some(1), "{status}");
        self.await_message(message).await.map(drop)
    }

    async fn check(&self, query: &str, expected: impl ToString) -> Result<()> {
        let found = self.postgres.value(query).await?;
        ensure!(found == Some(expected.to_string()), "{query} gives {found:?}");
        Ok(())
    }

    async fn await_value(&self, query: &str, expected: impl ToString + Copy) -> Result<()> {
        wait::until(query, HANG_TIMEOUT, || self.check(query, expected)).await
    }

    async fn key_count(&self) -> Result<usize> {
        Ok(self.users.scan().keys_only().stream().try_collect::<Vec<_>>().await?.len())
    }

    /// Ends the statements that are in `pg_sleep`, and thereby their locks.
    async fn wake_sleepers(&self) -> Result<()> {
        let wake = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
        wait::until("a sleeping statement", HANG_TIMEOUT, || async {
            ensure!(!self.postgres.rows(wake).await?.is_empty());
            Ok(())
        })
        .await
    }

    /// Mirrors [`KEYS`] keys. Creates the view `stalling`, which never yields the last of them, and the user `reader`.
    async fn fill_table(&self) -> Result<()> {
        let batch = (0..KEYS).fold(self.users.batch(), |batch, key| batch.put(key.to_string(), "v"));
        for part in batch.spread().await? {
            part.result?;
        }
        let mirror = self.mirror("users", "users")?;
        self.await_value(ROWS, KEYS).await?;
        kvctl::stop(mirror).await?;
        let create = "CREATE VIEW stalling AS SELECT * FROM users WHERE key <> '0'
            UNION ALL SELECT * FROM users WHERE (SELECT pg_sleep(600)::text) = 'never';
            CREATE ROLE reader LOGIN PASSWORD 'sesame'; GRANT SELECT ON stalling TO reader";
        self.postgres.rows(create).await.map(drop)
    }

    /// Starts an import into the empty keyspace that never ends, and waits for its first keys.
    async fn start_recovery(&self, url: &str) -> Result<Child> {
        let import = kvctl::start(&self.cluster.endpoints(), &["-k", "users", "import", url, "--table", "stalling"])?;
        wait::until("the first keys", HANG_TIMEOUT, || async {
            ensure!(self.key_count().await? > 0);
            Ok(())
        })
        .await?;
        Ok(import)
    }

    async fn kill_recovery(&self, url: &str) -> Result<()> {
        self.start_recovery(url).await?.kill().await?;
        self.wake_sleepers().await
    }

    async fn recreate(&self, keyspace: &str) -> Result<()> {
        kvctl::recreate_keyspace(&self.cluster.endpoints(), keyspace).await
    }

    async fn import(&self, code: i32) -> Result<String> {
        let url = self.postgres.url();
        Ok(kvctl::expect(&self.cluster.endpoints(), &["-k", "users", "import", &url], code).await?.stderr)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_leaves_its_table_alone_until_a_killed_recovery_is_finished_or_abandoned() -> Result<()> {
    let Some(site) = Site::start().await? else { return Ok(()) };
    let url = site.postgres.url();
    site.fill_table().await?;

    // The user may only read a view of the table.
    site.recreate("users").await?;
    site.kill_recovery(&format!("postgres://reader:sesame@127.0.0.1:{}/postgres", site.postgres.port())).await?;
    // The import of a view that omits rows does not end the recovery.
    site.postgres.rows("CREATE VIEW urgent AS SELECT * FROM users WHERE key = '1'").await?;
    kvctl::expect(&site.cluster.endpoints(), &["-k", "users", "import", &url, "--table", "urgent"], 0).await?;
    let mirror = site.mirror("users", "users")?;
    site.await_message(WAITS).await?;
    site.import(0).await?;
    ensure!(site.key_count().await? == KEYS);
    site.users.put("new", "v").await?;
    site.await_value(ROWS, KEYS + 1).await?;
    kvctl::stop(mirror).await?;

    // The keyspace stays the same, so the mirror would resume with the deletions.
    site.users.delete_all().await?;
    site.kill_recovery(&url).await?;
    let mirror = site.mirror("users", "users")?;
    let advice = site.await_message(WAITS).await?;
    site.check(ROWS, KEYS + 1).await?;
    let (_, abandon) = advice.split_once("to abandon it, run kvctl ").with_context(|| advice.clone())?;
    kvctl::expect(&site.cluster.endpoints(), &abandon.split(' ').collect::<Vec<_>>(), 0).await?;
    site.await_value("SELECT count(*) FROM users WHERE key = '0'", 0).await?;
    drop(mirror);
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_fails_if_an_older_mirror_has_replaced_the_table_and_truncate_abandons_it() -> Result<()> {
    let Some(site) = Site::start().await? else { return Ok(()) };
    site.fill_table().await?;
    site.recreate("users").await?;
    site.kill_recovery(&site.postgres.url()).await?;

    // What a mirror of release 0.1.1 leaves behind.
    site.postgres
        .rows("DELETE FROM users WHERE key = '0'; UPDATE kv_mirrors SET keyspace_id = keyspace_id + 1")
        .await?;
    let messages = site.import(1).await?;
    ensure!(messages.contains("has replaced the rows of table users"), "{messages}");

    let mirror = site.mirror("users", "users")?;
    site.await_message(WAITS).await?;
    site.postgres.rows("TRUNCATE users").await?;
    site.await_message("the table follows the keyspace").await?;
    site.await_value(ROWS, site.key_count().await?).await?;
    drop(mirror);
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_writes_no_key_to_a_keyspace_that_is_recreated_meanwhile() -> Result<()> {
    let Some(site) = Site::start().await? else { return Ok(()) };
    site.fill_table().await?;
    site.recreate("users").await?;
    let pausing = "CREATE OR REPLACE VIEW stalling AS SELECT * FROM users WHERE key <> '0'
        UNION ALL SELECT * FROM users WHERE (SELECT pg_advisory_xact_lock(1)::text) = ''";
    site.postgres.rows(pausing).await?;
    let hold_lock = async {
        ensure!(site.postgres.rows("SELECT pg_advisory_lock(1), pg_sleep(600)").await.is_err());
        Ok(())
    };
    let recreate = async {
        site.await_value("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'", 1).await?;
        let mut import = site.start_recovery(&site.postgres.url()).await?;
        site.recreate("users").await?;
        site.wake_sleepers().await?;
        ensure!(!timeout(HANG_TIMEOUT, import.wait()).await??.success());
        anyhow::Ok(())
    };
    tokio::try_join!(hold_lock, recreate)?;
    site.await_exit(site.mirror("users", "users")?, "was created again and is empty").await?;
    site.check(ROWS, KEYS).await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_stops_when_its_table_is_renamed_and_never_writes_the_next_table_of_that_name() -> Result<()> {
    let Some(site) = Site::start().await? else { return Ok(()) };
    site.users.put("a", "1").await?;
    let mirror = site.mirror("users", "prices")?;
    site.await_value("SELECT value FROM prices", 1).await?;
    site.postgres.rows("ALTER TABLE prices RENAME TO users; CREATE TABLE prices (LIKE users INCLUDING ALL)").await?;
    site.users.put("a", "2").await?;
    site.await_exit(mirror, "start the mirror with --table users").await?;
    site.check("SELECT count(*) FROM prices", 0).await?;

    // The mirror finds the name free when it connects again.
    let mirror = site.mirror("users", "users")?;
    site.await_value(CONTENT, "a=2").await?;
    let rename = "ALTER TABLE users RENAME TO archived;
        SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'";
    site.postgres.rows(rename).await?;
    site.await_exit(mirror, "was renamed to archived").await?;
    site.check("SELECT to_regclass('users') IS NULL", "t").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_that_is_recreated_during_or_before_a_second_copy_does_not_empty_the_table() -> Result<()> {
    let Some(site) = Site::start().await? else { return Ok(()) };
    let default = site.cluster.client().await?;
    default.put("a", "1").await?;
    site.users.put("a", "1").await?;
    for (keyspace, table) in [("users", "users"), ("default", "plain")] {
        let mirror = site.mirror(keyspace, table)?;
        site.await_value(&format!("SELECT count(*) FROM {table}"), 1).await?;
        kvctl::stop(mirror).await?;
    }

    // Every keyspace named `default` has the same id.
    site.recreate("default").await?;
    site.await_exit(site.mirror("default", "plain")?, "was created again and is empty").await?;
    site.check("SELECT count(*) FROM plain", 1).await?;
    default.put("b", "2").await?;
    let mirror = site.mirror("default", "plain")?;
    site.await_value("SELECT string_agg(key, ' ') FROM plain", "b").await?;
    drop(mirror);

    site.postgres.rows("UPDATE kv_mirrors SET place = NULL WHERE keyspace = 'users'").await?;
    let locks = |granted| format!("SELECT count(*) FROM pg_locks WHERE relation = 'users'::regclass AND {granted}");
    let hold_lock = async {
        ensure!(site.postgres.rows("LOCK TABLE users; SELECT pg_sleep(600)").await.is_err());
        Ok(())
    };
    let recreate = async {
        site.await_value(&locks("granted"), 1).await?;
        let mirror = site.mirror("users", "users")?;
        site.await_value(&locks("NOT granted"), 1).await?;
        site.recreate("users").await?;
        site.wake_sleepers().await?;
        // The watch may have noticed the deletion, or only the new keyspace.
        site.await_exit(mirror, "keyspace").await
    };
    tokio::try_join!(hold_lock, recreate)?;
    site.check(CONTENT, "a=1").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_copy_deletes_only_the_rows_of_deleted_keys() -> Result<()> {
    let Some(site) = Site::start().await? else { return Ok(()) };
    site.users.batch().put("a", "1").put("b", "2").put("gone", "3").put(b"\xff".as_slice(), "4").await?;
    let mirror = site.mirror("users", "users")?;
    site.await_value(CONTENT, "\\xff=4 a=1 b=2 gone=3").await?;
    kvctl::stop(mirror).await?;
    let extend = "CREATE UNIQUE INDEX ON users (value);
        CREATE TABLE notes (key text REFERENCES users ON DELETE CASCADE); INSERT INTO notes SELECT key FROM users;
        UPDATE kv_mirrors SET place = NULL";
    site.postgres.rows(extend).await?;

    // The unique index refuses each new value for as long as an old row has it.
    site.users.batch().put("a", "2").put("b", "1").delete("gone").put("c", "3").await?;
    let mirror = site.mirror("users", "users")?;
    site.await_value(CONTENT, "\\xff=4 a=2 b=1 c=3").await?;
    site.check("SELECT string_agg(key, ' ' ORDER BY key) FROM notes", "\\xff a b").await?;
    ensure!(!fs::read_to_string(site.postgres.path("messages"))?.contains("refused"));
    drop(mirror);
    site.cluster.finish().await
}
