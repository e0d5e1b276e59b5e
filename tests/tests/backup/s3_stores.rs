//! Backups work with S3-compatible stores that have outages, lack features, use a private CA or sit behind a proxy. A
//! misconfigured store is reported with the cause. All servers are mocks on loopback.
//!
//! Not here: credentials (`s3_credentials`); real servers (`s3_servers`); how long requests are retried (unit tests of
//! kv-backup).

use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use kv_proto::datetime;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::servers::bucket::{Bucket, Quirk};
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, seed};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, crypto};

const TARGET: &str = "s3://bucket/p";

/// Reaches this machine, and unlike 127.0.0.1 is not exempt from proxies.
const PROXIED_HOST: &str = "0.0.0.0";

/// The exit code of kvctl when a request to the store fails.
const STORE_FAILED: i32 = 6;

/// Runs `kvctl backup` with the bucket's environment variables and `others`, and checks its exit code.
async fn backup(
    endpoints: &[String],
    bucket: &Bucket,
    others: &[(&str, &str)],
    arguments: &[&str],
    code: i32,
) -> Result<String> {
    let own = bucket.variables();
    let variables: Vec<_> =
        own.iter().map(|(name, value)| (*name, value.as_str())).chain(others.iter().copied()).collect();
    kvctl::expect_without_secret(endpoints, &variables, &[&["backup"], arguments].concat(), code).await
}

/// Lists the backups, which needs no cluster.
async fn list(bucket: &Bucket, variables: &[(&str, &str)], code: i32) -> Result<String> {
    backup(&["127.0.0.1:1".to_owned()], bucket, variables, &["list", TARGET], code).await
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_that_lack_features_or_lock_objects_take_list_and_prune_backups() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let endpoints = cluster.endpoints();
    cluster.client().await?.put("a", "one").await?;
    let quirks = [
        Quirk::ObjectLock,
        Quirk::NoConditionalWrites(501),
        Quirk::NoConditionalWrites(400),
        Quirk::NoBulkDelete,
        Quirk::NoMd5,
    ];
    for quirk in quirks {
        let bucket = Bucket::serve().await?;
        bucket.set_quirk(Some(quirk));
        let commands = [
            ["create", TARGET].as_slice(),
            &["create", TARGET],
            &["prune", TARGET, "--keep", "0s"],
            &["verify", TARGET],
        ];
        for command in commands {
            backup(&endpoints, &bucket, &[], command, 0).await.with_context(|| format!("{quirk:?}"))?;
        }
        ensure!(bucket.names().len() == 2, "{quirk:?} leaves more than a manifest and a part: {:?}", bucket.names());
        bucket.take_reads();
        let listed = list(&bucket, &[], 0).await?;
        ensure!(listed.matches("done").count() == 1 && !listed.contains("unfinished"), "{quirk:?}: {listed}");
        let reads = bucket.take_reads();
        ensure!(
            reads.len() == 1 && !listed.contains("at most"),
            "expected one read that yields the key count: {reads:?}\n{listed}"
        );
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_is_restored_from_a_store_with_nonstandard_ranges() -> Result<()> {
    let bucket = Bucket::serve().await?;
    bucket.set_quirk(Some(Quirk::NonstandardRanges));
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    kvctl::expect(&endpoints, &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    backup(&endpoints, &bucket, &[], &["create", TARGET], 0).await?;
    let arguments = ["backup", "archive", TARGET, "--interval", "300ms"];
    let mut command = kvctl::command(&endpoints, &arguments)?;
    let archiver = command.args(arguments).envs(bucket.variables()).stderr(Stdio::null()).spawn()?;
    // One file is shorter than the suffix that a restore reads first, and one is longer.
    let mut random = vec![0_u8; 40_000];
    StdRng::seed_from_u64(seed()).fill(random.as_mut_slice());
    for value in [vec![1], random.clone()] {
        client.put("key", value).await?;
        let now = datetime::format_millis(SystemTime::now());
        let restore = ["restore", TARGET, "--at", &now, "--rename", "default=copy", "--overwrite"];
        wait::until("the archive", HANG_TIMEOUT, || backup(&endpoints, &bucket, &[], &restore, 0)).await?;
    }
    kvctl::stop(archiver).await?;
    ensure!(client.keyspace("copy").get("key").await?.is_some_and(|entry| entry.value == random));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_and_schedules_report_an_outage_and_continue_after_it() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let shared = tempfile::tempdir()?;
    let settings = Settings::default().nodes(1).shards(1).line(format!("backup_folder = {:?}", shared.path()));
    let mut cluster = Cluster::start(settings.expect(TARGET)).await?;
    cluster.node_mut(1).set_variables(bucket.variables());
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let endpoints = cluster.endpoints();
    cluster.client().await?.put("a", "one").await?;
    bucket.set_quirk(Some(Quirk::Unavailable));

    let arguments = ["backup", "create", "s3://bucket/manual"];
    let mut command = kvctl::command(&endpoints, &arguments)?;
    let mut creating =
        command.args(arguments).envs(bucket.variables()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut messages = BufReader::new(creating.stderr.take().context("standard error")?).lines();
    let message = timeout(HANG_TIMEOUT, messages.next_line()).await??.context("kvctl ended without a message")?;
    ensure!(message.contains("retrying for up to") && message.contains("SlowDown"), "{message}");

    kvctl::expect(&endpoints, &["keyspace", "update", "default", "--retention", "1h"], 0).await?;
    let arguments = ["-o", "json", "backup", "archive", "s3://bucket/archive"];
    let mut command = kvctl::command(&endpoints, &arguments)?;
    let mut archiver = command.args(arguments).envs(bucket.variables()).stdout(Stdio::piped()).spawn()?;
    let mut documents = BufReader::new(archiver.stdout.take().context("standard output")?).lines();
    let document = timeout(HANG_TIMEOUT, documents.next_line()).await??.context("kvctl ended without a document")?;
    let document: serde_json::Value = serde_json::from_str(&document)?;
    ensure!(document["warning"].as_str().is_some_and(|warning| warning.contains("SlowDown")), "{document}");
    kvctl::stop(archiver).await?;

    let log = cluster.node(1).log();
    let logged = |text: &'static str, count: usize| {
        let log = &log;
        wait::until(text, HANG_TIMEOUT, move || async move {
            let log = std::fs::read_to_string(log)?;
            ensure!(log.matches(text).count() == count, "{log}");
            Ok(())
        })
    };
    kvctl::expect(&endpoints, &["backup", "schedule", "create", "remote", TARGET, "--every", "1d"], 0).await?;
    logged("retrying for up to", 1).await?;
    // A schedule that waits for its store does not delay another schedule.
    let local = shared.path().join("local").display().to_string();
    kvctl::expect(&endpoints, &["backup", "schedule", "create", "local", &local, "--every", "1d"], 0).await?;
    logged("a backup is done", 1).await?;

    bucket.set_quirk(None);
    logged("a backup is done", 2).await?;
    ensure!(timeout(HANG_TIMEOUT, creating.wait()).await??.success());
    for target in [TARGET, "s3://bucket/manual"] {
        backup(&endpoints, &bucket, &[], &["verify", target], 0).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_endpoint_is_not_retried_like_an_outage() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let endpoints = ["127.0.0.1:1".to_owned()];
    let closed = format!("http://127.0.0.1:{}", free_port()?);
    // The resolver refuses a label of more than 63 bytes without sending a query.
    let unknown = format!("http://{}.invalid", "a".repeat(64));
    let (closed, unknown) = ([("AWS_ENDPOINT_URL", closed.as_str())], [("AWS_ENDPOINT_URL", unknown.as_str())]);
    let (refused, unresolved) = tokio::try_join!(
        list(&bucket, &closed, STORE_FAILED),
        backup(&endpoints, &bucket, &unknown, &["verify", TARGET], STORE_FAILED),
    )?;
    for (error, cause) in [(refused, "Connection refused"), (unresolved, "dns error")] {
        ensure!(error.contains(cause) && error.contains("check AWS_ENDPOINT_URL"), "{error}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: outlasts the initial two-minute pin of a backup's snapshot"]
async fn a_backup_keeps_its_snapshot_while_its_first_write_waits_for_the_store() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    client.put("a", "before").await?;
    bucket.set_quirk(Some(Quirk::Unavailable));
    let outage = async {
        for _ in 0..5 {
            sleep(Duration::from_secs(30)).await;
            client.put("a", "after").await?;
        }
        bucket.set_quirk(None);
        anyhow::Ok(())
    };
    tokio::try_join!(backup(&endpoints, &bucket, &[], &["create", TARGET], 0), outage)?;
    backup(&endpoints, &bucket, &[], &["restore", TARGET, "--rename", "default=copy"], 0).await?;
    ensure!(client.keyspace("copy").get("a").await?.is_some_and(|entry| entry.value == "before"));
    cluster.finish().await
}

/// Serves the bucket over TLS with a self-signed certificate for 127.0.0.1 and [`PROXIED_HOST`]. Returns its port and
/// the certificate as PEM.
async fn serve_tls(bucket: &Bucket, tasks: &mut JoinSet<Result<()>>) -> Result<(u16, String)> {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned(), PROXIED_HOST.to_owned()])?;
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(crypto::aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions()?.with_no_client_auth();
    let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(vec![identity.cert.der().clone()], key)?));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (port, store) = (listener.local_addr()?.port(), bucket.address());
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let handshake = acceptor.accept(listener.accept().await?.0);
            connections.spawn(async move {
                copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(store).await?).await
            });
        }
    });
    Ok((port, kv_net::tls::pem::encode(identity.cert.der())))
}

/// A proxy for the user `ann` with the password `hidden`, which tunnels every `CONNECT` to this port of loopback.
/// Returns its own port.
async fn serve_proxy(destination: u16, tasks: &mut JoinSet<Result<()>>) -> Result<u16> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let port = listener.local_addr()?.port();
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            let mut client = BufReader::new(listener.accept().await?.0);
            connections.spawn(async move {
                let mut head = String::new();
                while client.read_line(&mut head).await? > "\r\n".len() {}
                if !head.starts_with(&format!("CONNECT {PROXIED_HOST}:"))
                    || !head.contains("Basic YW5uOmhpZGRlbg==\r\n")
                {
                    return client.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n").await;
                }
                client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await?;
                copy_bidirectional(&mut client, &mut TcpStream::connect(("127.0.0.1", destination)).await?)
                    .await
                    .map(drop)
            });
        }
    });
    Ok(port)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_ca_is_trusted_through_the_bundle_and_a_bad_certificate_is_named() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let mut tasks = JoinSet::new();
    let (port, certificate) = serve_tls(&bucket, &mut tasks).await?;
    let file = tempfile::NamedTempFile::new()?;
    let bundle = ("AWS_CA_BUNDLE", file.path().to_str().context("a path")?);
    let url = format!("https://127.0.0.1:{port}");
    let endpoint = ("AWS_ENDPOINT_URL", url.as_str());

    let untrusted = list(&bucket, &[endpoint], STORE_FAILED).await?;
    ensure!(untrusted.contains("UnknownIssuer") && untrusted.contains("AWS_CA_BUNDLE"), "{untrusted}");
    let empty = list(&bucket, &[endpoint, bundle], 2).await?;
    ensure!(empty.contains("AWS_CA_BUNDLE") && empty.contains("no certificate"), "{empty}");
    std::fs::write(file.path(), certificate)?;
    list(&bucket, &[endpoint, bundle], 0).await?;
    let other_name =
        list(&bucket, &[("AWS_ENDPOINT_URL", &format!("https://localhost:{port}")), bundle], STORE_FAILED).await?;
    ensure!(other_name.contains("not valid for name"), "{other_name}");
    let plain = list(&bucket, &[("AWS_ENDPOINT_URL", &format!("https://{}", bucket.address()))], STORE_FAILED).await?;
    ensure!(plain.contains("does not use TLS"), "{plain}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_variables_route_requests_to_the_store() -> Result<()> {
    let bucket = Bucket::serve().await?;
    let mut tasks = JoinSet::new();
    let (tls_port, certificate) = serve_tls(&bucket, &mut tasks).await?;
    let proxy_port = serve_proxy(tls_port, &mut tasks).await?;
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), certificate)?;
    let bundle = ("AWS_CA_BUNDLE", file.path().to_str().context("a path")?);
    // Nothing listens here, so only a request through the proxy arrives.
    let closed = format!("{PROXIED_HOST}:{}", free_port()?);
    let (http, https) = (format!("http://{closed}"), format!("https://{closed}"));

    // The mock ignores the host in a request's URL, and so acts as a forwarding proxy too.
    list(&bucket, &[("AWS_ENDPOINT_URL", &http), ("http_proxy", &bucket.address().to_string())], 0).await?;
    let direct = format!("http://{PROXIED_HOST}:{}", bucket.address().port());
    let exempt = ("NO_PROXY", "example.com, 0.0.0.0/8");
    list(&bucket, &[("AWS_ENDPOINT_URL", &direct), ("HTTP_PROXY", &http), exempt], 0).await?;
    list(&bucket, &[("AWS_ENDPOINT_URL", &direct), ("HTTP_PROXY", &format!("socks5://{closed}"))], 0).await?;
    for host in ["127.0.0.1", "localhost"] {
        let loopback = format!("http://{host}:{}", bucket.address().port());
        list(&bucket, &[("AWS_ENDPOINT_URL", &loopback), ("HTTP_PROXY", &http)], 0).await?;
    }
    let proxy = format!("http://ann:hidden@127.0.0.1:{proxy_port}");
    list(&bucket, &[("AWS_ENDPOINT_URL", &https), ("HTTPS_PROXY", &proxy), bundle], 0).await?;
    let refused =
        list(&bucket, &[("AWS_ENDPOINT_URL", &https), ("HTTPS_PROXY", &proxy.replace("ann", "bob"))], STORE_FAILED)
            .await?;
    ensure!(refused.contains("407 Proxy Authentication Required") && !refused.contains("hidden"), "{refused}");
    let forwarded = list(&bucket, &[("AWS_ENDPOINT_URL", &http), ("HTTP_PROXY", &proxy)], STORE_FAILED).await?;
    ensure!(forwarded.contains("NO_PROXY") && !forwarded.contains("hidden"), "{forwarded}");
    Ok(())
}
