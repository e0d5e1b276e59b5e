//! A late update of a replication or a restore does not reach the next keyspace of its name.

use anyhow::{Result, ensure};
use kv_proto::pb::admin::v1::{LinkRole, UpdateKeyspaceRequest};
use kv_tests::clients::kvctl;
use kv_tests::cluster::settings::Settings;
use prost::Message as _;

use super::{Relay, Site, spawn};

#[tokio::test(flavor = "multi_thread")]
async fn late_updates_of_a_replication_and_a_restore_leave_a_recreated_keyspace_alone() -> Result<()> {
    let (primary, standby) = tokio::try_join!(Site::start(Settings::default()), Site::start(Settings::default()))?;
    let directory = tempfile::tempdir()?;
    let target = directory.path().display();
    primary.run("keyspace update default --max-age 1234567s", 0).await?;
    primary.run(&format!("backup create {target}"), 0).await?;
    let max_age = UpdateKeyspaceRequest { max_age_seconds: Some(1_234_567), ..Default::default() };
    for (relay, command) in [
        (Relay::holding(&standby, max_age.encode_to_vec()).await?, format!("backup restore {target}")),
        (
            Relay::start(&standby, &primary, LinkRole::Follows).await?,
            format!("replicate run --from {}", primary.address),
        ),
    ] {
        let running = spawn(&relay.address, &command);
        relay.held().await?;
        // The new keyspace has the same id.
        kvctl::recreate_keyspace(&standby.cluster.endpoints(), "default").await?;
        let ran = relay.release(running).await?;
        ensure!(ran.code == Some(1) && ran.stderr.contains("after the request was prepared"), "{command}: {ran:?}");
        let keyspaces = standby.cluster.admin().await?.catalog().await?.keyspaces;
        ensure!(keyspaces.iter().all(|one| one.max_age_seconds == 0 && one.link.is_none()), "{keyspaces:?}");
    }
    primary.cluster.finish().await?;
    standby.cluster.finish().await
}
