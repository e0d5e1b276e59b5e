//! Another cluster beside the one that a command is of: where it is, whom to trust there, and who to be.
//!
//! Invariants: nothing that names or opens the one cluster is shown to the other.

use std::path::PathBuf;

use kv_mirror::pair::Site;
use kv_proto::address;

use crate::context::options::Global;
use crate::context::trust::{self, SecretUse};
use crate::context::{Context, client};
use crate::io::exit::Failure;

/// The cluster that is followed.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SourceArgs {
    /// Addresses of nodes of the cluster that is followed; any of them will do
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', required_unless_present = "from_context")]
    from: Vec<String>,
    /// Whom to trust there, as --tls-ca says of this cluster
    #[arg(long, value_name = "FILE|SHA256,...")]
    from_tls_ca: Option<String>,
    /// The file with its secret: whoever has it may do everything there
    #[arg(long, value_name = "FILE")]
    from_cluster_secret: Option<PathBuf>,
    /// A file with a key or a token of a user there
    #[arg(long, value_name = "FILE", conflicts_with = "from_cluster_secret")]
    from_token: Option<PathBuf>,
    /// A login there that was kept by `kvctl login`
    #[arg(long, value_name = "NAME", conflicts_with_all = ["from_token", "from_cluster_secret"])]
    from_context: Option<String>,
}

impl Context {
    /// The cluster that is followed.
    pub(crate) fn source(&self, args: &SourceArgs) -> Result<Site, Failure> {
        let mut global = Global {
            endpoints: args.from.clone(),
            names_endpoints: !args.from.is_empty(),
            cluster_id: None,
            tls_ca: args.from_tls_ca.clone(),
            cluster_secret: args.from_cluster_secret.clone(),
            secret_use: SecretUse::Identity,
            user: None,
            context: args.from_context.clone(),
            ..self.global.clone()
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
