//! Passwords and tokens on the etcd port.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::access::v1::SaveUserRequest;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb::watch_request::RequestUnion;
use kv_workloads::etcd::{EtcdClient, pb};
use tokio::time::timeout;
use tonic::Code;

use super::support::{STORE, anonymous, create, expect_events, one_node, prints, run, watch, watch_request};
use super::users::{PASSWORD, create_user, fails, log_in, save_user, token};

const WRONG_PASSWORD: &str = "etcdserver: authentication failed, invalid user ID or password";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_client_logs_in_with_a_password_and_uses_its_token_at_every_node() -> Result<()> {
    let cluster = Cluster::start(one_node().nodes(3).secure()).await?;
    let operator = create(&cluster, "").await?;
    create_user(&cluster, "ann", &["read,write:store:/app/"]).await?;
    let etcd = anonymous(&cluster, STORE).await?;
    ensure!(etcd.call(pb::AuthStatusRequest {}).await?.enabled);
    fails(etcd.call(pb::MemberListRequest::default()).await, Code::InvalidArgument, "etcdserver: user name is empty")?;
    for (name, password) in [("ann", "wrong horse"), ("ann", ""), ("absent", PASSWORD), ("", "")] {
        fails(token(&etcd, name, password).await, Code::InvalidArgument, WRONG_PASSWORD)?;
    }
    fails(token(&etcd, "ann", &"x".repeat(20_000)).await, Code::InvalidArgument, "etcdserver: request is too large")?;
    let audited = || prints(&cluster, "-o json audit query Login", 0, "user or password is wrong");
    wait::until("the audit record", HANG_TIMEOUT, audited).await?;

    let directory = tempfile::tempdir()?;
    let key = directory.path().join("key");
    run(&cluster, &format!("key create ann --out {}", key.display()), 0).await?;
    let key = fs::read_to_string(key)?;
    ensure!(token(&etcd, "ann", &key).await? == key.trim());
    fails(token(&etcd, "absent", &key).await, Code::InvalidArgument, WRONG_PASSWORD)?;
    fails(token(&etcd, "ann", &format!("{}x", key.trim())).await, Code::InvalidArgument, WRONG_PASSWORD)?;
    let tls = cluster.secured().context("the cluster is not secure")?.anonymous_connector()?;
    for credential in [token(&etcd, "ann", PASSWORD).await?, key] {
        for (node, field, scheme) in
            [(1, "token", ""), (2, "token", "Bearer "), (3, "authorization", ""), (3, "authorization", "Bearer ")]
        {
            let value = format!("{scheme}{}", credential.trim());
            let etcd = EtcdClient::connect(&cluster.etcd_address(node, STORE), Some(&tls)).await?;
            etcd.with_metadata(field, &value)?.get("/app/a").await?;
        }
    }
    // A token takes precedence over the connection's certificate.
    fails(
        log_in(&operator, "ann").await?.get("/other").await,
        Code::PermissionDenied,
        "etcdserver: permission denied",
    )?;
    fails(operator.with_metadata("token", "unknown")?.get("/app/a").await, Code::Unauthenticated, INVALID_TOKEN)?;
    cluster.finish().await
}

/// Signs a token again, with a shorter lifetime.
fn shortened(cluster: &Cluster, token: &str, lifetime: Duration) -> Result<String> {
    const EXPIRY_FIELD: u32 = 3;

    let secrets = fs::read_to_string(cluster.secured().context("the cluster is not secure")?.file)?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, &ClusterSecret::parse_all(&secrets)?.remove(0).derive("tokens"));
    let (claims, _) = token.trim_start_matches("kvtoken-").split_once('.').context("the token has no signature")?;
    let mut claims = URL_SAFE_NO_PAD.decode(claims)?;
    let expiry = u64::try_from((SystemTime::now() + lifetime).duration_since(UNIX_EPOCH)?.as_millis())?;
    prost::encoding::uint64::encode(EXPIRY_FIELD, &expiry, &mut claims);
    Ok(format!("kvtoken-{}.{}", URL_SAFE_NO_PAD.encode(&claims), URL_SAFE_NO_PAD.encode(hmac::sign(&key, &claims))))
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_streams_outlast_their_token_but_not_its_password() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    let operator = create(&cluster, "").await?;
    create_user(&cluster, "ann", &["read,write:store"]).await?;
    let etcd = anonymous(&cluster, STORE).await?;
    let issued = token(&etcd, "ann", PASSWORD).await?;
    let id = operator.call(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.id;
    let (expired, mut watches, mut renewals) = wait::until("streams to open in time", HANG_TIMEOUT, || async {
        let ann = etcd.clone().with_metadata("token", &shortened(&cluster, &issued, Duration::from_secs(1))?)?;
        Ok((ann.clone(), watch(&ann, "/a", 0).await?, ann.keep_alive(id).await?))
    })
    .await?;
    ensure!(renewals.receive().await?.ttl == 600);
    let has_expired = || async { fails(expired.get("/a").await, Code::Unauthenticated, INVALID_TOKEN) };
    wait::until("the token to expire", HANG_TIMEOUT, has_expired).await?;
    let refusal = timeout(HANG_TIMEOUT, expired.watch(watch_request("/a", 0)).await?.receive()).await??;
    ensure!(refusal.created && refusal.canceled && refusal.cancel_reason.ends_with(INVALID_TOKEN), "{refusal:?}");

    watches.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch_request("/b", 0))) }).await?;
    ensure!(!timeout(HANG_TIMEOUT, watches.receive()).await??.canceled);
    let ann = log_in(&expired, "ann").await?;
    ann.put("/a", "v").await?;
    ann.put("/b", "v").await?;
    expect_events(&mut watches, &["PUT /a 2", "PUT /b 3"]).await?;
    renewals.send(pb::LeaseKeepAliveRequest { id }).await?;
    ensure!(renewals.receive().await?.ttl == 600);

    save_user(&cluster, "ann", SaveUserRequest { password: Some("another horse".into()), ..Default::default() })
        .await?;
    fails(ann.get("/a").await, Code::Unauthenticated, INVALID_TOKEN)?;
    fails(token(&ann, "ann", PASSWORD).await, Code::InvalidArgument, WRONG_PASSWORD)?;
    fails(timeout(HANG_TIMEOUT, renewals.receive()).await?, Code::Unauthenticated, INVALID_TOKEN)?;
    operator.put("/a", "later").await?;
    let ended = timeout(HANG_TIMEOUT, watches.receive()).await??;
    ensure!(ended.canceled && ended.events.is_empty(), "{ended:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insecure_cluster_tells_etcd_clients_that_they_need_no_token() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    ensure!(!etcd.call(pb::AuthStatusRequest {}).await?.enabled);
    fails(token(&etcd, "ann", PASSWORD).await, Code::FailedPrecondition, "etcdserver: authentication is not enabled")?;
    etcd.with_metadata("token", "of-another-server.7")?.put("/a", "v").await?;
    cluster.finish().await
}
