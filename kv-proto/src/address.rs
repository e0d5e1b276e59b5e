//! Validates `host:port` addresses entered by users, with errors that suggest a correction.
//!
//! Invariants: an address that passes [`check`] can be connected to if the host exists and is listening.
//!
//! Not here: name resolution and connecting (kv-net).

use std::net::Ipv6Addr;

/// An invalid address, with a suggested correction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{address:?} {why}")]
pub struct AddressError {
    address: String,
    why: String,
}

/// The default gRPC port, for clients and other nodes.
pub const PORT: u16 = 7001;

/// The default HTTP port, for metrics and health checks.
pub const HTTP_PORT: u16 = 7101;

/// Checks that `address` is `host:port`, where the host is a name, an IPv4 address or a bracketed IPv6 address. The
/// error suggests the port `usual` if the address has none.
pub fn check(address: &str, usual: u16) -> Result<(), AddressError> {
    address_problem(address, usual).map_or(Ok(()), |why| Err(AddressError { address: address.to_owned(), why }))
}

/// Parses an endpoint list from flags or environment variables. Accepts whitespace, empty items, comma-separated items
/// and `http://` URLs, and removes duplicates.
pub fn list<'a>(items: impl IntoIterator<Item = &'a str>) -> Result<Vec<String>, AddressError> {
    let mut endpoints = Vec::new();
    for item in items.into_iter().flat_map(|item| item.split(',')).map(str::trim) {
        let address = item.strip_prefix("http://").map_or(item, |rest| rest.trim_end_matches('/'));
        if item.is_empty() || endpoints.iter().any(|known| known == address) {
            continue;
        }
        check(address, PORT)?;
        endpoints.push(address.to_owned());
    }
    Ok(endpoints)
}

fn address_problem(address: &str, usual: u16) -> Option<String> {
    let with_port = |host: &str| with_port(host, usual);
    if address.trim().is_empty() {
        return Some(format!("is not an address: write host:port, as in 10.0.0.1:{usual}"));
    }
    if address.split_whitespace().filter(|part| part.contains(':')).count() > 1 {
        return Some("contains a space: separate addresses by commas".to_owned());
    }
    if let Some((scheme, rest)) = address.split_once("://") {
        let tls = if scheme.eq_ignore_ascii_case("https") { "the scheme does not enable TLS, " } else { "" };
        let bare = rest.split('/').next().unwrap_or_default();
        return Some(format!("begins with a scheme: {tls}write {}", with_port(bare)));
    }
    if let Some((before, _)) = address.split_once('/') {
        return Some(format!("has a path: write {}", with_port(before)));
    }
    if address.parse::<Ipv6Addr>().is_ok() || (!address.starts_with('[') && address.matches(':').count() > 1) {
        return Some(format!("needs brackets around its IPv6 address: write {}", bracketed(address, usual)));
    }
    let Some((host, port)) = address.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) else {
        return Some(match address.parse::<u16>() {
            Ok(port) => format!("is a port without a host: write 127.0.0.1:{port}"),
            Err(_) => format!("has no port: write {}", with_port(address)),
        });
    };
    if host.is_empty() {
        return Some(format!("has no host: write 127.0.0.1:{port}"));
    }
    if port.parse::<u16>().is_err() || !port.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(format!("has an invalid port {port:?}: expected a number up to 65535"));
    }
    host_problem(host)
}

fn host_problem(host: &str) -> Option<String> {
    if let Some(inner) = host.strip_prefix('[') {
        let is_valid = inner.strip_suffix(']').is_some_and(|inner| inner.parse::<Ipv6Addr>().is_ok());
        return (!is_valid).then(|| format!("has an invalid IPv6 address {inner:?}"));
    }
    let is_of_name = |letter: &char| letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_');
    if let Some(other) = host.chars().find(|letter| !is_of_name(letter)) {
        return Some(format!("has an invalid character {other:?} in its host"));
    }
    // Four numbers are a mistyped IPv4 address, which would otherwise be resolved as a name.
    let numbers: Vec<Option<u32>> = host.split('.').map(|part| part.parse().ok()).collect();
    let is_too_large =
        numbers.len() == 4 && numbers.iter().all(Option::is_some) && numbers.iter().any(|part| *part > Some(255));
    is_too_large.then(|| format!("has an invalid IPv4 address {host:?}"))
}

fn with_port(host: &str, usual: u16) -> String {
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port { host.to_owned() } else { format!("{host}:{usual}") }
}

/// Adds brackets to an IPv6 address. Treats the last group as a port if the rest is a valid address.
fn bracketed(address: &str, usual: u16) -> String {
    let is_split = |ip: &str, port: &str| ip.parse::<Ipv6Addr>().is_ok() && port.parse::<u16>().is_ok();
    match address.rsplit_once(':').filter(|(ip, port)| is_split(ip, port)) {
        Some((ip, port)) => format!("[{ip}]:{port}"),
        None => format!("[{address}]:{usual}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_and_addresses_with_a_port_are_accepted() {
        let good =
            ["127.0.0.1:7001", "localhost:1", "kv-1.kv.svc.cluster.local:7001", "kv_1:65535", "[::1]:7001", "db1.:7"];
        for address in good {
            assert_eq!(check(address, PORT), Ok(()));
        }
    }

    #[test]
    fn an_address_list_is_accepted_in_its_common_spellings() {
        let written = [" db1:7001, db2:7001 ,,", "", "http://db3:7001/", "db1:7001"];
        assert_eq!(list(written).unwrap(), ["db1:7001", "db2:7001", "db3:7001"]);
        assert_eq!(list(["", " , "]).unwrap(), Vec::<String>::new());
        assert!(list(["db1:7001,db2"]).unwrap_err().to_string().starts_with("\"db2\" has no port"));
    }

    #[test]
    fn an_invalid_address_is_refused_with_the_correct_form() {
        let bad = [
            ("", "write host:port"),
            ("  ", "write host:port"),
            ("db1", "has no port: write db1:7001"),
            ("10.0.0.1", "has no port: write 10.0.0.1:7001"),
            ("[::1]", "has no port: write [::1]:7001"),
            ("7001", "is a port without a host: write 127.0.0.1:7001"),
            (":7001", "has no host: write 127.0.0.1:7001"),
            ("db1:7001 db2:7001", "contains a space: separate addresses by commas"),
            ("http://db1:7001", "begins with a scheme: write db1:7001"),
            ("http://db1/", "begins with a scheme: write db1:7001"),
            ("https://db1:7001", "the scheme does not enable TLS, write db1:7001"),
            ("db1:7001/", "has a path: write db1:7001"),
            ("db1/kv", "has a path: write db1:7001"),
            ("::1", "needs brackets around its IPv6 address: write [::1]:7001"),
            ("::1:8001", "write [::1]:8001"),
            ("fe80::1:7001", "write [fe80::1]:7001"),
            ("2001:db8::1", "write [2001:db8::1]:7001"),
            ("db1:70000", "invalid port \"70000\": expected a number up to 65535"),
            ("db1:+1", "invalid port"),
            ("db1:port", "invalid port"),
            ("db1:", "invalid port"),
            ("[::z]:7001", "invalid IPv6 address"),
            ("db 1:7001", "invalid character ' ' in its host"),
            ("user@db1:7001", "invalid character '@' in its host"),
            ("db1,db2:7001", "invalid character ',' in its host"),
            ("10.0.0.300:7001", "invalid IPv4 address \"10.0.0.300\""),
        ];
        for (address, expected) in bad {
            let said = check(address, PORT).unwrap_err().to_string();
            assert!(said.contains(expected) && said.starts_with(&format!("{address:?} ")), "{said}");
        }
    }
}
