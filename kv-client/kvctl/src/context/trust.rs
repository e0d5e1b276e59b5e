//! Chooses the trusted CA and the credentials from flags, environment variables and saved logins.
//!
//! Invariants:
//! - a saved login is sent only to its own endpoints, unless `--context` names it;
//! - flags override variables, and within each of the two, a user, token or login overrides the cluster secret.
//!
//! Not here: storing logins (`logins`).

mod source;
mod ca;

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use kv_client::connection::{Credentials, is_here};
use kv_client::tls::Certified;
use kv_client::tls::authority::{Authority, Holder};
use kv_client::tls::connector::Connector;
use kv_client::tls::secret::ClusterSecret;
use kv_proto::words::looks_like_token;
use tokio::task::spawn_blocking;

use self::source::{RELOAD_INTERVAL, TlsSource};
use crate::context::logins::{Login, Logins};
use crate::context::options::{GlobalOptions, SecretUse};
use crate::io::exit::Failure;

/// The validity of the certificate that is made from the secret. It must outlast services such as `backup archive`; its
/// key never leaves the process, and replacing the secret ends it.
const OPERATOR_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// These variables name files, which keeps secrets off the command line.
const PASSWORD_FILE: &str = "KV_PASSWORD_FILE";
const TOKEN_FILE: &str = "KV_TOKEN_FILE";

/// Returns the use of the secret when no flag names an identity.
pub(crate) fn secret_use_by_variables(global: &GlobalOptions) -> SecretUse {
    let has_token = std::env::var_os(TOKEN_FILE).is_some_and(|path| !path.is_empty());
    if has_token || global.user.is_some() || global.context.is_some() {
        SecretUse::TrustOnly
    } else {
        SecretUse::Fallback
    }
}

/// Returns the saved login that a command uses.
pub(crate) fn login(global: &GlobalOptions) -> Result<Option<Login>, Failure> {
    if global.cluster_secret.is_some() && global.secret_use == SecretUse::Identity {
        return Ok(None);
    }
    if global.context.is_some() {
        // Also at other endpoints, such as a forwarded port: the user chose both.
        return Login::chosen(global);
    }
    if global.names_endpoints {
        return Ok(last_login_at_endpoints(global));
    }
    let Some(secret) = &global.cluster_secret else { return Login::chosen(global) };
    // The last login also supplies the endpoints, so one for another cluster would redirect the command.
    let Some(last) = Login::chosen(global)? else { return Ok(None) };
    let trusted = last.trusts.as_deref().unwrap_or_default();
    let is_trusted = |authority: &Authority| {
        trusted.contains(&authority.fingerprint().to_string()) || trusted.contains(authority.pem().trim())
    };
    let is_same_cluster = authorities(secret)?.iter().any(is_trusted);
    Ok(is_same_cluster.then_some(last))
}

/// Returns the last login, if it was made at the named endpoints with the same CA, has not expired, and no other
/// identity is named.
fn last_login_at_endpoints(global: &GlobalOptions) -> Option<Login> {
    if global.secret_use != SecretUse::Fallback || global.cluster_secret.is_some() || global.logs_in {
        return None;
    }
    // The command may need no login, as a service with an unreadable home directory does not.
    let login = Login::chosen(global).ok()??;
    let is_usable = login.is_for(&global.endpoints)
        && login.is_valid_at(SystemTime::now())
        && ca::agrees(global.tls_ca.as_deref(), login.trusts.as_deref());
    is_usable.then_some(login)
}

/// Returns the file with the cluster secret, if the command acts as an operator.
fn operator_secret<'a>(global: &'a GlobalOptions, login: Option<&Login>) -> Option<&'a Path> {
    global.cluster_secret.as_deref().filter(|_| global.secret_use != SecretUse::TrustOnly && login.is_none())
}

/// Builds the TLS configuration.
pub(crate) fn connector(global: &GlobalOptions, login: Option<&Login>) -> Result<Connector, Failure> {
    let trusted = global.tls_ca.clone().or_else(|| login.and_then(|login| login.trusts.clone()));
    let source = match (operator_secret(global, login), trusted.filter(|text| !text.is_empty()), &global.cluster_secret)
    {
        (Some(path), _, _) => TlsSource::Operator(path.to_owned()),
        (None, Some(trusted), _) => TlsSource::Ca(trusted),
        (None, None, Some(path)) => TlsSource::Secrets(path.clone()),
        (None, None, None) => return Ok(Connector::default()),
    };
    source.connector(RELOAD_INTERVAL)
}

/// Fails if a password would be sent to another machine without TLS.
pub(crate) fn check_secured(global: &GlobalOptions) -> Result<(), Failure> {
    let is_secured = connector(global, login(global)?.as_ref())?.is_set();
    if is_secured || global.endpoints.iter().all(|address| is_here(address)) {
        return Ok(());
    }
    Err(Failure::usage("refusing to send a password without TLS: set the CA with --tls-ca or KV_TLS_CA")
        .advise("`kvctl cluster-secret --show FILE` on a node prints the CA fingerprint"))
}

/// Returns the trusted CA to save with a login, as content rather than a path, because files may move.
pub(crate) fn ca_to_save(global: &GlobalOptions) -> Result<Option<String>, Failure> {
    let Some(trusted) = &global.tls_ca else {
        return match login(global)?.and_then(|login| login.trusts) {
            Some(saved) => Ok(Some(saved)),
            None => global.cluster_secret.as_deref().map(fingerprints).transpose(),
        };
    };
    ca::resolve(trusted).map(Some)
}

fn operator_certificate(authority: &Authority) -> Result<Certified, Failure> {
    authority
        .issue(Holder::Operator, &[], OPERATOR_CERTIFICATE_VALIDITY)
        .map_err(|error| Failure::usage(error.to_string()))
}

/// Returns the CAs of the secrets in a file.
fn authorities(path: &Path) -> Result<Vec<Authority>, Failure> {
    let authorities: Result<Vec<_>, _> = secrets(path)?.iter().map(Authority::of).collect();
    authorities.map_err(|error| Failure::usage(error.to_string()))
}

/// Returns the CA fingerprints of the secrets in a file, in the format of `--tls-ca`.
fn fingerprints(path: &Path) -> Result<String, Failure> {
    let each: Vec<String> = authorities(path)?.iter().map(|authority| authority.fingerprint().to_string()).collect();
    Ok(each.join(","))
}

/// Returns the secrets in a file.
pub(crate) fn secrets(path: &Path) -> Result<Vec<ClusterSecret>, Failure> {
    let text = text_of(path)?;
    ClusterSecret::parse_all(&text).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// Returns the credentials to send. An operator needs none, because its client certificate authenticates it.
pub(crate) fn credentials(global: &GlobalOptions, login: Option<&Login>) -> Result<Credentials, Failure> {
    if operator_secret(global, login).is_some() {
        return Ok(Credentials::default());
    }
    if let Some(user) = &global.user {
        let password = from_file(PASSWORD_FILE)?;
        let password = password.ok_or_else(|| {
            Failure::usage(format!("--user or KV_USER needs {PASSWORD_FILE}, a file with the password"))
                .advise("kvctl login prompts for a password and saves the login")
        })?;
        return Ok(Credentials::password(user, password));
    }
    match std::env::var_os(TOKEN_FILE).filter(|path| !path.is_empty()) {
        Some(path) => token_of_file(Path::new(&path)).map_err(|failure| failure.at(TOKEN_FILE)),
        None => bearer(None, login),
    }
}

/// Returns bearer credentials from a token file or, without one, from a saved login.
pub(crate) fn bearer(file: Option<&Path>, login: Option<&Login>) -> Result<Credentials, Failure> {
    match (file, login) {
        (Some(file), _) => token_of_file(file).map_err(|failure| failure.at("the token")),
        (None, Some(login)) => token_of_login(login),
        (None, None) => Ok(Credentials::default()),
    }
}

/// Follows the token in a file. A file without a token fails the command before it connects.
fn token_of_file(path: &Path) -> Result<Credentials, Failure> {
    let token = first_line(path)?;
    if !path.is_file() {
        // A pipe, as from `<(command)`, can be read only once.
        return Ok(Credentials::bearer(token));
    }
    let path = path.to_owned();
    Ok(rotating(token, move || first_line(&path)))
}

/// Follows a saved login, which a later `kvctl login` of the same user at the same cluster renews.
fn token_of_login(login: &Login) -> Result<Credentials, Failure> {
    let Some((name, first)) = Logins::load()?.logins.into_iter().find(|(_, saved)| saved == login) else {
        return Ok(Credentials::bearer(&login.token));
    };
    Ok(rotating(login.token.clone(), move || {
        let is_renewal = |saved: &Login| {
            saved.user == first.user && saved.endpoints == first.endpoints && saved.trusts == first.trusts
        };
        let token = Logins::load()?.logins.remove(&name).filter(is_renewal).map(|saved| saved.token);
        token.ok_or_else(|| Failure::usage(format!("login {name:?} is gone, or is now for another user or cluster")))
    }))
}

/// Credentials that begin with a token that was already read, since its file may be gone by the first request. Later
/// tokens come from a blocking read.
fn rotating(first: String, read: impl Fn() -> Result<String, Failure> + Clone + Send + Sync + 'static) -> Credentials {
    let first = Mutex::new(Some(first));
    Credentials::token_provider(move || {
        let first = first.lock().ok().and_then(|mut first| first.take());
        let read = read.clone();
        async move {
            match first {
                Some(token) => Ok(token),
                None => spawn_blocking(read).await.map_err(|error| Failure::usage(error.to_string()))?,
            }
        }
    })
}

/// Returns the first line of the file that a variable names.
pub(crate) fn from_file(variable: &str) -> Result<Option<String>, Failure> {
    let Some(path) = std::env::var_os(variable).filter(|path| !path.is_empty()) else { return Ok(None) };
    first_line(Path::new(&path)).map_err(|failure| failure.at(variable)).map(Some)
}

/// Returns the first line of a file that holds a secret.
pub(crate) fn first_line(path: &Path) -> Result<String, Failure> {
    let text = text_of(path)?;
    let line = text.lines().find(|line| !line.trim().is_empty());
    line.map(str::to_owned).ok_or_else(|| Failure::usage(format!("{} is empty", path.display())))
}

/// Reads the password from `KV_PASSWORD_FILE`, if that is set.
pub(crate) fn password_from_file() -> Result<Option<String>, Failure> {
    from_file(PASSWORD_FILE)
}

/// Returns the text of a file that holds secrets.
pub(crate) fn text_of(path: &Path) -> Result<String, Failure> {
    let shown =
        if looks_like_token(path) { Path::new("the file (its name looks like a token: pass a path)") } else { path };
    let bytes = fs::read(path).map_err(|error| Failure::local("read", shown, &error))?;
    kv_syntax::encoding::text(bytes).map_err(|why| Failure::usage(format!("{}: {why}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use tonic::transport::Endpoint;

    use super::*;

    #[test]
    fn the_operator_certificate_outlasts_a_service_that_runs_for_years() {
        let authority = Authority::of(&ClusterSecret::generate().unwrap()).unwrap();
        let expires_ms = operator_certificate(&authority).unwrap().expires_ms().unwrap();
        let five_years = Duration::from_secs(5 * 365 * 24 * 3600);
        assert!(UNIX_EPOCH + Duration::from_millis(expires_ms) > SystemTime::now() + five_years);
    }

    #[test]
    fn a_token_in_place_of_its_path_is_not_shown() {
        for token in ["kvkey-secret", "eyJ.secret.x"] {
            let error = token_of_file(Path::new(token)).err().unwrap().to_string();
            assert!(error.contains("pass a path") && !error.contains("secret"), "{error}");
        }
    }

    #[tokio::test]
    async fn a_token_file_may_be_removed_before_the_first_request() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "first\n").unwrap();
        let credentials = token_of_file(file.path()).unwrap();
        file.close().unwrap();
        let mut request = tonic::Request::new(());
        let unused = Endpoint::from_static("http://127.0.0.1:1").connect_lazy();
        credentials.authorize(&unused, &mut request).await.unwrap();
        assert_eq!(request.metadata().get("authorization").unwrap(), "Bearer first");
    }
}
