//! Users with passwords, and the errors that their calls get.

use std::fmt::Debug;

use anyhow::{Result, ensure};
use kv_proto::pb::access::v1::SaveUserRequest;
use kv_tests::cluster::Cluster;
use kv_workloads::etcd::{EtcdClient, pb};
use tonic::{Code, Status};

use super::support::run;

pub(super) const PASSWORD: &str = "correct horse";

pub(super) async fn save_user(cluster: &Cluster, name: &str, change: SaveUserRequest) -> Result<()> {
    cluster.client().await?.admin().latest().save_user(SaveUserRequest { name: name.into(), ..change }).await?;
    Ok(())
}

/// Creates a user with [`PASSWORD`], and a role of the same name with these grants.
pub(super) async fn create_user(cluster: &Cluster, name: &str, grants: &[&str]) -> Result<()> {
    run(cluster, &format!("role create {name} --grant {}", grants.join(" --grant ")), 0).await?;
    let password = Some(PASSWORD.to_owned());
    let user = SaveUserRequest { create: true, password, add_roles: vec![name.into()], ..Default::default() };
    save_user(cluster, name, user).await
}

pub(super) async fn token(etcd: &EtcdClient, name: &str, password: &str) -> Result<String, Status> {
    Ok(etcd.call(pb::AuthenticateRequest { name: name.into(), password: password.into() }).await?.token)
}

/// Returns a client on the same connection that sends a new token of this user.
pub(super) async fn log_in(etcd: &EtcdClient, name: &str) -> Result<EtcdClient> {
    etcd.clone().with_metadata("token", &token(etcd, name, PASSWORD).await?)
}

pub(super) fn fails<T: Debug>(result: Result<T, Status>, code: Code, text: &str) -> Result<()> {
    let is_expected = result.as_ref().is_err_and(|status| (status.code(), status.message()) == (code, text));
    ensure!(is_expected, "expected {code:?} with {text:?}, not {result:?}");
    Ok(())
}
