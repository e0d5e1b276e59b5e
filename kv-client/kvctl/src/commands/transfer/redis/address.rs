//! Parses the `redis://` or `rediss://` URL of an external Redis server.
//!
//! Invariants: no message contains the password, or any part of a URL that failed to parse.

use std::fmt;

use percent_encoding::percent_decode_str;

use crate::io::exit::Failure;

/// The environment variable that keeps the password off the command line.
pub(super) const PASSWORD: &str = "KV_REDIS_PASSWORD";

const PORT: u16 = 6379;

/// The address and credentials of a Redis server.
pub(crate) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) is_secured: bool,
    pub(super) user: Option<Vec<u8>>,
    pub(super) password: Option<Vec<u8>>,
    /// The selected database; `None` means all.
    pub(super) database: Option<u64>,
}

/// Returns whether the text is a Redis URL rather than a file name.
pub(crate) fn is_url(text: &str) -> bool {
    scheme(text).is_some()
}

/// Returns whether the scheme requires TLS, and the rest of the URL.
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

    pub(crate) fn parse(url: &str) -> Result<Self, &'static str> {
        let (is_secured, rest) = scheme(url).ok_or("does not begin with redis:// or rediss://")?;
        let (user_info, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = user_info.split_once(':').unwrap_or((user_info, ""));
        let (location, database) = rest.split_once('/').unwrap_or((rest, ""));
        let (host, port) = match location.rsplit_once(':').filter(|_| !location.ends_with(']')) {
            Some((host, port)) => {
                (host, port.parse().map_err(|_| "has an invalid port: expected a number up to 65535")?)
            }
            None => (location, PORT),
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        if host.is_empty() {
            return Err("has no host");
        }
        let database = (!database.is_empty()).then(|| database.parse()).transpose();
        let database = database.map_err(|_| "has a path that is not a database number")?;
        let decoded = |text: &str| (!text.is_empty()).then(|| percent_decode_str(text).collect());
        Ok(Self { host, port, is_secured, user: decoded(user), password: decoded(password), database })
    }

    /// Returns whether the address selects this database.
    pub(super) fn includes(&self, database: u64) -> bool {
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
