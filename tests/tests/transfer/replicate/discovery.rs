//! A running replicator tries a refused keyspace again, but takes over none that may be in use.

use anyhow::{Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::wait;

use super::{Sites, TIMEOUT};

#[ignore = "long tier: waits 30 s for the replicator's next attempt"]
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_keyspace_is_replicated_once_the_local_one_is_deleted_but_not_when_it_drains() -> Result<()> {
    let sites = Sites::start(1).await?;
    let standby = sites.target.client().await?;
    for (cluster, name) in [(&sites.source, "orders"), (&sites.source, "users"), (&sites.target, "users")] {
        kvctl::expect(&cluster.endpoints(), &["keyspace", "create", name], 0).await?;
    }
    standby.put("mine", "x").await?;
    standby.keyspace("users").put("mine", "x").await?;
    let running = sites.run(&[])?;
    let is_following = async |name: &str| {
        let status = sites.status().await?;
        let mut keyspaces = status["keyspaces"].as_array().into_iter().flatten();
        ensure!(keyspaces.any(|keyspace| keyspace["name"] == name && keyspace["state"] == "following"), "{status}");
        Ok(())
    };
    wait::until("the other keyspace to be replicated", TIMEOUT, || is_following("orders")).await?;
    standby.delete("mine").await?;
    kvctl::expect(&sites.target.endpoints(), &["keyspace", "delete", "users", "--yes"], 0).await?;
    wait::until("the deleted keyspace to be replicated", TIMEOUT, || is_following("users")).await?;
    standby.put("mine", "y").await?;
    kvctl::stop(running).await?;
    tokio::try_join!(sites.source.finish(), sites.target.finish()).map(drop)
}
