//! `kvctl backup verify`: reads all files of a backup and, with key files, decrypts them. It needs no cluster.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kv_backup::listing::{BackupSelector, chain, damaged_after, find};
use kv_backup::manifest::Manifest;
use kv_backup::progress::Progress;
use kv_backup::verify::verify;
use kv_backup::verify_keys::{CheckedArchive, ExportError, KeyFiles, check_archive, verify_backup};
use kv_client::latest::admin::Catalog;
use kv_client::tls::secret::{ClusterSecret, SecretError};
use kv_view::restore_needs::RestoreNeeds;
use serde_json::json;

use crate::commands::backup::target::{TargetArg, failed};
use crate::commands::security::tenant_keys::ask_passphrase;
use crate::context::{Context, trust};
use crate::io::exit::{Exit, Failure};

/// Arguments of `backup verify`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Backup ID, from `backup list`. Default: the latest
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Verify the latest backup that contains these keyspaces
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', conflicts_with = "backup")]
    only: Vec<String>,
    /// Also decrypt the backup and its archive, without the cluster, with a cluster secret or exported keys; repeatable
    #[arg(long, value_name = "FILE")]
    keys: Vec<PathBuf>,
    /// A file that contains the passphrase of exported keys; repeatable. Default: prompt for it
    #[arg(long, value_name = "FILE", requires = "keys")]
    passphrase_file: Vec<PathBuf>,
}

impl Context {
    pub(super) async fn verify_backup(&self, args: &VerifyArgs) -> Result<Exit, Failure> {
        let keys = (!args.keys.is_empty()).then(|| read_keys(args)).transpose()?.map(Arc::new);
        let target = self.open_target(&args.target, false)?;
        let progress = Progress::new(None);
        let keyspaces = self.chosen(&args.only)?;
        let wanted = BackupSelector {
            id: args.backup.as_deref(),
            keyspaces: &keyspaces,
            of_any_cluster: true,
            ..BackupSelector::default()
        };
        let manifest = find(&target, wanted).await.map_err(failed)?;
        let id = manifest.id.clone();
        let needs = needs(&manifest);
        let is_decrypted = keys.is_some() && needs.is_some();
        let verified = async {
            match &keys {
                Some(keys) => verify_backup(&target, &manifest, &keyspaces, keys, &progress).await?,
                None => verify(&target, &chain(&target, manifest.clone()).await?, |_| true, &progress).await?,
            }
            // The archive continues the latest backup.
            if args.backup.is_some() {
                return Ok(CheckedArchive::default());
            }
            check_archive(&target, &manifest, &keyspaces, keys.as_ref()).await
        };
        let CheckedArchive { is_archived: has_archive, mut warnings, .. } =
            self.with_progress(&progress, || "checked", verified).await.map_err(failed)?;
        if args.backup.is_none() {
            warnings.extend(damaged_after(&target, &id).await.map_err(failed)?);
        }
        warnings.extend(manifest.standby_warnings());
        let absent = keyspaces.iter().filter(|name| !manifest.keyspaces.contains_key(*name));
        warnings.extend(absent.map(|name| format!("backup {id} has no keyspace {name:?}")));
        let json = json!({
            "backup": id,
            "is_whole": true,
            "decrypted": is_decrypted,
            "archive_verified": has_archive,
            "warnings": warnings,
            "entries": progress.entries(),
            "bytes": progress.bytes(),
        });
        self.output.show(json, |_| {
            let archive = if has_archive { " with its archive" } else { "" };
            let part = if keyspaces.is_empty() { "all of it".to_owned() } else { keyspaces.join(", ") };
            let opens = if is_decrypted { format!(", and these key files decrypt {part}") } else { String::new() };
            let caveats: String = warnings.iter().flat_map(|warning| ["\n  - ", warning.as_str()]).collect();
            let but = if caveats.is_empty() { "" } else { ", but in a restore of the latest state:" };
            format!("backup {id} is intact{archive}{opens}{but}{caveats}")
        })?;
        if let Some(needs) = needs.filter(|_| !is_decrypted) {
            let later =
                if has_archive { "The archive may need later keys, which backup list -o json names. " } else { "" };
            self.output
                .note(&format!("{needs}\n{later}To test the keys, repeat this command with --keys FILE for each."));
        }
        Ok(Exit::Ok)
    }
}

fn needs(manifest: &Manifest) -> Option<String> {
    RestoreNeeds::of_backup(manifest.backup_key_ids(), manifest.encrypted_tenants(), &Catalog::default()).text()
}

fn read_keys(args: &VerifyArgs) -> Result<KeyFiles, Failure> {
    let passphrases = args.passphrase_file.iter().map(|file| trust::first_line(file)).collect::<Result<Vec<_>, _>>()?;
    let mut keys = KeyFiles::default();
    for path in &args.keys {
        let text = trust::text_of(path)?;
        let (exports, others): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| KeyFiles::is_export(line));
        for export in &exports {
            add_export(&mut keys, path, export, &passphrases)?;
        }
        match ClusterSecret::parse_all(&others.join("\n")) {
            Ok(secrets) => keys.add_secrets(&secrets),
            Err(SecretError::Empty) if !exports.is_empty() => {}
            Err(_) => {
                let why = format!("{} must hold only cluster secrets and exported keys, one per line", path.display());
                return Err(Failure::usage(why));
            }
        }
    }
    Ok(keys)
}

/// Tries each passphrase, or prompts for one if there are none.
fn add_export(keys: &mut KeyFiles, path: &Path, text: &str, passphrases: &[String]) -> Result<(), Failure> {
    let prompt = || ask_passphrase(&format!("Passphrase for {}: ", path.display()));
    let entered = passphrases.is_empty().then(prompt).transpose()?;
    let mut attempts = passphrases.iter().chain(&entered).map(|passphrase| keys.add_export(text, passphrase));
    let wrong = Err(ExportError::WrongPassphrase);
    let result = attempts.find(|attempt| *attempt != wrong).unwrap_or(wrong);
    result.map_err(|error| Failure::no("REFUSED", format!("{} {error}", path.display())))
}
