//! A secure cluster authenticates every caller, and enforces permissions and their revocation on every node. Also
//! covers logins with kvctl, single-use join tokens, and the tamper-evident audit log.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_client::connection::Credentials;
use kv_client::latest::ServiceError as LatestError;
use kv_client::latest::access::{
    CreateKeyRequest, DeleteKeyRequest, NamedGrant, SaveRoleRequest, SaveUserRequest, Verb,
};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::GetCatalogRequest;
use kv_proto::pb::raft::v1::FetchCatalogRequest;
use kv_proto::pb::raft::v1::peer_service_client::PeerServiceClient;
use kv_proto::pb::v1::GetRequest;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_tests::clients::admin::Admin;
use kv_tests::clients::kvctl::{expect, expect_without_secret, kvctl};
use kv_tests::clients::raw;
use kv_tests::clients::secured;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, is_long, limit};

const TIMEOUT: Duration = Duration::from_secs(30);

const PASSWORD: &str = "correct horse";

fn grant(verbs: &[Verb], keyspace: &str, prefix: &'static str) -> NamedGrant {
    let verbs = verbs.iter().map(|verb| i32::from(*verb)).collect();
    NamedGrant { verbs, keyspace: keyspace.into(), prefix: prefix.into() }
}

/// Creates a user and a role of the same name with the grants in `add`.
async fn user(cluster: &Cluster, name: &str, add: Vec<NamedGrant>) -> Result<()> {
    let admin = cluster.client().await?.admin().latest();
    admin.save_role(SaveRoleRequest { name: name.into(), create: true, add, remove: vec![] }).await?;
    let (password, add_roles) = (Some(PASSWORD.to_owned()), vec![name.to_owned()]);
    admin
        .save_user(SaveUserRequest { name: name.into(), create: true, password, add_roles, ..Default::default() })
        .await?;
    Ok(())
}

async fn client(cluster: &Cluster, credentials: Credentials) -> Result<Client> {
    let tls = cluster.secured().expect("the cluster is secure").anonymous_connector()?;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(limit(Duration::from_secs(5)));
    Ok(client.tls(tls).credentials(credentials).build_lazy()?)
}

fn service_error(error: kv_client::Error) -> LatestError {
    error.service().unwrap_or_else(|| unreachable!("expected a service error: {error}")).latest().error
}

#[tokio::test]
async fn a_secure_cluster_refuses_unauthenticated_callers() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure()).await?;
    cluster.client().await?.put("a", "1").await?;
    let address = cluster.node(1).address();
    let secured = cluster.secured().expect("the cluster is secure");
    let plain = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?.connect().await?;
    for channel in [plain, raw::tls_channel(&address, &secured.anonymous_connector()?).await?] {
        let get = GetRequest { header: raw::header(), key: "a".into(), read: None };
        let refused = raw::refusal(KvServiceClient::new(channel.clone()).get(get).await)?;
        ensure!(matches!(refused, ServiceError::Unauthenticated { .. }), "{refused}");
        let refused =
            raw::refusal(PeerServiceClient::new(channel).fetch_catalog(FetchCatalogRequest::default()).await)?;
        ensure!(matches!(refused, ServiceError::Unauthenticated { .. }), "{refused}");
    }
    // Neither a client without credentials nor one that trusts another cluster's CA can read.
    let stranger = client(&cluster, Credentials::default()).await?;
    ensure!(matches!(service_error(stranger.get("a").await.unwrap_err()), LatestError::Unauthenticated { .. }));
    let ran = kvctl(
        &cluster.endpoints(),
        &["--timeout", "5s", "--tls-ca", &format!("sha256:{}", "0".repeat(64)), "--cluster-secret", "", "get", "a"],
    )
    .await?;
    ensure!(ran.code != Some(0), "{}", ran.stdout);
    cluster.finish().await
}

#[tokio::test]
async fn a_user_has_exactly_the_permissions_of_its_roles() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure()).await?;
    let operator = cluster.client().await?;
    operator.put("app/1", "x").await?;
    operator.put("other", "x").await?;
    user(&cluster, "app", vec![grant(&[Verb::Read, Verb::Write], "default", "app/")]).await?;
    let app = client(&cluster, Credentials::password("app", PASSWORD)).await?;

    ensure!(app.get("app/1").await?.is_some());
    app.put("app/2", "y").await?;
    app.batch().put("app/3", "z").put("app/4", "z").await?;
    let found: Vec<_> = app.scan().prefix("app/").stream().try_collect().await?;
    ensure!(found.len() == 4, "{found:?}");
    let denied = |error| matches!(service_error(error), LatestError::PermissionDenied { .. });
    ensure!(denied(app.get("other").await.unwrap_err()));
    ensure!(denied(app.put("other", "y").await.unwrap_err()));
    ensure!(denied(app.delete("other").await.unwrap_err()));
    ensure!(denied(app.compare_and_set("other").expect_absent().set("y").await.unwrap_err()));
    ensure!(denied(app.batch().put("app/5", "z").put("other", "z").await.unwrap_err()));
    ensure!(denied(app.batch_get(["app/1", "other"]).await.unwrap_err()));
    ensure!(denied(app.scan().page(None).await.unwrap_err()));
    ensure!(denied(app.scan().prefix("ap").page(None).await.unwrap_err()));
    ensure!(denied(app.admin().latest().get_catalog(GetCatalogRequest {}).await.unwrap_err()));
    ensure!(
        operator.get("app/5").await?.is_none() && operator.get("other").await?.is_some_and(|entry| entry.value == "x")
    );

    let wrong = client(&cluster, Credentials::password("app", "wrong horse")).await?;
    let refused = service_error(wrong.get("app/1").await.unwrap_err()).to_string();
    ensure!(refused.contains("user or password is wrong"), "{refused}");
    cluster.finish().await
}

/// Enough keys to reach every shard, and so every node.
fn keys() -> impl Iterator<Item = String> {
    (0..32).map(|number| format!("{number}"))
}

/// Checks that a permission change is in effect on every node as soon as the response arrives.
///
/// The response names the nodes that did not confirm the change within a second. The long tier allows none; the gate
/// waits for them.
async fn refused_everywhere(client: &Client, why: &str, unreached: &[u64]) -> Result<()> {
    let refused = || async {
        for key in keys() {
            let result = client.get(key.clone()).await;
            ensure!(
                result.is_err_and(|error| service_error(error).to_string().contains(why)),
                "{key} is still readable"
            );
        }
        anyhow::Ok(())
    };
    if unreached.is_empty() {
        return refused().await;
    }
    ensure!(!is_long(), "nodes {unreached:?} did not confirm the change");
    wait::until("the change to reach every node", HANG_TIMEOUT, refused).await
}

#[tokio::test]
async fn a_revoked_permission_ends_on_every_node_and_on_open_streams() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure()).await?;
    user(&cluster, "app", vec![grant(&[Verb::Read, Verb::Write], "", "")]).await?;
    let admin = cluster.client().await?.admin().latest();
    let key = admin.create_key(CreateKeyRequest { user: "app".into(), ..Default::default() }).await?;
    let by_key = client(&cluster, Credentials::bearer(&key.key)).await?;
    let by_password = client(&cluster, Credentials::password("app", PASSWORD)).await?;
    for key in keys() {
        by_key.put(key.clone(), "x").await?;
        by_password.put(key, "x").await?;
    }
    let gone = admin.delete_key(DeleteKeyRequest { key_id: key.key_id }).await?;
    refused_everywhere(&by_key, "the API key does not exist", &gone.unreached_node_ids).await?;
    by_password.get("1").await?;
    let remove = vec![grant(&[Verb::Read], "", "")];
    let saved = admin.save_role(SaveRoleRequest { name: "app".into(), create: false, add: vec![], remove }).await?;
    refused_everywhere(&by_password, "may not read", &saved.unreached_node_ids).await?;
    by_password.put("1", "y").await?;
    let password = Some("another horse".to_owned());
    let saved = admin.save_user(SaveUserRequest { name: "app".into(), password, ..Default::default() }).await?;
    refused_everywhere(&by_password, "password", &saved.unreached_node_ids).await?;
    cluster.finish().await
}

#[tokio::test]
async fn kvctl_creates_users_and_logs_them_in() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["role", "create", "app", "--grant", "read,write:default:app/"], 0).await?;
    expect(&endpoints, &["user", "create", "robot", "--no-password", "--role", "app"], 0).await?;
    let key = expect(&endpoints, &["key", "create", "robot", "--note", "nightly"], 0).await?.stdout;
    ensure!(key.starts_with("kvkey-"), "{key}");
    let listed = expect(&endpoints, &["user", "list"], 0).await?.stdout;
    ensure!(listed.contains("robot") && listed.contains("app"), "{listed}");
    let status = expect(&endpoints, &["security", "status"], 0).await?.stdout;
    ensure!(status.contains("The cluster is secure"), "{status}");
    let identity = expect(&endpoints, &["whoami"], 0).await?.stdout;
    ensure!(identity.contains("operator"), "{identity}");

    let home = tempfile::tempdir()?;
    let file = |name: &str| home.path().join(name).display().to_string();
    let (password, key_file, own) = (file("password"), file("key"), file(""));
    // UTF-16, as PowerShell saves files.
    fs::write(&password, PASSWORD.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>())?;
    let ca = cluster.secured().expect("the cluster is secure").fingerprint.to_string();
    let basic = [("HOME", own.as_str()), ("XDG_CONFIG_HOME", own.as_str()), ("KV_TLS_CA", ca.as_str())];
    let with = |name, value| [&basic[..], &[(name, value)]].concat();
    expect_without_secret(&endpoints, &with("KV_PASSWORD_FILE", &password), &["user", "list"], 1).await?;
    let create = ["user", "create", "ann", "--admin"];
    let operator = [&basic[..], &[("KV_PASSWORD_FILE", &password)]].concat();
    let secret = cluster.secured().expect("the cluster is secure").file.display().to_string();
    expect_without_secret(&endpoints, &[&operator[..], &[("KV_CLUSTER_SECRET_FILE", &secret)]].concat(), &create, 0)
        .await?;
    let output = expect_without_secret(&endpoints, &with("KV_PASSWORD_FILE", &password), &["login", "ann"], 0).await?;
    ensure!(output.contains("logged in as ann"), "{output}");
    // Uses the saved login.
    let known = with("KV_CONTEXT", "default");
    let output = expect_without_secret(&endpoints, &known, &["whoami"], 0).await?;
    ensure!(output.contains("user ann"), "{output}");
    expect_without_secret(&endpoints, &known, &["key", "create", "robot", "--out", &key_file], 0).await?;
    let measured =
        expect_without_secret(&endpoints, &known, &["bench", "put", "--duration", "1s", "--keys", "100"], 0).await?;
    ensure!(!measured.contains("failed"), "{measured}");
    let robot = with("KV_TOKEN_FILE", &key_file);
    expect_without_secret(&endpoints, &robot, &["put", "app/1", "x"], 0).await?;
    let refused = expect_without_secret(&endpoints, &robot, &["put", "other", "x"], 1).await?;
    ensure!(refused.contains("may not write key"), "{refused}");
    let refused = expect_without_secret(&endpoints, &robot, &["doctor"], 1).await?;
    ensure!(refused.contains("may not"), "{refused}");
    // The saved login also applies without its context, until the user logs out.
    expect_without_secret(&endpoints, &basic, &["health"], 0).await?;
    expect_without_secret(&endpoints, &basic, &["logout"], 0).await?;
    let refused = expect_without_secret(&endpoints, &basic, &["health"], 1).await?;
    ensure!(refused.contains("requires authentication"), "{refused}");
    cluster.finish().await
}

#[tokio::test]
async fn a_join_token_admits_one_node_and_gives_it_the_cluster_secret() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let endpoints = cluster.endpoints();
    let directory = tempfile::tempdir()?;
    let token = expect(&endpoints, &["node", "token"], 0).await?.stdout;
    let file = directory.path().join("token");
    fs::write(&file, format!("\u{feff}{}\r\n", token.trim()))?;
    let lines = [format!("join = [{:?}]", endpoints[0]), format!("join_token_file = {file:?}")];
    let mut node = NodeProcess::new(2, directory.path(), &lines)?;
    node.start().await?;
    secured::register(node.address(), cluster.secured().expect("the cluster is secure"));
    let is_member = async |node: &NodeProcess, id| {
        wait::until("the node to be a member", limit(TIMEOUT), async || {
            ensure!(Admin::to(&node.address()).await?.node_status().await?.node_id == id);
            Ok(())
        })
        .await
    };
    is_member(&node, 2).await?;
    // The node has received the cluster secret, and restarts without the token.
    node.stop().await?;
    fs::remove_file(&file)?;
    node.configure(&lines[..1])?;
    node.start().await?;
    is_member(&node, 2).await?;

    fs::write(&file, token.trim())?;
    let mut second = NodeProcess::new(3, directory.path(), &lines)?;
    let (status, output) = second.start_refused().await?;
    ensure!(!status.success() && output.contains("join token was already used by node 2"), "{output}");
    let mut stranger = NodeProcess::new(4, directory.path(), &lines[..1])?;
    let (_, output) = stranger.start_refused().await?;
    ensure!(output.contains("needs the cluster secret"), "{output}");
    node.stop().await?;
    cluster.finish().await
}

#[tokio::test]
async fn the_audit_log_hides_denied_keys_and_split_keys_only_with_encryption_at_rest() -> Result<()> {
    // The key resembles the text around it in the error.
    let denied_key = "private key \" of keyspace \"private";
    for (is_encrypted, filter, denial) in [
        (false, &[][..], r#"may not write key \"private"#),
        (true, &["--key", denied_key][..], "may not write a key of keyspace"),
    ] {
        let settings = Settings::default().secure().nodes(1).shards(1);
        let cluster = Cluster::start(settings.line(format!("encrypt_at_rest = {is_encrypted}"))).await?;
        let endpoints = cluster.endpoints();
        expect(&endpoints, &["keyspace", "create", "ordered", "--range"], 0).await?;
        let mut admin = cluster.admin().await?;
        for shard in admin.shard_ids("ordered").await? {
            admin.split_and_wait(shard, "private").await?;
        }
        user(&cluster, "app", vec![grant(&[Verb::Read], "default", "app/")]).await?;
        let app = client(&cluster, Credentials::password("app", PASSWORD)).await?;
        let query = ["audit", "query", "-o", "json"];
        wait::until("the denial to be recorded", limit(TIMEOUT), async || {
            ensure!(app.put(denied_key, "x").await.is_err());
            let found = expect(&endpoints, &[&query[..], filter].concat(), 0).await?.stdout;
            ensure!(found.contains(denial), "{found}");
            Ok(())
        })
        .await?;
        let all = expect(&endpoints, &query, 0).await?.stdout;
        ensure!(all.contains("SplitShard"), "{all}");
        ensure!([" at=", "private"].iter().all(|part| all.contains(part) != is_encrypted), "{all}");
        cluster.finish().await?;
    }
    Ok(())
}

#[tokio::test]
async fn the_audit_log_records_actions_and_detects_a_changed_line() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure()).await?;
    let endpoints = cluster.endpoints();
    user(&cluster, "app", vec![grant(&[Verb::Read], "default", "app/")]).await?;
    let app = client(&cluster, Credentials::password("app", PASSWORD)).await?;
    app.get("app/1").await?;
    ensure!(app.put("other", "x").await.is_err());
    let wrong = client(&cluster, Credentials::password("app", "wrong horse")).await?;
    ensure!(wrong.get("app/1").await.is_err());
    wait::until("all events to be recorded", limit(TIMEOUT), async || {
        let found = expect(&endpoints, &["audit", "query", "app"], 0).await?.stdout;
        for part in ["SaveRole", "SaveUser", "Login", "user or password is wrong", "may not write"] {
            ensure!(found.contains(part), "{part} is missing:\n{found}");
        }
        ensure!(!found.contains("horse") && !found.contains("argon2"), "{found}");
        Ok(())
    })
    .await?;
    expect(&endpoints, &["audit", "verify"], 0).await?;

    for number in 1..=3 {
        for file in fs::read_dir(cluster.node(number).data_dir().join("audit"))? {
            let path = file?.path();
            let text = fs::read_to_string(&path)?;
            fs::write(&path, text.replace("\"does\":\"SaveUser\"", "\"does\":\"DeleteUser\""))?;
        }
    }
    let verdict = expect(&endpoints, &["audit", "verify"], 5).await?.stdout;
    ensure!(verdict.contains("was changed"), "{verdict}");
    cluster.finish().await
}
