//! Which server is meant, and how to get in: the URL, and what psql takes from the environment.
//!
//! Not here: what is done there (table).

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use tokio::task::JoinSet;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::{Client, Config};

use super::error::{Result, TableError};
use super::tls::{Proof, Tls};

const CONNECT: Duration = Duration::from_secs(10);

/// Before a connection that says nothing is asked whether it is alive. A server that hears nothing gives the table free.
const QUIET: Duration = Duration::from_secs(30);

/// Where Debian's servers listen.
const SOCKETS: &str = "/var/run/postgresql";

/// As servers come, limits of a session would end what takes as long as it takes.
const SESSION: &str = "SET statement_timeout = 0; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = 0; \
    SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3; \
    SET client_min_messages = warning";

/// A database, and who writes there.
#[derive(Clone, Debug)]
pub struct Server {
    config: Config,
    tls: Tls,
}

/// A connection; it ends with this.
pub(crate) struct Session {
    pub(crate) client: Client,
    _driver: JoinSet<()>,
}

impl Server {
    /// From `postgres://USER@HOST/DATABASE`, and the variables that psql knows.
    ///
    /// # Errors
    /// If the URL is none, or a file that it names cannot be used.
    pub fn read(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let (url, own) = parted(url);
        if !["postgres://", "postgresql://"].iter().any(|begin| url.starts_with(begin)) {
            return Err(TableError::refused("the target is no URL of a database", "as postgres://USER@HOST/DATABASE"));
        }
        let config = url.parse::<Config>();
        let mut config = config.map_err(|error| TableError::refused(format!("the URL: {}", error_text(&error)), ""))?;
        let setting = |name: &str, env: &str| {
            own.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone()).or_else(|| variable(env))
        };
        let (mode, proof) = security(setting("sslmode", "PGSSLMODE").as_deref().unwrap_or("prefer"))?;
        let tls = Tls::new(proof, setting("sslrootcert", "PGSSLROOTCERT").as_deref())?;
        config.ssl_mode(mode).keepalives_idle(QUIET).tcp_user_timeout(2 * QUIET);
        if config.get_connect_timeout().is_none() {
            config.connect_timeout(CONNECT);
        }
        if config.get_application_name().is_none() {
            config.application_name("kvctl mirror");
        }
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            config.host(variable("PGHOST").unwrap_or_else(|| SOCKETS.to_owned()));
        }
        if config.get_password().is_none()
            && let Some(password) =
                variable("PGPASSWORD").map_or_else(|| of_file(&config, &variable), |own| Ok(Some(own)))?
        {
            config.password(password);
        }
        Ok(Self { config, tls })
    }

    pub(crate) async fn connect(&self) -> Result<Session> {
        let (client, connection) = self.config.connect(self.tls.clone()).await?;
        let mut driver = JoinSet::new();
        // How it ended, whoever uses the client is told.
        driver.spawn(async { drop(connection.await) });
        client.batch_execute(SESSION).await?;
        Ok(Session { client, _driver: driver })
    }
}

fn error_text(error: &tokio_postgres::Error) -> String {
    std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string)
}

/// The URL without the options that are read here, and those.
fn parted(url: &str) -> (String, Vec<(String, String)>) {
    let Some((place, options)) = url.split_once('?') else { return (url.to_owned(), Vec::new()) };
    let is_own = |option: &&str| ["sslmode=", "sslrootcert="].iter().any(|name| option.starts_with(name));
    let (own, others): (Vec<_>, Vec<_>) = options.split('&').partition(is_own);
    let read = |option: &str| {
        let (name, value) = option.split_once('=')?;
        Some((name.to_owned(), percent_decode_str(value).decode_utf8_lossy().into_owned()))
    };
    (format!("{place}?{}", others.join("&")), own.into_iter().filter_map(read).collect())
}

/// As libpq has them.
fn security(mode: &str) -> Result<(SslMode, Proof)> {
    Ok(match mode {
        "disable" => (SslMode::Disable, Proof::Nothing),
        "allow" | "prefer" => (SslMode::Prefer, Proof::Nothing),
        "require" => (SslMode::Require, Proof::Nothing),
        "verify-ca" => (SslMode::Require, Proof::Authority),
        "verify-full" => (SslMode::Require, Proof::Host),
        _ => {
            let known = "it is disable, prefer, require, verify-ca or verify-full";
            return Err(TableError::refused(format!("there is no sslmode {mode}"), known));
        }
    })
}

/// The password that a file has for it.
fn of_file(config: &Config, variable: impl Fn(&str) -> Option<String>) -> Result<Option<String>> {
    let home = || variable("HOME").map(|home| home + "/.pgpass");
    let Some(file) = variable("PGPASSFILE").or_else(home) else { return Ok(None) };
    let Ok(text) = std::fs::read_to_string(&file) else { return Ok(None) };
    let host = match config.get_hosts().first() {
        Some(Host::Tcp(host)) => host.as_str(),
        Some(Host::Unix(_)) | None => "localhost",
    };
    let port = config.get_ports().first().copied().unwrap_or(5432).to_string();
    let user = config.get_user().map(ToOwned::to_owned).or_else(|| variable("USER")).unwrap_or_default();
    let found = password(&text, [host, &port, config.get_dbname().unwrap_or(&user), &user]);
    let is_open = || Path::new(&file).metadata().is_ok_and(|known| known.permissions().mode() & 0o077 != 0);
    if found.is_some() && is_open() {
        return Err(TableError::refused(
            format!("others may read the passwords in {file}"),
            format!("chmod 600 {file}"),
        ));
    }
    Ok(found)
}

/// Of the first line `HOST:PORT:DATABASE:USER:PASSWORD` that fits; a backslash stands before colons that belong to a name.
fn password(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let (mut fields, mut letters) = (vec![String::new()], line.chars());
        while let Some(letter) = letters.next() {
            match letter {
                ':' if fields.len() <= wanted.len() => fields.push(String::new()),
                '\\' => fields.last_mut()?.extend(letters.next()),
                letter => fields.last_mut()?.push(letter),
            }
        }
        let password = fields.get(wanted.len())?.clone();
        let fits = fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
        fits.then_some(password)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_that_fits_has_the_password() {
        let text = "# all\ndb:5432:shop:ann:a\\:b\\\\c\n*:*:*:ann:other:one\n\n::";
        assert_eq!(password(text, ["db", "5432", "shop", "ann"]).unwrap(), "a:b\\c");
        assert_eq!(password(text, ["db", "5433", "shop", "ann"]).unwrap(), "other:one");
        assert_eq!(password(text, ["db", "5432", "shop", "bob"]), None);
    }

    #[test]
    fn a_url_says_how_a_server_is_trusted_and_variables_what_it_leaves_out() {
        let none = |_: &str| None;
        let read = Server::read("postgres://ann@db/shop?sslmode=verify-full&application_name=x", none).unwrap();
        assert_eq!((read.config.get_ssl_mode(), read.config.get_application_name()), (SslMode::Require, Some("x")));
        let password = |name: &str| (name == "PGPASSWORD").then(|| "secret".to_owned());
        assert_eq!(
            Server::read("postgres://ann@db/shop", password).unwrap().config.get_password(),
            Some(&b"secret"[..])
        );
        let given = Server::read("postgresql://ann:own@db", password).unwrap();
        assert_eq!(given.config.get_password(), Some(&b"own"[..]));
        let gone = Server::read("postgres://db?sslmode=verify-ca&sslrootcert=%2Fnowhere", none).unwrap_err();
        assert!(gone.to_string().contains("sslrootcert /nowhere"), "{gone}");
        for wrong in ["mysql://db", "db", "postgres://db?sslmode=maybe", "postgres://db?port=x"] {
            assert!(!Server::read(wrong, none).unwrap_err().passes(), "{wrong}");
        }
    }
}
