//! Where another server is, from a URL.
//!
//! Invariants: the password is in no message, nor is anything of a URL that could not be read.

use std::fmt;

use percent_encoding::percent_decode_str;

use crate::io::exit::Failure;

/// Keeps a password out of command lines.
pub(super) const PASSWORD: &str = "KV_REDIS_PASSWORD";

const PORT: u16 = 6379;

/// A server, and who to be there.
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) is_secured: bool,
    pub(super) user: Option<Vec<u8>>,
    pub(super) password: Option<Vec<u8>>,
    /// None means all.
    pub(super) database: Option<u64>,
}

/// Whether this names a server and no file.
pub(crate) fn is_url(text: &str) -> bool {
    scheme(text).is_some()
}

/// Whether it asks for TLS, and what follows.
fn scheme(text: &str) -> Option<(bool, &str)> {
    let (scheme, rest) = text.split_once("://")?;
    match scheme.to_ascii_lowercase().as_str() {
        "redis" | "valkey" => Some((false, rest)),
        "rediss" | "valkeys" => Some((true, rest)),
        _ => None,
    }
}

impl Address {
    pub(super) fn read(url: &str) -> Result<Self, Failure> {
        let mut address = Self::parse(url).map_err(|why| {
            Failure::usage(format!("the URL {why}")).advise("write redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]")
        })?;
        let of_variable = std::env::var(PASSWORD).ok().filter(|password| !password.is_empty());
        address.password = address.password.or(of_variable.map(String::into_bytes));
        Ok(address)
    }

    fn parse(url: &str) -> Result<Self, &'static str> {
        let (is_secured, rest) = scheme(url).ok_or("does not begin with redis:// or rediss://")?;
        let (who, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = who.split_once(':').unwrap_or((who, ""));
        let (place, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match place.rsplit_once(':').filter(|_| !place.ends_with(']')) {
            Some((host, port)) => (host, port.parse().map_err(|_| "has a port that is no number up to 65535")?),
            None => (place, PORT),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        if host.is_empty() {
            return Err("names no host");
        }
        let database = (!database.is_empty()).then(|| database.parse()).transpose();
        let database = database.map_err(|_| "has something else than the number of a database behind the host")?;
        let decoded = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
        Ok(Self { host, port, is_secured, user: decoded(user), password: decoded(password), database })
    }

    /// Whether this database is meant.
    pub(super) fn means(&self, database: u64) -> bool {
        self.database.is_none_or(|only| only == database)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port, .. } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_server_user_and_database() {
        let address = Address::parse("rediss://ann:p%2Fa@ss@[::1]:7000/3").unwrap();
        assert_eq!((address.to_string().as_str(), address.database), ("[::1]:7000", Some(3)));
        assert_eq!((address.user.unwrap(), address.password.unwrap()), (b"ann".to_vec(), b"p/a@ss".to_vec()));
        assert_eq!(Address::parse("redis://:secret@cache/").unwrap().to_string(), "cache:6379");
        for wrong in ["cache:6379", "redis://", "redis://ann:secret", "redis://cache/first"] {
            assert!(Address::parse(wrong).is_err(), "{wrong}");
        }
    }
}
