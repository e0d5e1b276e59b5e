//! Membership changes under load: adding, draining and removing nodes, and moving replicas and leaders.
//!
//! No change loses an acknowledged write, and an action resumes after the catalog's leader crashes. A change that
//! endangers a quorum, or that was planned from a stale epoch, is refused.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::admin::v1::{NodeState, ReplicaRole};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::{gate, http, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the nodes that hold a voter of the shard, in ascending order.
async fn voters(admin: &mut Admin, shard: u64) -> Result<Vec<u64>> {
    let catalog = admin.catalog().await?;
    let shard =
        catalog.shards.into_iter().find(|entry| entry.shard_id == shard).context("the shard is not in the catalog")?;
    let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
    let mut nodes: Vec<u64> = voters.map(|replica| replica.node_id).collect();
    nodes.sort_unstable();
    Ok(nodes)
}

/// Starts four nodes with balancing paused. Otherwise the balancer would move replicas to the fourth after five
/// seconds.
async fn with_an_empty_node() -> Result<Cluster> {
    let mut cluster = Cluster::of_three().await?;
    cluster.admin().await?.service().set_balance(with_change_timeout(pb::SetBalanceRequest { paused: true })).await?;
    cluster.join_node().await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_replaces_a_drained_and_removed_node_under_load() -> Result<()> {
    let settings = Settings::default().expect("this node is no longer a member");
    let mut cluster = Cluster::start(settings).await?;
    let load = Load::default().start(&cluster.client().await?);
    load.progress(300).await?;
    let fourth = cluster.join_node().await? as u64;

    let mut admin = Admin::to(&cluster.node(2).address()).await?;
    admin.service().drain_node(with_change_timeout(pb::DrainNodeRequest { node_id: 1, force: vec![] })).await?;
    wait::until("node 1 to be drained", WAIT_TIMEOUT, || {
        let mut admin = admin.clone();
        async move {
            let state = admin.node(1).await?.state();
            ensure!(state == NodeState::Drained, "node 1 is {state:?}");
            Ok(())
        }
    })
    .await?;
    for shard in admin.catalog().await?.shards {
        let on = voters(&mut admin, shard.shard_id).await?;
        ensure!(on == [2, 3, fourth], "shard {} has voters on {on:?}", shard.shard_id);
    }
    admin.service().remove_node(with_change_timeout(pb::RemoveNodeRequest { node_id: 1, force: vec![] })).await?;
    gate::eventually("node 1 to be shown as removed", || async {
        ensure!(admin.clone().node(1).await?.state() == NodeState::Removed);
        Ok(())
    })
    .await?;
    wait::until("the removed node to report its removal", WAIT_TIMEOUT, || async {
        let (status, body) = http::get(&cluster.node(1).http_address(), "/readyz").await?;
        ensure!(status == 503 && body.contains("removed from the cluster: stop it"), "{status}: {body}");
        Ok(())
    })
    .await?;
    cluster.node_mut(1).kill().await?;

    load.progress(300).await?;
    load.verify_unnoticed().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_and_leaders_move_under_load() -> Result<()> {
    let cluster = with_an_empty_node().await?;
    let load = Load::default().start(&cluster.client().await?);
    load.progress(200).await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("default").await?;
    let before = voters(&mut admin, shard).await?;
    let free = (1..=4).find(|node| !before.contains(node)).context("every node has a replica")?;
    let leader = admin.leader(shard).await?;

    // Adds a learner, and promotes it to a voter.
    let request = pb::AddLearnerRequest { shard_id: shard, node_id: free, epoch: 0 };
    let action = admin.service().add_learner(with_change_timeout(request)).await?.into_inner().action;
    admin.await_action(action).await?;
    ensure!(voters(&mut admin, shard).await? == before, "the learner is a voter");
    let request = pb::PromoteLearnerRequest { shard_id: shard, node_id: free, epoch: 0 };
    let action = admin.service().promote_learner(with_change_timeout(request)).await?.into_inner().action;
    admin.await_action(action).await?;
    ensure!(voters(&mut admin, shard).await?.contains(&free), "the promoted learner is not a voter");

    // Transfers leadership to the new voter, and removes the former leader's replica.
    wait::until("the new voter to lead", WAIT_TIMEOUT, || {
        let mut admin = admin.clone();
        async move {
            let request = pb::TransferLeaderRequest { shard_id: shard, to_node_id: free, epoch: 0 };
            admin.service().transfer_leader(request).await?;
            ensure!(admin.leader(shard).await? == free, "the new voter is not the leader yet");
            Ok(())
        }
    })
    .await?;
    let request = pb::RemoveReplicaRequest { shard_id: shard, node_id: leader, epoch: 0, force: vec![] };
    let action = admin.service().remove_replica(with_change_timeout(request)).await?.into_inner().action;
    admin.await_action(action).await?;
    ensure!(!voters(&mut admin, shard).await?.contains(&leader), "the removed replica is still a voter");

    // Moves the replica back in one action, while it is the leader.
    let request = pb::MoveReplicaRequest { shard_id: shard, from_node_id: free, to_node_id: leader, epoch: 0 };
    admin.move_and_wait(request).await?;
    ensure!(voters(&mut admin, shard).await? == before, "the voters differ from the original ones");

    load.progress(200).await?;
    let report = load.verify().await?;
    ensure!(report.not_applied + report.unknown == 0, "requests failed: {report}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_endangers_quorum_is_refused_with_its_reason_and_force_flag() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("default").await?;
    let request = pb::RemoveReplicaRequest { shard_id: shard, node_id: 2, epoch: 0, force: vec![] };
    let status =
        admin.service().remove_replica(with_change_timeout(request)).await.err().context("the request was accepted")?;
    let error = ServiceError::from_status(&status);
    let ServiceError::Refused { why, force } = &error else { anyhow::bail!("{error:?}") };
    ensure!(!why.is_empty() && !force.is_empty(), "{error:?}");

    let drain = pb::DrainNodeRequest { node_id: 2, force: vec![] };
    let status = admin
        .service()
        .drain_node(with_change_timeout(drain))
        .await
        .err()
        .context("the drain was accepted, although three replicas do not fit on two nodes")?;
    ensure!(ServiceError::from_status(&status).reason() == "REFUSED", "{status:?}");
    let remove = pb::RemoveNodeRequest { node_id: 2, force: vec![] };
    let status = admin
        .service()
        .remove_node(with_change_timeout(remove))
        .await
        .err()
        .context("an undrained node was removed")?;
    ensure!(ServiceError::from_status(&status).reason() == "REFUSED", "{status:?}");

    ensure!(voters(&mut admin, shard).await? == [1, 2, 3], "a refused request changed the voters");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_planned_from_an_old_epoch_is_refused() -> Result<()> {
    let cluster = with_an_empty_node().await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("default").await?;
    let on = voters(&mut admin, shard).await?;
    let free = (1..=4).find(|node| !on.contains(node)).context("every node has a replica")?;
    let request = pb::AddLearnerRequest { shard_id: shard, node_id: free, epoch: 4711 };
    let status =
        admin.service().add_learner(with_change_timeout(request)).await.err().context("the request was accepted")?;
    ensure!(ServiceError::from_status(&status).reason() == "CONFLICT", "{status:?}");
    let request = pb::TransferLeaderRequest { shard_id: shard, to_node_id: 0, epoch: 4711 };
    let status = admin
        .service()
        .transfer_leader(with_change_timeout(request))
        .await
        .err()
        .context("the request was accepted")?;
    ensure!(ServiceError::from_status(&status).reason() == "CONFLICT", "{status:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_action_resumes_after_the_catalog_leader_crashes() -> Result<()> {
    let mut cluster = with_an_empty_node().await?;
    let load = Load::default().start(&cluster.client().await?);
    load.progress(200).await?;
    let mut admin = cluster.admin().await?;
    let driver = usize::try_from(admin.leader(1).await?)?;
    let other = (1..=4).find(|number| *number != driver).context("four nodes")?;
    let mut admin = Admin::to(&cluster.node(other).address()).await?;
    let shard = admin.first_shard("default").await?;
    let on = voters(&mut admin, shard).await?;
    let free = (1..=4).find(|node| !on.contains(node)).context("every node has a replica")?;
    let from = on.into_iter().find(|node| *node != driver as u64).context("three voters")?;
    let request = pb::MoveReplicaRequest { shard_id: shard, from_node_id: from, to_node_id: free, epoch: 0 };
    let action = admin.service().move_replica(with_change_timeout(request)).await?.into_inner().action;
    cluster.node_mut(driver).kill().await?;
    if free == driver as u64 {
        // The killed node is the destination of the move, so the action waits for it.
        cluster.restart(driver).await?;
        admin.await_action(action).await?;
    } else {
        admin.await_action(action).await?;
        cluster.restart(driver).await?;
    }
    let after = voters(&mut admin, shard).await?;
    ensure!(after.contains(&free) && !after.contains(&from), "{after:?}");
    load.progress(200).await?;
    load.verify().await?;
    cluster.finish().await
}
