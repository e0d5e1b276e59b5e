//! An insecure cluster is secured under load, with the steps of docs/security.md, and no request fails.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_client::Client;
use kv_client::connection::Credentials;
use kv_client::latest::access::SaveUserRequest;
use kv_client::tls::secret::ClusterSecret;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::secured::{self, ClusterCredentials};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::gate;
use kv_tests::servers::released;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose, limit};

const PASSWORD: &str = "correct horse";

/// The client's default.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A client that writes until it is stopped. Every write must succeed.
#[derive(Default)]
struct Writer {
    written: AtomicU64,
    should_stop: AtomicBool,
    has_stopped: AtomicBool,
}

impl Writer {
    async fn run(&self, client: Client) -> Result<()> {
        while !self.should_stop.load(Ordering::Relaxed) {
            client.put(format!("{}", self.written.load(Ordering::Relaxed) % 64), "x").await?;
            self.written.fetch_add(1, Ordering::Relaxed);
            gate::throttle().await;
        }
        self.has_stopped.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Waits until more writes are acknowledged.
    async fn progress(&self) -> Result<()> {
        let goal = self.written.load(Ordering::Relaxed) + choose(20, 500);
        wait::until("more acknowledged writes", HANG_TIMEOUT, || async {
            ensure!(self.written.load(Ordering::Relaxed) >= goal, "fewer than {goal} are acknowledged");
            Ok(())
        })
        .await
    }

    /// Returns once no write is in flight.
    async fn stop(&self) -> Result<()> {
        self.should_stop.store(true, Ordering::Relaxed);
        wait::until("the writer to stop", HANG_TIMEOUT, || async {
            ensure!(self.has_stopped.load(Ordering::Relaxed), "a write is in flight");
            Ok(())
        })
        .await
    }
}

/// Secures a cluster whose nodes start with these binaries, or with the current ones.
async fn secure_under_load(binaries: Option<PathBuf>) -> Result<()> {
    let is_older = binaries.is_some();
    let mut cluster = Cluster::start(Settings { binaries, ..Settings::default() }).await?;
    let endpoints = cluster.endpoints();
    let (anonymous, authenticated) = (Writer::default(), Writer::default());
    let plain = anonymous.run(cluster.client().await?);
    // Nodes read the secret's file again while they run, so it must outlive them.
    let directory = tempfile::tempdir()?;
    let steps = async {
        let file = directory.path().join("secret");
        fs::write(&file, ClusterSecret::generate()?.reveal())?;
        let secured = ClusterCredentials::of_file(&file)?;
        for number in 1..=3 {
            let node = cluster.node_mut(number);
            node.add_line(format!("cluster_secret_file = {file:?}"))?;
            node.stop().await?;
            node.set_binaries(None);
            cluster.restart(number).await?;
        }
        endpoints.iter().for_each(|address| secured::register(address.clone(), secured.clone()));
        if is_older {
            expect(&endpoints, &["upgrade", "finish"], 0).await?;
        }
        expect(&endpoints, &["security", "start"], 0).await?;
        let (password, add_roles) = (Some(PASSWORD.to_owned()), vec!["admin".to_owned()]);
        let user = SaveUserRequest { name: "app".into(), create: true, password, add_roles, ..Default::default() };
        cluster.client().await?.admin().latest().save_user(user).await?;
        let refused = expect(&endpoints, &["security", "require"], 1).await?.stderr;
        ensure!(refused.contains("clients at 127.0.0.1 connected without credentials"), "{refused}");
        let builder = Client::builder().endpoints(endpoints.clone()).timeout(limit(REQUEST_TIMEOUT));
        let app = builder.clone().tls(secured.anonymous_connector()?);
        let app = app.credentials(Credentials::password("app", PASSWORD)).build_lazy()?;
        let require_authentication = async {
            authenticated.progress().await?;
            anonymous.progress().await?;
            anonymous.stop().await?;
            expect(&endpoints, &["security", "require", "--force", "unknown-callers"], 0).await?;
            authenticated.progress().await?;
            authenticated.stop().await
        };
        tokio::try_join!(authenticated.run(app), require_authentication)?;
        let refused = builder.build_lazy()?.get("1").await;
        let is_unauthenticated = |error: kv_client::Error| error.to_string().contains("requires authentication");
        ensure!(refused.is_err_and(is_unauthenticated), "a client without credentials is still served");
        // All connections between nodes use TLS now, so a restarted node rejoins without a plaintext connection.
        cluster.node_mut(2).stop().await?;
        cluster.restart(2).await?;
        anyhow::Ok(())
    };
    tokio::try_join!(plain, steps)?;
    cluster.finish().await
}

#[tokio::test]
async fn an_insecure_cluster_is_secured_under_load_and_no_request_fails() -> Result<()> {
    secure_under_load(None).await
}

#[ignore = "long tier: builds the first release"]
#[tokio::test]
async fn a_cluster_of_the_first_release_is_upgraded_and_secured_under_load() -> Result<()> {
    match released::binaries(released::FIRST)? {
        Some(binaries) => secure_under_load(Some(binaries)).await,
        None => Ok(()),
    }
}
