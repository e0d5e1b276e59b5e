//! Connects to PostgreSQL as libpq does: each host and address in turn, with or without TLS as `sslmode` says, until a
//! server matches `target_session_attrs`.
//!
//! Certificates and the password file are read for every connection, so they can be replaced while a mirror runs.
//!
//! Not here: where the settings come from (parameters), and what is done with a connection (table).

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::seq::SliceRandom as _;
use tokio::time::timeout;
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::{Config, NoTls};

use super::error::{Result, TableError};
use super::hosts::Host;
use super::parameters::Parameters;
use super::session::Session;
use super::tls::{Files, Mode, Settings, Tls};

/// The time for the TCP handshake with one address, unless `connect_timeout` is set.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for the whole login at one address, unless `connect_timeout` is set.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The default of `keepalives_idle`.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// The default of `tcp_user_timeout`.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

/// The values of `target_session_attrs`, each with the kinds of server to look for, in order.
const TARGETS: [(&str, &[Target]); 6] = [
    ("any", &[Target::Any]),
    ("read-write", &[Target::ReadWrite]),
    ("read-only", &[Target::ReadOnly]),
    ("primary", &[Target::Primary]),
    ("standby", &[Target::Standby]),
    ("prefer-standby", &[Target::Standby, Target::Any]),
];

/// A database and the way to log in to it.
#[derive(Clone, Debug)]
pub struct Server {
    /// The settings that all hosts share.
    config: Config,
    hosts: Vec<Host>,
    is_order_random: bool,
    targets: &'static [Target],
    timeout: Duration,
    tls: Settings,
    /// The TLS files as they were at the start.
    first_files: Files,
    /// None if a password was given.
    password_file: Option<PathBuf>,
    warnings: Vec<String>,
}

/// A kind of server.
#[derive(Clone, Copy, Debug)]
enum Target {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
}

impl Target {
    /// Why the session's server is not of this kind.
    fn mismatch(self, session: &Session) -> Option<&'static str> {
        match self {
            Self::Any => None,
            Self::ReadWrite => session.is_read_only.then_some("the session is read-only"),
            Self::ReadOnly => (!session.is_read_only).then_some("the session is not read-only"),
            Self::Primary => session.is_standby.then_some("the server is a standby"),
            Self::Standby => (!session.is_standby).then_some("the server is not a standby"),
        }
    }
}

impl Server {
    /// Reads `postgres://USER@HOST/DATABASE` and the variables that psql knows.
    ///
    /// # Errors
    /// If the URL or a setting is invalid, a file cannot be used, or a setting asks for a protection that is not
    /// supported.
    pub fn read(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let parameters = Parameters::read(url, variable)?;
        let mut warnings = parameters.warnings.clone();
        let hosts = Host::all(&parameters)?;
        let tls = Settings::read(&parameters, &hosts)?;
        let mut first_files = tls.load()?;
        warnings.append(&mut first_files.warnings);

        let mut config = shared_config(&parameters)?;
        config.ssl_mode(tls.mode.negotiated());
        if tls.is_direct {
            config.ssl_negotiation(SslNegotiation::Direct);
        }
        let timeout = positive(&parameters, "connect_timeout")?.map(Duration::from_secs);
        config.connect_timeout(timeout.unwrap_or(DIAL_TIMEOUT));

        let password_file = parameters.get("passfile").map(PathBuf::from).or_else(|| parameters.in_home(".pgpass"));
        let password_file = password_file.filter(|_| config.get_password().is_none());
        if let Some(file) = password_file.as_deref().filter(|file| is_shared(file)).map(Path::display) {
            warnings
                .push(format!("the password file {file} is ignored because others can access it: chmod 600 {file}"));
        }
        let order = parameters.choice("load_balance_hosts", &[("disable", false), ("random", true)])?;
        Ok(Self {
            config,
            hosts,
            is_order_random: order.unwrap_or(false),
            targets: parameters.choice("target_session_attrs", &TARGETS)?.unwrap_or(&[Target::Any]),
            timeout: timeout.unwrap_or(LOGIN_TIMEOUT),
            tls,
            first_files,
            password_file,
            warnings,
        })
    }

    /// One sentence for each setting or file that is ignored.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Connects to the first server that accepts the login and is of the wanted kind. If none does, the error is the
    /// first one that waiting cannot fix, or else a temporary one that names every host.
    pub(crate) async fn connect(&self) -> Result<Session> {
        let files = self.tls.reload(&self.first_files);
        let hosts: Vec<&Host> = self.ordered(self.hosts.iter().collect());
        let attempts: Vec<_> =
            self.targets.iter().flat_map(|target| hosts.iter().map(move |host| (*target, *host))).collect();
        let mut refusal = None;
        let mut outages = Vec::new();
        for (target, host) in attempts {
            let addresses = host.resolve().await.unwrap_or_else(|error| {
                outages.push(format!("{host}: {error}"));
                Vec::new()
            });
            for address in self.ordered(addresses) {
                let cause = match timeout(self.timeout, self.log_in(host, address, &files)).await {
                    Ok(Ok(mut session)) => match target.mismatch(&session) {
                        None => {
                            session.warnings.extend_from_slice(&files.warnings);
                            return Ok(session);
                        }
                        Some(mismatch) => format!("{mismatch} (target_session_attrs)"),
                    },
                    Ok(Err(error)) if error.is_transient() => error.cause(),
                    Ok(Err(error)) => {
                        refusal.get_or_insert(error);
                        continue;
                    }
                    Err(_) => format!("no answer within {:?} (connect_timeout)", self.timeout),
                };
                outages.push(format!("{host}: {cause}"));
            }
        }
        outages.dedup();
        Err(refusal.unwrap_or_else(|| TableError::unavailable(format!("PostgreSQL: {}", outages.join("; ")))))
    }

    fn ordered<T>(&self, mut items: Vec<T>) -> Vec<T> {
        if self.is_order_random {
            items.shuffle(&mut rand::rng());
        }
        items
    }

    /// Logs in at one address. `allow` and `prefer` try the other transport if the server or the handshake rejects the
    /// first.
    async fn log_in(&self, host: &Host, address: Option<IpAddr>, files: &Files) -> Result<Session> {
        let mut config = self.config.clone();
        config.host(host.name.as_str()).port(host.port);
        if let Some(password) = self.password_from_file(host) {
            config.password(password);
        }
        if let Some(address) = address {
            config.hostaddr(address);
        }
        let mut plain = config.clone();
        plain.ssl_mode(SslMode::Disable);
        let Some(address) = address.filter(|_| self.tls.mode != Mode::Disable) else {
            return Session::open(&plain, NoTls).await;
        };
        let tls = Tls::new(&self.tls, files, &host.name, address)?;
        if self.tls.mode == Mode::Allow {
            return match Session::open(&plain, NoTls).await {
                Err(first) if first.may_depend_on_transport() => {
                    let second = Session::open(&config, tls.clone()).await;
                    second.map_err(|second| if tls.was_started() { more_specific(second, first) } else { first })
                }
                first => first,
            };
        }
        match Session::open(&config, tls.clone()).await {
            Err(first) if self.tls.mode == Mode::Prefer && tls.was_started() && first.may_depend_on_transport() => {
                let warning = format!(
                    "the connection to {host} is not encrypted, because TLS failed and sslmode is prefer: {}",
                    first.cause()
                );
                let mut session = Session::open(&plain, NoTls).await.map_err(|second| more_specific(first, second))?;
                session.warnings.push(warning);
                Ok(session)
            }
            first => first,
        }
    }

    fn password_from_file(&self, host: &Host) -> Option<String> {
        let file = self.password_file.as_deref().filter(|file| !is_shared(file))?;
        let text = String::from_utf8_lossy(&std::fs::read(file).ok()?).into_owned();
        let user = self.config.get_user()?;
        let database = self.config.get_dbname().unwrap_or(user);
        let port = host.port.to_string();
        let find = |name: &str| password(&text, [name, &port, database, user]);
        // libpq calls its default socket localhost, and its builds differ in which directory that is.
        find(&host.name).or_else(|| find("localhost").filter(|_| host.is_socket()))
    }
}

/// Chooses between the errors of a login with TLS and of one without. A server that forbids one transport says only
/// that, so the cause is in the other error.
fn more_specific(with_tls: TableError, plain: TableError) -> TableError {
    let is_plain_specific = plain.is_transient() || (plain.is_login_rejected() && !plain.is_transport_forbidden());
    if with_tls.is_transient() || !is_plain_specific { with_tls } else { plain }
}

/// The settings that depend neither on the host nor on TLS.
fn shared_config(parameters: &Parameters) -> Result<Config> {
    let mut config = Config::new();
    if let Some(user) = parameters.get("user").map(str::to_owned).or_else(|| whoami::username().ok()) {
        config.user(user);
    }
    if let Some(password) = parameters.bytes("password") {
        config.password(password);
    }
    if let Some(database) = parameters.get("dbname") {
        config.dbname(database);
    }
    if let Some(options) = parameters.get("options") {
        config.options(options);
    }
    let name = parameters.get("application_name").or_else(|| parameters.get("fallback_application_name"));
    config.application_name(name.unwrap_or("kvctl mirror"));
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    config.channel_binding(parameters.choice("channel_binding", &bindings)?.unwrap_or(ChannelBinding::Prefer));

    config.keepalives(parameters.number::<i64>("keepalives")? != Some(0));
    config.keepalives_idle(positive(parameters, "keepalives_idle")?.map_or(KEEPALIVE_IDLE, Duration::from_secs));
    if let Some(seconds) = positive(parameters, "keepalives_interval")? {
        config.keepalives_interval(Duration::from_secs(seconds));
    }
    if let Some(count) = parameters.number::<u32>("keepalives_count")?.filter(|count| *count > 0) {
        config.keepalives_retries(count);
    }
    config.tcp_user_timeout(positive(parameters, "tcp_user_timeout")?.map_or(TCP_USER_TIMEOUT, Duration::from_millis));
    Ok(config)
}

/// A time limit, for which zero and negative numbers select the default.
fn positive(parameters: &Parameters, name: &str) -> Result<Option<u64>> {
    Ok(parameters.number::<i32>(name)?.and_then(|number| u64::try_from(number).ok()).filter(|number| *number > 0))
}

/// Whether a file exists that its group or other users may access.
fn is_shared(file: &Path) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.permissions().mode() & 0o077 != 0)
}

/// The password of the first line `HOST:PORT:DATABASE:USER:PASSWORD` that matches. A backslash escapes the next
/// character.
pub(super) fn password(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut fields = vec![String::new()];
        let mut letters = line.chars();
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
    fn the_first_matching_line_supplies_the_password() {
        let text = "# all\ndb:5432:shop:ann:a\\:b\\\\c\n*:*:*:ann:other:one\n\n::";
        assert_eq!(password(text, ["db", "5432", "shop", "ann"]).unwrap(), "a:b\\c");
        assert_eq!(password(text, ["db", "5433", "shop", "ann"]).unwrap(), "other:one");
        assert_eq!(password(text, ["db", "5432", "shop", "bob"]), None);
    }

    #[test]
    fn the_url_sets_tls_verification_and_variables_supply_missing_settings() {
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
            assert!(!Server::read(wrong, none).unwrap_err().is_transient(), "{wrong}");
        }
    }

    #[test]
    fn each_host_has_its_own_line_in_a_password_file_that_only_its_owner_can_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "a:1:shop:ann:first\nb:2:shop:ann:second\n/tmp:*:*:*:third\nlocalhost:*:*:*:fourth\n")
            .unwrap();
        let url = format!("postgres://ann@a:1,b:2,%2Ftmp,,c/shop?sslmode=disable&passfile={}", file.path().display());
        let server = Server::read(&url, |_| None).unwrap();
        let passwords: Vec<_> = server.hosts.iter().map(|host| server.password_from_file(host)).collect();
        let passwords: Vec<_> = passwords.iter().map(Option::as_deref).collect();
        assert_eq!(passwords, [Some("first"), Some("second"), Some("third"), Some("fourth"), None]);
        assert!(server.warnings().is_empty());

        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o640)).unwrap();
        let server = Server::read(&url, |_| None).unwrap();
        assert_eq!(server.password_from_file(&server.hosts[0]), None);
        assert!(server.warnings()[0].contains("chmod 600"), "{:?}", server.warnings());
    }

    #[tokio::test]
    async fn a_server_that_accepts_and_never_answers_times_out_and_is_tried_again() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("postgres://ann@{}?sslmode=disable", listener.local_addr().unwrap());
        let server = Server { timeout: Duration::from_millis(50), ..Server::read(&url, |_| None).unwrap() };
        let error = server.connect().await.err().unwrap();
        assert!(error.is_transient() && error.to_string().contains("connect_timeout"), "{error}");
    }
}
