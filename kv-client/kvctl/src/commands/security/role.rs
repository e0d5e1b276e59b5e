//! `kvctl role`: manages the roles and permissions of role-based access control.
//!
//! A grant is written `VERBS[:KEYSPACE[:PREFIX]]`, as in `read,write:orders:app/`.

use clap::Subcommand;
use kv_client::latest::access::{DeleteRoleRequest, ListRolesRequest, NamedGrant, Role, SaveRoleRequest};
use kv_view::access::{Names, RoleView, describe, keyspace, parse_grant, verbs};
use kv_view::human;
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text};
use crate::io::values;

/// Subcommands of `role`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// List roles
    #[command(visible_alias = "ls")]
    List,
    /// Create a role
    Create {
        /// Role name
        name: String,
        /// A permission as VERBS[:KEYSPACE[:PREFIX]], such as read,write:orders:app/; repeatable
        #[arg(long = "grant", value_name = "GRANT", value_parser = parse_grant)]
        grants: Vec<NamedGrant>,
    },
    /// Grant permissions: read or write on keys; observe, operate or manage on the cluster
    Grant {
        /// The role
        name: String,
        /// Permissions as VERBS[:KEYSPACE[:PREFIX]]
        #[arg(required = true, value_name = "GRANT", value_parser = parse_grant)]
        grants: Vec<NamedGrant>,
    },
    /// Revoke permissions
    Revoke {
        /// The role
        name: String,
        /// The permissions, as they were granted
        #[arg(required = true, value_name = "GRANT", value_parser = parse_grant)]
        grants: Vec<NamedGrant>,
    },
    /// Delete a role and remove it from all users
    #[command(visible_alias = "rm")]
    Delete {
        /// Role name
        name: String,
    },
}

impl Context {
    /// Runs `role`.
    pub(crate) async fn role(&self, command: &RoleCommand) -> Result<Exit, Failure> {
        let (name, create, add, remove) = match command {
            RoleCommand::List => {
                let listed = self.admin().list_roles(ListRolesRequest {}).await;
                let roles = listed.map_err(|error| error.read("list roles"))?.roles;
                let names = self.keyspace_names().await;
                let json = json!({ "roles": roles.iter().map(|role| RoleView::of(role, &names)).collect::<Vec<_>>() });
                self.output.show(json, |style| table(&roles, &names).render(style))?;
                return Ok(Exit::Ok);
            }
            RoleCommand::Delete { name } => {
                let request = DeleteRoleRequest { name: name.clone() };
                let gone = self.write(&format!("delete role {name}"), self.admin().delete_role(request)).await?;
                self.note_unreached(&gone.unreached_node_ids);
                self.output.show(json!({ "role": name }), |_| format!("role {name} is deleted"))?;
                return Ok(Exit::Ok);
            }
            RoleCommand::Create { name, grants } => (name, true, grants.clone(), Vec::new()),
            RoleCommand::Grant { name, grants } => (name, false, grants.clone(), Vec::new()),
            RoleCommand::Revoke { name, grants } => (name, false, Vec::new(), grants.clone()),
        };
        let request = SaveRoleRequest { name: name.clone(), create, add, remove };
        let doing = format!("{} role {name}", if create { "create" } else { "change" });
        let saved = self.write(&doing, self.admin().save_role(request)).await?;
        self.note_unreached(&saved.unreached_node_ids);
        let role = saved.role.unwrap_or_default();
        let names = self.keyspace_names().await;
        self.output.show(json!({ "role": RoleView::of(&role, &names) }), |_| {
            let allows: Vec<String> = role.grants.iter().map(|grant| describe(grant, &names)).collect();
            let allows = if allows.is_empty() { "nothing yet".to_owned() } else { allows.join("; ") };
            format!("role {name} allows {allows}")
        })?;
        Ok(Exit::Ok)
    }

    /// Returns the names, by ID, of the keyspaces that the caller may list.
    pub(crate) async fn keyspace_names(&self) -> Names {
        let listed = self.keyspaces().await.unwrap_or_default().into_iter().filter_map(|listing| listing.keyspace);
        listed.map(|keyspace| (keyspace.keyspace_id, keyspace.name)).collect()
    }
}

fn table(roles: &[Role], names: &Names) -> Grid {
    let mut grid = Grid::new(&["ROLE", "KEYSPACE", "PREFIX", "ALLOWS"]);
    for role in roles {
        if role.grants.is_empty() {
            grid.row(vec![Text::from(&role.name), human::NOTHING.into(), human::NOTHING.into(), "nothing".into()]);
        }
        for grant in &role.grants {
            let keyspace = if grant.keyspace_id == 0 { "all".to_owned() } else { keyspace(grant, names) };
            let prefix = if grant.prefix.is_empty() { human::NOTHING.to_owned() } else { values::show(&grant.prefix) };
            grid.row(vec![Text::from(&role.name), keyspace.into(), prefix.into(), verbs(grant).join(", ").into()]);
        }
    }
    grid
}

#[cfg(test)]
mod tests {
    use kv_client::latest::access::Grant;

    use super::*;
    use crate::io::style::Style;

    #[test]
    fn a_grant_names_verbs_keyspace_and_prefix() {
        let grant = parse_grant("read,write:orders:app:1/").unwrap();
        assert_eq!((grant.verbs, grant.keyspace.as_str(), &*grant.prefix), (vec![1, 2], "orders", &b"app:1/"[..]));
        assert_eq!(parse_grant("observe").unwrap().keyspace, "");
        assert!(parse_grant("delete:orders").unwrap_err().contains("read, write, observe"));
    }

    #[test]
    fn the_table_shows_each_grant() {
        let grant = |verbs: &[i32], keyspace_id, prefix: &'static str| Grant {
            verbs: verbs.to_vec(),
            keyspace_id,
            prefix: prefix.into(),
        };
        let role = |name: &str, grants| Role { name: name.into(), grants, role_id: 1 };
        let roles = [role("app", vec![grant(&[1, 2], 3, "a/"), grant(&[3], 0, "")]), role("new", vec![])];
        let expected = "\
ROLE  KEYSPACE  PREFIX  ALLOWS
app   orders    a/      read, write
app   all       -       observe
new   -         -       nothing";
        assert_eq!(table(&roles, &Names::from([(3, "orders".to_owned())])).render(Style::default()), expected);
    }
}
