//! `kvctl cluster-secret`: generates a cluster secret, or prints the fingerprint or certificate of the CA derived from
//! one. Needs no running cluster.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use kv_client::tls::authority::Authority;
use kv_client::tls::secret::ClusterSecret;
use serde_json::json;

use crate::context::Context;
use crate::context::trust::secrets;
use crate::io::exit::{Exit, Failure};

/// Arguments of `cluster-secret`.
#[derive(Clone, Debug, Args)]
pub(crate) struct SecretArgs {
    /// Write the new secret to a file that only you can read
    #[arg(long, value_name = "FILE", conflicts_with = "show")]
    out: Option<PathBuf>,
    /// Print the CA fingerprint of this secret, for KV_TLS_CA
    #[arg(long, value_name = "FILE")]
    show: Option<PathBuf>,
    /// Print the CA certificate instead, for clients that need a PEM file
    #[arg(long, requires = "show")]
    certificate: bool,
}

/// Writes a secret to a new file that only its owner can read.
pub(crate) fn write_secret(path: &Path, secret: &str) -> Result<(), Failure> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| {
        file.write_all(format!("{secret}\n").as_bytes())?;
        file.sync_all()
    });
    written.map_err(|error| Failure::local("write", path, &error))
}

impl Context {
    /// Runs `cluster-secret`.
    pub(crate) fn cluster_secret(&self, args: &SecretArgs) -> Result<Exit, Failure> {
        let failed = |error: &dyn ToString| Failure::usage(error.to_string());
        let (secret, is_new) = match &args.show {
            Some(path) => (secrets(path)?.into_iter().next(), false),
            None => (Some(ClusterSecret::generate().map_err(|error| failed(&error))?), true),
        };
        let Some(secret) = secret else { return Err(Failure::usage("the file holds no secret")) };
        let authority = Authority::of(&secret).map_err(|error| failed(&error))?;
        let fingerprint = authority.fingerprint().to_string();
        if args.certificate {
            self.output.raw(authority.pem().as_bytes())?;
            return Ok(Exit::Ok);
        }
        if let Some(path) = &args.out {
            write_secret(path, &secret.reveal())?;
            let json = json!({ "file": path.display().to_string(), "fingerprint": fingerprint });
            self.output.show(json, |_| {
                format!(
                    "The secret is in {}. Copy it to every node (cluster_secret_file) and keep it \
                     private.\nClients trust the cluster with KV_TLS_CA={fingerprint}",
                    path.display()
                )
            })?;
            return Ok(Exit::Ok);
        }
        if is_new {
            self.output.show(json!({ "secret": secret.reveal(), "fingerprint": fingerprint }), |_| secret.reveal())?;
        } else {
            self.output.show(json!({ "fingerprint": fingerprint }), |_| fingerprint.clone())?;
        }
        Ok(Exit::Ok)
    }
}
