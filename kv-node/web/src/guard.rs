//! Keeps other web pages out. An open cluster asks nobody who they are, and any page can have a browser send it requests. Pure.
//!
//! Invariants: no CORS header is ever sent, and no cookie is set or read.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;

use crate::problem::{Problem, Reason};

/// Refuses a name that another page may have pointed at this node, and what a browser asks for another origin. Only links to the
/// console may stand anywhere.
pub(crate) fn check(head: &Parts, is_call: bool, answers_to: impl Fn(&str) -> bool) -> Result<(), Problem> {
    let header = |name| head.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let named = head.uri.authority().map(Authority::as_str).or(header("host")).unwrap_or("localhost");
    let authority = named.parse::<Authority>().ok();
    let host = authority.as_ref().map_or(named, Authority::host).trim_end_matches('.');
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    if !is_address && !host.eq_ignore_ascii_case("localhost") && !answers_to(host) {
        return Err(Reason::UnknownHost.with(format!(
            "this node does not answer to {host:?}: use its address, or add the name to the setting http_hosts"
        )));
    }
    let is_ours = match (header("sec-fetch-site"), header("origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(named)),
        (None, None) => true,
    };
    let is_link = !is_call && header("sec-fetch-dest") == Some("document");
    if !is_ours && !is_link {
        return Err(
            Reason::CrossOrigin.with("pages of other origins may not call this node: call it from their server")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passes(host: &str, more: (&str, &str)) -> bool {
        let request = axum::http::Request::builder().header("host", host).header(more.0, more.1);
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
    fn another_page_may_link_to_the_console_and_not_load_it() {
        let passes = |shown_as| {
            let request = axum::http::Request::builder().header("sec-fetch-site", "cross-site");
            check(&request.header("sec-fetch-dest", shown_as).body(()).unwrap().into_parts().0, false, |_| false)
                .is_ok()
        };
        assert_eq!(["document", "image", "iframe", "empty"].map(passes), [true, false, false, false]);
    }

    #[test]
    fn another_port_of_the_same_machine_is_another_page() {
        assert!(passes("localhost:7101", ("origin", "http://localhost:7101")));
        for more in [("origin", "http://localhost:3000"), ("origin", "null"), ("sec-fetch-site", "same-site")] {
            assert!(!passes("localhost:7101", more), "{more:?}");
        }
    }
}
