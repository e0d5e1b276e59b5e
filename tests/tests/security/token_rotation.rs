//! Clients and kvctl continue with a new token when theirs is replaced, and report a clear error when they have no
//! valid one.
//!
//! API keys stand in for tokens, because deleting a key invalidates it immediately.

mod partitions;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use kv_client::connection::Credentials;
use kv_client::latest::access::{CreateKeyRequest, DeleteKeyRequest, GetCallerRequest};
use kv_client::{Client, ClientBuilder, Outcome};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::servers::postgres::Postgres;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The node's error for a deleted key.
const DELETED: &str = "the API key does not exist";

/// A node that requires authentication, with the user `app`, whose key is in a file.
struct Site {
    cluster: Cluster,
    operator: Client,
    directory: TempDir,
    key_id: String,
}

impl Site {
    async fn start() -> Result<Self> {
        Self::with(Settings::default().nodes(1)).await
    }

    async fn with(settings: Settings) -> Result<Self> {
        let cluster = Cluster::start(settings.secure().shards(1)).await?;
        let operator = cluster.client().await?;
        let mut site = Self { cluster, operator, directory: tempfile::tempdir()?, key_id: String::new() };
        site.run(&["user", "create", "app", "--no-password", "--admin"]).await?;
        site.key_id = site.write_key("app").await?;
        Ok(site)
    }

    /// Runs kvctl as the operator.
    async fn run(&self, arguments: &[&str]) -> Result<CommandOutput> {
        kvctl::expect(&self.cluster.endpoints(), arguments, 0).await
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    /// Replaces the token file with a new key of a user, and returns the key's ID.
    async fn write_key(&self, user: &str) -> Result<String> {
        let request = CreateKeyRequest { user: user.into(), ..Default::default() };
        let created = self.operator.admin().latest().create_key(request).await?;
        fs::write(self.path("next"), format!("\u{feff}{}\r\n", created.key))?;
        fs::rename(self.path("next"), self.path("token"))?;
        Ok(created.key_id)
    }

    async fn revoke(&self) -> Result<()> {
        self.operator.admin().latest().delete_key(DeleteKeyRequest { key_id: self.key_id.clone() }).await?;
        Ok(())
    }

    async fn rotate(&mut self) -> Result<()> {
        let next = self.write_key("app").await?;
        self.revoke().await?;
        self.key_id = next;
        Ok(())
    }

    fn ca(&self) -> Result<String> {
        Ok(self.cluster.secured().context("the cluster has no secret")?.fingerprint.to_string())
    }

    fn builder(&self, credentials: Credentials) -> Result<ClientBuilder> {
        let tls = self.cluster.secured().context("the cluster has no secret")?.anonymous_connector()?;
        Ok(Client::builder()
            .endpoints(self.cluster.endpoints())
            .timeout(HANG_TIMEOUT)
            .tls(tls)
            .credentials(credentials))
    }

    /// kvctl without an identity, with its own directory for logins.
    fn kvctl(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = kvctl::command(&self.cluster.endpoints(), arguments)?;
        command.env("KV_TLS_CA", self.ca()?).env("XDG_CONFIG_HOME", self.path("config")).args(arguments);
        Ok(command)
    }

    /// Gives the keyspace a retention and a backup, and returns the backup's directory.
    async fn back_up(&self) -> Result<String> {
        let backups = self.path("backups");
        self.run(&["keyspace", "update", "default", "--retention", "1h"]).await?;
        self.run(&["backup", "create", &backups]).await?;
        Ok(backups)
    }

    /// Starts kvctl with the token file.
    fn serve(&self, name: &str, arguments: &[&str]) -> Result<Service> {
        Service::start(self.kvctl(arguments)?.env("KV_TOKEN_FILE", self.path("token")), self.path(name).as_ref())
    }
}

/// A running kvctl whose output goes to a file.
struct Service {
    process: Child,
    log: PathBuf,
}

impl Service {
    fn start(command: &mut Command, log: &Path) -> Result<Self> {
        let file = File::create(log)?;
        Ok(Self { process: command.stdout(file.try_clone()?).stderr(file).spawn()?, log: log.to_owned() })
    }

    async fn prints(&self, text: &str) -> Result<()> {
        wait::until(&format!("{text:?} in {}", self.log.display()), HANG_TIMEOUT, || async {
            let output = fs::read_to_string(&self.log)?;
            ensure!(output.contains(text), "{output}");
            Ok(())
        })
        .await
    }

    /// Waits until kvctl exits with an error that contains `cause`. Returns its whole output.
    async fn fails_with(mut self, cause: &str) -> Result<String> {
        let ended = timeout(HANG_TIMEOUT, self.process.wait()).await;
        let output = fs::read_to_string(&self.log)?;
        let code = ended.with_context(|| format!("{} still runs: {output}", self.log.display()))??.code();
        let error = output.rsplit_once("error: ").map_or("", |(_, error)| error);
        ensure!(code == Some(1) && error.contains(cause), "{}: {code:?} {output}", self.log.display());
        ensure!(!output.contains("kvkey-"), "{output}");
        Ok(output)
    }
}

async fn has_archive(backups: &str) -> Result<()> {
    wait::until("the archive", HANG_TIMEOUT, || async { Ok(fs::metadata(format!("{backups}/archive")).map(drop)?) })
        .await
}

async fn has_key(client: &Client, key: &str) -> Result<()> {
    wait::until(key, HANG_TIMEOUT, || async {
        client.get(key.to_owned()).await?.map(drop).context("the key is missing")
    })
    .await
}

/// Waits until a lock's holder has renewed its claim.
async fn is_renewed(operator: &Client, lock: &str) -> Result<()> {
    let left = || async {
        let claim = operator.scan().prefix(format!("lock:{{{lock}}}:")).stream().try_next().await?;
        let claim = claim.context("the lock is free")?;
        let Some(kv_client::TimeToLive::Left(left)) = operator.ttl(claim.key).await? else {
            anyhow::bail!("the claim has no TTL");
        };
        Ok(left)
    };
    let last = &parking_lot::Mutex::new(wait::until("the claim", HANG_TIMEOUT, left).await?);
    wait::until("a renewal", HANG_TIMEOUT, || async {
        let now = left().await?;
        let before = std::mem::replace(&mut *last.lock(), now);
        ensure!(now > before + Duration::from_millis(500), "{now:?} are left");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn every_kind_of_call_continues_with_the_next_token_of_a_file() -> Result<()> {
    let mut site = Site::start().await?;
    let client = site.builder(Credentials::token_file(site.path("token")))?.build().await?;
    try_join_all((0..4).map(|number| client.put(format!("page/{number}"), "x").into_future())).await?;
    let snapshot = client.snapshot().keep(HANG_TIMEOUT).await?;
    let mut scan = snapshot.scan().prefix("page/").page_size(1).stream();
    scan.try_next().await?.context("a first page")?;

    // Each kind of call is the first request after a key was deleted.
    site.rotate().await?;
    ensure!(scan.try_collect::<Vec<_>>().await?.len() == 3);
    site.rotate().await?;
    let creations = (0..20).map(|_| client.compare_and_set("once").expect_absent().set("x").into_future());
    let results = try_join_all(creations).await?;
    ensure!(results.iter().filter(|result| matches!(result, kv_client::CasResult::Applied { .. })).count() == 1);
    site.rotate().await?;
    client.admin().latest().create_key(CreateKeyRequest { user: "app".into(), ..Default::default() }).await?;
    site.rotate().await?;
    client.routes().await?;
    site.rotate().await?;
    ensure!(client.redis(0).execute(["INCR", "n"]).await? == kv_client::Reply::Integer(1));
    site.rotate().await?;
    let mut watch = client.watch().prefix("news/").await?;

    let consumer = client.consumer("readers").prefix("news/").parts(1).await?;
    let lock = client.lock("job").ttl(Duration::from_secs(12)).await?;
    site.rotate().await?;
    site.operator.put("news/1", "x").await?;
    let commit = timeout(HANG_TIMEOUT, watch.try_next()).await??.context("a commit")?;
    ensure!(commit.events.iter().all(|event| event.key() == "news/1"));
    timeout(HANG_TIMEOUT, consumer.next()).await??.acknowledge().await?;
    consumer.leave().await;
    site.rotate().await?;
    is_renewed(&site.operator, "job").await?;
    lock.release().await?;

    // The previous token stays in use without a file, and the cause is reported once that token is refused.
    let lease = client.lease(Duration::from_secs(1)).await?;
    fs::remove_file(site.path("token"))?;
    client.put("a", "x").await?;
    site.revoke().await?;
    let error = client.put("a", "y").await.unwrap_err();
    ensure!(error.is_unauthenticated() && error.outcome() == Outcome::NotApplied, "{error}");
    ensure!(error.to_string().contains(DELETED) && error.to_string().contains(&site.path("token")), "{error}");
    ensure!(timeout(HANG_TIMEOUT, watch.try_next()).await?.is_err_and(|error| error.is_unauthenticated()));
    timeout(HANG_TIMEOUT, lease.lost()).await?;
    site.write_key("app").await?;
    client.put("a", "z").await?;

    // A new token also takes over while the old one is still valid.
    site.run(&["user", "create", "guest", "--no-password"]).await?;
    site.write_key("guest").await?;
    wait::until("the guest's token on the open stream", HANG_TIMEOUT, || async {
        let error = client.get("a").await.err().context("the key is still readable")?;
        ensure!(error.to_string().contains("guest"), "{error}");
        Ok(())
    })
    .await?;
    site.cluster.finish().await
}

#[tokio::test]
async fn a_source_without_a_valid_token_is_a_clear_error() -> Result<()> {
    let site = Site::start().await?;
    fs::write(site.path("empty"), "\n")?;
    for (credentials, cause) in [
        (Credentials::token_file(site.path("missing")), "No such file"),
        (Credentials::token_file(site.path("empty")), "is empty"),
        (Credentials::token_file(site.directory.path()), "not a regular file"),
        (Credentials::token_provider(|| async { Err::<String, _>("the issuer is down") }), "the issuer is down"),
    ] {
        let lazy = site.builder(credentials.clone())?.build_lazy()?;
        for error in [
            site.builder(credentials)?.build().await.unwrap_err(),
            lazy.put("a", "x").await.unwrap_err(),
            lazy.watch().await.unwrap_err(),
            lazy.admin().latest().get_caller(GetCallerRequest {}).await.unwrap_err(),
        ] {
            ensure!(error.is_unauthenticated() && error.to_string().contains(cause), "{error}");
        }
    }

    let hanging = Credentials::token_provider(std::future::pending::<Result<String, String>>);
    let error = site.builder(hanging)?.build_lazy()?.put("a", "x").timeout(Duration::from_millis(200)).await;
    let error = error.unwrap_err();
    ensure!(error.outcome() == Outcome::NotApplied && error.to_string().contains("token provider"), "{error}");

    // After its first token this provider returns a different invalid one each time.
    let first = fs::read_to_string(site.path("token"))?;
    let invalid_tokens = Arc::new(AtomicUsize::new(0));
    let state = Arc::clone(&invalid_tokens);
    let provider = move || {
        let token = match state.load(Ordering::Relaxed) {
            0 => first.clone(),
            _ => format!("invalid-{}", state.fetch_add(1, Ordering::Relaxed)),
        };
        async move { Ok::<_, String>(token) }
    };
    let client = site.builder(Credentials::token_provider(provider))?.build().await?;
    client.put("a", "x").await?;
    invalid_tokens.store(1, Ordering::Relaxed);
    site.revoke().await?;
    for error in [
        client.put("a", "y").await.unwrap_err(),
        client.watch().await.unwrap_err(),
        client.admin().latest().get_caller(GetCallerRequest {}).await.unwrap_err(),
    ] {
        ensure!(error.is_unauthenticated() && !error.to_string().contains("invalid-"), "{error}");
    }
    site.cluster.finish().await
}

#[tokio::test]
async fn kvctl_services_continue_with_a_new_token_and_exit_without_one() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let (mut source, mut standby) = tokio::try_join!(Site::start(), Site::start())?;
    let backups = source.back_up().await?;
    source.run(&["keyspace", "create", "second", "--shards", "1"]).await?;
    let (from, ca, token) = (source.cluster.endpoints().join(","), source.ca()?, source.path("token"));
    let replicate = ["replicate", "run", "--from", &from, "--from-tls-ca", &ca, "--from-token", &token];
    let replicate =
        standby.serve("replicate", &[&replicate[..], &["--only", "default", "--only", "second"]].concat())?;
    let archive = source.serve("archive", &["backup", "archive", &backups, "--interval", "1s"])?;
    let mirror = source.serve("mirror", &["mirror", &postgres.url(), "--table", "copy"])?;
    let watch = source.serve("watch", &["watch", "--prefix", "news/"])?;
    let consumer = source.serve("consumer", &["consumer", "read", "readers", "--prefix", "news/", "--parts", "1"])?;
    let lock = source.serve("lock", &["lock", "job", "--lease", "12s", "--", "sh", "-c", "echo began; sleep 600"])?;
    replicate.prints("keyspace default: following").await?;
    replicate.prints("keyspace second: following").await?;
    mirror.prints("the table follows").await?;
    watch.prints("watching").await?;
    consumer.prints("reading").await?;
    lock.prints("began").await?;
    has_archive(&backups).await?;

    source.rotate().await?;
    standby.rotate().await?;
    source.operator.put("news/late", "x").await?;
    watch.prints("news/late").await?;
    consumer.prints("news/late").await?;
    has_key(&standby.operator, "news/late").await?;
    wait::until("the row", HANG_TIMEOUT, || async {
        postgres.value("SELECT value FROM copy WHERE key = 'news/late'").await?.map(drop).context("the key is missing")
    })
    .await?;
    is_renewed(&source.operator, "job").await?;
    let restore = ["backup", "restore", &backups, "--at", "latest", "--rename", "default=restored", "--overwrite"];
    wait::until("the archived write", HANG_TIMEOUT, || async {
        source.run(&restore).await?;
        source.operator.keyspace("restored").get("news/late").await?.map(drop).context("the key is missing")
    })
    .await?;

    source.revoke().await?;
    for service in [watch, consumer, mirror, lock, archive] {
        service.fails_with(DELETED).await?;
    }
    // The first keyspace that stops ends the command, which otherwise might run on without it.
    let output = replicate.fails_with(DELETED).await?;
    ensure!(output.matches("has stopped").count() == 1, "{output}");
    standby.cluster.finish().await?;
    source.cluster.finish().await
}

#[tokio::test]
async fn kvctl_reloads_token_files_and_logins_and_reads_a_piped_token_once() -> Result<()> {
    let mut site = Site::start().await?;
    let mut command = site.kvctl(&["shell"])?;
    command.env("KV_TOKEN_FILE", site.path("token")).stdin(Stdio::piped());
    let mut shell = Service::start(&mut command, site.path("shell").as_ref())?;
    let mut lines = shell.process.stdin.take().context("a pipe")?;
    lines.write_all(b"put first x\n").await?;
    has_key(&site.operator, "first").await?;
    site.rotate().await?;
    lines.write_all(b"put second x\n").await?;
    has_key(&site.operator, "second").await?;

    let mut piped = site
        .kvctl(&["put", "piped", "x"])?
        .env("KV_TOKEN_FILE", "/dev/stdin")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    piped.stdin.take().context("a pipe")?.write_all(&fs::read(site.path("token"))?).await?;
    ensure!(piped.wait().await?.success());

    // A new password invalidates the login's token. The shell is idle meanwhile.
    let password = site.path("password");
    let secret = site.cluster.secured().context("the cluster has no secret")?.file.display().to_string();
    let log_in = async |text: &str| {
        fs::write(&password, text)?;
        for arguments in [
            &["--cluster-secret", &secret, "user", "update", "app", "--password"][..],
            &["--context", "work", "login", "app"],
        ] {
            let ran = CommandOutput::of(site.kvctl(arguments)?.env("KV_PASSWORD_FILE", &password)).await?;
            ensure!(ran.code == Some(0), "{arguments:?}: {}", ran.stderr);
        }
        anyhow::Ok(())
    };
    log_in("the first password").await?;
    let mut command = site.kvctl(&["--context", "work", "shell"])?;
    let mut shell = Service::start(command.stdin(Stdio::piped()), site.path("login").as_ref())?;
    let mut lines = shell.process.stdin.take().context("a pipe")?;
    lines.write_all(b"put third x\n").await?;
    has_key(&site.operator, "third").await?;
    log_in("the second password").await?;
    lines.write_all(b"put fourth x\n").await?;
    has_key(&site.operator, "fourth").await?;
    site.cluster.finish().await
}

#[tokio::test]
async fn the_archiver_exits_if_it_may_read_no_keyspace() -> Result<()> {
    let site = Site::start().await?;
    let backups = site.back_up().await?;
    site.run(&["role", "create", "observing", "--grant", "observe"]).await?;
    site.run(&["user", "create", "observer", "--no-password", "--role", "observing"]).await?;
    site.write_key("observer").await?;
    site.serve("archive", &["backup", "archive", &backups])?.fails_with("may not read").await?;
    site.cluster.finish().await
}

#[tokio::test]
async fn a_client_with_a_password_logs_in_again_when_its_token_is_refused() -> Result<()> {
    let site = Site::start().await?;
    let file = site.path("password");
    let secret = site.cluster.secured().context("the cluster has no secret")?.file.display().to_string();
    // Setting a password, even the same one, invalidates the tokens of earlier logins.
    let set_password = async |text: &str| {
        fs::write(&file, text)?;
        let arguments = ["--cluster-secret", &secret, "user", "update", "app", "--password"];
        let ran = CommandOutput::of(site.kvctl(&arguments)?.env("KV_PASSWORD_FILE", &file)).await?;
        ensure!(ran.code == Some(0), "{}", ran.stderr);
        anyhow::Ok(())
    };
    let password = "the first password";
    set_password(password).await?;
    let client = site.builder(Credentials::password("app", password))?.build().await?;
    client.put("a", "x").await?;

    // The client reports the refusal of a token that is less than a second old, so the calls are retried.
    set_password(password).await?;
    wait::until("a pipelined call", HANG_TIMEOUT, || async { Ok(client.put("a", "y").await?) }).await?;
    set_password(password).await?;
    wait::until("a call outside the pipeline", HANG_TIMEOUT, || async {
        Ok(client.admin().latest().get_caller(GetCallerRequest {}).await?)
    })
    .await?;
    client.put("a", "z").await?;

    set_password("the second password").await?;
    let error = client.put("a", "never").await.unwrap_err();
    ensure!(error.is_unauthenticated() && error.outcome() == Outcome::NotApplied, "{error}");
    site.cluster.finish().await
}
