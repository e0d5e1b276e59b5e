//! Clients continue with a new token while one node is partitioned from the other nodes, but not from clients, and so
//! does not know the token.

use kv_tests::faults::network::rules::{Party, Rule};

use super::*;

fn without_node_3() -> Vec<(Party, Party, Rule)> {
    let cut = |other| [(Party::Node(3), other, Rule::blocked()), (other, Party::Node(3), Rule::blocked())];
    [Party::Node(1), Party::Node(2)].into_iter().flat_map(cut).collect()
}

/// Retries [`Site::write_key`], because a node may forward the request before it notices that it is partitioned.
async fn write_key_at_majority(site: &Site, user: &str) -> Result<()> {
    wait::until("a key that only the majority knows", HANG_TIMEOUT, || async {
        timeout(Duration::from_secs(10), site.write_key(user)).await?.map(drop)
    })
    .await
}

#[tokio::test]
async fn a_client_with_a_new_key_fails_over_from_a_partitioned_node() -> Result<()> {
    let site = Site::with(Settings::default().nodes(3).breakable()).await?;
    let deleted = fs::read_to_string(site.path("token"))?;
    site.revoke().await?;
    let rules = site.cluster.network().context("the cluster has no proxies")?.rules();
    let fault = rules.begin(without_node_3());
    write_key_at_majority(&site, "app").await?;

    let connect = || {
        let builder = site.builder(Credentials::token_file(site.path("token")))?;
        anyhow::Ok(builder.endpoints(site.cluster.endpoints().into_iter().rev()).build_lazy()?)
    };
    let (probe, address) = (connect()?, site.cluster.node(3).address());
    wait::until("node 3 to notice that it is partitioned", HANG_TIMEOUT, || async {
        let admin = probe.admin().latest().only(&address).timeout(Duration::from_secs(1));
        let error = admin.get_caller(GetCallerRequest {}).await.err().context("node 3 knows the key")?;
        ensure!(error.to_string().contains("cannot reach the catalog"), "{error}");
        Ok(())
    })
    .await?;

    // Node 3 can authenticate the operator, and must fail a catalog change early enough for a retry at another node.
    let admin = || site.operator.admin().latest();
    admin().only(&site.cluster.node(3).advertised()).get_caller(GetCallerRequest {}).await?;
    admin().create_key(CreateKeyRequest { user: "app".into(), ..Default::default() }).await?;

    // Node 3 is the first endpoint of each new client.
    let mut watch = connect()?.watch().await?;
    connect()?.put("a", "x").await?;
    timeout(HANG_TIMEOUT, watch.try_next()).await??.context("a commit")?;
    connect()?.admin().latest().get_caller(GetCallerRequest {}).await?;
    fs::write(site.path("token"), deleted)?;
    let error = connect()?.put("a", "y").await.unwrap_err();
    ensure!(error.is_unauthenticated(), "{error}");

    rules.end(fault);
    site.cluster.ready().await?;
    site.cluster.finish().await
}

#[tokio::test]
async fn the_archiver_survives_a_partitioned_node_and_exits_when_its_role_is_removed() -> Result<()> {
    let site = Site::with(Settings::default().nodes(3).breakable()).await?;
    let backups = site.back_up().await?;
    site.run(&["role", "create", "archiving", "--grant", "read,observe"]).await?;
    site.run(&["user", "create", "archiver", "--no-password", "--role", "archiving"]).await?;
    let rules = site.cluster.network().context("the cluster has no proxies")?.rules();
    let fault = rules.begin(without_node_3());
    write_key_at_majority(&site, "archiver").await?;
    site.operator.put("a", "x").await?;

    let mut endpoints = site.cluster.endpoints();
    endpoints.reverse();
    let arguments = ["backup", "archive", &backups, "--interval", "1s"];
    let mut command = kvctl::command(&endpoints, &arguments)?;
    command.env("KV_TLS_CA", site.ca()?).env("KV_TOKEN_FILE", site.path("token")).args(arguments);
    let archive = Service::start(&mut command, site.path("archive").as_ref())?;
    has_archive(&backups).await.with_context(|| fs::read_to_string(&archive.log).unwrap_or_default())?;

    rules.end(fault);
    site.cluster.ready().await?;
    site.run(&["user", "update", "archiver", "--remove-role", "archiving"]).await?;
    archive.fails_with("permission to observe").await?;
    site.cluster.finish().await
}
