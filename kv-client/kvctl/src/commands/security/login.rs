//! `kvctl login`, `logout` and `whoami`: exchange a password for a saved token, delete that token, and show the current
//! identity and permissions.
//!
//! Not here: storing logins (`context::logins`), choosing a command's credentials (`context::trust`).

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::Args;
use kv_client::connection::Credentials;
use kv_client::latest::access::{GetCallerRequest, Grant, LoginRequest};
use kv_proto::timestamp;
use kv_view::access::{CallerView, describe, granted_names};
use kv_view::human;
use serde_json::json;

use crate::context::logins::{Login, Logins};
use crate::context::trust;
use crate::context::{Context, client};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::facts;
use crate::io::password;
use crate::io::style::Tone;

/// Arguments of `login`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// User name [default: KV_USER]
    pub(crate) name: Option<String>,
}

impl Context {
    /// Runs `login`. Creates the named context if it does not exist.
    pub(crate) async fn login(&self, args: &LoginArgs) -> Result<Exit, Failure> {
        let user = args.name.clone().ok_or_else(|| Failure::usage("a user name is required: kvctl login NAME"))?;
        trust::check_secured(&self.global)?;
        let password = match trust::password_from_file()? {
            Some(password) => password,
            None if std::io::stdin().is_terminal() => password::ask(&format!("Password for {user}: "))?,
            None => return Err(Failure::usage("there is no terminal to ask for the password: set KV_PASSWORD_FILE")),
        };
        // The client identifies the nodes before its first request, and that call also needs credentials.
        let client = client(&self.global, &self.tls, Credentials::password(&user, &password))?;
        let request = LoginRequest { user: user.clone(), password };
        let given = client.admin().latest().login(request).await.map_err(|error| error.read("log in"))?;
        let login = Login {
            endpoints: self.global.endpoints.clone(),
            trusts: trust::ca_to_save(&self.global)?,
            user: user.clone(),
            token: given.token,
            expires_ms: given.expires_ms,
        };
        let mut saved = Logins::load()?;
        let name =
            self.global.context.clone().or_else(|| saved.current.clone()).unwrap_or_else(|| "default".to_owned());
        saved.logins.insert(name.clone(), login);
        saved.current = Some(name.clone());
        saved.save()?;
        let until = time_until(given.expires_ms);
        let json = json!({ "user": user, "context": name, "expires_ms": given.expires_ms });
        self.output.show(json, |_| format!("logged in as {user}, for {until}"))?;
        if self.global.cluster_secret.is_some() && self.global.context.is_none() {
            self.output.note(&format!(
                "commands that name endpoints use the cluster secret unless you add --context {name} or unset KV_CLUSTER_SECRET_FILE"
            ));
        }
        Ok(Exit::Ok)
    }

    /// Runs `logout`.
    pub(crate) fn logout(&self) -> Result<Exit, Failure> {
        let mut saved = Logins::load()?;
        let name = self.global.context.clone().or_else(|| saved.current.clone());
        let gone = name.as_ref().and_then(|name| saved.logins.remove(name));
        if saved.current == name {
            saved.current = None;
        }
        saved.save()?;
        let message = gone.map_or_else(
            || "there was no login".to_owned(),
            |login| format!("deleted the saved login of {}", login.user),
        );
        self.output.show(json!({ "context": name }), |_| message.clone())?;
        Ok(Exit::Ok)
    }

    /// Runs `whoami`.
    pub(crate) async fn whoami(&self) -> Result<Exit, Failure> {
        let found = self
            .admin()
            .get_caller(GetCallerRequest {})
            .await
            .map_err(|error| error.read("get the current identity"))?;
        let mut keyspaces = granted_names(&found);
        if keyspaces.is_empty() && found.grants.iter().any(|grant| grant.keyspace_id != 0) {
            // The node may run an earlier build.
            keyspaces = self.keyspace_names().await;
        }
        let json = json!(CallerView::of(&found, &keyspaces));
        self.output.show(json, |style| {
            let who = match found.kind.as_str() {
                "user" => format!("user {}", found.name),
                "operator" => "an operator: the cluster secret grants all permissions".to_owned(),
                _ => "anonymous: the cluster does not require authentication".to_owned(),
            };
            let may = |grant: &Grant| describe(grant, &keyspaces);
            let mut lines = vec![("You are", who, Tone::Plain)];
            if !found.roles.is_empty() {
                lines.push(("Roles", found.roles.join(", "), Tone::Plain));
            }
            let may: Vec<String> = found.grants.iter().map(may).collect();
            lines.push(("You may", if may.is_empty() { "nothing".to_owned() } else { may.join("; ") }, Tone::Plain));
            if found.expires_ms != 0 {
                lines.push(("Login expires", format!("in {}", time_until(found.expires_ms)), Tone::Plain));
            }
            facts(&lines, style).trim_end().to_owned()
        })?;
        Ok(Exit::Ok)
    }
}

/// Formats the time remaining until `ms`, in Unix milliseconds.
pub(crate) fn time_until(ms: u64) -> String {
    human::duration(Duration::from_secs(ms.saturating_sub(timestamp::now_ms()) / 1000))
}
