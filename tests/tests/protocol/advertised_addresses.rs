//! Nodes whose advertised address leads nowhere from where they or their clients are, as in containers and behind NAT.
//!
//! Not here: clients that reach no advertised address of several nodes (kv-client, tests/addresses).

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_client::Client;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_serves_though_nobody_here_reaches_the_address_it_advertises() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut node = NodeProcess::new(1, folder.path(), &[])?;
    node.advertise("kv-1.not-of-this-network..invalid:7001".to_owned());
    node.configure(&["bootstrap = true".to_owned()])?;
    for start in ["first", "second"] {
        node.start().await?;
        let client =
            Client::builder().endpoints([node.address()]).timeout(limit(Duration::from_secs(10))).connect().await?;
        wait::until("a write to be acknowledged", HANG_TIMEOUT, || async {
            client.put(start, "value").await?;
            Ok(())
        })
        .await?;
        ensure!(client.get("first").await?.is_some());
        client.close().await;
        ensure!(node.stop().await?.success());
    }
    Ok(())
}
