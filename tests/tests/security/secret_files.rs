//! A wrong cluster secret file never locks a node out of its own keys.
//!
//! A correct rotation under load is tested in `secret_rotation`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kv_client::tls::secret::ClusterSecret;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::secured::{self, ClusterCredentials};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

const CONFIRMED: &str = "all nodes have confirmed the rotation";

async fn run(cluster: &Cluster, command: &str) -> Result<String> {
    Ok(expect(&cluster.endpoints(), &command.split(' ').collect::<Vec<_>>(), 0).await?.stdout)
}

/// Starts a cluster whose nodes hold storage keys, a tenant key and a backup key.
async fn start(nodes: usize) -> Result<Cluster> {
    let cluster =
        Cluster::start(Settings::default().nodes(nodes).shards(1).secure().line("encrypt_at_rest = true")).await?;
    for command in
        ["tenant create acme --encrypted", "keyspace create orders --tenant acme", "-k orders put order/1 paid"]
    {
        run(&cluster, command).await?;
    }
    Ok(cluster)
}

/// Replaces the secret file, and waits until the node has reloaded it.
async fn reload(node: &NodeProcess, file: &Path, secrets: &[&str]) -> Result<()> {
    let reloads = || anyhow::Ok(fs::read_to_string(node.log())?.matches("SIGHUP: ").count());
    let before = reloads()?;
    fs::write(file, secrets.join("\n"))?;
    node.hang_up()?;
    wait::until("the node to reload its files", HANG_TIMEOUT, async || {
        ensure!(reloads()? > before);
        Ok(())
    })
    .await
}

/// Adds a secret at the top of the file, and waits until the node has wrapped its keys with it.
async fn prepend(node: &NodeProcess, file: &Path, new: &str, old: &str) -> Result<()> {
    let key_files = ["storage-keys", "tenant-keys"].map(|name| node.data_dir().join(name));
    let before = key_files.each_ref().map(|file| fs::read(file).ok());
    reload(node, file, &[new, old]).await?;
    wait::until("the keys to be wrapped again", HANG_TIMEOUT, async || {
        ensure!(key_files.iter().zip(&before).all(|(file, before)| fs::read(file).ok() != *before));
        Ok(())
    })
    .await
}

async fn restart_with(cluster: &mut Cluster, file: &Path, secret: &str) -> Result<()> {
    cluster.kill_all().await?;
    fs::write(file, secret)?;
    cluster.start_all().await?;
    ensure!(run(cluster, "-k orders get order/1").await?.trim() == "paid");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unrelated_secret_file_is_refused_and_the_real_secret_still_opens_the_node() -> Result<()> {
    let mut cluster = start(1).await?;
    let secured = cluster.secured().context("no secret")?;
    let (file, real, wrong) = (&secured.file, fs::read_to_string(&secured.file)?, ClusterSecret::generate()?.reveal());
    let copy = file.with_extension("copy");
    fs::write(&copy, &real)?;
    secured::register(cluster.node(1).address(), ClusterCredentials { file: copy, ..secured.clone() });

    reload(cluster.node(1), file, &[&wrong]).await?;
    cluster.node(1).await_log("contains none of the secrets that this node uses").await?;
    let diagnosis = expect(&cluster.endpoints(), &["doctor", "--quick", "-o", "json"], 5).await?.stdout;
    ensure!(diagnosis.contains("key-files-refused"), "{diagnosis}");
    restart_with(&mut cluster, file, &real).await?;

    // This file is accepted, because it looks like a step of a rotation.
    prepend(cluster.node(1), file, &wrong, &real).await?;
    restart_with(&mut cluster, file, &real).await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_secret_decrypts_the_keys_until_every_node_confirms_the_rotation() -> Result<()> {
    let mut cluster = start(2).await?;
    let file = &cluster.secured().context("no secret")?.file;
    let (old, new) = (fs::read_to_string(file)?, ClusterSecret::generate()?.reveal());

    // The second node misses the whole rotation, so the operator undoes it.
    cluster.node_mut(2).stop().await?;
    prepend(cluster.node(1), file, &new, &old).await?;
    reload(cluster.node(1), file, &[&new]).await?;
    cluster.node(1).await_log("removed cluster secrets still open the key files").await?;
    restart_with(&mut cluster, file, &old).await?;

    // The same again, undone without a restart of the first node.
    cluster.node_mut(2).stop().await?;
    for secrets in [&[&*new, &*old][..], &[&*new], &[&*old, &*new]] {
        reload(cluster.node(1), file, secrets).await?;
    }
    cluster.restart(2).await?;
    ensure!(run(&cluster, "-k orders get order/1").await?.trim() == "paid");

    for secrets in [&[&*new, &*old][..], &[&*new]] {
        for node in cluster.nodes() {
            reload(node, file, secrets).await?;
        }
    }

    let node = cluster.node(2);
    node.await_log(CONFIRMED).await?;
    cluster.node_mut(2).stop().await?;
    fs::write(file, &old)?;
    let (_, refusal) = cluster.node_mut(2).start_refused().await?;
    ensure!(refusal.contains("cannot be decrypted with the cluster secret"), "{refusal}");
    cluster.discard().await
}
