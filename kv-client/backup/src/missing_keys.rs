//! Names all the encryption keys that a cluster lacks for a restore, so that an operator can fetch them in one go.
//!
//! Invariants: this runs only after a restore was refused, and it reads few files: one per key owner of each backup, and
//! the first and last file of each keyspace's archive. A key that only other files use is found by the next attempt.
//!
//! Not here: checking key files without a cluster (`verify_keys`).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use kv_client::Client;
use kv_client::latest::access::Tenant;
use kv_keys::key::key_id;
use kv_proto::words;

use crate::encryption::key_files::{secret_named, tenant_keys_named};
use crate::encryption::tenants::DestinationTenants;
use crate::encryption::{Decryptor, decrypted};
use crate::error::{BackupError, Result};
use crate::listing::{baselines, chain, file};
use crate::part::Part;
use crate::selection::Selected;
use crate::target::Target;

const ADVICE: &str = "import a tenant's keys with `kvctl tenant keys import`; add a secret as the last line of every \
                      node's cluster_secret_file, or run `kvctl encryption import-keys`";

/// A file that shows whether the cluster has one key.
struct Sample<'a> {
    /// `None` if the file is encrypted with a backup key, or not at all.
    tenant: Option<&'a str>,
    is_baseline: bool,
    name: String,
}

/// The keyspaces of a restore, with their cluster and their files.
#[derive(Clone, Copy)]
pub(crate) struct KeyCheck<'a> {
    pub(crate) client: &'a Client,
    pub(crate) target: &'a Target,
    pub(crate) selected: &'a BTreeMap<String, Selected<'a>>,
}

impl<'a> KeyCheck<'a> {
    /// Awaits a step of the restore, which stops at its first problem. If the step is refused and several keys are
    /// missing, the error names them all.
    pub(crate) async fn explain<T>(self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let refusal = match step.await {
            Err(refusal @ BackupError::Refused { .. }) => refusal,
            other => return other,
        };
        // If the search fails, the refusal is still true.
        let missing = Vec::from_iter(Box::pin(self.missing()).await.unwrap_or_default());
        if missing.len() < 2 {
            return Err(refusal);
        }
        let why = format!("the restore needs keys that this cluster does not have: {}", words::list(&missing));
        Err(BackupError::refused(why, ADVICE))
    }

    async fn missing(self) -> Result<BTreeSet<String>> {
        let needed: Vec<&str> = self.selected.keys().filter_map(|name| self.tenant(name)).collect();
        let tenants = DestinationTenants::read(self.client, &needed).await?;
        let mut missing = BTreeSet::new();
        for name in needed {
            if tenants.find(name).is_none() {
                missing.insert(tenant_keys_named(name));
            }
        }
        for sample in self.samples().await? {
            // An import does not help an erased or unencrypted tenant, which has a refusal of its own.
            let may_lack_key = sample.tenant.is_none_or(|name| tenants.find(name).is_some_and(Tenant::has_keys));
            if may_lack_key {
                missing.extend(self.missing_for(&sample).await?);
            }
        }
        Ok(missing)
    }

    /// Returns the encrypted tenant of a keyspace.
    fn tenant(self, keyspace: &str) -> Option<&'a str> {
        self.selected.get(keyspace)?.backup.manifest.keyspaces.get(keyspace)?.sealed_for.as_deref()
    }

    async fn samples(self) -> Result<Vec<Sample<'a>>> {
        let baselines = baselines(self.target);
        let mut chains = BTreeMap::new();
        let mut sampled = BTreeSet::new();
        let mut samples = Vec::new();
        for (keyspace, Selected { backup, segments, .. }) in self.selected {
            let (tenant, is_baseline) = (self.tenant(keyspace), backup.is_baseline);
            let manifests = match chains.entry(backup.key()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(vacant) => {
                    let location = if is_baseline { &baselines } else { self.target };
                    vacant.insert(chain(location, backup.manifest.clone()).await?)
                }
            };
            for manifest in manifests {
                let own = manifest.keyspaces.get(keyspace);
                let own = own.filter(|own| own.is_encrypted() && own.sealed_for.as_deref() == tenant);
                let Some(smallest) = own.and_then(|own| own.parts.iter().min_by_key(|part| part.entries)) else {
                    continue;
                };
                if sampled.insert((is_baseline, manifest.id.clone(), tenant)) {
                    samples.push(Sample { tenant, is_baseline, name: file(&manifest.id, &smallest.file) });
                }
            }
            let mut archived = segments.iter().flatten();
            let ends = [archived.next(), archived.next_back()].into_iter().flatten();
            samples.extend(ends.map(|name| Sample { tenant, is_baseline: false, name: name.clone() }));
        }
        Ok(samples)
    }

    /// Returns the name of a file's key if the cluster lacks that key. The restore itself reports a damaged file.
    async fn missing_for(self, &Sample { tenant, is_baseline, ref name }: &Sample<'_>) -> Result<Option<String>> {
        let baselines = baselines(self.target);
        let bytes = if is_baseline { &baselines } else { self.target }.read_if_there(name).await?;
        let Some(part) = bytes.and_then(|bytes| Part::read(&bytes).ok()) else { return Ok(None) };
        let Some(id) = part.key_header().and_then(|header| key_id(&header.wrapped_key)) else { return Ok(None) };
        let decryptor = Decryptor::new(self.client.admin().latest(), tenant);
        let is_missing = matches!(decrypted(Some(&decryptor), name, part).await, Err(BackupError::Refused { .. }));
        Ok(is_missing.then(|| tenant.map_or_else(|| secret_named(id), tenant_keys_named)))
    }
}
