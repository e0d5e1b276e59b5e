//! The cluster secret is rotated under load with the steps of docs/security.md. No node restarts, no request fails, and
//! encrypted data stays readable. A running kvctl follows its secret file.

use std::fs;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_client::connection::Credentials;
use kv_client::latest::access::{GetCallerRequest, SaveTenantRequest, SaveUserRequest};
use kv_client::latest::admin::{CreateKeyspaceRequest, ListNodesRequest};
use kv_client::tls::authority::{Authority, Holder};
use kv_client::tls::connector::{Connector, Trust};
use kv_client::tls::secret::ClusterSecret;
use kv_tests::clients::kvctl;
use kv_tests::clients::secured::{self, ClusterCredentials};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{gate, wait};
use kv_tier::limit;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::time::sleep;

/// Nodes reload their files every ten seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before each check of the nodes, which costs TLS handshakes.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

const PASSWORD: &str = "correct horse";

#[tokio::test]
async fn a_secret_is_replaced_without_a_restart_and_no_request_fails() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().secure()).await?;
    let old = cluster.secured().expect("the cluster is secure");
    let admin = cluster.client().await?.admin().latest();
    let request = SaveTenantRequest { name: "acme".into(), create: true, sealed: true, ..Default::default() };
    admin.save_tenant(request).await?;
    let request = CreateKeyspaceRequest { name: "sealed".into(), tenant: "acme".into(), ..Default::default() };
    admin.create_keyspace(request).await?;
    let (password, add_roles) = (Some(PASSWORD.to_owned()), vec!["admin".to_owned()]);
    admin
        .save_user(SaveUserRequest { name: "ann".into(), create: true, password, add_roles, ..Default::default() })
        .await?;

    let directory = tempfile::tempdir()?;
    let file = directory.path().join("secret");
    let secret = ClusterSecret::generate()?;
    fs::write(&file, secret.reveal())?;
    let new = ClusterCredentials::of_file(&file)?;
    let (first, second) = (fs::read_to_string(&old.file)?, fs::read_to_string(&file)?);
    let trust: Trust = format!("{},{}", old.fingerprint, new.fingerprint).parse()?;
    let operator = |secret: &ClusterSecret| -> Result<Connector> {
        let own = Authority::of(secret)?.issue(Holder::Operator, &[], Duration::from_secs(3600))?;
        Ok(Connector::new(trust.clone(), Some(own))?)
    };
    let (new_operator, old_operator) = (operator(&secret)?, operator(&ClusterSecret::parse_all(&first)?[0])?);
    let both = Connector::new(trust.clone(), None)?;
    let all_accept = async |cluster: &Cluster, connector: &Connector| {
        sleep(POLL_INTERVAL).await;
        for node in cluster.nodes() {
            let client = Client::builder().endpoints([node.address()]).tls(connector.clone()).build_lazy()?;
            client.admin().latest().get_caller(GetCallerRequest {}).await?;
        }
        anyhow::Ok(())
    };

    let builder =
        Client::builder().endpoints(cluster.endpoints()).tls(both.clone()).timeout(limit(Duration::from_secs(5)));
    let user = builder.credentials(Credentials::password("ann", PASSWORD)).build_lazy()?.keyspace("sealed");
    wait::until("the keyspace to serve", limit(TIMEOUT), async || Ok(user.put("first", "x").await?)).await?;
    let mut shell = kvctl::command(&cluster.endpoints(), &[])?;
    shell.arg("--cluster-secret").arg(&old.file).arg("shell");
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut script = shell.stdin.take().context("no standard input")?;
    let mut printed = BufReader::new(shell.stdout.take().context("no standard output")?).lines();
    script.write_all(b"put before x\n").await?;
    ensure!(printed.next_line().await?.is_some(), "kvctl has exited");
    let should_stop = AtomicBool::new(false);
    let writes = async {
        let mut count = 0_u64;
        while !should_stop.load(Ordering::Relaxed) {
            user.put(format!("{}", count % 64), "x").await?;
            count += 1;
            gate::throttle().await;
        }
        anyhow::Ok(count)
    };
    let steps = async {
        fs::write(&old.file, format!("{first}\n{second}"))?;
        wait::until("all nodes to trust the new secret", limit(TIMEOUT), async || {
            all_accept(&cluster, &new_operator).await
        })
        .await?;
        fs::write(&old.file, format!("{second}\n{first}"))?;
        wait::until("all nodes to use the new secret", limit(TIMEOUT), async || {
            all_accept(&cluster, &new.operator).await
        })
        .await?;
        fs::write(&old.file, &second)?;
        wait::until("all nodes to refuse the old secret", limit(TIMEOUT), async || {
            sleep(POLL_INTERVAL).await;
            for node in cluster.nodes() {
                let client = Client::builder().endpoints([node.address()]).tls(old_operator.clone()).build_lazy()?;
                ensure!(client.admin().latest().get_caller(GetCallerRequest {}).await.is_err());
            }
            Ok(())
        })
        .await?;
        should_stop.store(true, Ordering::Relaxed);
        anyhow::Ok(())
    };
    let (written, ()) = tokio::try_join!(writes, steps)?;
    ensure!(written > 0);
    script.write_all(b"put after x\n").await?;
    drop(script);
    ensure!(shell.wait().await?.success(), "kvctl did not read its new secret");

    // The rotation closed the connections between the nodes. Each node must see the others at its first attempt.
    for node in cluster.nodes() {
        let client = Client::builder().endpoints([node.address()]).tls(new.operator.clone()).build_lazy()?;
        let listed = client.admin().latest().list_nodes(ListNodesRequest {}).await?.nodes;
        let reasons: Vec<_> = listed.iter().map(|listing| &listing.unreachable_reason).collect();
        ensure!(listed.iter().all(|listing| listing.status.is_some()), "node {}: {reasons:?}", node.number());
    }

    // Neither the tenant's encrypted data nor the nodes' own keys depend on the old secret.
    cluster.endpoints().into_iter().for_each(|address| secured::register(address, new.clone()));
    for number in 1..=3 {
        cluster.node_mut(number).stop().await?;
        cluster.restart(number).await?;
    }
    ensure!(cluster.client().await?.keyspace("sealed").get("first").await?.is_some_and(|entry| entry.value == "x"));
    cluster.finish().await
}
