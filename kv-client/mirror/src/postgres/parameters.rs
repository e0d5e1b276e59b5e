//! libpq's connection parameters, collected as libpq does: from the URL, then from a service file, then from the `PG*`
//! variables.
//!
//! Invariants: every parameter that is set is used, reported as ignored, or refused. No message contains a password.
//!
//! Not here: what the values mean (hosts, tls, server).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use percent_encoding::percent_decode_str;

use super::error::{Result, TableError};

/// Parameters that take effect or are checked, each with its variable if it has one.
const USED: &[(&str, &str)] = &[
    ("service", "PGSERVICE"),
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("fallback_application_name", ""),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("keepalives", ""),
    ("keepalives_idle", ""),
    ("keepalives_interval", ""),
    ("keepalives_count", ""),
    ("tcp_user_timeout", ""),
    ("target_session_attrs", "PGTARGETSESSIONATTRS"),
    ("load_balance_hosts", "PGLOADBALANCEHOSTS"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcrldir", "PGSSLCRLDIR"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslcertmode", "PGSSLCERTMODE"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION"),
    ("gssencmode", "PGGSSENCMODE"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
];

/// Parameters that are not supported, and without which a connection is no less secure.
const IGNORED: &[(&str, &str)] = &[
    ("client_encoding", "PGCLIENTENCODING"),
    ("replication", ""),
    ("min_protocol_version", "PGMINPROTOCOLVERSION"),
    ("max_protocol_version", "PGMAXPROTOCOLVERSION"),
    ("sslcompression", "PGSSLCOMPRESSION"),
    ("sslpassword", ""),
    ("sslkeylogfile", ""),
    ("krbsrvname", "PGKRBSRVNAME"),
    ("gsslib", "PGGSSLIB"),
    ("gssdelegation", "PGGSSDELEGATION"),
    ("scram_client_key", ""),
    ("scram_server_key", ""),
    ("oauth_issuer", ""),
    ("oauth_client_id", ""),
    ("oauth_client_secret", ""),
    ("oauth_scope", ""),
];

/// Session defaults that libpq takes only from variables.
const IGNORED_VARIABLES: [&str; 3] = ["PGDATESTYLE", "PGTZ", "PGGEQO"];

/// Where Debian's libpq looks for `pg_service.conf`.
const SYSTEM_CONFIG_DIRECTORY: &str = "/etc/postgresql-common";

/// The parameters of one connection. It has no `Debug`, because it holds the password.
#[derive(Default)]
pub(crate) struct Parameters {
    values: BTreeMap<&'static str, Value>,
    /// The user's home directory, which has the default files.
    home: Option<PathBuf>,
    /// One sentence for each setting that has no effect.
    pub(super) warnings: Vec<String>,
}

struct Value {
    /// UTF-8, unless it is the password.
    bytes: Vec<u8>,
    /// How the user set it, as `sslmode` or `PGSSLMODE`.
    origin: String,
}

impl Parameters {
    /// Collects the parameters. `variable` looks up the environment, where an empty value counts as not set.
    pub(super) fn read(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let variable = |name: &str| if name.is_empty() { None } else { variable(name).filter(|text| !text.is_empty()) };
        let home = variable("HOME").map(PathBuf::from).or_else(std::env::home_dir);
        let mut parameters = Self { home, ..Self::default() };
        // The first value of a parameter stays, but in a URL the last one counts.
        for (name, value) in split_url(url)?.into_iter().rev() {
            parameters.add(&name, value, &name)?;
        }
        if let Some(service) = parameters.get("service").map(str::to_owned).or_else(|| variable("PGSERVICE")) {
            let own = variable("PGSERVICEFILE").map(PathBuf::from).or_else(|| parameters.in_home(".pg_service.conf"));
            let system = variable("PGSYSCONFDIR").unwrap_or_else(|| SYSTEM_CONFIG_DIRECTORY.to_owned());
            let files: Vec<_> = own.into_iter().chain([Path::new(&system).join("pg_service.conf")]).collect();
            for (name, value) in read_service(&service, &files)? {
                parameters.add(&name, value.into_bytes(), &format!("{name} of service {service}"))?;
            }
        }
        for (name, origin) in USED.iter().chain(IGNORED) {
            if let Some(value) = variable(origin) {
                parameters.add(name, value.into_bytes(), origin)?;
            }
        }
        if variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1')) {
            parameters.add("sslmode", b"require".to_vec(), "PGREQUIRESSL")?;
        }
        parameters.refuse_unsupported_protection()?;
        let mut ignored: Vec<_> = IGNORED.iter().filter_map(|(name, _)| parameters.origin(name)).collect();
        ignored.extend(parameters.origin("gssencmode").filter(|_| parameters.get("gssencmode") != Some("disable")));
        ignored.extend(parameters.origin("requirepeer"));
        ignored.extend(IGNORED_VARIABLES.into_iter().filter(|name| variable(name).is_some()));
        if !ignored.is_empty() {
            let warning = format!("these settings are not supported and are ignored: {}", ignored.join(", "));
            parameters.warnings.push(warning);
        }
        Ok(parameters)
    }

    /// Sets a parameter unless it is already set.
    fn add(&mut self, name: &str, bytes: Vec<u8>, origin: &str) -> Result<()> {
        let (name, bytes) = match (name, bytes.as_slice()) {
            ("ssl", b"true") | ("requiressl", [b'1', ..]) => ("sslmode", b"require".to_vec()),
            ("requiressl", _) => ("sslmode", b"prefer".to_vec()),
            // The name that tokio-postgres has for it.
            ("keepalives_retries", _) => ("keepalives_count", bytes),
            _ => (name, bytes),
        };
        let Some(&(name, _)) = USED.iter().chain(IGNORED).find(|(known, _)| *known == name) else {
            let why = format!("unknown connection parameter {origin}");
            return Err(TableError::refused(why, "remove it: only libpq's parameters are accepted"));
        };
        if bytes.contains(&0) || (name != "password" && std::str::from_utf8(&bytes).is_err()) {
            return Err(TableError::refused(format!("{origin} contains a NUL or is not UTF-8"), ""));
        }
        self.values.entry(name).or_insert_with(|| Value { bytes, origin: origin.to_owned() });
        Ok(())
    }

    /// Refuses the parameters that make libpq reject servers in a way that is not implemented here.
    fn refuse_unsupported_protection(&self) -> Result<()> {
        let is_required = |name, other| self.choice(name, &[("disable", false), (other, false), ("require", true)]);
        // Channel binding exists only with SCRAM.
        let is_scram_enforced =
            self.get("require_auth") == Some("scram-sha-256") && self.get("channel_binding") == Some("require");
        // libpq checks the peer only on Unix sockets.
        let has_socket =
            self.get("host").unwrap_or_default().split(',').any(|host| host.is_empty() || host.starts_with('/'));
        let protections = [
            ("gssencmode", is_required("gssencmode", "prefer")? == Some(true), "use sslmode=verify-full instead"),
            ("sslcertmode", is_required("sslcertmode", "allow")? == Some(true), "use sslcertmode=allow instead"),
            ("require_auth", !is_scram_enforced, "use channel_binding=require, which accepts only SCRAM over TLS"),
            ("requirepeer", has_socket, "remove it, and restrict who may write to the socket's directory"),
        ];
        for (name, is_refused, advice) in protections {
            if let (true, Some(origin), Some(value)) = (is_refused, self.origin(name), self.get(name)) {
                let why = format!("{origin}={value} is not supported, and ignoring it would weaken security");
                return Err(TableError::refused(why, advice));
            }
        }
        Ok(())
    }

    /// The value of a parameter, unless it is missing or empty.
    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.values.get(name).map(|value| value.bytes.as_slice()).filter(|bytes| !bytes.is_empty())
    }

    /// The value of a parameter as text, unless it is missing or empty.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        std::str::from_utf8(self.bytes(name)?).ok()
    }

    /// The name by which the user set a parameter that has a value.
    pub(super) fn origin(&self, name: &str) -> Option<&str> {
        self.values.get(name).filter(|value| !value.bytes.is_empty()).map(|value| value.origin.as_str())
    }

    /// The value of a parameter that is one of several words. An empty value is refused, as by libpq.
    pub(super) fn choice<T: Copy>(&self, name: &str, choices: &[(&str, T)]) -> Result<Option<T>> {
        let Some(Value { bytes, origin }) = self.values.get(name) else { return Ok(None) };
        if let Some((_, choice)) = choices.iter().find(|(word, _)| word.as_bytes().eq_ignore_ascii_case(bytes)) {
            return Ok(Some(*choice));
        }
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        let why = format!("invalid {origin} \"{}\"", String::from_utf8_lossy(bytes));
        Err(TableError::refused(why, format!("use one of {}", words.join(", "))))
    }

    /// The value of a numeric parameter.
    pub(super) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let (Some(text), Some(origin)) = (self.get(name), self.origin(name)) else { return Ok(None) };
        let invalid = |_| TableError::refused(format!("invalid {origin} \"{text}\""), "use an integer");
        text.trim().parse().map(Some).map_err(invalid)
    }

    /// A path below the home directory.
    pub(super) fn in_home(&self, path: &str) -> Option<PathBuf> {
        self.home.as_ref().map(|home| home.join(path))
    }
}

/// The parameters of `postgres://[USER[:PASSWORD]@][HOST[:PORT],...][/DATABASE][?NAME=VALUE&...]`, in that order.
fn split_url(url: &str) -> Result<Vec<(String, Vec<u8>)>> {
    let invalid = |why: &str| TableError::refused(why, "write it as postgres://USER@HOST/DATABASE?NAME=VALUE");
    let rest = ["postgres://", "postgresql://"].into_iter().find_map(|scheme| url.strip_prefix(scheme));
    let rest = rest.ok_or_else(|| invalid("the target is not a PostgreSQL URL"))?;
    let (credentials, rest) = rest.split_once('@').filter(|(head, _)| are_credentials(head)).unwrap_or(("", rest));
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    if authority.contains(['@', '#']) {
        // The rest of a password would be looked up as a host, and printed.
        return Err(TableError::refused(
            "the host in the URL has an @ or a #",
            "write an @ in the user or password as %40",
        ));
    }
    let endpoints = authority.split(',').map(split_endpoint).collect::<Option<(Vec<_>, Vec<_>)>>();
    let (hosts, ports) = endpoints.ok_or_else(|| invalid("an IPv6 address in the URL is not [ADDRESS]:PORT"))?;
    let hosts = hosts.join(",");
    let ports = ports.join(",");
    let parts = [
        ("user", user),
        ("password", password),
        ("host", hosts.as_str()),
        ("port", ports.as_str()),
        ("dbname", database),
    ];
    let query = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('='));
    let query: Vec<_> = query.collect::<Option<_>>().ok_or_else(|| invalid("a parameter of the URL has no \"=\""))?;
    let lists = repeated_hosts(&query);
    let pairs = parts.into_iter().filter(|(_, value)| !value.is_empty()).chain(query.iter().copied());
    let pairs = pairs.chain(lists.iter().map(|(name, list)| (*name, list.as_str())));
    let decode = |(name, value): (&str, &str)| {
        (percent_decode_str(name).decode_utf8_lossy().into_owned(), percent_decode_str(value).collect::<Vec<u8>>())
    };
    Ok(pairs.map(decode).collect())
}

/// The lists of a query that names several servers by repeating a parameter, as in `host=a&port=1&host=b&port=2`. libpq
/// would keep only the last server, but such URLs are written for failover.
fn repeated_hosts(query: &[(&str, &str)]) -> Vec<(&'static str, String)> {
    let lists = ["host", "hostaddr", "port"].map(|list| {
        (list, query.iter().filter(|(name, _)| *name == list).map(|(_, value)| *value).collect::<Vec<_>>())
    });
    if lists.iter().all(|(name, values)| *name == "port" || values.len() < 2) {
        return Vec::new();
    }
    lists.into_iter().filter(|(_, values)| values.len() > 1).map(|(name, values)| (name, values.join(","))).collect()
}

/// Whether the text before a URL's first `@` is a user and password. If it has a `/`, that is part of a password,
/// unless there is no colon before it, or the text has the form `HOST:PORT/DATABASE?PARAMETER`.
fn are_credentials(head: &str) -> bool {
    let Some((authority, path)) = head.split_once('/') else { return true };
    let first = authority.split([',', '?']).next().unwrap_or_default();
    let Some((_, port)) = first.split_once(':').filter(|_| !first.starts_with('[')) else { return false };
    !path.contains('?') || !port.bytes().all(|byte| byte.is_ascii_digit())
}

/// The host and the port, each of which may be empty.
fn split_endpoint(endpoint: &str) -> Option<(&str, &str)> {
    let Some(bracketed) = endpoint.strip_prefix('[') else {
        return Some(endpoint.split_once(':').unwrap_or((endpoint, "")));
    };
    let (host, rest) = bracketed.split_once(']')?;
    Some((host, if rest.is_empty() { rest } else { rest.strip_prefix(':')? }))
}

/// The parameters of a service, from the first file that defines it.
fn read_service(service: &str, files: &[PathBuf]) -> Result<Vec<(String, String)>> {
    let header = format!("[{service}]");
    for file in files {
        let refused = |why: String| TableError::refused(format!("service file {}: {why}", file.display()), "");
        let text = match std::fs::read_to_string(file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            read => read.map_err(|error| refused(error.to_string()))?,
        };
        let mut lines = text.lines().map(str::trim).zip(1_u64..);
        if lines.any(|(line, _)| line.starts_with(&header)) {
            let section = lines.take_while(|(line, _)| !line.starts_with('['));
            let pairs = section.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(|(line, number)| {
                let pair = line.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
                pair.ok_or_else(|| refused(format!("line {number} is not NAME=VALUE")))
            });
            return pairs.collect();
        }
    }
    let files: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
    Err(TableError::refused(format!("service {service} is not defined in {}", files.join(" or ")), ""))
}

#[cfg(test)]
impl Parameters {
    /// The parameters of a URL with these variables and, unless they name one, no home directory.
    pub(super) fn of(url: &str, variables: &[(&str, &str)]) -> Result<Self> {
        let variables = [variables, &[("HOME", "/nonexistent")]].concat();
        Self::read(url, |name| variables.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(url: &str, variables: &[(&str, &str)]) -> String {
        match Parameters::of(url, variables) {
            Ok(parameters) => {
                let pair = |name: &&str| Some(format!("{name}={}", parameters.get(name)?));
                parameters.values.keys().filter_map(pair).collect::<Vec<_>>().join(" ")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn a_url_is_split_as_libpq_splits_it() {
        for (url, expected) in [
            ("postgresql://", ""),
            ("postgres://ann:p%3Aw?@db:1/shop", "dbname=shop host=db password=p:w? port=1 user=ann"),
            ("postgres://a,[::1]:2,%2Ftmp", "host=a,::1,/tmp port=,2,"),
            ("postgres://db:1/shop?user=ann@corp", "dbname=shop host=db port=1 user=ann@corp"),
            ("postgres://ann:a/b@db", "host=db password=a/b user=ann"),
            ("postgres://db/shop?host=x&host=y&dbname=other&", "dbname=other host=x,y"),
            ("postgres://db/shop?host=x&port=1&port=2", "dbname=shop host=x port=2"),
            ("postgres:///shop?host=x&port=1&host=y&port=2", "dbname=shop host=x,y port=1,2"),
            ("postgres://ann:/b@db/shop", "dbname=shop host=db password=/b user=ann"),
            ("postgres://ann:12/b@db", "host=db password=12/b user=ann"),
            ("postgres://[::1]:2/a@b", "dbname=a@b host=::1 port=2"),
            ("postgres://?ssl=true&options=-c%20a%3Db", "options=-c a=b sslmode=require"),
            ("postgres://?keepalives_retries=2&requiressl=1", "keepalives_count=2 sslmode=require"),
            ("postgres://?sslmod=require", "unknown connection parameter sslmod"),
            ("postgres://?sslmode", "a parameter of the URL has no \"=\""),
            ("postgres://a%00", "host contains a NUL or is not UTF-8"),
            ("postgres://[::1", "an IPv6 address in the URL is not [ADDRESS]:PORT"),
        ] {
            assert_eq!(shown(url, &[]), expected, "{url}");
        }
        assert_eq!(Parameters::of("postgres://:%ff@db", &[]).unwrap().bytes("password"), Some(&b"\xff"[..]));
    }

    #[test]
    fn the_url_wins_over_the_service_and_the_service_over_variables() {
        let home = tempfile::tempdir().unwrap();
        let services = "[other]\nport=1\n[shop]\n# a comment\nhost=service\n dbname=service\n\n[bad]\nuser\n";
        std::fs::write(home.path().join(".pg_service.conf"), services).unwrap();
        let variables = [
            ("HOME", home.path().to_str().unwrap()),
            ("PGSERVICE", "shop"),
            ("PGHOST", "variable"),
            ("PGDATABASE", "variable"),
            ("PGPORT", "7"),
            ("PGUSER", ""),
            ("PGREQUIRESSL", "1"),
        ];
        assert_eq!(shown("postgres://url", &variables), "dbname=service host=url port=7 service=shop sslmode=require");
        assert!(shown("postgres://?service=bad", &variables).ends_with("line 9 is not NAME=VALUE"));
        assert!(shown("postgres://?service=none", &variables).starts_with("service none is not defined in"));
    }

    #[test]
    fn unsupported_settings_are_named_and_unsupported_protections_are_refused() {
        let url = "postgres://db?sslpassword=secret&gssencmode=disable";
        let parameters = Parameters::of(url, &[("PGTZ", "UTC"), ("PGCLIENTENCODING", "LATIN1")]).unwrap();
        let named = "these settings are not supported and are ignored: PGCLIENTENCODING, sslpassword, PGTZ";
        assert_eq!(parameters.warnings, [named]);
        for setting in ["gssencmode=require", "sslcertmode=require", "require_auth=scram-sha-256", "requirepeer=pg"] {
            assert!(
                shown(&format!("postgres://db,%2Ftmp?{setting}"), &[])
                    .starts_with(&format!("{setting} is not supported"))
            );
        }
        let over_tcp = Parameters::of("postgres://db", &[("PGREQUIREPEER", "pg")]).unwrap();
        assert!(over_tcp.warnings[0].ends_with("ignored: PGREQUIREPEER"));
        assert!(shown("postgres://db", &[("PGREQUIREAUTH", "!none")]).starts_with("PGREQUIREAUTH=!none is not"));
        assert!(Parameters::of("postgres://db?require_auth=scram-sha-256&channel_binding=require", &[]).is_ok());
    }
}
