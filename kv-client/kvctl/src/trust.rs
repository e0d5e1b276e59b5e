//! Whom this tool trusts, and how it says who it is: from options, variables and kept logins.
//!
//! Invariants: what was kept for one cluster is shown to no other.
//!
//! Not here: keeping logins (login).

use std::fs;
use std::path::Path;
use std::time::Duration;

use kv_client::connection::{Credentials, is_here};
use kv_client::tls::authority::{Authority, Holder};
use kv_client::tls::connector::{Connector, Trust};
use kv_client::tls::secret::ClusterSecret;

use crate::args::Global;
use crate::exit::Failure;
use crate::lines;
use crate::logins::Login;

/// For how long a certificate is made from the secret: longer than any command but the interactive mode takes.
const OPERATOR: Duration = Duration::from_secs(24 * 3600);

/// The variables that name files, so that no secret stands in a command line.
const PASSWORD_FILE: &str = "KV_PASSWORD_FILE";
const TOKEN_FILE: &str = "KV_TOKEN_FILE";

/// What secures the connections.
pub(crate) fn connector(global: &Global, login: Option<&Login>) -> Result<Connector, Failure> {
    if let Some(path) = &global.cluster_secret {
        return operator(path);
    }
    let trusted = global.tls_ca.clone().or_else(|| login.and_then(|login| login.trusts.clone()));
    let Some(trusted) = trusted.filter(|text| !text.is_empty()) else { return Ok(Connector::default()) };
    let is_text = trusted.starts_with("sha256:") || trusted.starts_with("-----");
    let is_bare = trusted.len() == 64 && trusted.bytes().all(|digit| digit.is_ascii_hexdigit());
    let text = match (is_text, is_bare) {
        (true, _) => trusted.clone(),
        (false, true) => format!("sha256:{trusted}"),
        (false, false) => text_of(Path::new(&trusted))?,
    };
    let trust = text.parse().map_err(|error| Failure::usage(format!("--tls-ca {trusted} {error}")))?;
    Connector::new(trust, None).map_err(|error| Failure::usage(error.to_string()))
}

/// A password is sent to nobody if others could read it on the way.
pub(crate) fn check_secured(global: &Global) -> Result<(), Failure> {
    let is_secured = connector(global, Login::chosen(global)?.as_ref())?.is_set();
    if is_secured || global.endpoints.iter().all(|address| is_here(address)) {
        return Ok(());
    }
    Err(Failure::usage("others could read the password on its way: say whom to trust by --tls-ca or KV_TLS_CA")
        .advise("`kvctl cluster-secret --show FILE` on a node tells it"))
}

/// What is trusted, as a login keeps it: files may move.
pub(crate) fn kept(global: &Global) -> Result<Option<String>, Failure> {
    let Some(trusted) = &global.tls_ca else { return Ok(None) };
    if trusted.starts_with("sha256:") {
        return Ok(Some(trusted.clone()));
    }
    text_of(Path::new(trusted)).map(Some)
}

fn operator(path: &Path) -> Result<Connector, Failure> {
    let secrets = secrets(path)?;
    let broken = |error: &dyn ToString| Failure::usage(error.to_string());
    let authorities =
        secrets.iter().map(Authority::of).collect::<Result<Vec<_>, _>>().map_err(|error| broken(&error))?;
    let trust = Trust::Cluster(authorities.iter().map(Authority::fingerprint).collect());
    let own = authorities.first().map(|authority| authority.issue(Holder::Operator, &[], OPERATOR)).transpose();
    Connector::new(trust, own.map_err(|error| broken(&error))?).map_err(|error| broken(&error))
}

/// The secrets in a file.
pub(crate) fn secrets(path: &Path) -> Result<Vec<ClusterSecret>, Failure> {
    let text = text_of(path)?;
    ClusterSecret::parse_all(&text).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// How it says who it is.
pub(crate) fn credentials(global: &Global, login: Option<&Login>) -> Result<Credentials, Failure> {
    if global.cluster_secret.is_some() {
        return Ok(Credentials::default());
    }
    if let Some(user) = &global.user {
        let password = from_file(PASSWORD_FILE)?;
        let password = password.ok_or_else(|| {
            Failure::usage(format!("--user or KV_USER needs {PASSWORD_FILE}, a file with the password"))
                .advise("kvctl login asks for a password and keeps the login")
        })?;
        return Ok(Credentials::password(user, password));
    }
    let token = from_file(TOKEN_FILE)?.or_else(|| login.map(|login| login.token.clone()));
    Ok(token.map(Credentials::bearer).unwrap_or_default())
}

/// The same by a token alone: that of a file, or of a login.
pub(crate) fn bearer(file: Option<&Path>, login: Option<&Login>) -> Result<Credentials, Failure> {
    let token = file.map(|file| first_line(file).map_err(|failure| failure.at("the token"))).transpose()?;
    let token = token.or_else(|| login.map(|login| login.token.clone()));
    Ok(token.map(Credentials::bearer).unwrap_or_default())
}

/// The first line of the file that a variable names.
pub(crate) fn from_file(variable: &str) -> Result<Option<String>, Failure> {
    let Some(path) = std::env::var_os(variable).filter(|path| !path.is_empty()) else { return Ok(None) };
    first_line(Path::new(&path)).map_err(|failure| failure.at(variable)).map(Some)
}

/// The first line of a file that holds a secret.
pub(crate) fn first_line(path: &Path) -> Result<String, Failure> {
    let text = text_of(path)?;
    let line = text.lines().find(|line| !line.trim().is_empty());
    line.map(str::to_owned).ok_or_else(|| Failure::usage(format!("{} is empty", path.display())))
}

/// The password that a variable names the file of, if one does.
pub(crate) fn password_from_file() -> Result<Option<String>, Failure> {
    from_file(PASSWORD_FILE)
}

fn text_of(path: &Path) -> Result<String, Failure> {
    let bytes = fs::read(path).map_err(|error| Failure::local("read", path, &error))?;
    lines::text(bytes).map_err(|why| Failure::usage(format!("{}: {why}", path.display())))
}
