//! Administration of the load balancer, through any node.
//!
//! A dry run returns the result of a change without making it. Every node reports the balancer's next steps, and a
//! pause survives a crash of the controller.

mod controller;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::admin::v1::NodeState;
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use tonic::{Code, Request};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn dry_run<T>(message: T, value: &'static str) -> Request<T> {
    let mut request = with_change_timeout(message);
    request.metadata_mut().insert("kv-dry-run", tonic::metadata::MetadataValue::from_static(value));
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_returns_the_result_of_the_change_without_applying_it() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    cluster.voters(3).await?;
    // The actions that added the voters also change the catalog when they finish.
    let version = wait::until("the cluster's initial actions to finish", WAIT_TIMEOUT, || async {
        let catalog = cluster.admin().await?.catalog().await?;
        ensure!(catalog.actions.iter().all(|action| action.state() != pb::ActionState::Running), "{catalog:?}");
        Ok(catalog.version)
    })
    .await?;
    for number in 1..=3 {
        let mut admin = Admin::to(&cluster.node(number).address()).await?;
        let create = pb::CreateKeyspaceRequest { name: "planned".into(), ..Default::default() };
        let created = admin.service().create_keyspace(dry_run(create, "1")).await?;
        ensure!(created.metadata().get("kv-catalog-version").is_none(), "a dry run returned a new catalog version");
        ensure!(created.into_inner().keyspace.context("the response has no keyspace")?.name == "planned");
        let drain = pb::DrainNodeRequest { node_id: 1, force: vec!["quorum".into()] };
        let drained = admin.service().drain_node(dry_run(drain.clone(), "1")).await?.into_inner();
        ensure!(
            drained.node.context("the response has no node")?.state() == NodeState::Draining
                && !drained.actions.is_empty()
        );
        let unforced = pb::DrainNodeRequest { force: vec![], ..drain };
        let refused = admin
            .service()
            .drain_node(dry_run(unforced, "1"))
            .await
            .err()
            .context("the dry run accepted an unsafe drain")?;
        ensure!(refused.message().contains("add a node first"), "{refused:?}");
        // An invalid `kv-dry-run` value is refused, and so is a dry run of an RPC that does not support it.
        let deletion = pb::DeleteKeyspaceRequest { name: "default".into(), ..Default::default() };
        let refused = admin
            .service()
            .delete_keyspace(dry_run(deletion, "true"))
            .await
            .err()
            .context("the request was accepted")?;
        ensure!(refused.code() == Code::InvalidArgument && refused.message().contains("kv-dry-run"), "{refused:?}");
        let transfer = pb::TransferLeaderRequest { shard_id: 1, ..Default::default() };
        let refused =
            admin.service().transfer_leader(dry_run(transfer, "1")).await.err().context("the request was accepted")?;
        ensure!(refused.message().contains("kv-dry-run"), "{refused:?}");
    }
    let catalog = cluster.admin().await?.catalog().await?;
    ensure!(catalog.version == version, "a dry run changed the catalog: {catalog:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_reports_the_balance_plan_and_a_pause_survives_a_controller_crash() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    cluster.voters(3).await?;
    for number in 1..=3 {
        let mut admin = Admin::to(&cluster.node(number).address()).await?;
        let zone = Some(format!("z{number}"));
        let request = pb::UpdateNodeRequest { node_id: number as u64, zone: zone.clone(), weight: Some(200) };
        let node =
            admin.service().update_node(with_change_timeout(request)).await?.into_inner().node.context("the node")?;
        ensure!((Some(&node.zone), node.weight) == (zone.as_ref(), 200) && admin.node(number as u64).await? == node);
    }
    let mut admin = cluster.admin().await?;
    ensure!(
        admin
            .service()
            .set_balance(with_change_timeout(pb::SetBalanceRequest { paused: true }))
            .await?
            .into_inner()
            .paused
    );
    cluster.join_node().await?;
    let leader = usize::try_from(admin.leader(1).await?)?;
    cluster.node_mut(leader).kill().await?;
    cluster.restart(leader).await?;
    for number in 1..=4 {
        let address = cluster.node(number).address();
        wait::until("the node to report the balance plan", WAIT_TIMEOUT, || async {
            let mut admin = Admin::to(&address).await?;
            // Otherwise the plan would start with transfers back to the preferred leaders.
            admin.lead_as_placed().await?;
            let balance = admin.service().get_balance(pb::GetBalanceRequest {}).await?.into_inner();
            ensure!(balance.paused && balance.waiting.contains("paused"), "{balance:?}");
            ensure!(balance.nodes.len() == 4 && balance.nodes.iter().all(|node| node.disk_total_bytes > 0));
            // Node 4 is empty, so the plan moves replicas to it.
            let step = balance.steps.first().context("a step")?;
            ensure!(step.what.contains("to 4") && step.why.contains("node 4"), "{balance:?}");
            Ok(())
        })
        .await?;
    }
    cluster.admin().await?.service().set_balance(with_change_timeout(pb::SetBalanceRequest { paused: false })).await?;
    wait::until("the fourth node to be given replicas", WAIT_TIMEOUT, || async {
        let shards = cluster.admin().await?.catalog().await?.shards;
        ensure!(shards.iter().flat_map(|shard| &shard.replicas).any(|replica| replica.node_id == 4), "{shards:?}");
        Ok(())
    })
    .await?;
    let actions = cluster.admin().await?.catalog().await?.actions;
    ensure!(actions.iter().any(|action| action.to_node_id == 4 && action.reason.contains("replicas")), "{actions:?}");
    cluster.finish().await
}
