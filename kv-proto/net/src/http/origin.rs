//! Protects HTTP ports from cross-site request forgery and DNS rebinding. An insecure cluster does not authenticate
//! clients, and any web page can make a browser send it requests. Does no I/O.
//!
//! Invariants: no CORS header is ever sent, and no cookie is set or read.

use std::net::IpAddr;

use tonic::codegen::http::request::Parts;
use tonic::codegen::http::uri::Authority;

/// The console's script is public, and browsers send an Origin with every request for a module.
const SCRIPT: &str = "/console/console.js";
/// The X-Requested-With header of the console's requests.
const CONSOLE: &str = "kv-console";

/// Why a request was refused.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    /// The request names a host that is not this node.
    #[error("unknown host {0:?}: use the node's IP address, or add the name to the setting http_hosts")]
    UnknownHost(String),
    /// A web page of another origin caused the request.
    #[error("cross-origin requests are not allowed: call this node from your application's server")]
    CrossOrigin,
}

/// Refuses unknown host names and cross-origin browser requests. Following a link to the console is allowed from any
/// origin.
pub fn check(head: &Parts, is_call: bool, answers_to: impl Fn(&str) -> bool) -> Result<(), OriginError> {
    let header = |name| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let named = head.uri.authority().map(Authority::as_str).or(header("host")).unwrap_or("localhost");
    check_host(named, &answers_to)?;
    let is_ours = match (header("sec-fetch-site"), header("origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        // Browsers send Sec-Fetch-Site only to HTTPS and loopback addresses.
        (None, Some(origin)) => match origin.split_once("://") {
            Some((_, page)) if page.eq_ignore_ascii_case(named) || head.uri.path() == SCRIPT => true,
            // A proxy may have replaced Host. Another origin can set neither header without a preflight, which is never
            // granted.
            Some((_, page))
                if header("x-requested-with") == Some(CONSOLE)
                    || header("x-forwarded-host").is_some_and(|host| host.eq_ignore_ascii_case(page)) =>
            {
                check_host(page, &answers_to)?;
                true
            }
            Some(_) | None => false,
        },
        (None, None) => true,
    };
    let is_link = !is_call && header("sec-fetch-dest") == Some("document");
    if !is_ours && !is_link {
        return Err(OriginError::CrossOrigin);
    }
    Ok(())
}

/// Protects another HTTP API of the node as REST is protected. Returns the reason for a refusal.
pub fn check_origin(head: &Parts, answers_to: &dyn Fn(&str) -> bool) -> Result<(), String> {
    check(head, true, answers_to).map_err(|error| error.to_string())
}

/// Refuses a host name that is not this node's, which protects against DNS rebinding. `named` may have a port.
fn check_host(named: &str, answers_to: impl Fn(&str) -> bool) -> Result<(), OriginError> {
    let authority = named.parse::<Authority>().ok();
    let host = authority.as_ref().map_or(named, Authority::host).trim_end_matches('.');
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if !is_address && !host.eq_ignore_ascii_case("localhost") && !answers_to(host) {
        return Err(OriginError::UnknownHost(host.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tonic::codegen::http::Request;

    use super::*;

    fn passes(host: &str, more: (&str, &str)) -> bool {
        let request = Request::builder().header("host", host).header(more.0, more.1);
        check(&request.body(()).unwrap().into_parts().0, true, |host| host == "kv.test").is_ok()
    }

    #[test]
    fn only_addresses_and_known_names_are_answered() {
        assert!(
            ["127.0.0.1:7101", "[::1]:7101", "LocalHost", "kv.test.:80"].iter().all(|host| passes(host, ("a", "")))
        );
        assert!(
            !["other.test", "127.0.0.1.other.test", "kv.test.other.test", ""]
                .iter()
                .any(|host| passes(host, ("a", "")))
        );
    }

    #[test]
    fn another_origin_may_link_to_the_console_but_not_load_it() {
        let passes = |shown_as| {
            let request = Request::builder().header("sec-fetch-site", "cross-site");
            check(&request.header("sec-fetch-dest", shown_as).body(()).unwrap().into_parts().0, false, |_| false)
                .is_ok()
        };
        assert_eq!(["document", "image", "iframe", "empty"].map(passes), [true, false, false, false]);
    }

    #[test]
    fn another_port_of_the_same_host_is_another_origin() {
        assert!(passes("localhost:7101", ("origin", "http://localhost:7101")));
        for more in [("origin", "http://localhost:3000"), ("origin", "null"), ("sec-fetch-site", "same-site")] {
            assert!(!passes("localhost:7101", more), "{more:?}");
        }
    }

    #[test]
    fn behind_a_proxy_an_origin_needs_a_known_name_and_a_header_that_other_origins_cannot_send() {
        let passes = |path, origin, (name, value)| {
            let request = Request::builder().uri(path).header("host", "127.0.0.1:7101");
            let request = request.header("origin", origin).header(name, value).body(()).unwrap();
            check(&request.into_parts().0, path != SCRIPT, |host| host == "kv.test").is_ok()
        };
        let (call, console, nothing) = ("/v1/whoami", ("x-requested-with", CONSOLE), ("a", ""));
        assert!(passes(call, "http://kv.test:8080", console) && passes(call, "http://10.0.0.1", console));
        assert!(passes(call, "http://kv.test:8080", ("x-forwarded-host", "kv.test:8080")));
        assert!(passes(SCRIPT, "http://kv.test:8080", nothing));
        for (origin, header) in [
            ("http://kv.test:8080", nothing),
            ("http://kv.test:3000", ("x-forwarded-host", "kv.test:8080")),
            ("http://kv.test:3000", ("x-requested-with", "com.example.webview")),
            ("http://rebound.test", console),
            ("http://rebound.test", ("x-forwarded-host", "rebound.test")),
            ("null", console),
        ] {
            assert!(!passes(call, origin, header), "{origin} {header:?}");
        }
    }
}
