//! `kvctl user`: manages the cluster's users, with their passwords, roles, rate limits and etcd keyspaces.

use std::io::IsTerminal as _;

use clap::Subcommand;
use kv_client::latest::access::{DeleteUserRequest, ListTenantsRequest, ListUsersRequest, SaveUserRequest, User};
use kv_proto::levels::{CALLER_RATE_LIMITS, USER_ETCD_KEYSPACES};
use kv_proto::pb::admin::v1::ListKeyspacesRequest;
use kv_view::access::{UserView, rate_limit};
use kv_view::human;
use serde_json::json;

use crate::context::Context;
use crate::context::trust;
use crate::io::exit::{Exit, Explain as _, Failure, upgrade_needed};
use crate::io::output::{Grid, Text};
use crate::io::password;

/// The feature's name in the error of a cluster that is not fully upgraded.
pub(crate) const RATE_LIMITS: &str = "rate limits of users and API keys";

/// Like [`RATE_LIMITS`], for `--etcd-keyspace`.
pub(crate) const ETCD_KEYSPACES: &str = "the etcd keyspaces of users";

/// Subcommands of `user`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// List users
    #[command(visible_alias = "ls")]
    List,
    /// Create a user; prompts for a password unless KV_PASSWORD_FILE is set
    Create {
        /// User name
        name: String,
        /// A role to assign; `admin` has all permissions; repeatable
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Shorthand for --role admin
        #[arg(long)]
        admin: bool,
        /// The tenant whose connection quota applies to this user
        #[arg(long, value_name = "TENANT")]
        tenant: Option<String>,
        /// Set no password, for an application that uses an API key (kvctl api-key create)
        #[arg(long)]
        no_password: bool,
        /// Rate limit in operations per second, over all nodes; 0 for no limit
        #[arg(long, value_name = "N")]
        ops: Option<u64>,
        /// The user's keyspace on etcd ports that have none of their own; '' for the default
        #[arg(long, value_name = "KEYSPACE")]
        etcd_keyspace: Option<String>,
    },
    /// Change a user's roles, tenant, password, rate limit or etcd keyspace
    Update {
        /// User name
        name: String,
        /// Assign a role; repeatable
        #[arg(long, visible_alias = "role", value_name = "ROLE")]
        add_role: Vec<String>,
        /// Remove a role; repeatable
        #[arg(long, value_name = "ROLE")]
        remove_role: Vec<String>,
        /// The tenant whose connection quota applies to this user; '' for none
        #[arg(long, value_name = "TENANT")]
        tenant: Option<String>,
        /// Change the password, which invalidates the user's logins
        #[arg(long)]
        password: bool,
        /// Rate limit in operations per second, over all nodes; 0 for no limit
        #[arg(long, value_name = "N")]
        ops: Option<u64>,
        /// The user's keyspace on etcd ports that have none of their own; '' for the default
        #[arg(long, value_name = "KEYSPACE")]
        etcd_keyspace: Option<String>,
    },
    /// Delete a user and the user's API keys
    #[command(visible_alias = "rm")]
    Delete {
        /// User name
        name: String,
    },
}

impl Context {
    /// Runs `user`.
    pub(crate) async fn user(&self, command: &UserCommand) -> Result<Exit, Failure> {
        match command {
            UserCommand::List => {
                let users = self.users().await?;
                let json = json!({ "users": users.iter().map(UserView::of).collect::<Vec<_>>() });
                self.output.show(json, |style| table(&users).render(style))?;
            }
            UserCommand::Create { name, roles, admin, tenant, no_password, ops, etcd_keyspace } => {
                self.check_etcd_keyspace(etcd_keyspace.as_deref()).await?;
                self.check_rate_limit(*ops).await?;
                let mut add_roles = roles.clone();
                add_roles.extend(admin.then(|| "admin".to_owned()));
                let password = if *no_password { None } else { Some(new_password(name)?) };
                let request = SaveUserRequest {
                    name: name.clone(),
                    create: true,
                    password,
                    add_roles,
                    tenant: tenant.clone(),
                    operations_per_second: *ops,
                    etcd_keyspace: etcd_keyspace.clone(),
                    ..Default::default()
                };
                self.save_user(&format!("create user {name}"), request, "is created").await?;
            }
            UserCommand::Update { name, add_role, remove_role, tenant, password, ops, etcd_keyspace } => {
                self.check_etcd_keyspace(etcd_keyspace.as_deref()).await?;
                self.check_rate_limit(*ops).await?;
                let request = SaveUserRequest {
                    name: name.clone(),
                    password: if *password { Some(new_password(name)?) } else { None },
                    add_roles: add_role.clone(),
                    remove_roles: remove_role.clone(),
                    tenant: tenant.clone(),
                    operations_per_second: *ops,
                    etcd_keyspace: etcd_keyspace.clone(),
                    ..Default::default()
                };
                self.save_user(&format!("change user {name}"), request, "is changed").await?;
            }
            UserCommand::Delete { name } => {
                let request = DeleteUserRequest { name: name.clone() };
                let gone = self.write(&format!("delete user {name}"), self.admin().delete_user(request)).await?;
                self.note_unreached(&gone.unreached_node_ids);
                self.output.show(json!({ "user": name }), |_| format!("user {name} is deleted"))?;
            }
        }
        Ok(Exit::Ok)
    }

    /// Lists all users.
    pub(crate) async fn users(&self) -> Result<Vec<User>, Failure> {
        let listed = self.admin().list_users(ListUsersRequest {}).await;
        Ok(listed.map_err(|error| error.read("list users"))?.users)
    }

    /// Fails if the cluster cannot store this rate limit, which a node of an earlier release would silently ignore.
    pub(crate) async fn check_rate_limit(&self, ops: Option<u64>) -> Result<(), Failure> {
        if ops.unwrap_or(0) == 0 {
            return Ok(());
        }
        let listed = self.admin().list_tenants(ListTenantsRequest {}).await;
        if listed.map_err(|error| error.read("read the feature level"))?.has_caller_rate_limits() {
            return Ok(());
        }
        Err(Failure::no("REFUSED", upgrade_needed(RATE_LIMITS, CALLER_RATE_LIMITS)))
    }

    /// Fails if the cluster cannot store a user's etcd keyspace, which a node of an earlier release would silently ignore.
    async fn check_etcd_keyspace(&self, name: Option<&str>) -> Result<(), Failure> {
        if name.is_none_or(str::is_empty) {
            return Ok(());
        }
        let listed = self.admin().list_tenants(ListTenantsRequest {}).await;
        if listed.map_err(|error| error.read("read the feature level"))?.feature_level >= USER_ETCD_KEYSPACES {
            return Ok(());
        }
        Err(Failure::no("REFUSED", upgrade_needed(ETCD_KEYSPACES, USER_ETCD_KEYSPACES)))
    }

    /// Points out a possible misspelling. A caller that may not list keyspaces gets no note.
    async fn note_missing_etcd_keyspace(&self, name: &str) {
        let Ok(listed) = self.admin().list_keyspaces(ListKeyspacesRequest {}).await else { return };
        if !listed.keyspaces.iter().filter_map(|listing| listing.keyspace.as_ref()).any(|found| found.name == name) {
            self.output.note(&format!("keyspace {name} does not exist yet: run `kvctl keyspace create {name} --etcd`"));
        }
    }

    async fn save_user(&self, doing: &str, request: SaveUserRequest, done: &str) -> Result<(), Failure> {
        let saved = self.write(doing, self.admin().save_user(request)).await?;
        self.note_unreached(&saved.unreached_node_ids);
        let user = saved.user.unwrap_or_default();
        if !user.etcd_keyspace.is_empty() {
            self.note_missing_etcd_keyspace(&user.etcd_keyspace).await;
        }
        let name = user.name.clone();
        self.output.show(json!({ "user": UserView::of(&user) }), |_| format!("user {name} {done}"))
    }
}

/// Reads a new password from `KV_PASSWORD_FILE`, or prompts for it twice.
fn new_password(name: &str) -> Result<String, Failure> {
    if let Some(password) = trust::password_from_file()? {
        return Ok(password);
    }
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(
            "there is no terminal to ask for the password: set KV_PASSWORD_FILE, or --no-password",
        ));
    }
    let password = password::ask(&format!("New password for {name}: "))?;
    if password::ask("Repeat the password: ")? == password {
        Ok(password)
    } else {
        Err(Failure::usage("the two passwords differ: nothing was changed"))
    }
}

fn table(users: &[User]) -> Grid {
    let shows_etcd = users.iter().any(|user| !user.etcd_keyspace.is_empty());
    let mut columns = vec!["NAME", "ROLES", "PASSWORD", ">API KEYS", ">OPS/S LIMIT"];
    columns.extend(shows_etcd.then_some("ETCD KEYSPACE"));
    let mut grid = Grid::new(&columns);
    for user in users {
        let roles = if user.roles.is_empty() { human::NOTHING.to_owned() } else { user.roles.join(", ") };
        let password = if user.password_hash.is_empty() { human::NOTHING } else { "set" };
        let etcd_keyspace = if user.etcd_keyspace.is_empty() { human::NOTHING } else { &user.etcd_keyspace };
        let mut row = vec![
            Text::from(&user.name),
            roles.into(),
            password.into(),
            user.keys.len().into(),
            rate_limit(user.operations_per_second).into(),
        ];
        row.extend(shows_etcd.then(|| Text::from(etcd_keyspace)));
        grid.row(row);
    }
    grid
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::style::Style;

    #[test]
    fn the_table_shows_each_user_and_its_login_methods() {
        let user = |name: &str, roles: &[&str], hash: &str| User {
            name: name.into(),
            roles: roles.iter().map(|role| (*role).to_owned()).collect(),
            password_hash: hash.into(),
            ..User::default()
        };
        let expected = "\
NAME  ROLES          PASSWORD  API KEYS  OPS/S LIMIT
ann   admin, orders  set              0            -
app   -              -                0          500";
        let users =
            [user("ann", &["admin", "orders"], "set"), User { operations_per_second: 500, ..user("app", &[], "") }];
        assert_eq!(table(&users).render(Style::default()), expected);
    }
}
