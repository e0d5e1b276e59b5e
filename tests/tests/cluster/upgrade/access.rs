//! Access control in a secure cluster that is mixed with release 0.1.1, and after its upgrade.
//!
//! Logins of both builds work on every port of every node. Each node forwards requests for an encrypted tenant to a
//! leader of each build, and has audited them and its administrative changes.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_client::latest::Latest;
use kv_client::latest::access::{LoginRequest, QueryAuditRequest, SaveRoleRequest, SaveUserRequest};
use kv_proto::levels::NEWEST;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{GetRequest, PutRequest, RequestHeader};
use kv_resp::Reply;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::servers::released;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::EtcdClient;
use kv_workloads::resp::exchange;
use serde_json::Value;
use tokio::net::TcpStream;
use tonic::Request;

use super::{FIFTH, feature_level, restart_with};
use crate::combinations::site::{SECRET, Site};

const PASSWORD: &str = "correct horse";

/// The keyspaces of the native, Redis and etcd ports, with their options. An etcd keyspace cannot have an encrypted tenant.
const KEYSPACES: [(&str, &str); 3] =
    [("orders", "--shards 1 --tenant acme"), ("redis0", "--shards 1 --tenant acme"), ("etcd", "--etcd")];

struct Fixture {
    site: Site,
    redis_addresses: Vec<String>,
}

fn with_token<T>(message: T, token: &str) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    Ok(request)
}

impl Fixture {
    /// Uses a new client, because a call to a single node fails on a connection from before that node's restart.
    async fn admin_at(&self, node: usize) -> Result<kv_client::Admin<Latest>> {
        let cluster = &self.site.cluster;
        Ok(cluster.client().await?.admin().latest().only(&cluster.node(node).address()))
    }

    /// Sets a user's password at a node, and returns a token of that node.
    async fn log_in(&self, node: usize, user: &str, create: bool) -> Result<String> {
        let admin = self.admin_at(node).await?;
        let request = SaveUserRequest {
            name: user.into(),
            create,
            password: Some(PASSWORD.into()),
            add_roles: vec!["app".into()],
            ..Default::default()
        };
        admin.save_user(request).await?;
        Ok(admin.login(LoginRequest { user: user.into(), password: PASSWORD.into() }).await?.token)
    }

    async fn lead_all(&self, node: usize) -> Result<()> {
        wait::until(&format!("node {node} to lead all shards"), HANG_TIMEOUT, || async {
            let mut admin = self.site.cluster.admin().await?;
            admin.lead_all(node as u64).await;
            let replicas = Admin::to(&self.site.cluster.node(node).address()).await?.node_status().await?.replicas;
            ensure!(replicas.iter().all(|replica| replica.role == "leader"), "{replicas:?}");
            Ok(())
        })
        .await
    }

    /// Writes a key through each port of a node, and reads it back.
    async fn use_ports(&self, node: usize, token: &str, key: &str) -> Result<()> {
        let cluster = &self.site.cluster;
        let tls = cluster.secured().context("the cluster is not secure")?.anonymous_connector()?;
        let mut kv = KvServiceClient::new(raw::tls_channel(&cluster.node(node).address(), &tls).await?);
        let header = raw::header().map(|header| RequestHeader { keyspace: "orders".into(), ..header });
        let put = PutRequest {
            header: header.clone(),
            key: key.to_owned().into(),
            value: SECRET.into(),
            ..Default::default()
        };
        kv.put(with_token(put, token)?).await?;
        let get = GetRequest { header, key: key.to_owned().into(), read: None };
        let entry = kv.get(with_token(get, token)?).await?.into_inner().entry;
        ensure!(entry.as_ref().is_some_and(|entry| entry.value == SECRET), "gRPC: {entry:?}");

        let bearer = format!("Authorization: Bearer {token}");
        let path = format!("/v1/keyspaces/orders/keys/{key}");
        let response = http::send_with(&cluster.node(node).http_address(), "GET", &path, &[&bearer], "").await?;
        ensure!(response.body.contains(SECRET), "REST: {response:?}");

        let mut redis = TcpStream::connect(self.redis_addresses.get(node - 1).context("no Redis port")?).await?;
        let commands = [vec!["AUTH", token], vec!["HSET", key, "field", SECRET], vec!["HGET", key, "field"]];
        let reply = exchange(&mut redis, &commands, |_| ()).await?;
        ensure!(reply == Reply::Bulk(SECRET.into()), "Redis: {reply:?}");

        let etcd = EtcdClient::connect(&cluster.etcd_address(node, "etcd"), Some(&tls)).await?;
        let etcd = etcd.with_metadata("token", token)?;
        etcd.put(key, "plain").await?;
        let entry = etcd.get(key).await?;
        ensure!(entry.as_ref().is_some_and(|entry| entry.value == "plain"), "etcd: {entry:?}");
        Ok(())
    }

    /// Returns the events that match a query, as a node reports them.
    async fn events(&self, node: usize, query: QueryAuditRequest) -> Result<Vec<Value>> {
        let admin = self.admin_at(node).await?;
        admin.query_audit(query).await?.lines.iter().map(|line| Ok(serde_json::from_str(line)?)).collect()
    }

    /// Sends requests and an administrative change through every node while `leader` leads, and finds their events.
    async fn check(&self, stage: &str, leader: usize, tokens: &[(&str, String)]) -> Result<()> {
        self.lead_all(leader).await?;
        for node in 1..=3 {
            let name = format!("{stage}-{leader}-{node}");
            for (user, token) in tokens {
                let key = format!("{name}-{user}");
                self.use_ports(node, token, &key).await.with_context(|| key.clone())?;
                wait::until(&format!("the events of key {key}"), HANG_TIMEOUT, || async {
                    let mut events = self
                        .events(leader, QueryAuditRequest { key: key.clone().into(), ..Default::default() })
                        .await?;
                    // The node that evaluates a Redis command also records its own requests.
                    events.retain(|event| event["who"] != "node");
                    let is_own = |event: &Value| event["node"] == node && event["who"] == format!("user {user}");
                    let count = |keyspace| events.iter().filter(|event| event["keyspace"] == keyspace).count();
                    ensure!(
                        events.iter().all(is_own) && KEYSPACES.map(|(name, _)| count(name)) == [3, 2, 2],
                        "{events:?}"
                    );
                    Ok(())
                })
                .await?;
            }
            let admin = self.admin_at(node).await?;
            admin.save_role(SaveRoleRequest { name: name.clone(), create: true, ..Default::default() }).await?;
            let events = self.events(leader, QueryAuditRequest { text: name, ..Default::default() }).await?;
            ensure!(matches!(&events[..], [event] if event["node"] == node && event["outcome"] == "ok"), "{events:?}");
        }
        let endpoints = [self.site.cluster.node(leader).address()];
        let verify = || kvctl::expect(&endpoints, &["audit", "verify"], 0);
        wait::until("all logs to be verified", HANG_TIMEOUT, verify).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn logins_forwarding_and_the_audit_log_work_during_and_after_the_upgrade_of_release_7a65a026() -> Result<()> {
    let Some(old) = released::binaries(FIFTH.commit)? else { return Ok(()) };
    let settings = Settings::default().secure().shards(1).etcd_port("etcd");
    let mut site = Site::start(Settings { binaries: Some(old), ..settings }).await?;
    site.run("tenant create acme --encrypted").await?;
    for (name, options) in KEYSPACES {
        site.keyspace(name, &format!("{options} --audit all")).await?;
    }
    site.cluster.voters(3).await?;
    site.run("balance pause").await?;
    let grants = KEYSPACES.map(|(name, _)| format!("--grant read,write:{name}")).join(" ");
    site.run(&format!("role create app {grants}")).await?;
    let redis_addresses = site.cluster.enable_redis_ports().await?;
    let mut fixture = Fixture { site, redis_addresses };
    let mut tokens = vec![("ann", fixture.log_in(1, "ann", true).await?)];
    let join_token = fixture.site.path("token");
    fs::write(&join_token, fixture.site.run("node token").await?)?;

    // Node 3 stays on the release, so both builds forward to each other.
    for node in [1, 2] {
        fixture.site.cluster.node_mut(node).stop().await?;
        restart_with(&mut fixture.site.cluster, node, None).await?;
    }
    fixture.lead_all(1).await?;
    tokens.push(("bob", fixture.log_in(1, "bob", true).await?));
    for leader in [1, 3] {
        fixture.check("mixed", leader, &tokens).await?;
    }
    // The release now leads the catalog. The password that it sets ends the token of this build on all nodes.
    let renewed = fixture.log_in(3, "bob", false).await?;
    let (_, ended) = tokens.pop().context("a token")?;
    for node in 1..=3 {
        let error = fixture.use_ports(node, &ended, "refused").await.err().context("the old token works")?;
        let code = error.downcast_ref::<tonic::Status>().map(tonic::Status::code);
        ensure!(code == Some(tonic::Code::Unauthenticated), "node {node}: {error:#}");
    }
    tokens.push(("bob", renewed));

    fixture.site.cluster.node_mut(3).stop().await?;
    restart_with(&mut fixture.site.cluster, 3, None).await?;
    fixture.site.run("--timeout 60s upgrade finish").await?;
    feature_level(&fixture.site.cluster, NEWEST).await?;
    fixture.check("upgraded", 3, &tokens).await?;
    fixture.site.has_no_plaintext().await?;

    let directory = tempfile::tempdir()?;
    let lines = [format!("join = {:?}", fixture.site.cluster.endpoints()), format!("join_token_file = {join_token:?}")];
    let mut node = NodeProcess::new(4, directory.path(), &lines)?;
    node.start().await?;
    let is_member = || async { fixture.site.cluster.admin().await?.node(4).await };
    wait::until("the join token of the release to admit a node", HANG_TIMEOUT, is_member).await?;
    node.stop().await?;
    fixture.site.cluster.finish_storm().await
}
