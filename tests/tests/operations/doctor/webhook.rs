//! The alert webhook delivers firing and resolved alerts despite lost quorum, restarts and a failing receiver, without
//! duplicates and without revealing its secret. The receiver is a mock on loopback.
//!
//! The unit tests of `observe::alerts` cover hysteresis, merging and the bounds of the ledger.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use axum::Router;
use axum::http::header::AUTHORIZATION;
use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use kv_proto::pb::admin::v1::{AlertList, GetCatalogRequest};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use parking_lot::Mutex;
use prost::Message as _;
use serde_json::Value;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ServerConfig, crypto};

/// The path of the receiver, and its token.
const SECRET: &str = "not-for-observers";

#[derive(Default)]
struct Inbox {
    is_down: bool,
    /// The receiver fails on the messages of this subject.
    failing_subject: Option<&'static str>,
    accepted: Vec<Value>,
    authorization: Option<String>,
}

struct Receiver {
    address: SocketAddr,
    inbox: Arc<Mutex<Inbox>>,
    tasks: JoinSet<Result<()>>,
}

impl Receiver {
    async fn start() -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let inbox = Arc::new(Mutex::new(Inbox::default()));
        let shared = Arc::clone(&inbox);
        let receive = move |headers: HeaderMap, body: String| async move {
            let mut inbox = shared.lock();
            if inbox.is_down {
                return StatusCode::SERVICE_UNAVAILABLE;
            }
            if inbox.failing_subject.is_some_and(|subject| body.contains(&format!(r#""subject":"{subject}""#))) {
                return StatusCode::INTERNAL_SERVER_ERROR;
            }
            inbox.authorization = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
            inbox.accepted.extend(serde_json::from_str::<Value>(&body));
            StatusCode::OK
        };
        let mut tasks = JoinSet::new();
        let routes = Router::new().route(&format!("/{SECRET}"), post(receive));
        tasks.spawn(async move { Ok(axum::serve(listener, routes).await?) });
        Ok(Self { address, inbox, tasks })
    }

    /// Also serves HTTPS. Returns the URL and the self-signed certificate.
    async fn serve_tls(&mut self) -> Result<(String, String)> {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
        let config = ServerConfig::builder_with_provider(Arc::new(crypto::aws_lc_rs::default_provider()));
        let config = config.with_safe_default_protocol_versions()?.with_no_client_auth();
        let acceptor = TlsAcceptor::from(Arc::new(config.with_single_cert(vec![identity.cert.der().clone()], key)?));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("https://{}/{SECRET}", listener.local_addr()?);
        let plain = self.address;
        self.tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let handshake = acceptor.accept(listener.accept().await?.0);
                connections.spawn(async move {
                    copy_bidirectional(&mut handshake.await?, &mut TcpStream::connect(plain).await?).await
                });
            }
        });
        Ok((url, kv_net::tls::pem::encode(identity.cert.der())))
    }

    /// Returns the accepted notifications of one alert that have this status.
    fn alerts(&self, status: &str, name: &str, subject: &str) -> Vec<Value> {
        let inbox = self.inbox.lock();
        let alerts = inbox.accepted.iter().filter(|message| message["version"] == "4" && message["status"] == status);
        let has = |alert: &Value, label: &str, value: &str| alert.pointer(label).is_some_and(|found| found == value);
        let is_wanted = |alert: &Value| has(alert, "/labels/alertname", name) && has(alert, "/labels/subject", subject);
        alerts.filter_map(|message| message.pointer("/alerts/0").cloned()).filter(is_wanted).collect()
    }

    async fn wait_for(&self, status: &str, name: &str, subject: &str) -> Result<Value> {
        wait::until(&format!("{name} of {subject} to be {status}"), HANG_TIMEOUT, || async {
            let found = self.alerts(status, name, subject).pop();
            found.with_context(|| format!("the receiver has {:?}", self.inbox.lock().accepted))
        })
        .await
    }
}

/// Waits until `kvctl webhook show` at a node satisfies `is_done`, and returns its document.
async fn shown(cluster: &Cluster, node: usize, what: &str, is_done: impl Fn(&Value) -> bool) -> Result<Value> {
    wait::until(what, HANG_TIMEOUT, || async {
        let ran = kvctl::expect(&[cluster.node(node).address()], &["webhook", "show", "-o", "json"], 0).await?;
        let document: Value = serde_json::from_str(&ran.stdout)?;
        ensure!(is_done(&document), "{document}");
        Ok(document)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_node_reports_lost_quorum_and_repeats_no_delivered_alert() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect("WARN")).await?;
    let receiver = Receiver::start().await?;
    let url = format!("http://{}/{SECRET}", receiver.address);
    kvctl::expect(&cluster.endpoints(), &["webhook", "set", &url, "--hold", "1s"], 0).await?;
    shown(&cluster, 3, "a node to become the sender", |webhook| !webhook["sender"].is_null()).await?;

    cluster.node_mut(2).kill().await?;
    receiver.wait_for("firing", "node-down", "node 2").await?;
    let is_delivered =
        |alert: &Value| alert["problem"] == "node-down" && alert["subject"] == "node 2" && alert["delivered"] == true;
    let has_copy = |webhook: &Value| webhook["alerts"].as_array().is_some_and(|alerts| alerts.iter().any(is_delivered));
    shown(&cluster, 3, "node 3 to know of the delivery", has_copy).await?;
    let sender = shown(&cluster, 1, "node 1 to know of the delivery", has_copy).await?["sender"].as_u64();
    let sender = usize::try_from(sender.context("a sender")?)?;
    let firing = receiver.alerts("firing", "node-down", "node 2");

    cluster.node_mut(sender).kill().await?;
    let outage = receiver.wait_for("firing", "no-quorum", "catalog").await?;
    ensure!(outage["labels"]["severity"] == "critical", "{outage}");
    receiver.wait_for("firing", "node-down", &format!("node {sender}")).await?;
    assert_eq!(receiver.alerts("firing", "node-down", "node 2"), firing);

    cluster.start_missing().await?;
    receiver.wait_for("resolved", "no-quorum", "catalog").await?;
    let resolved = receiver.wait_for("resolved", "node-down", "node 2").await?;
    let is_same = |alert: &Value| ["fingerprint", "startsAt"].iter().all(|field| alert[field] == resolved[field]);
    ensure!(firing.iter().any(is_same), "{resolved} ends none of {firing:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_always_fails_does_not_hold_up_the_next_one() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect("WARN")).await?;
    let receiver = Receiver::start().await?;
    receiver.inbox.lock().failing_subject = Some("node 2");
    let url = format!("http://{}/{SECRET}", receiver.address);
    kvctl::expect(&cluster.endpoints(), &["webhook", "set", &url, "--hold", "1s"], 0).await?;
    cluster.node_mut(2).kill().await?;
    let is_failing = |webhook: &Value| webhook["failure"].as_str().is_some_and(|why| why.contains("500"));
    shown(&cluster, 1, "the delivery to fail", is_failing).await?;

    cluster.node_mut(3).kill().await?;
    receiver.wait_for("firing", "node-down", "node 3").await?;
    receiver.inbox.lock().failing_subject = None;
    receiver.wait_for("firing", "node-down", "node 2").await?;
    cluster.start_missing().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn https_alerts_survive_a_failing_receiver_and_a_restart_and_leak_no_secret() -> Result<()> {
    let mut cluster =
        Cluster::start(Settings::default().nodes(1).shards(1).secure().expect("WARN").expect("ERROR*disk")).await?;
    let endpoints = cluster.endpoints();
    let mut receiver = Receiver::start().await?;
    let (url, certificate) = receiver.serve_tls().await?;
    let directory = tempfile::tempdir()?;
    let [token, ca] = ["token", "ca.pem"].map(|name| directory.path().join(name).display().to_string());
    fs::write(&token, format!("{SECRET}\n"))?;
    fs::write(&ca, certificate)?;

    kvctl::expect(&endpoints, &["webhook", "set", &url], 0).await?;
    let untrusted = kvctl::expect(&endpoints, &["webhook", "test"], 1).await?.stderr;
    ensure!(untrusted.contains("certificate") && !untrusted.contains(SECRET), "{untrusted}");
    let set = ["webhook", "set", &url, "--auth-file", &token, "--receiver-ca", &ca, "--hold", "1s"];
    kvctl::expect(&endpoints, &set, 0).await?;
    kvctl::expect(&endpoints, &["webhook", "test"], 0).await?;
    assert_eq!(["firing", "resolved"].map(|status| receiver.alerts(status, "test", "cluster").len()), [1, 1]);
    assert_eq!(receiver.inbox.lock().authorization, Some(format!("Bearer {SECRET}")));

    receiver.inbox.lock().is_down = true;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_variables(vec![("KV_DISK_FREE_MIN", "1000TiB".to_owned())]);
    cluster.node_mut(1).start().await?;
    let is_failing = |webhook: &Value| webhook["failure"].as_str().is_some_and(|why| why.contains("503"));
    let status = shown(&cluster, 1, "the delivery to fail", is_failing).await?;
    receiver.inbox.lock().is_down = false;
    let firing = receiver.wait_for("firing", "disk-full", "node 1").await?;
    wait::until("the delivery to be stored", HANG_TIMEOUT, || async {
        let stored = AlertList::decode(fs::read(cluster.node(1).data_dir().join("alerts"))?.as_slice())?;
        ensure!(stored.alerts.iter().any(|alert| alert.problem == "disk-full" && alert.is_firing_sent), "{stored:?}");
        Ok(())
    })
    .await?;

    cluster.node_mut(1).kill().await?;
    cluster.node_mut(1).set_variables(Vec::new());
    cluster.restart(1).await?;
    let resolved = receiver.wait_for("resolved", "disk-full", "node 1").await?;
    assert_eq!([&resolved["fingerprint"], &resolved["startsAt"]], [&firing["fingerprint"], &firing["startsAt"]]);
    assert_eq!(receiver.alerts("firing", "disk-full", "node 1").len(), 1);

    let catalog = cluster.client().await?.admin().latest().get_catalog(GetCatalogRequest {}).await?;
    let audit = kvctl::expect(&endpoints, &["audit", "query"], 0).await?.stdout;
    ensure!(audit.contains("SetAlertWebhook"), "{audit}");
    for (name, text) in [
        ("the catalog", format!("{catalog:?}")),
        ("the status", status.to_string()),
        ("the audit log", audit),
        ("the support bundle", kvctl::expect(&endpoints, &["debug", "bundle", "-"], 0).await?.stdout),
        ("the log", fs::read_to_string(cluster.node(1).log())?),
    ] {
        ensure!(!text.contains(SECRET), "{name} reveals the webhook");
    }
    kvctl::expect(&endpoints, &["webhook", "delete"], 0).await?;
    ensure!(kvctl::expect(&endpoints, &["webhook", "test"], 1).await?.stderr.contains("no webhook is set"));
    cluster.finish().await
}
