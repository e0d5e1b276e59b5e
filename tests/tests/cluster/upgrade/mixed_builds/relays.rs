//! Watches, large responses and Redis commands through a node without a replica, between 0.1.1 and this build.
//!
//! The cluster stays below the feature level of credit and Redis streams, and 0.1.1 ignores response limits.

use anyhow::{Context as _, Result};
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::released;

use crate::cluster::upgrade::{FIFTH, feature_level, restart_with};
use crate::protocol::relays::fixture::{RELAY, RelayCluster, files_keyspace};
use crate::protocol::relays::large_responses::check_large_responses;
use crate::protocol::relays::redis_commands::{RedisLoad, redis_keyspace};
use crate::protocol::relays::watches::LargeDeletion;

async fn check_relaying(relayed: &RelayCluster, redis_address: &str, deletion: LargeDeletion) -> Result<()> {
    relayed.settle().await?;
    feature_level(&relayed.cluster, FIFTH.level).await?;
    deletion.run(relayed).await?;
    check_large_responses(relayed, &format!("large/{}", deletion.prefix)).await?;
    let load = RedisLoad::new(redis_address, deletion.prefix);
    load.run_during(load.progress()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn this_build_and_7a65a026_relay_watches_large_responses_and_redis_commands_for_each_other() -> Result<()> {
    let Some(old) = released::binaries(FIFTH.commit)? else { return Ok(()) };
    let settings = Settings { binaries: Some(old.clone()), ..Settings::default() }.expect("unread");
    let mut relayed = RelayCluster::start(settings, &[files_keyspace(), redis_keyspace()]).await?;
    relayed.cluster.node_mut(RELAY).set_binaries(None);
    let redis_address = relayed.enable_redis_port().await?;
    let deletion = LargeDeletion { prefix: "new-relay/", values: 16, paused_watchers: 3 };
    check_relaying(&relayed, &redis_address, deletion).await.context("the relay runs this build")?;

    relayed.cluster.node_mut(RELAY).stop().await?;
    restart_with(&mut relayed.cluster, RELAY, Some(old)).await?;
    for number in 1..RELAY {
        relayed.cluster.node_mut(number).stop().await?;
        restart_with(&mut relayed.cluster, number, None).await?;
    }
    // A relay of 0.1.1 has one connection to the source, whose window several paused watchers would fill.
    let deletion = LargeDeletion { prefix: "old-relay/", values: 6, paused_watchers: 1 };
    check_relaying(&relayed, &redis_address, deletion).await.context("the relay runs 0.1.1")?;
    relayed.cluster.finish().await
}
