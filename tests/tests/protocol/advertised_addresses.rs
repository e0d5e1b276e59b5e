//! A single node serves requests although neither it nor its clients can reach its advertised address, as in containers
//! and behind NAT.
//!
//! kv-client's tests/addresses covers clients that reach no advertised address of a cluster with several nodes.

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_client::Client;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_serves_although_its_advertised_address_is_unreachable() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut node = NodeProcess::new(1, directory.path(), &[])?;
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
