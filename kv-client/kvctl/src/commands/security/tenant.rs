//! `kvctl tenant`: manages tenants, which are groups of keyspaces with shared quotas and, optionally, their own
//! encryption keys.

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use kv_client::latest::access::{
    DeleteTenantRequest, EraseTenantRequest, EraseTenantResponse, ListTenantsRequest, RotateTenantKeyRequest,
    SaveTenantRequest, Tenant, TenantListing,
};
use kv_view::access::{DeletedTenantView, ErasureView, TenantView};
use kv_view::human;
use serde_json::json;

use crate::commands::security::tenant_keys::KeysCommand;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;

/// Subcommands of `tenant`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TenantCommand {
    /// List tenants, their usage, and the kept keys of deleted ones
    #[command(visible_alias = "ls")]
    List,
    /// Create a tenant; add keyspaces to it with `keyspace create --tenant` or `keyspace update --tenant`
    Create {
        /// Tenant name
        name: String,
        #[command(flatten)]
        limits: QuotaArgs,
        /// Encrypt the tenant's values at rest with its own keys, in logs, data files, snapshots and backups; cannot be
        /// changed later
        #[arg(long, visible_alias = "sealed")]
        encrypted: bool,
    },
    /// Change a tenant's quotas
    Update {
        /// Tenant name
        name: String,
        #[command(flatten)]
        limits: QuotaArgs,
    },
    /// Rotate the encryption key; later writes use the new key
    Rotate {
        /// Tenant name
        name: String,
    },
    /// Export or import encryption keys, so that another cluster can restore the tenant's backups
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Destroy the encryption keys of a tenant or a deleted tenant, which makes its values unreadable, including in backups
    Erase {
        /// Tenant name
        name: String,
        /// The tenant name again, to confirm; erasure is irreversible
        #[arg(long, value_name = "NAME")]
        confirm: String,
    },
    /// Delete a tenant that has no keyspaces; its encryption keys are kept until `tenant erase`
    #[command(visible_alias = "rm")]
    Delete {
        /// Tenant name
        name: String,
    },
}

/// A tenant's quotas, summed over all nodes. 0 means no limit.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct QuotaArgs {
    /// Rate limit in operations per second; 0 for no limit
    #[arg(long, value_name = "N")]
    ops: Option<u64>,
    /// Storage quota, such as 10GiB; 0 for no limit
    #[arg(long, value_name = "SIZE")]
    bytes: Option<ByteSize>,
    /// Maximum connections of the tenant's users; 0 for no limit
    #[arg(long, value_name = "N")]
    connections: Option<u64>,
}

impl QuotaArgs {
    fn request(&self, name: &str) -> SaveTenantRequest {
        SaveTenantRequest {
            name: name.to_owned(),
            operations_per_second: self.ops,
            bytes: self.bytes.map(|size| size.as_u64()),
            connections: self.connections,
            ..SaveTenantRequest::default()
        }
    }
}

impl Context {
    /// Runs `tenant`.
    pub(crate) async fn tenant(&self, command: &TenantCommand) -> Result<Exit, Failure> {
        let admin = self.admin();
        let (name, unreached, done) = match command {
            TenantCommand::List => {
                let listed = self.admin().list_tenants(ListTenantsRequest {}).await;
                let listed = listed.map_err(|error| error.read("list tenants"))?;
                let json = json!({
                    "tenants": listed.tenants.iter().map(TenantView::of).collect::<Vec<_>>(),
                    "deleted_tenants": listed.deleted_tenants.iter().map(DeletedTenantView::of).collect::<Vec<_>>(),
                });
                self.output.show(json, |style| table(&listed.tenants, &listed.deleted_tenants).render(style))?;
                return Ok(Exit::Ok);
            }
            TenantCommand::Create { name, limits, encrypted } => {
                let request = SaveTenantRequest { create: true, sealed: *encrypted, ..limits.request(name) };
                let saved = self.write(&format!("create tenant {name}"), self.admin().save_tenant(request)).await?;
                let done = if saved.has_kept_keys {
                    "is created, with the encryption keys of the deleted tenant of that name"
                } else {
                    "is created"
                };
                (name, saved.unreached_node_ids, done)
            }
            TenantCommand::Update { name, limits } => {
                let saved = admin.save_tenant(limits.request(name));
                (name, self.write(&format!("change tenant {name}"), saved).await?.unreached_node_ids, "is changed")
            }
            TenantCommand::Rotate { name } => {
                let request = RotateTenantKeyRequest { name: name.clone(), ..RotateTenantKeyRequest::default() };
                let doing = format!("rotate the key of tenant {name}");
                let rotated = self.write(&doing, self.admin().rotate_tenant_key(request)).await?;
                (
                    name,
                    rotated.unreached_node_ids,
                    "now encrypts writes with a new key; export its keys again for new backups",
                )
            }
            TenantCommand::Keys(command) => return self.tenant_keys(command).await,
            TenantCommand::Erase { name, confirm } => return self.erase(name, confirm).await,
            TenantCommand::Delete { name } => return self.delete_tenant(name).await,
        };
        self.note_unreached(&unreached);
        self.output.show(json!({ "tenant": name }), |_| format!("tenant {name} {done}"))?;
        Ok(Exit::Ok)
    }

    async fn delete_tenant(&self, name: &str) -> Result<Exit, Failure> {
        let doing = format!("delete tenant {name}");
        let listed = self.admin().list_tenants(ListTenantsRequest {}).await.map_err(|error| error.read(&doing))?;
        let mut tenants = listed.tenants.iter().filter_map(|listing| listing.tenant.as_ref());
        let existing = tenants.find(|tenant| tenant.name == name);
        if existing.is_some_and(Tenant::has_keys) && !listed.keeps_deleted_keys() {
            let why = format!("this cluster would destroy the encryption keys of tenant {name}, and so its backups");
            let advice =
                "upgrade all nodes and run `kvctl upgrade finish`, or `kvctl tenant erase` to destroy the keys";
            return Err(Failure::no("REFUSED", why).advise(advice));
        }
        let is_deleted =
            existing.is_none() && listed.deleted_tenants.iter().any(|tenant| tenant.name == name && tenant.has_keys());
        let request = DeleteTenantRequest { name: name.to_owned() };
        let deleted = self.write(&doing, self.admin().delete_tenant(request)).await.map_err(|failure| {
            let advice = "it is already deleted, and only its keys are kept; `kvctl tenant erase` destroys them";
            if is_deleted { failure.advise(advice) } else { failure }
        })?;
        self.note_unreached(&deleted.unreached_node_ids);
        self.output.show(json!({ "tenant": name, "keys_kept": deleted.keeps_keys }), |_| {
            if !deleted.keeps_keys {
                return format!("tenant {name} is deleted");
            }
            format!(
                "tenant {name} is deleted. The cluster keeps its encryption keys, so that its backups can be restored; \
                 `kvctl tenant erase {name} --confirm {name}` destroys them"
            )
        })?;
        self.output.note("the nodes keep the tenant's audit events as evidence: see docs/reference/audit-log.md");
        Ok(Exit::Ok)
    }

    async fn erase(&self, name: &str, confirm: &str) -> Result<Exit, Failure> {
        if name != confirm {
            return Err(Failure::usage(format!("--confirm is {confirm:?}, not {name:?}: nothing was erased")));
        }
        let request = EraseTenantRequest { name: name.to_owned() };
        let erased = self.write(&format!("erase tenant {name}"), self.admin().erase_tenant(request)).await?;
        let is_final = erased.unreached_node_ids.is_empty();
        let json = json!(ErasureView::of(name, &erased));
        self.output.show(json, |_| statement(name, &erased))?;
        Ok(if is_final { Exit::Ok } else { Exit::Problems })
    }
}

/// Describes which nodes have confirmed the erasure and which have not.
fn statement(name: &str, erased: &EraseTenantResponse) -> String {
    let confirmed = human::nodes(&erased.confirmed_node_ids);
    let mut text =
        format!("The encryption keys of tenant {name} are no longer in use, and were destroyed on {confirmed}.");
    if erased.unreached_node_ids.is_empty() {
        text.push_str(
            "\nNo node has them. Erasure does not cover key names or copies of the data directories: see \
         docs/encryption.md.",
        );
    } else {
        let missing = human::nodes(&erased.unreached_node_ids);
        text.push_str(&format!(
            "\nNot final: {missing} did not confirm, and will do so after reconnecting. Rerun the command \
             then, or destroy the disk."
        ));
    }
    text
}

fn table(tenants: &[TenantListing], deleted: &[Tenant]) -> Grid {
    let mut grid = Grid::new(&["TENANT", "KEYSPACES", "VALUES", ">OPS/S", ">DATA", ">CONNECTIONS"]);
    for listing in tenants {
        let tenant = listing.tenant.clone().unwrap_or_default();
        let of = |used: String, limit: u64, shown: String| if limit == 0 { used } else { format!("{used} of {shown}") };
        let plain = |used: u64, limit: u64| of(used.to_string(), limit, limit.to_string());
        let size = |bytes: u64| ByteSize(bytes).to_string();
        let values = match (tenant.is_erased, tenant.is_sealed) {
            (true, _) => toned("erased", Tone::Warn),
            (false, true) => toned("encrypted", Tone::Good),
            (false, false) => "plain".into(),
        };
        let keyspaces =
            if listing.keyspaces.is_empty() { human::NOTHING.to_owned() } else { listing.keyspaces.join(", ") };
        grid.row(vec![
            Text::from(&tenant.name),
            keyspaces.into(),
            values,
            plain(listing.used_operations_per_second, tenant.operations_per_second).into(),
            of(human::quota_used(listing.used_bytes, tenant.bytes), tenant.bytes, size(tenant.bytes)).into(),
            plain(listing.used_connections, tenant.connections).into(),
        ]);
    }
    for tenant in deleted {
        let state = if tenant.is_erased { "deleted, erased" } else { "deleted, keys kept" };
        let nothing = || Text::from(human::NOTHING);
        grid.row(vec![Text::from(&tenant.name), nothing(), toned(state, Tone::Dim), nothing(), nothing(), nothing()]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::style::Style;

    #[test]
    fn the_table_shows_the_usage_of_each_limit() {
        let tenant = Tenant { name: "acme".into(), operations_per_second: 500, is_sealed: true, ..Tenant::default() };
        let listing = TenantListing {
            tenant: Some(tenant),
            keyspaces: vec!["orders".into()],
            used_operations_per_second: 120,
            used_bytes: 3 << 20,
            used_connections: 4,
        };
        let expected = "\
TENANT  KEYSPACES  VALUES          OPS/S     DATA  CONNECTIONS
acme    orders     encrypted  120 of 500  3.0 MiB            4";
        assert_eq!(table(&[listing], &[]).render(Style::default()), expected);
    }

    #[test]
    fn an_erasure_is_final_only_once_every_node_confirmed() {
        let some =
            EraseTenantResponse { confirmed_node_ids: vec![1, 2], unreached_node_ids: vec![3], ..Default::default() };
        assert!(statement("acme", &some).contains("Not final: node 3 did not confirm"));
        let all = EraseTenantResponse { confirmed_node_ids: vec![1, 2, 3], ..Default::default() };
        assert!(statement("acme", &all).contains("No node has them"));
    }
}
