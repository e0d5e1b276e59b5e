//! Starts the kv cluster under test and creates its clients, with TLS and an API key if the cluster is secure.
//!
//! Not here: running workloads (versus).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::connection::Credentials;
use kv_client::latest::access::{
    CreateKeyRequest, NamedGrant, SaveRoleRequest, SaveTenantRequest, SaveUserRequest, Verb,
};
use kv_client::latest::admin::CreateKeyspaceRequest;
use kv_client::{Client, Consistency};
use kv_load::ClusterTarget;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;

use crate::shapes::Keyspace;
use crate::unary_client::UnaryTarget;

/// Equal to the etcd client's timeout.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// The cluster's security mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Guard {
    /// No TLS and no authentication (alias: `open`).
    #[default]
    #[value(alias = "open")]
    Insecure,
    /// TLS and API keys (alias: `closed`).
    #[value(alias = "closed")]
    Secure,
    /// TLS, API keys and encryption at rest (alias: `sealed`).
    #[value(alias = "sealed")]
    Encrypted,
}

/// A running kv cluster and its client credentials.
pub(crate) struct KvCluster {
    pub(crate) cluster: Cluster,
    guard: Guard,
    credentials: Credentials,
}

/// Returns the lines of a node's configuration file. Fails if the user's `lines` repeat one of the benchmark's `own`.
pub(crate) fn with_own_lines(lines: &[String], own: &[String]) -> Result<Vec<String>> {
    for name in own.iter().filter_map(|line| line.split(' ').next()) {
        let is_set = lines.iter().any(|line| line.trim_start().starts_with(name));
        ensure!(!is_set, "this benchmark sets {name} itself: leave it out of --set");
    }
    Ok([lines, own].concat())
}

impl KvCluster {
    /// Starts a cluster in the given security mode.
    pub(crate) async fn start(settings: Settings, guard: Guard) -> Result<Self> {
        if guard == Guard::Insecure {
            return Ok(Self { cluster: Cluster::start(settings).await?, guard, credentials: Credentials::default() });
        }
        let cluster = Cluster::start(settings.secure()).await?;
        let admin = cluster.client().await?.admin().latest();
        let name = "load".to_owned();
        let verbs = vec![Verb::Read.into(), Verb::Write.into()];
        let add = vec![NamedGrant { verbs, ..NamedGrant::default() }];
        admin.save_role(SaveRoleRequest { name: name.clone(), create: true, add, remove: Vec::new() }).await?;
        let add_roles = vec![name.clone()];
        let user = SaveUserRequest { name: name.clone(), create: true, add_roles, ..SaveUserRequest::default() };
        admin.save_user(user).await?;
        let key = admin.create_key(CreateKeyRequest { user: name.clone(), ..CreateKeyRequest::default() }).await?.key;
        if guard == Guard::Encrypted {
            let tenant = SaveTenantRequest { name: name.clone(), create: true, sealed: true, ..Default::default() };
            admin.save_tenant(tenant).await?;
            let keyspace = CreateKeyspaceRequest { name: "sealed".to_owned(), tenant: name, ..Default::default() };
            admin.create_keyspace(keyspace).await?;
        }
        Ok(Self { cluster, guard, credentials: Credentials::bearer(key) })
    }

    /// Returns a load target with its own client, which has one connection per node.
    pub(crate) fn target(&self, keyspace: Keyspace, stale: bool) -> Result<ClusterTarget> {
        let mut client = Client::builder().endpoints(self.cluster.endpoints()).timeout(CLIENT_TIMEOUT);
        if self.guard != Guard::Insecure {
            let tls =
                self.cluster.secured().context("the secure cluster has no TLS configuration")?.anonymous_connector()?;
            client = client.tls(tls).credentials(self.credentials.clone());
        }
        let consistency = if stale { Consistency::Stale { max: Duration::ZERO } } else { Consistency::Linearizable };
        Ok(ClusterTarget::new(client.build_lazy()?.keyspace(self.name_of(keyspace)), consistency))
    }

    /// Opens this many connections to the leader of the keyspace's first shard. In a secure cluster, they have the
    /// operator's certificate.
    pub(crate) async fn separate_targets(&self, keyspace: Keyspace, count: usize) -> Result<Vec<UnaryTarget>> {
        let name = self.name_of(keyspace);
        let mut admin = self.cluster.admin().await?;
        let shard = *admin.shard_ids(name).await?.first().context("the keyspace has no shard")?;
        let leader = self.cluster.node(usize::try_from(admin.leader(shard).await?)?).address();
        let mut targets = Vec::new();
        for _ in 0..count {
            targets.push(UnaryTarget::connect(&leader, name).await?);
        }
        Ok(targets)
    }

    fn name_of(&self, keyspace: Keyspace) -> &'static str {
        match (self.guard, keyspace) {
            (Guard::Encrypted, Keyspace::Default) => "sealed",
            (Guard::Insecure | Guard::Secure | Guard::Encrypted, keyspace) => keyspace.name(),
        }
    }
}
