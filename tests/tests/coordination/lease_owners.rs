//! Authorization of leases, locks and consumers.
//!
//! A lease belongs to the user that created it. A role with a key prefix can use leases, locks and consumers without
//! further grants, and other roles can neither read nor change them. A grant on `lease:` ends no lease with keys that
//! its user may not write. A lease outlasts a lost grant, but a lock does not. A restore brings back no lease or lock.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::connection::Credentials;
use kv_client::latest::ServiceError;
use kv_client::latest::access::{
    CreateKeyRequest, DeleteUserRequest, NamedGrant, SaveRoleRequest, SaveTenantRequest, SaveUserRequest, Verb,
};
use kv_client::{Client, Keyspace};
use kv_proto::ids::LeaseId;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{RequestHeader, ScanRequest};
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};

/// A TTL with which no lease expires during a test.
const HOUR: Duration = Duration::from_secs(3600);

/// An encrypted keyspace of several shards.
const KEYSPACE: &str = "apps";

fn read_write(prefix: &'static str) -> NamedGrant {
    let verbs = vec![i32::from(Verb::Read), i32::from(Verb::Write)];
    NamedGrant { verbs, keyspace: KEYSPACE.into(), prefix: prefix.into() }
}

/// Creates a role that reads and writes these prefixes, and a user of the same name.
async fn application(cluster: &Cluster, name: &str, prefixes: &[&'static str]) -> Result<Keyspace> {
    let add = prefixes.iter().copied().map(read_write).collect();
    let role = SaveRoleRequest { name: name.into(), create: true, add, remove: vec![] };
    cluster.client().await?.admin().latest().save_role(role).await?;
    user(cluster, name).await
}

/// Creates a user with the role of its name, and connects with an API key.
async fn user(cluster: &Cluster, name: &str) -> Result<Keyspace> {
    let admin = cluster.client().await?.admin().latest();
    let user = SaveUserRequest { name: name.into(), create: true, add_roles: vec![name.into()], ..Default::default() };
    admin.save_user(user).await?;
    let key = admin.create_key(CreateKeyRequest { user: name.into(), ..Default::default() }).await?.key;
    let tls = cluster.secured().context("a secure cluster")?.anonymous_connector()?;
    let connect = |endpoints: Vec<String>| {
        let client = Client::builder().endpoints(endpoints).timeout(limit(Duration::from_secs(5)));
        anyhow::Ok(client.tls(tls.clone()).credentials(Credentials::bearer(&key)).build_lazy()?.keyspace(KEYSPACE))
    };
    for endpoint in cluster.endpoints() {
        let keyspace = connect(vec![endpoint])?;
        wait::until("a node to know the user", HANG_TIMEOUT, || async { Ok(keyspace.routes().await?) }).await?;
    }
    connect(cluster.endpoints())
}

fn is_denied<T>(result: Result<T, kv_client::Error>) -> bool {
    let error = result.err().and_then(|error| Some(error.service()?.latest().error));
    matches!(error, Some(ServiceError::PermissionDenied { .. }))
}

async fn listed(keyspace: &Keyspace) -> Result<Vec<LeaseId>> {
    let mut leases: Vec<LeaseId> = keyspace.leases().await?.iter().map(|lease| lease.id).collect();
    leases.sort();
    Ok(leases)
}

/// Tries every kind of write that would end a lease that is not the caller's. `prefix` is one that the caller may
/// write.
async fn cannot_change(caller: &Keyspace, prefix: &str, lease: LeaseId) -> Result<()> {
    let key = lease.key();
    ensure!(is_denied(caller.revoke_lease(lease).await));
    ensure!(is_denied(caller.expire(&key, Duration::from_millis(1)).await));
    ensure!(is_denied(caller.put(&key, "mine").await));
    ensure!(is_denied(caller.compare_and_set(&key).expect_absent().set("mine").await));
    let own_keys = || (0..16).map(|number| format!("{prefix}across/{number}"));
    let across_shards = || own_keys().fold(caller.batch(), |batch, key| batch.put(key, "x"));
    ensure!(is_denied(across_shards().delete(&key).await));
    ensure!(is_denied(
        across_shards().require_exists(format!("{prefix}none")).otherwise(caller.batch().delete(&key)).await
    ));
    ensure!(caller.batch_get(own_keys()).await?.iter().all(Option::is_none), "a denied transaction was applied");
    Ok(())
}

async fn leases_are_private(web: &Keyspace, billing: &Keyspace, operator: &Keyspace) -> Result<LeaseId> {
    let lease = billing.lease(HOUR).await?;
    let foreign = lease.id();
    billing.put("billing/leader", "me").lease(foreign).await?;
    ensure!(lease.guard(billing.batch()).put("billing/guarded", "x").await?.applied());
    ensure!(billing.renew_lease(foreign).await? == Some(HOUR));
    // An administrator's renewal does not take the lease from its owner.
    ensure!(operator.renew_lease(foreign).await? == Some(HOUR));

    cannot_change(web, "web/", foreign).await?;
    ensure!(is_denied(web.renew_lease(foreign).await));
    ensure!(is_denied(web.get(foreign.key()).await));
    ensure!(is_denied(web.batch_get([foreign.key()]).await));
    ensure!(is_denied(web.batch().require_absent(foreign.key()).put("web/probe", "x").await));
    ensure!(is_denied(web.watch().prefix("lease:").await));
    ensure!(is_denied(web.put("web/attached", "x").lease(foreign).await));
    ensure!(is_denied(web.put(LeaseId(7).key(), "data outside of the prefix").await));

    let mut own = Vec::new();
    for _ in 0..6 {
        own.push(web.lease(HOUR).grant().await?);
    }
    own.sort();
    ensure!(listed(web).await? == own && listed(billing).await? == [foreign] && listed(operator).await?.len() == 7);
    let paged: Vec<_> = web.scan().prefix("lease:").page_size(1).stream().try_collect().await?;
    ensure!(paged.len() == own.len(), "{paged:?}");

    ensure!(billing.get("billing/leader").await?.is_some());
    lease.revoke().await?;
    wait::until("the key of a revoked lease to be deleted", HANG_TIMEOUT, || async {
        ensure!(billing.get("billing/leader").await?.is_none());
        Ok(())
    })
    .await?;
    own.pop().context("a lease")
}

async fn locks_and_consumers_are_named_under_the_prefix(web: &Keyspace, billing: &Keyspace) -> Result<()> {
    let lock = web.lock("web/report").ttl(HOUR).await?;
    ensure!(lock.guard(web.batch()).put("web/report", "x").await?.applied());
    let waiter = web.lock("web/report").ttl(HOUR);
    let release = async {
        wait::until("a second claim", HANG_TIMEOUT, || async {
            ensure!(web.lock("web/report").claims().await?.len() == 2);
            Ok(())
        })
        .await?;
        anyhow::Ok(lock.release().await?)
    };
    let (next, released) = tokio::join!(waiter.into_future(), release);
    released?;
    next?.release().await?;
    ensure!(is_denied(billing.lock("web/report").await) && is_denied(billing.lock("web/report").claims().await));
    ensure!(is_denied(web.lock("report").await));

    let mails = web.consumer("web/mails").prefix("web/order/").parts(2).lease(HOUR).await?;
    web.put("web/order/1", "x").await?;
    let delivery = tokio::time::timeout(HANG_TIMEOUT, mails.next()).await??;
    ensure!(delivery.events().len() == 1);
    delivery.acknowledge().await?;
    ensure!(web.consumers().await?.len() == 1 && billing.consumers().await?.is_empty());
    ensure!(is_denied(billing.consumer("web/mails").reset().await));
    ensure!(is_denied(billing.consumer("billing/spy").prefix("web/").await));
    mails.leave().await;
    ensure!(web.consumer("web/mails").delete().await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_role_has_leases_locks_and_consumers_that_other_roles_cannot_access() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure()).await?;
    let client = cluster.client().await?;
    let admin = client.admin().latest();
    admin
        .save_tenant(SaveTenantRequest { name: "acme".into(), create: true, sealed: true, ..Default::default() })
        .await?;
    let request =
        CreateKeyspaceRequest { name: KEYSPACE.into(), tenant: "acme".into(), shards: 3, ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await?;
    let operator = client.keyspace(KEYSPACE);
    let web = application(&cluster, "web", &["web/"]).await?;
    let billing = application(&cluster, "billing", &["billing/"]).await?;

    let of_web = leases_are_private(&web, &billing, &operator).await?;
    locks_and_consumers_are_named_under_the_prefix(&web, &billing).await?;

    // A user that is created again under the same name is another user.
    admin.delete_user(DeleteUserRequest { name: "web".into() }).await?;
    let web = user(&cluster, "web").await?;
    ensure!(is_denied(web.revoke_lease(of_web).await) && listed(&web).await?.is_empty());
    ensure!(operator.revoke_lease(of_web).await?);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_on_lease_keys_cannot_revoke_a_lease_with_unwritable_keys() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let request = CreateKeyspaceRequest { name: KEYSPACE.into(), shards: 2, replicas: 1, ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await?;
    let web = application(&cluster, "web", &["web/", "lease:"]).await?;
    let billing = application(&cluster, "billing", &["billing/", "lease:"]).await?;
    let everything = application(&cluster, "everything", &[""]).await?;
    let of_billing = billing.lease(HOUR).grant().await?;
    let of_operator = cluster.client().await?.keyspace(KEYSPACE).lease(HOUR).grant().await?;

    // An anonymous client's lease has no owner, like one from before the upgrade.
    let endpoints = cluster.endpoints();
    kvctl::expect(&endpoints, &["security", "open"], 0).await?;
    let tls = cluster.secured().context("a secure cluster")?.anonymous_connector()?;
    let anonymous = Client::builder().endpoints(cluster.endpoints()).timeout(HANG_TIMEOUT).tls(tls).build_lazy()?;
    let unowned = anonymous.keyspace(KEYSPACE).lease(HOUR).grant().await?;
    ensure!(anonymous.keyspace(KEYSPACE).renew_lease(of_billing).await?.is_some());
    cluster.node_mut(1).kill().await?;
    cluster.restart(1).await?;
    cluster.ready().await?;

    cannot_change(&web, "web/", of_billing).await?;
    ensure!(is_denied(web.revoke_lease(of_operator).await));
    ensure!(listed(&web).await?.len() == 3, "the grant to read all leases is gone");
    ensure!(web.renew_lease(unowned).await?.is_some() && billing.revoke_lease(unowned).await?);
    web.put("lease:notes", "an ordinary key").await?;

    // A sidecar keeps the leases of other users alive, and a second user of an application shares its leases.
    let sidecar = application(&cluster, "sidecar", &["lease:"]).await?;
    ensure!(sidecar.renew_lease(of_billing).await?.is_some() && sidecar.renew_lease(of_operator).await?.is_some());
    ensure!(is_denied(sidecar.revoke_lease(of_billing).await));
    let second = application(&cluster, "second", &["web/", "lease:"]).await?;
    let shared = [web.lease(HOUR).grant().await?, web.lease(HOUR).grant().await?];
    second.put("web/session", "x").lease(shared[0]).await?;
    ensure!(second.renew_lease(shared[0]).await?.is_some() && second.revoke_lease(shared[0]).await?);
    let across_shards = || (0..16).fold(second.batch(), |batch, number| batch.put(format!("web/{number}"), "x"));
    ensure!(is_denied(across_shards().delete(shared[1].key()).delete(of_billing.key()).await));
    ensure!(across_shards().delete(shared[1].key()).await?.applied() && web.renew_lease(shared[1]).await?.is_none());

    ensure!(billing.renew_lease(of_billing).await?.is_some() && everything.revoke_lease(of_billing).await?);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_grant_ends_locks_and_leaves_a_lease_only_the_keys_that_it_had() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let request = CreateKeyspaceRequest { name: KEYSPACE.into(), shards: 2, replicas: 1, ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await?;
    let client = cluster.client().await?;
    let operator = client.keyspace(KEYSPACE);
    let web = application(&cluster, "web", &["web/", "jobs/"]).await?;
    let jobs = application(&cluster, "jobs", &["jobs/"]).await?;
    let lease = web.lease(HOUR).grant().await?;
    // The hash tag keeps these keys in one shard, which deletes all its keys of a lease together.
    web.put("jobs/{a}/kept", "x").lease(lease).await?;
    jobs.put("jobs/{a}/overwritten", "x").lease(lease).await?;
    // The owner could never write this key.
    operator.put("assignments/{a}", "x").lease(lease).await?;
    let lock = web.lock("jobs/report").ttl(Duration::from_secs(2)).await?;

    let role = SaveRoleRequest { name: "web".into(), create: false, add: vec![], remove: vec![read_write("jobs/")] };
    client.admin().latest().save_role(role).await?;
    wait::until("the node to know that the grant is gone", HANG_TIMEOUT, || async {
        ensure!(is_denied(web.get("jobs/{a}/kept").await));
        Ok(())
    })
    .await?;
    ensure!(is_denied(web.put("jobs/new", "x").lease(lease).await));
    ensure!(is_denied(jobs.put("jobs/new", "x").lease(lease).await));
    let next = tokio::time::timeout(HANG_TIMEOUT, jobs.lock("jobs/report").ttl(HOUR).into_future()).await??;
    ensure!(next.token() > lock.token());
    next.release().await?;

    ensure!(web.renew_lease(lease).await? == Some(HOUR));
    ensure!(operator.batch_get(["jobs/{a}/kept", "assignments/{a}"]).await?.iter().all(Option::is_some));
    jobs.put("jobs/{a}/overwritten", "y").await?;
    ensure!(web.revoke_lease(lease).await?);
    wait::until("the keys of the revoked lease to be deleted", HANG_TIMEOUT, || async {
        ensure!(operator.batch_get(["jobs/{a}/kept", "assignments/{a}"]).await?.iter().all(Option::is_none));
        Ok(())
    })
    .await?;
    ensure!(jobs.get("jobs/{a}/overwritten").await?.is_some(), "an overwritten key ended with the lease");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_keyspace_has_no_leases_and_its_locks_are_free() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("backups").display().to_string();
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let client = cluster.client().await?;
    let lease = client.lease(HOUR).grant().await?;
    let lock = client.lock("report").ttl(HOUR).await?;
    client.put("lasting", "x").await?;

    kvctl::expect(&cluster.endpoints(), &["backup", "create", &target], 0).await?;
    kvctl::expect(
        &cluster.endpoints(),
        &["backup", "restore", &target, "--only", "default", "--rename", "default=copy"],
        0,
    )
    .await?;
    let copy = client.keyspace("copy");
    ensure!(copy.get("lasting").await?.is_some());
    ensure!(copy.get(lease.key()).await?.is_none(), "a lease was restored");
    ensure!(copy.lock("report").claims().await?.is_empty(), "a lock was restored as held");
    lock.release().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_and_reverse_scans_of_leases_include_only_those_of_the_caller() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let request = CreateKeyspaceRequest {
        name: KEYSPACE.into(),
        kind: KeyspaceKind::Range.into(),
        shards: 2,
        split_keys: vec!["lease:8".into()],
        ..Default::default()
    };
    cluster.admin().await?.create_keyspace(request).await?;
    let web = application(&cluster, "web", &["web/"]).await?;
    let billing = application(&cluster, "billing", &["billing/"]).await?;
    let mut own = Vec::new();
    for _ in 0..6 {
        own.push(web.lease(HOUR).grant().await?.key());
        billing.lease(HOUR).grant().await?;
    }
    own.sort();
    let leases = || web.scan().prefix("lease:").page_size(1);
    ensure!(leases().count().await? == 6);
    let found: Vec<_> = leases().reverse().stream().try_collect().await?;
    ensure!(found.iter().map(|entry| &entry.key).eq(own.iter().rev()), "{found:?}");

    // The range of a page must not name the next lease, which may be another user's.
    let request = CreateKeyRequest { user: "web".into(), ..Default::default() };
    let key = cluster.client().await?.admin().latest().create_key(request).await?.key;
    let tls = cluster.secured().context("a secure cluster")?.anonymous_connector()?;
    let mut kv = KvServiceClient::new(raw::tls_channel(&cluster.node(1).address(), &tls).await?);
    let header = raw::header().map(|header| RequestHeader { keyspace: KEYSPACE.into(), ..header });
    let mut scan = ScanRequest { header, prefix: "lease:".into(), page_size: 1, ..Default::default() };
    loop {
        let mut request = tonic::Request::new(scan.clone());
        request.metadata_mut().insert("authorization", format!("Bearer {key}").parse()?);
        let page = kv.scan(request).await?.into_inner();
        if page.cursor.is_empty() {
            break;
        }
        let (entry, covered) = page.entries.first().zip(page.covered.as_ref()).context("a page without a range")?;
        ensure!(covered.end.ends_with(&[&entry.key[..], b"\0"].concat()), "{page:?}");
        scan.cursor = page.cursor;
    }
    cluster.finish().await
}
