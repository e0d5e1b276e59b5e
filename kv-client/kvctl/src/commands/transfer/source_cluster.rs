//! The `--from*` options of `kvctl replicate`: the endpoints, CA and credentials of the other cluster. That
//! is the primary, except in the abort of a switchover.
//!
//! Invariants: the ID and credentials of one cluster are never sent to the other.

use std::path::PathBuf;

use kv_mirror::pair::Site;
use kv_proto::address;

use crate::context::options::{CompressionArg, GlobalOptions, SecretUse};
use crate::context::trust;
use crate::context::{Context, client};
use crate::io::exit::Failure;

/// Connection options for the primary cluster.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SourceArgs {
    /// Addresses of one or more nodes of the primary cluster
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', required_unless_present = "from_context")]
    from: Vec<String>,
    /// CA of the other cluster, in the format of --tls-ca
    #[arg(long, value_name = "FILE|SHA256,...")]
    from_tls_ca: Option<String>,
    /// File with the other cluster's secret, which grants all permissions
    #[arg(long, value_name = "FILE")]
    from_cluster_secret: Option<PathBuf>,
    /// File with an API key or token for the other cluster
    #[arg(long, value_name = "FILE", conflicts_with = "from_cluster_secret")]
    from_token: Option<PathBuf>,
    /// A login to the other cluster, saved by `kvctl login`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["from_token", "from_cluster_secret"])]
    from_context: Option<String>,
}

impl Context {
    /// Returns the global options with compression on by default, because one of the clusters is usually far away.
    pub(crate) fn replication_options(&self) -> GlobalOptions {
        GlobalOptions { compression: self.global.compression.or(Some(CompressionArg::Zstd)), ..self.global.clone() }
    }

    /// Creates a client for the other cluster. Unless `args` names it, its nodes are at `address`.
    pub(crate) fn source_or(&self, args: &SourceArgs, address: &str) -> Result<Site, Failure> {
        if args.from.is_empty() && args.from_context.is_none() {
            return self.source(&SourceArgs { from: address.split(',').map(str::to_owned).collect(), ..args.clone() });
        }
        self.source(args)
    }

    /// Creates a client for the primary cluster.
    pub(crate) fn source(&self, args: &SourceArgs) -> Result<Site, Failure> {
        let mut global = GlobalOptions {
            endpoints: args.from.clone(),
            names_endpoints: !args.from.is_empty(),
            cluster_id: None,
            tls_ca: args.from_tls_ca.clone(),
            cluster_secret: args.from_cluster_secret.clone(),
            secret_use: SecretUse::Identity,
            user: None,
            context: args.from_context.clone(),
            ..self.replication_options()
        };
        let known = trust::login(&global)?;
        if let Some(known) = known.as_ref().filter(|_| args.from.is_empty()) {
            global.endpoints.clone_from(&known.endpoints);
        }
        let endpoints = address::list(global.endpoints.iter().map(String::as_str));
        global.endpoints = endpoints.map_err(|fault| Failure::usage(format!("--from {fault}")))?;
        let tls = trust::connector(&global, known.as_ref())?;
        let credentials = trust::bearer(args.from_token.as_deref(), known.as_ref())?;
        Ok(Site { client: client(&global, &tls, credentials)?, address: global.endpoints.join(",") })
    }
}
