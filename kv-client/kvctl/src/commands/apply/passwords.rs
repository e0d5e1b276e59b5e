//! Loads the passwords that a file refers to, and finds those that the cluster already has.
//!
//! Invariants: an unchanged password is not saved again, because saving it ends the user's logins.

use std::path::Path;

use argon2::{Argon2, PasswordHash, PasswordVerifier as _};
use kv_client::latest::access::ExportUsersRequest;

use super::manifest::Manifest;
use super::problem::Problem;
use super::schema::Kind;
use super::state::ClusterState;
use super::value::Value;
use crate::context::{Context, trust};
use crate::io::exit::{Explain as _, Failure};

/// The cluster's limits, which no dry run checks.
const PASSWORD_CHARS_MIN: usize = 8;
const PASSWORD_BYTES_MAX: usize = 1024;

/// Replaces `password_file` and `password_env` with the field `password`. Paths are relative to the file's directory.
pub(super) fn load(manifest: &mut Manifest, file: &Path, problems: &mut Vec<Problem>) {
    let mut failures = Vec::new();
    for (id, object) in &mut manifest.objects {
        let fields = &mut object.fields;
        let (field, loaded) = match (fields.text("password_file"), fields.text("password_env")) {
            (None, None) => continue,
            (Some(_), Some(_)) => ("password_env", Err("conflicts with password_file: remove one".to_owned())),
            (Some(path), None) => {
                let path = file.parent().unwrap_or(Path::new("")).join(path);
                ("password_file", trust::first_line(&path).map_err(|failure| failure.to_string()))
            }
            (None, Some(variable)) => ("password_env", from_variable(variable)),
        };
        fields.0.remove(field);
        match loaded.and_then(checked) {
            Ok(password) => drop(fields.0.insert("password", Value::Secret(password))),
            Err(why) => failures.push((id.clone(), field, why)),
        }
    }
    problems.extend(failures.into_iter().map(|(id, field, why)| manifest.problem(&id, field, why)));
}

/// The error omits the variable's name, which may be a password that a template has substituted.
fn from_variable(variable: &str) -> Result<String, String> {
    let value = std::env::var(variable).map_err(|_| "no such variable is set: give its name, without $")?;
    Ok(value.trim_end_matches(['\r', '\n']).to_owned())
}

fn checked(password: String) -> Result<String, String> {
    if password.chars().count() < PASSWORD_CHARS_MIN || password.len() > PASSWORD_BYTES_MAX {
        return Err(format!(
            "a password has at least {PASSWORD_CHARS_MIN} characters and at most {PASSWORD_BYTES_MAX} bytes"
        ));
    }
    Ok(password)
}

impl Context {
    /// Adds each password that matches its user's hash to `state`. Trying to log in instead would put failed logins
    /// into the audit log.
    pub(super) async fn compare_passwords(&self, manifest: &Manifest, state: &mut ClusterState) -> Result<(), Failure> {
        if !manifest.objects.values().any(|object| object.fields.has("password")) {
            return Ok(());
        }
        let exported = self.admin().export_users(ExportUsersRequest {}).await;
        for user in exported.map_err(|error| error.read("compare passwords"))?.users {
            let id = (Kind::User, user.name);
            if let Some(password) = manifest.objects.get(&id).and_then(|object| object.fields.text("password"))
                && let Some(current) = state.objects.get_mut(&id)
                && let Ok(hash) = PasswordHash::new(&user.password_hash)
                && Argon2::default().verify_password(password.as_bytes(), &hash).is_ok()
            {
                current.0.insert("password", Value::Secret(password.to_owned()));
            }
            // Hashing is slow by design, so let Ctrl-C through.
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
