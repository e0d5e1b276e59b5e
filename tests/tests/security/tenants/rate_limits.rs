//! Rate limits of users and API keys apply on every protocol, and can be managed with every tool.
//!
//! The unit tests of `caller_rates` cover the sharing of a limit between nodes, and the parent module covers the limits
//! of tenants.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_proto::errors::ServiceError;
use kv_proto::levels::CALLER_RATE_LIMITS;
use kv_proto::pb::v1::GetRequest;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::transport::Channel;

/// A limit of one operation per second rejects at least one request of a burst of this size, even on a slow machine.
const BURST: usize = 20;

/// Runs kvctl as the operator, and returns its JSON output.
async fn run(cluster: &Cluster, command: &str) -> Result<Value> {
    let arguments: Vec<&str> = command.split(' ').chain(["-o", "json"]).collect();
    Ok(serde_json::from_str(&kvctl::expect(&cluster.endpoints(), &arguments, 0).await?.stdout)?)
}

/// An API key with one open gRPC connection.
struct Application {
    id: String,
    key: String,
    kv: KvServiceClient<Channel>,
    http_address: String,
}

impl Application {
    async fn create(cluster: &Cluster, arguments: &str) -> Result<Self> {
        let created = run(cluster, &format!("api-key create {arguments}")).await?;
        let text = |field: &str| {
            created.get(field).and_then(Value::as_str).map(str::to_owned).context("a field of the new key")
        };
        let tls = cluster.secured().context("the cluster is secure")?.anonymous_connector()?;
        let kv = KvServiceClient::new(raw::tls_channel(&cluster.node(1).address(), &tls).await?);
        Ok(Self { id: text("id")?, key: text("key")?, kv, http_address: cluster.node(1).http_address() })
    }

    /// Sends a burst of reads, and returns the message of the first rejection.
    async fn rejection(&self) -> Result<Option<String>> {
        for _ in 0..BURST {
            let mut request = tonic::Request::new(GetRequest { header: raw::header(), key: "x".into(), read: None });
            request.metadata_mut().insert("authorization", format!("Bearer {}", self.key).parse()?);
            let Err(status) = self.kv.clone().get(request).await else { continue };
            let error = ServiceError::from_status(&status);
            // Released clients recognize a tenant's limit by this reason and field.
            let is_quota = matches!(&error, ServiceError::Overloaded { queue, .. } if queue.starts_with("a quota ("));
            ensure!(is_quota && error.retry_after().is_some_and(|wait| !wait.is_zero()), "{error:?}");
            return Ok(Some(error.to_string()));
        }
        Ok(None)
    }

    /// Returns the whole response to a REST request.
    async fn rest(&self, route: &str, body: &str) -> Result<String> {
        let Self { key, http_address, .. } = self;
        let mut stream = TcpStream::connect(http_address).await?;
        let request = format!(
            "{route} HTTP/1.1\r\nHost: {http_address}\r\nConnection: close\r\nAuthorization: Bearer {key}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        tokio::time::timeout(HANG_TIMEOUT, stream.read_to_string(&mut response)).await??;
        Ok(response)
    }

    async fn rest_rejection(&self) -> Result<String> {
        for _ in 0..BURST {
            let response = self.rest("GET /v1/keyspaces/default/keys/x", "").await?;
            if response.starts_with("HTTP/1.1 429") {
                return Ok(response);
            }
        }
        bail!("REST rejected no request")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_apply_to_open_connections_of_every_protocol_and_never_to_administration() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1).secure()).await?;
    let redis_address = cluster.enable_redis_ports().await?.remove(0);
    run(&cluster, "user create ann --admin --no-password").await?;
    let noisy = Application::create(&cluster, "ann").await?;
    let quiet = Application::create(&cluster, "ann").await?;
    let mut redis = redis::Client::open(format!("redis://{redis_address}"))?.get_connection()?;
    redis::cmd("AUTH").arg(&noisy.key).exec(&mut redis)?;
    // A single command would only wait for the limit.
    let mut burst = redis::pipe();
    for _ in 0..BURST {
        burst.cmd("GET").arg("x");
    }
    let mut redis_rejection = || burst.exec(&mut redis).err();
    ensure!(noisy.rejection().await?.is_none() && redis_rejection().is_none());

    let updated = run(&cluster, &format!("api-key update {} --ops 1", noisy.id)).await?;
    ensure!(updated["key"]["operations_per_second"] == 1, "{updated}");
    let expected = format!("API key {} of user \"ann\" exceeded its limit of 1 operations/s: retry later", noisy.id);
    assert_eq!(noisy.rejection().await?, Some(expected.clone()));
    let error = redis_rejection().context("the Redis port rejected no command")?;
    ensure!(error.to_string().contains(&expected), "{error}");
    let response = noisy.rest_rejection().await?;
    ensure!(response.contains(&noisy.id) && response.to_lowercase().contains("retry-after: 1"), "{response}");
    assert_eq!(quiet.rejection().await?, None, "the user's other key has no limit");

    run(&cluster, "user update ann --ops 1").await?;
    assert_eq!(
        quiet.rejection().await?.as_deref(),
        Some("user \"ann\" exceeded its limit of 1 operations/s: retry later")
    );
    let (_, metrics) = http::get(&noisy.http_address, "/metrics").await?;
    for labels in [r#"kind="user",name="ann""#.to_owned(), format!(r#"kind="api_key",name="{}""#, noisy.id)] {
        ensure!(metrics.contains(&format!("kv_requests_rate_limited_total{{{labels}}}")), "no series {labels}");
    }

    // The limited key lifts both limits itself.
    ensure!(noisy.rejection().await?.is_some());
    for route in ["PATCH /v1/users/ann".to_owned(), format!("PATCH /v1/api-keys/{}", noisy.id)] {
        let response = noisy.rest(&route, r#"{"operations_per_second": 0}"#).await?;
        ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
    ensure!(noisy.rejection().await?.is_none() && redis_rejection().is_none());
    wait::until("the audit log to show the limits", HANG_TIMEOUT, || async {
        let events = run(&cluster, "audit query operations_per_second=1").await?.to_string();
        ensure!(events.contains("UpdateKey") && events.contains("SaveUser"), "{events}");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_renewals_of_leases_and_locks_count_toward_no_limit_unless_they_come_in_a_loop() -> Result<()> {
    const TTL: Duration = Duration::from_secs(6);
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1).secure()).await?;
    for command in ["tenant create shop", "keyspace create shop --tenant shop", "user create ann --admin --no-password"]
    {
        run(&cluster, command).await?;
    }
    let application = Application::create(&cluster, "ann").await?;
    let tls = cluster.secured().context("the cluster is secure")?.anonymous_connector()?;
    let client = kv_client::Client::builder()
        .endpoints(cluster.endpoints())
        .tls(tls)
        .credentials(kv_client::connection::Credentials::token(&application.key))
        .build_lazy()?;
    let shop = client.keyspace("shop");
    let mut locks = Vec::new();
    let mut leases = Vec::new();
    for number in 0..BURST {
        locks.push(shop.lock(number.to_string()).ttl(TTL).await?);
        leases.push(shop.lease(100 * TTL).grant().await?);
    }
    for owner in ["tenant update shop", "user update ann", &format!("api-key update {}", application.id)] {
        run(&cluster, &format!("{owner} --ops 1")).await?;
    }
    let rejections = || cluster.rate_limited_requests(1);
    let before = rejections().await?;
    for lease in &leases {
        ensure!(shop.renew_lease(*lease).await?.is_some());
    }
    let first_ttl_ends = std::time::Instant::now() + TTL;
    wait::until("two renewals of every lock", HANG_TIMEOUT, || async {
        ensure!(locks.iter().all(|lock| lock.validity().until() > Some(first_ttl_ends + TTL / 3)));
        Ok(())
    })
    .await?;
    ensure!(rejections().await? == before, "a renewal was rejected");
    wait::until("a loop of renewals to be limited", HANG_TIMEOUT, || async {
        shop.renew_lease(leases[0]).await?;
        ensure!(rejections().await? > before);
        Ok(())
    })
    .await?;
    ensure!(locks.iter().all(kv_client::Lock::is_held));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_can_be_declared_in_a_file_and_are_restored_from_a_backup() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1).secure()).await?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().display();
    std::fs::write(directory.path().join("users.yaml"), "users: {ann: {roles: [admin], ops: 700}}")?;
    run(&cluster, &format!("apply {path}/users.yaml")).await?;
    let changed = Application::create(&cluster, "ann --ops 300").await?;
    let deleted = Application::create(&cluster, "ann --ops 200").await?;
    let limits = async || {
        let keys = run(&cluster, "api-key list").await?;
        let users = run(&cluster, "user list").await?;
        let limit = |found: &Value| found["operations_per_second"].clone();
        anyhow::Ok(json!([limit(&users["users"][0]), limit(&keys["keys"][0]), limit(&keys["keys"][1])]))
    };
    assert_eq!(limits().await?, json!([700, 300, 200]));
    run(&cluster, &format!("backup create {path}/backup --users")).await?;
    run(&cluster, "user update ann --ops 0").await?;
    run(&cluster, &format!("api-key update {} --ops 5", changed.id)).await?;
    run(&cluster, &format!("api-key delete {}", deleted.id)).await?;
    assert_eq!(limits().await?, json!([0, 5, null]));
    run(&cluster, &format!("backup restore {path}/backup --users --overwrite")).await?;
    assert_eq!(limits().await?, json!([700, 300, 200]));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn limits_and_the_webhook_are_refused_until_the_upgrade_is_finished() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    cluster.kill_all().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(CALLER_RATE_LIMITS - 1));
    cluster.restart(1).await?;
    run(&cluster, "user create ann --no-password --ops 0").await?;
    for command in ["user update ann --ops 5", "api-key create ann --ops 5", "webhook set http://127.0.0.1:1/"] {
        let ran = kvctl::expect(&cluster.endpoints(), &command.split(' ').collect::<Vec<_>>(), 1).await?;
        ensure!(ran.stderr.contains("kvctl upgrade finish"), "{ran:?}");
    }
    let address = cluster.node(1).http_address();
    let refused = http::send(&address, "PATCH", "/v1/users/ann", r#"{"operations_per_second": 5}"#).await?;
    ensure!(refused.body.contains("feature level 17"), "{}", refused.body);
    let user = &run(&cluster, "user list").await?["users"][0];
    ensure!(user["operations_per_second"] == 0 && user["keys"] == 0, "{user}");
    cluster.finish().await
}
