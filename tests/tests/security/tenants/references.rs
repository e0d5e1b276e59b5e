//! No reference in the catalog outlives its target, also if the two change at the same time.
//!
//! Not here: all pairs of edits, and the references that earlier releases left (kv-node-planner, `edits::tests`).

use anyhow::{Result, ensure};
use kv_client::latest::access::{
    DeleteRoleRequest, DeleteTenantRequest, ListUsersRequest, SaveRoleRequest, SaveTenantRequest, SaveUserRequest,
};
use kv_client::latest::admin::CreateKeyspaceRequest;
use kv_tests::clients::kvctl;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};

use crate::combinations::site::Site;

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_is_not_deleted_while_its_first_keyspace_is_created() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let admin = site.client.admin().latest();
    for attempt in 0..choose(20, 100) {
        let name = format!("acme{attempt}");
        admin.save_tenant(SaveTenantRequest { name: name.clone(), create: true, ..Default::default() }).await?;
        let creation = CreateKeyspaceRequest { name: name.clone(), tenant: name.clone(), ..Default::default() };
        let (created, deleted) =
            tokio::join!(admin.create_keyspace(creation), admin.delete_tenant(DeleteTenantRequest { name }));
        ensure!(created.is_ok() != deleted.is_ok(), "{created:?}, {deleted:?}");
    }
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_is_deleted_while_it_is_assigned_stays_with_no_user() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let admin = site.client.admin().latest();
    site.run("user create ann --no-password").await?;
    for attempt in 0..choose(20, 100) {
        let name = format!("role{attempt}");
        admin.save_role(SaveRoleRequest { name: name.clone(), create: true, ..Default::default() }).await?;
        let assignment = SaveUserRequest { name: "ann".into(), add_roles: vec![name.clone()], ..Default::default() };
        let (_, deleted) = tokio::join!(admin.save_user(assignment), admin.delete_role(DeleteRoleRequest { name }));
        deleted?;
        let users = admin.list_users(ListUsersRequest {}).await?.users;
        ensure!(matches!(users.as_slice(), [ann] if ann.roles.is_empty()), "{users:?}");
    }
    site.cluster.finish().await
}

/// A new `default` has the id of the previous one.
#[tokio::test(flavor = "multi_thread")]
async fn a_grant_does_not_pass_to_the_next_default_keyspace() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    let user = site.user("app", "default", &["read:default"]).await?;
    site.run("keyspace delete default --yes").await?;
    site.run("tenant create other").await?;
    wait::until("the name to be free", HANG_TIMEOUT, || site.run("keyspace create default --tenant other")).await?;
    site.run("put card 4111").await?;
    site.refuses(Some(&user), "get card", "may not").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_of_users_does_not_give_them_the_keyspace_of_another_tenant() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let directory = tempfile::tempdir()?;
    let endpoints = site.cluster.endpoints();
    let run = async |command: &str, code| {
        let command = command.replace("TARGET", &directory.path().display().to_string());
        kvctl::expect(&endpoints, &command.split(' ').collect::<Vec<_>>(), code).await
    };
    for command in [
        "tenant create first",
        "tenant create second",
        "keyspace create orders --tenant first",
        "backup create TARGET --users",
        "keyspace delete orders --yes",
        "keyspace create orders --tenant second",
    ] {
        run(command, 0).await?;
    }
    let refusal = run("backup restore TARGET --only orders --users", 1).await?.stderr;
    ensure!(refusal.contains("belongs to tenant second"), "{refusal}");
    run("backup restore TARGET --only orders", 0).await?;
    site.cluster.finish().await
}
