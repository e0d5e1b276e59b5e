//! `tenant`: groups of keyspaces with limits, and keys of their own.

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use kv_client::latest::access::{
    DeleteTenantRequest, EraseTenantRequest, EraseTenantResponse, ListTenantsRequest, RotateTenantKeyRequest,
    SaveTenantRequest, TenantListing,
};
use kv_view::access::{ErasureView, TenantView};
use kv_view::human;
use serde_json::json;

use crate::commands::security::tenant_keys::KeysCommand;
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, Tone, toned};

/// `tenant`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TenantCommand {
    /// List tenants with what they use
    #[command(visible_alias = "ls")]
    List,
    /// Create a tenant; keyspaces are created for it with `keyspace create --tenant`
    Create {
        /// Its name
        name: String,
        #[command(flatten)]
        limits: Limits,
        /// Seal its values by keys of its own, for good: logs, disks, snapshots and backups hold none in the clear
        #[arg(long)]
        sealed: bool,
    },
    /// Change its limits
    Update {
        /// Its name
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Seal what is written from now on by a new key
    Rotate {
        /// Its name
        name: String,
    },
    /// Take the keys of a sealed tenant to another cluster, which can restore its backups then
    #[command(subcommand)]
    Keys(KeysCommand),
    /// Destroy the keys of a sealed tenant: nobody can read its values any more, in backups neither
    Erase {
        /// Its name
        name: String,
        /// Its name again: this cannot be taken back
        #[arg(long, value_name = "NAME")]
        confirm: String,
    },
    /// Delete a tenant that has no keyspaces
    #[command(visible_alias = "rm")]
    Delete {
        /// Its name
        name: String,
    },
}

/// Over all nodes together; 0: none.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Limits {
    /// Operations a second; 0: no limit
    #[arg(long, value_name = "N")]
    ops: Option<u64>,
    /// What its data may take, as in 10GiB; 0: no limit
    #[arg(long, value_name = "SIZE")]
    bytes: Option<ByteSize>,
    /// Connections of its users; 0: no limit
    #[arg(long, value_name = "N")]
    connections: Option<u64>,
}

impl Limits {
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
    /// `tenant ...`.
    pub(crate) async fn tenant(&self, command: &TenantCommand) -> Result<Exit, Failure> {
        let admin = self.admin();
        let (name, unreached, done) = match command {
            TenantCommand::List => {
                let listed = self.admin().list_tenants(ListTenantsRequest {}).await;
                let tenants = listed.map_err(|error| error.read("list tenants"))?.tenants;
                let json = json!({ "tenants": tenants.iter().map(TenantView::of).collect::<Vec<_>>() });
                self.output.show(json, |look| table(&tenants).render(look))?;
                return Ok(Exit::Ok);
            }
            TenantCommand::Create { name, limits, sealed } => {
                let request = SaveTenantRequest { create: true, sealed: *sealed, ..limits.request(name) };
                let saved = self.write(&format!("create tenant {name}"), self.admin().save_tenant(request)).await?;
                (name, saved.unreached_node_ids, "is created")
            }
            TenantCommand::Update { name, limits } => {
                let saved = admin.save_tenant(limits.request(name));
                (name, self.write(&format!("change tenant {name}"), saved).await?.unreached_node_ids, "is changed")
            }
            TenantCommand::Rotate { name } => {
                let request = RotateTenantKeyRequest { name: name.clone(), ..RotateTenantKeyRequest::default() };
                let doing = format!("replace the key of tenant {name}");
                let rotated = self.write(&doing, self.admin().rotate_tenant_key(request)).await?;
                (name, rotated.unreached_node_ids, "seals what is written from now on by a new key")
            }
            TenantCommand::Keys(command) => return self.tenant_keys(command).await,
            TenantCommand::Erase { name, confirm } => return self.erase(name, confirm).await,
            TenantCommand::Delete { name } => {
                let gone = admin.delete_tenant(DeleteTenantRequest { name: name.clone() });
                (name, self.write(&format!("delete tenant {name}"), gone).await?.unreached_node_ids, "is deleted")
            }
        };
        self.note_unreached(&unreached);
        self.output.show(json!({ "tenant": name }), |_| format!("tenant {name} {done}"))?;
        Ok(Exit::Ok)
    }

    async fn erase(&self, name: &str, confirm: &str) -> Result<Exit, Failure> {
        if name != confirm {
            return Err(Failure::usage(format!("--confirm says {confirm:?}, not {name:?}: nothing was erased")));
        }
        let request = EraseTenantRequest { name: name.to_owned() };
        let erased = self.write(&format!("erase tenant {name}"), self.admin().erase_tenant(request)).await?;
        let is_final = erased.unreached_node_ids.is_empty();
        let json = json!(ErasureView::of(name, &erased));
        self.output.show(json, |_| statement(name, &erased))?;
        Ok(if is_final { Exit::Ok } else { Exit::Problems })
    }
}

/// What was confirmed, and what not.
fn statement(name: &str, erased: &EraseTenantResponse) -> String {
    let confirmed = human::nodes(&erased.confirmed_node_ids);
    let mut text = format!("Nobody uses the keys of tenant {name} any more; destroyed on {confirmed}.");
    if erased.unreached_node_ids.is_empty() {
        text.push_str("\nNo node has them. Names of keys and copies of the nodes' data folders are not covered: see docs/security.md.");
    } else {
        let missing = human::nodes(&erased.unreached_node_ids);
        text.push_str(&format!(
            "\nNot final: {missing} did not confirm, and does so when it comes back. Ask again then, or destroy its disk."
        ));
    }
    text
}

fn table(tenants: &[TenantListing]) -> Grid {
    let mut grid = Grid::new(&["TENANT", "KEYSPACES", "VALUES", ">OPS/S", ">DATA", ">CONNECTIONS"]);
    for listing in tenants {
        let tenant = listing.tenant.clone().unwrap_or_default();
        let of = |used: String, limit: u64, shown: String| if limit == 0 { used } else { format!("{used} of {shown}") };
        let plain = |used: u64, limit: u64| of(used.to_string(), limit, limit.to_string());
        let size = |bytes: u64| ByteSize(bytes).to_string();
        let values = match (tenant.is_erased, tenant.is_sealed) {
            (true, _) => toned("erased", Tone::Warn),
            (false, true) => toned("sealed", Tone::Good),
            (false, false) => "plain".into(),
        };
        let keyspaces =
            if listing.keyspaces.is_empty() { human::NOTHING.to_owned() } else { listing.keyspaces.join(", ") };
        grid.row(vec![
            Text::from(&tenant.name),
            keyspaces.into(),
            values,
            plain(listing.used_operations_per_second, tenant.operations_per_second).into(),
            of(size(listing.used_bytes), tenant.bytes, size(tenant.bytes)).into(),
            plain(listing.used_connections, tenant.connections).into(),
        ]);
    }
    grid
}

#[cfg(test)]
mod tests {
    use kv_client::latest::access::Tenant;

    use super::*;
    use crate::io::output::Look;

    #[test]
    fn the_table_shows_what_is_used_of_each_limit() {
        let tenant = Tenant { name: "acme".into(), operations_per_second: 500, is_sealed: true, ..Tenant::default() };
        let listing = TenantListing {
            tenant: Some(tenant),
            keyspaces: vec!["orders".into()],
            used_operations_per_second: 120,
            used_bytes: 3 << 20,
            used_connections: 4,
        };
        let expected = "\
TENANT  KEYSPACES  VALUES       OPS/S     DATA  CONNECTIONS
acme    orders     sealed  120 of 500  3.0 MiB            4";
        assert_eq!(table(&[listing]).render(Look::default()), expected);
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
