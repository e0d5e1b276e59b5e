//! `login`, `logout`, `whoami`.
//!
//! Not here: where logins are kept (logins), what they are used for (trust).

use std::io::IsTerminal as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use kv_client::connection::Credentials;
use kv_client::latest::access::{GetCallerRequest, Grant, LoginRequest};
use kv_view::access::{CallerView, describe, granted_names};
use kv_view::human;
use serde_json::json;

use crate::context::logins::{Login, Logins};
use crate::context::trust;
use crate::context::{Context, client};
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Tone, facts};
use crate::io::password;

/// `login`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LoginArgs {
    /// Who you are [default: KV_USER]
    pub(crate) name: Option<String>,
}

impl Context {
    /// `login`: a context that does not exist yet is made by it.
    pub(crate) async fn login(&self, args: &LoginArgs) -> Result<Exit, Failure> {
        let user = args.name.clone().ok_or_else(|| Failure::usage("kvctl login NAME: say who you are"))?;
        trust::check_secured(&self.global)?;
        let password = match trust::password_from_file()? {
            Some(password) => password,
            None if std::io::stdin().is_terminal() => password::ask(&format!("Password of {user}: "))?,
            None => return Err(Failure::usage("there is no terminal to ask for the password: set KV_PASSWORD_FILE")),
        };
        // The client asks the nodes who they are before it sends anything, which takes to be known as well.
        let client = client(&self.global, &self.tls, Credentials::password(&user, &password))?;
        let request = LoginRequest { user: user.clone(), password };
        let given = client.admin().latest().login(request).await.map_err(|error| error.read("log in"))?;
        let login = Login {
            endpoints: self.global.endpoints.clone(),
            trusts: trust::kept(&self.global)?,
            user: user.clone(),
            token: given.token,
            expires_ms: given.expires_ms,
        };
        let mut kept = Logins::load()?;
        let name = self.global.context.clone().or_else(|| kept.current.clone()).unwrap_or_else(|| "default".to_owned());
        kept.logins.insert(name.clone(), login);
        kept.current = Some(name.clone());
        kept.save()?;
        let until = left(given.expires_ms);
        let told = json!({ "user": user, "context": name, "expires_ms": given.expires_ms });
        self.output.show(told, |_| format!("logged in as {user}, for {until}"))?;
        if self.global.cluster_secret.is_some() && self.global.context.is_none() {
            self.output.note(&format!(
                "commands that name endpoints use the cluster secret unless you add --context {name} or unset KV_CLUSTER_SECRET_FILE"
            ));
        }
        Ok(Exit::Ok)
    }

    /// `logout`.
    pub(crate) fn logout(&self) -> Result<Exit, Failure> {
        let mut kept = Logins::load()?;
        let name = self.global.context.clone().or_else(|| kept.current.clone());
        let gone = name.as_ref().and_then(|name| kept.logins.remove(name));
        if kept.current == name {
            kept.current = None;
        }
        kept.save()?;
        let said =
            gone.map_or_else(|| "there was no login".to_owned(), |login| format!("forgot the login of {}", login.user));
        self.output.show(json!({ "context": name }), |_| said.clone())?;
        Ok(Exit::Ok)
    }

    /// `whoami`.
    pub(crate) async fn whoami(&self) -> Result<Exit, Failure> {
        let found =
            self.admin().get_caller(GetCallerRequest {}).await.map_err(|error| error.read("ask who you are"))?;
        let mut keyspaces = granted_names(&found);
        if keyspaces.is_empty() && found.grants.iter().any(|grant| grant.keyspace_id != 0) {
            // The node may run an earlier build.
            keyspaces = self.keyspace_names().await;
        }
        let told = json!(CallerView::of(&found, &keyspaces));
        self.output.show(told, |look| {
            let who = match found.kind.as_str() {
                "user" => format!("user {}", found.name),
                "operator" => "an operator: whoever has the cluster's secret may do everything".to_owned(),
                _ => "anyone: the cluster does not ask who you are".to_owned(),
            };
            let may = |grant: &Grant| describe(grant, &keyspaces);
            let mut lines = vec![("You are", who, Tone::Plain)];
            if !found.roles.is_empty() {
                lines.push(("Roles", found.roles.join(", "), Tone::Plain));
            }
            let may: Vec<String> = found.grants.iter().map(may).collect();
            lines.push(("You may", if may.is_empty() { "nothing".to_owned() } else { may.join("; ") }, Tone::Plain));
            if found.expires_ms != 0 {
                lines.push(("Login ends", format!("in {}", left(found.expires_ms)), Tone::Plain));
            }
            facts(&lines, look).trim_end().to_owned()
        })?;
        Ok(Exit::Ok)
    }
}

/// How long it is until then.
pub(crate) fn left(ms: u64) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    human::duration(Duration::from_secs(Duration::from_millis(ms).saturating_sub(now).as_secs()))
}
