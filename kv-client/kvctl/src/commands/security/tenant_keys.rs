//! `kvctl tenant keys`: exports and imports an encrypted tenant's keys as a passphrase-protected file.
//! `kvctl encryption` does the same with the backup keys.
//!
//! Not here: encrypting and decrypting that file, which the node does.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use kv_client::latest::access::{ExportTenantKeysRequest, ImportTenantKeysRequest};
use serde_json::json;

use crate::commands::security::cluster_secret;
use crate::context::Context;
use crate::context::trust;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::password;

/// Subcommands of `tenant keys`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum KeysCommand {
    /// Export a tenant's encryption keys to a new file; store it apart from backups, and destroy it when you erase the
    /// tenant
    Export {
        /// The tenant's name
        name: String,
        /// The file to create; only you can read it
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArg,
    },
    /// Import encryption keys, creating the tenant if it does not exist
    Import {
        /// A file written by `tenant keys export`
        file: PathBuf,
        #[command(flatten)]
        passphrase: PassphraseArg,
    },
}

/// The source of the file's passphrase.
#[derive(Clone, Debug, Args)]
pub(crate) struct PassphraseArg {
    /// A file that contains the passphrase. Default: prompt for it
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseArg {
    fn get(&self, is_new: bool) -> Result<String, Failure> {
        if let Some(file) = &self.passphrase_file {
            return trust::first_line(file);
        }
        let passphrase = ask_passphrase("Passphrase: ")?;
        if is_new && password::ask("Repeat the passphrase: ")? != passphrase {
            return Err(Failure::usage("the two passphrases differ: nothing was written"));
        }
        Ok(passphrase)
    }
}

/// Prompts for the passphrase of exported keys.
pub(crate) fn ask_passphrase(prompt: &str) -> Result<String, Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage("there is no terminal to ask for the passphrase: pass --passphrase-file"));
    }
    password::ask(prompt)
}

/// Checks that a new file can be written, before the cluster records that the keys were exported.
fn check_writable(file: &Path) -> Result<(), Failure> {
    cluster_secret::write_secret(file, "")?;
    std::fs::remove_file(file).map_err(|error| Failure::local("write", file, &error))
}

impl Context {
    /// Runs `tenant keys`.
    pub(crate) async fn tenant_keys(&self, command: &KeysCommand) -> Result<Exit, Failure> {
        match command {
            KeysCommand::Export { name, file, passphrase } => self.export_keys(name, file, passphrase).await,
            KeysCommand::Import { file, passphrase } => self.import_keys(file, passphrase).await,
        }
    }

    /// Exports the keys of a tenant, or the backup keys if `name` is empty.
    pub(super) async fn export_keys(
        &self,
        name: &str,
        file: &Path,
        passphrase: &PassphraseArg,
    ) -> Result<Exit, Failure> {
        trust::check_secured(&self.global)?;
        check_writable(file)?;
        let request = ExportTenantKeysRequest { name: name.to_owned(), passphrase: passphrase.get(true)? };
        let subject = subject(name);
        let exported = self.admin().export_tenant_keys(request).await;
        let keys = exported.map_err(|error| error.read(&format!("export the {subject}")))?.keys;
        cluster_secret::write_secret(file, &keys)?;
        let shown = file.display().to_string();
        self.output.show(json!({ "tenant": name, "file": shown }), |_| {
            let advice = if name.is_empty() {
                "export again after rotating the cluster secret"
            } else {
                "export again after `kvctl tenant rotate`. Destroy it when you erase the tenant"
            };
            format!("The {subject} are in {shown}. Keep it apart from backups, and {advice}.")
        })?;
        Ok(Exit::Ok)
    }

    pub(super) async fn import_keys(&self, file: &Path, passphrase: &PassphraseArg) -> Result<Exit, Failure> {
        trust::check_secured(&self.global)?;
        let request = ImportTenantKeysRequest { keys: trust::first_line(file)?, passphrase: passphrase.get(false)? };
        let imported = self.write("import the keys", self.admin().import_tenant_keys(request)).await?;
        self.note_unreached(&imported.unreached_node_ids);
        let tenant = imported.tenant.unwrap_or_default();
        let json = json!({ "tenant": tenant.name, "keys": tenant.key_ids });
        self.output.show(json, |_| format!("imported the {}", subject(&tenant.name)))?;
        Ok(Exit::Ok)
    }
}

fn subject(tenant: &str) -> String {
    if tenant.is_empty() { "backup keys".to_owned() } else { format!("keys of tenant {tenant}") }
}
